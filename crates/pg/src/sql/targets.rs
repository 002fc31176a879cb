//! Finds the tables that a statement writes or locks, and the values that it requires of their columns.
//!
//! The tokens are not parsed. A condition that is not understood is omitted, so the result covers too many rows rather
//! than too few.

use std::ops::Range;

use super::tokens::Tokens;

/// How deeply parentheses around conditions are followed.
const DEPTH_MAX: u32 = 16;
/// The longest statement that can count as confined.
const CONFINED_TOKENS_MAX: usize = 1024;
/// The casts that change no value of a key.
const CASTS: &[&str] =
    &["smallint", "int", "integer", "bigint", "int2", "int4", "int8", "text", "varchar", "uuid"];
/// The reserved words that end a FROM or WHERE clause.
const CLAUSES: &[&str] = &[
    "where",
    "group",
    "having",
    "window",
    "order",
    "limit",
    "offset",
    "fetch",
    "for",
    "returning",
    "into",
];

/// The tokens that can involve further rows or user code, or that are not ordinary columns.
const UNCONFINED: &[&str] = &[
    "select",
    "table",
    "with",
    "join",
    "union",
    "intersect",
    "except",
    "using",
    "for",
    "on",
    "over",
    "user",
    "current_user",
    "current_role",
    "session_user",
    "xmin",
    "xmax",
    "ctid",
    ":",
];
/// The keywords and built-in functions that can precede a parenthesis in a confined statement.
const CONFINED_CALLS: &[&str] = &[
    "select", "where", "and", "or", "not", "in", "values", "coalesce", "nullif", "greatest",
    "least", "count", "sum", "min", "max", "avg", "now",
];

/// A constant in a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A number, or the contents of a string.
    Literal(Vec<u8>),
    /// A parameter, counted from 0.
    Parameter(usize),
}

/// Rows of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The table's name without its schema.
    pub table: String,
    /// Each of these columns has one of the values.
    pub columns: Vec<(String, Vec<Value>)>,
    /// The first row of an INSERT without a column list.
    pub row: Vec<Option<Value>>,
}

/// The target of an INSERT, UPDATE or DELETE.
pub fn written(statement: &[u8]) -> Option<Target> {
    let tokens = Tokens::of(statement);
    let verb = tokens
        .top_level(0)
        .find(|at| tokens.is(*at, &["insert", "update", "delete", "select", "merge"]))?;
    if tokens.is(verb, &["select", "merge"]) || verb > 0 && !tokens.is(0, &["with"]) {
        return None;
    }
    let (table, after) = relation(&tokens, tokens.skip(verb + 1, &["into", "from", "only"]))?;
    if !tokens.is(verb, &["insert"]) {
        let columns =
            conditions(&tokens, clause(&tokens, after..tokens.len(), "where"), &|_| true, 0);
        return Some(Target { table, columns, row: Vec::new() });
    }
    let values = tokens.top_level(after).find(|at| tokens.is(*at, &["values"]))?;
    let row: Vec<_> =
        list(&tokens, values + 1).into_iter().map(|item| value(&tokens, item)).collect();
    let Some(open) = (after..values).find(|at| tokens.is(*at, &["("])) else {
        return Some(Target { table, columns: Vec::new(), row });
    };
    let named = list(&tokens, open).into_iter().zip(row);
    let columns =
        named.filter_map(|(name, value)| Some((tokens.name(name.start)?, vec![value?]))).collect();
    Some(Target { table, columns, row: Vec::new() })
}

/// A statement that names no rows other than those of its target, and calls no routine.
#[derive(Debug)]
pub struct Confined {
    /// The rows. A column that the statement assigns has no condition.
    pub target: Target,
    /// Whether the statement is an INSERT, UPDATE or DELETE.
    pub writes: bool,
}

/// Recognizes a SELECT, UPDATE or DELETE on one table, and an INSERT of one row. `None` for anything in doubt.
pub fn confined(statement: &[u8]) -> Option<Confined> {
    let tokens = Tokens::of(statement);
    let (all, verb) = (0..tokens.len(), tokens.name(0)?);
    let start = match verb.as_str() {
        "select" => clause(&tokens, all.clone(), "from").start,
        "update" => 1,
        "insert" | "delete" => 2,
        _ => return None,
    };
    let (table, after) = relation(&tokens, start)?;
    let is_doubtful = |at: usize| match tokens.span(at, at + 1) {
        b"(" => {
            tokens.name(at - 1).is_some()
                && !tokens.is(at - 1, CONFINED_CALLS)
                && (at != after || verb != "insert")
        }
        // Another use could determine the type of the parameter.
        parameter @ [b'$', ..] => (0..at).any(|other| tokens.span(other, other + 1) == parameter),
        [b'0', b'0'..=b'9', ..] | [b'u' | b'U', b'&', ..] => true,
        _ => {
            tokens.is(at, UNCONFINED) || at + 1 != start && tokens.is(at, &["from", "into", "only"])
        }
    };
    if tokens.len() > CONFINED_TOKENS_MAX
        || statement.contains(&b'\\')
        || (1..all.end).any(is_doubtful)
    {
        return None;
    }
    if verb == "insert" {
        let values = tokens.top_level(after).find(|at| tokens.is(*at, &["values"]))?;
        let end = list(&tokens, values + 1).last()?.end + 1;
        (end == all.end || tokens.is(end, &["returning"])).then_some(())?;
        return Some(Confined { target: written(statement)?, writes: true });
    }
    let (next, alias) =
        ([if verb == "update" { "set" } else { "where" }], tokens.skip(after, &["as"]));
    (tokens.is(after, &next) || tokens.name(alias).is_some() && tokens.is(alias + 1, &next))
        .then_some(())?;
    let condition = clause(&tokens, after..all.end, "where");
    let mut columns = conditions(&tokens, condition.clone(), &|_| true, 0);
    // A qualifier can only name the table, but the SET list may assign any column that it mentions.
    for name in (after..condition.start).filter_map(|at| tokens.name(at)) {
        columns.retain(|(column, _)| *column != name);
    }
    Some(Confined { target: Target { table, columns, row: Vec::new() }, writes: verb != "select" })
}

/// The targets that the locking clauses of a statement may lock. The result includes names that are not tables.
pub fn locked(statement: &[u8]) -> Vec<Target> {
    let (tokens, mut targets, mut starts) = (Tokens::of(statement), Vec::new(), vec![0]);
    for at in 0..tokens.len() {
        if tokens.is(at, &["("]) {
            starts.push(at + 1);
        } else if tokens.is(at, &[")"]) {
            starts.pop();
        } else if tokens.is(at, &["for"])
            && tokens.is(tokens.skip(at + 1, &["no", "key"]), &["update", "share"])
        {
            targets.extend(locked_by(&tokens, starts.last().copied().unwrap_or(0)..at));
        }
    }
    targets
}

/// An INSERT whose `DO UPDATE … WHERE` can leave a conflicting row locked but unchanged.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConditionalUpsert {
    /// The table's name without its schema.
    pub table: String,
    /// The plain columns of the conflict target.
    pub arbiter: Vec<String>,
    /// The column list.
    pub columns: Vec<Option<String>>,
    /// The constants of VALUES; empty if the rows come from a query.
    pub rows: Vec<Vec<Option<Value>>>,
}

/// The conditional upserts of a statement, also those in WITH.
pub fn conditional_upserts(statement: &[u8]) -> Vec<ConditionalUpsert> {
    let tokens = Tokens::of(statement);
    let is_insert = |at: &usize| tokens.is(*at, &["insert"]) && tokens.is(at + 1, &["into"]);
    (0..tokens.len()).filter(is_insert).filter_map(|at| conditional_upsert(&tokens, at)).collect()
}

fn conditional_upsert(tokens: &Tokens<'_>, insert: usize) -> Option<ConditionalUpsert> {
    let (table, after) = relation(tokens, insert + 2)?;
    let end = tokens.top_level(after).find(|at| tokens.is(*at, &[")"])).unwrap_or(tokens.len());
    let find = |start, first, second| {
        outside(tokens, start..end)
            .find(|at| tokens.is(*at, &[first]) && tokens.is(at + 1, &[second]))
    };
    let conflict = find(after, "on", "conflict")?;
    outside(tokens, find(conflict, "do", "update")?..end).find(|at| tokens.is(*at, &["where"]))?;
    let items = |open| if tokens.is(open, &["("]) { list(tokens, open) } else { Vec::new() };
    let name = |item: Range<usize>| tokens.name(item.start).filter(|_| item.len() == 1);
    let mut at = if tokens.is(after, &["as"]) { after + 2 } else { after };
    let columns = items(at);
    at = columns.last().map_or(at, |last| last.end + 1);
    let (mut rows, mut separator) = (Vec::new(), "values");
    while tokens.is(at, &[std::mem::replace(&mut separator, ",")]) {
        let row = items(at + 1);
        at = row.last().map_or(end, |last| last.end + 1);
        rows.push(row.into_iter().map(|item| value(tokens, item)).collect());
    }
    Some(ConditionalUpsert {
        table,
        arbiter: items(conflict + 2).into_iter().filter_map(name).collect(),
        columns: columns.into_iter().map(name).collect(),
        rows: if at == conflict { rows } else { Vec::new() },
    })
}

/// The value that a statement gives to `synapsedb.shard_key`.
pub fn shard_key(statement: &[u8]) -> Option<Vec<u8>> {
    let tokens = Tokens::of(statement);
    let at = tokens.skip(1, &["session", "local"]);
    tokens.span(at, at + 3).eq_ignore_ascii_case(b"synapsedb.shard_key").then_some(())?;
    match value(&tokens, at + 4..tokens.len()) {
        Some(Value::Literal(text)) => Some(text),
        _ => Some(
            tokens.name(at + 4).filter(|name| name != "default").unwrap_or_default().into_bytes(),
        ),
    }
}

/// The channel of a statement with this verb, LISTEN or UNLISTEN.
pub fn channel(statement: &[u8], verb: &str) -> Option<String> {
    let tokens = Tokens::of(statement);
    tokens.name(1).filter(|_| tokens.is(0, &[verb]))
}

fn locked_by(tokens: &Tokens<'_>, query: Range<usize>) -> Vec<Target> {
    let whole = |at| Some(Target { table: tokens.name(at)?, ..Target::default() });
    let is_simple =
        outside(tokens, query.clone()).filter(|at| is_keyword(tokens, *at, &["from"])).count() == 1;
    let from = clause(tokens, query.clone(), "from");
    let Some((table, after)) =
        relation(tokens, tokens.skip(from.start, &["only"])).filter(|_| is_simple)
    else {
        return query.filter_map(whole).collect();
    };
    let alias = tokens.skip(after, &["as"]);
    let is_alone = from.end <= alias + 1;
    let is_own = |qualifier: Option<String>| match qualifier {
        // A column list after the alias renames the columns.
        _ if tokens.is(alias + 1, &["("]) && !is_alone => false,
        None => is_alone,
        Some(name) => name == table || tokens.name(alias) == Some(name),
    };
    let columns = conditions(tokens, clause(tokens, query, "where"), &is_own, 0);
    let others =
        (after..from.end).filter(|at| !is_alone && !tokens.is(at + 1, &["."])).filter_map(whole);
    std::iter::once(Target { table, columns, row: Vec::new() }).chain(others).collect()
}

/// The last part of the name at `at`, and the position after it.
fn relation(tokens: &Tokens<'_>, mut at: usize) -> Option<(String, usize)> {
    while tokens.is(at + 1, &["."]) {
        at += 2;
    }
    Some((tokens.name(at)?, at + 1))
}

fn is_keyword(tokens: &Tokens<'_>, at: usize, any: &[&str]) -> bool {
    tokens.is(at, any) && (at == 0 || !tokens.is(at - 1, &[".", "as", "distinct"]))
}

/// The positions of a range that are outside parentheses.
fn outside(tokens: &Tokens<'_>, range: Range<usize>) -> impl Iterator<Item = usize> {
    tokens.top_level(range.start).take_while(move |at| *at < range.end)
}

/// The contents of a clause; empty if there is none.
fn clause(tokens: &Tokens<'_>, query: Range<usize>, keyword: &str) -> Range<usize> {
    let mut positions = outside(tokens, query.clone());
    let start =
        positions.find(|at| is_keyword(tokens, *at, &[keyword])).map_or(query.end, |at| at + 1);
    start..positions.find(|at| is_keyword(tokens, *at, CLAUSES)).unwrap_or(query.end)
}

/// The items between the parenthesis at `open` and the matching closing parenthesis.
fn list(tokens: &Tokens<'_>, open: usize) -> Vec<Range<usize>> {
    let (mut items, mut start) = (Vec::new(), open + 1);
    for at in tokens.top_level(open + 1).filter(|at| tokens.is(*at, &[",", ")"])) {
        items.push(std::mem::replace(&mut start, at + 1)..at);
        if tokens.is(at, &[")"]) {
            break;
        }
    }
    items
}

/// The items of a range that is one parenthesized list.
fn enclosed(tokens: &Tokens<'_>, range: Range<usize>) -> Option<Vec<Range<usize>>> {
    let items = tokens.is(range.start, &["("]).then(|| list(tokens, range.start))?;
    (items.last()?.end + 1 == range.end).then_some(items)
}

/// The conditions `column = value` and `column IN (values)` that the expression implies.
fn conditions(
    tokens: &Tokens<'_>,
    range: Range<usize>,
    is_own: &dyn Fn(Option<String>) -> bool,
    depth: u32,
) -> Vec<(String, Vec<Value>)> {
    let (mut found, mut start, mut in_between) = (Vec::new(), range.start, false);
    if depth > DEPTH_MAX
        || outside(tokens, range.clone()).any(|at| tokens.is(at, &["or", "case", "select", "["]))
    {
        return found;
    }
    for at in outside(tokens, range.clone()).chain([range.end]) {
        in_between |= tokens.is(at, &["between"]);
        if at < range.end && (!tokens.is(at, &["and"]) || std::mem::take(&mut in_between)) {
            continue;
        }
        let part = std::mem::replace(&mut start, at + 1)..at;
        match enclosed(tokens, part.clone()).as_deref() {
            Some([inner]) => found.extend(conditions(tokens, inner.clone(), is_own, depth + 1)),
            _ => found.extend(comparison(tokens, part, is_own)),
        }
    }
    found
}

fn comparison(
    tokens: &Tokens<'_>,
    range: Range<usize>,
    is_own: &dyn Fn(Option<String>) -> bool,
) -> Option<(String, Vec<Value>)> {
    let (column, operator) =
        relation(tokens, range.start).filter(|(_, after)| *after < range.end)?;
    is_own(tokens.qualified(range.start)?.0).then_some(())?;
    let rest = operator + 1..range.end;
    let items = match tokens.is(operator, &["in"]) {
        true => enclosed(tokens, rest)?,
        false => tokens.is(operator, &["="]).then(|| vec![rest])?,
    };
    Some((column, items.into_iter().map(|item| value(tokens, item)).collect::<Option<_>>()?))
}

fn value(tokens: &Tokens<'_>, Range { start, mut end }: Range<usize>) -> Option<Value> {
    if end > start + 3 && tokens.span(end - 3, end - 1) == b"::" && tokens.is(end - 1, CASTS) {
        end -= 3;
    }
    let is_number = |digits: &[u8]| !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    match tokens.span(start, end) {
        [b'$', digits @ ..] if is_number(digits) => Some(Value::Parameter(
            std::str::from_utf8(digits).ok()?.parse::<usize>().ok()?.checked_sub(1)?,
        )),
        text @ [b'\'', ..]
            if end == start + 1 && !text.iter().any(|byte| b"\\\n\r".contains(byte)) =>
        {
            Some(Value::Literal(tokens.string(start)?.into_owned()))
        }
        text => is_number(text.strip_prefix(b"-").unwrap_or(text))
            .then(|| Value::Literal(text.to_vec())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditional_upserts_are_found_with_their_arbiters_and_rows() {
        let summary = |sql: &str| {
            let upserts = conditional_upserts(sql.as_bytes()).into_iter();
            Vec::from_iter(upserts.map(|it| (it.table, it.arbiter.join(","), it.rows.len())))
        };
        let action = "do update set v = 1 where t.v <> 1";
        for (insert, arbiter, rows) in [
            (
                "insert into s.t as t (k, v) values (1, 2), ($1, f(3)) on conflict (k, lower(v))",
                "k",
                2,
            ),
            ("insert into t values (1) on conflict on constraint c", "", 1),
            ("insert into t (k) select 1 on conflict (k, v) where v > 0", "k,v", 0),
            ("insert into t values (1) union all select 2 on conflict (k)", "k", 0),
        ] {
            let expected = [("t".to_owned(), arbiter.to_owned(), rows)];
            assert_eq!(summary(&format!("{insert} {action}")), expected, "{insert}");
            assert_eq!(summary(&format!("with x as ({insert} {action}) select 1")), expected);
            let sql = format!("with x as ({insert} do update set v = 1) select where true");
            assert_eq!(summary(&sql), []);
        }
    }

    #[test]
    fn only_simple_single_table_statements_are_recognized_as_restricted_to_a_key() {
        let has_key = |sql: &str| {
            confined(sql.as_bytes())
                .is_some_and(|it| it.target.columns.iter().any(|(name, _)| name == "k"))
        };
        for sql in [
            "select v from t where k = $1",
            "select count(*), x.v from public.t as x where (x.k in (1, 2) and v > 0) group by 2 limit 1",
            "update t set v = v + 1 where k = 'a' returning *",
            "delete from t where k = -1",
            "insert into t (v, k) values (now(), $1) returning v",
        ] {
            assert!(has_key(sql), "{sql}");
        }
        for sql in [
            "select f(v) from t where k = 1",
            "select \"f\"(v) from t where k = 1",
            "select (select 1 from u) from t where k = 1",
            "select v from t where k = 1 and v in (table u)",
            "select v from t, u where k = 1",
            "select v from t natural join u where k = 1",
            "select v from t x (v, k) where k = 1",
            "select v from t() where k = 1",
            "select v from t where k = 1 or true",
            "select v from t where v between 0 and k = 1",
            "select v from t where k = 1 union values (1)",
            "select v from t where k = 1 for update",
            "select v from t where v = $1 and k = $1",
            "select v::d, cast(v as d) from t where k = 1",
            "select v into u from t where k = 1",
            "update t set k = 2 where k = 1",
            "update t set v = 1 from u where k = 1",
            "delete from t using u where k = 1",
            "insert into t (k) values (1), (2)",
            "insert into t (k) values (1) on conflict (k) do update set k = 2",
            "with t as (table u) select v from t where k = 1",
            "select",
            "insert (",
        ] {
            assert!(!has_key(sql), "{sql}");
        }
    }

    #[test]
    fn only_implied_conditions_narrow_a_lock() {
        for (sql, expected) in [
            (
                "select * from s.t where (\"t\".a = 1 and b in ($1, 'x'::text)) order by c for update",
                "a b",
            ),
            ("select * from t where a = 1 and b = 2 or c for update", ""),
            (
                "select * from t where a = 1 + 1 and not b = 2 and (c = 3 or d) and e = -4 for share",
                "e",
            ),
            ("select * from t where x between 1 and a = 2 and b = 3 for no key update", "b"),
            (
                "select * from t x join u on true where x.a = 1 and u.b = 2 and c = 3 for update",
                "a",
            ),
            ("select * from t x (a, b) where x.a = 1 for update", ""),
            (
                "update u set v = 1 where a = 1 and id = (select id from t where b = 2 for update skip locked)",
                "b",
            ),
            ("select * from t where (select true from u where x and a = 1) for update", ""),
            ("(select * from t where a = 1) for update", ""),
        ] {
            let targets = locked(sql.as_bytes());
            let names = |target: &Target| {
                target.columns.iter().map(|it| it.0.as_str()).collect::<Vec<_>>().join(" ")
            };
            assert_eq!(
                targets.iter().find(|it| it.table == "t").map(names).as_deref(),
                Some(expected),
                "{sql}"
            );
        }
    }
}
