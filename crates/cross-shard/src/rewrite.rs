//! Generates the SQL with which a statement runs on a node that lacks some of its shards.

use std::collections::BTreeSet;

use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::key::KeyType;
use synapsedb_pg::quote;

use crate::analysis::Analysis;
use crate::expression::{self, LOCAL, local, remote};
use crate::origins::{Conflicts, IndexValues};
use crate::parameters::Parameters;
use crate::pushdown::Pushdown;
use crate::queue::{self, Queue};
use crate::references::{Access, Reference};
use crate::refusal::Refusal;
use crate::restriction::{self, Agreement, Circumstances};
use crate::tokens::{Edit, Tokens};

/// One execution of a statement.
#[derive(Clone, Copy)]
pub struct Execution<'a> {
    /// The statement.
    pub analysis: &'a Analysis,
    /// The statement's parameters.
    pub parameters: &'a Parameters<'a>,
    /// The shards that the executing node stores.
    pub stored: ShardSet,
    /// Whether the transaction has written to other shards, whose rows are then on two nodes.
    pub has_borrowed: bool,
}

impl<'a> Execution<'a> {
    /// The tables that the rewritten statement may scan on its node; `None` for all that it names.
    pub(crate) fn scanned_tables(&self) -> Result<Option<BTreeSet<&'a str>>, Refusal> {
        let mut tables = BTreeSet::new();
        for reference in self.analysis.tables() {
            let (name, is_collected) = (reference.qualified(), self.is_collected(reference));
            let is_missing = !self.missing(reference).is_empty();
            if let Some(column) = reference
                .system_columns
                .iter()
                .find(|it| is_collected || is_missing && !it.accepts_copy)
            {
                return Err(Refusal::system_column(&reference.name, &column.name));
            } else if is_collected || reference.access == Access::Insert {
                continue;
            } else if reference.access == Access::Read && is_missing
                || self
                    .analysis
                    .hidden
                    .get(name)
                    .is_some_and(|it| !it.without(self.stored).is_empty())
            {
                return Err(Refusal::unplanned(name));
            }
            tables.insert(name);
        }
        self.add_pushed_down(self.analysis, &mut tables);
        Ok(self.analysis.is_resolved.then_some(tables))
    }

    /// Whether the statement must be [rewritten](Self::reading) although it may read no other node.
    pub fn takes_jobs(&self) -> bool {
        self.queue().is_some()
    }

    /// The statement, reading the missing shards through a ticket.
    ///
    /// # Errors
    /// The statement's text cannot be scanned, or its relations cannot be distinguished.
    pub fn reading(&self, ticket: &str) -> Result<String, Refusal> {
        self.rewrite(self.analysis, ticket)
    }

    /// How the statement's borrowed rows are kept consistent with its snapshot under `READ COMMITTED`. `used` is as for
    /// [`Self::borrowing`].
    pub fn agreement(&self, circumstances: Circumstances, used: &mut Vec<usize>) -> Agreement {
        let (references, tables) = (&self.analysis.references, self.analysis.tables());
        let chosen = || tables.iter().filter(|it| restriction::chooses_rows(it));
        let shards = chosen().map(|it| self.analysis.shards(it, self.parameters));
        let shards = shards.fold(ShardSet::default(), ShardSet::with);
        let has_limit = chosen().any(|it| it.planned.as_ref().is_some_and(|it| it.first.is_some()));
        // SKIP LOCKED promises no consistent view.
        let is_queue = self.takes_jobs()
            || has_limit && references.locking.iter().any(|it| it.ends_with("skip locked"));
        let is_alone = !(references.has_others
            || references.is_opaque
            || references.has_function
            || circumstances.calls_routine);
        let has_one_source = is_alone
            && matches!(tables[..], [only] if shards.len() == 1 || restriction::has_one_row(only));
        if shards.without(self.stored).is_empty() || is_queue || has_one_source {
            Agreement::Implied
        } else if circumstances.reads {
            Agreement::Held
        } else if is_alone && !has_limit && !circumstances.has_portal_name {
            self.restricted(used).unwrap_or(Agreement::Checked)
        } else {
            Agreement::Checked
        }
    }

    /// Builds the restricted statement; `None` unless each table's rows are determined only by its borrowing condition.
    fn restricted(&self, used: &mut Vec<usize>) -> Option<Agreement> {
        let Analysis { text, references, is_cursor, .. } = self.analysis;
        let tokens = Tokens::of(text).ok().filter(|_| !is_cursor)?;
        let (mut edits, mut selection, mut parameters) = (Vec::new(), String::new(), used.clone());
        for (number, reference) in references.all.iter().enumerate() {
            let is_typed = || reference.filters.iter().all(|it| self.is_typed(&it.sql));
            let is_exact = (reference.planned.as_ref())
                .map_or_else(|| reference.has_exact_filters && is_typed(), |rows| rows.is_exact);
            (restriction::chooses_rows(reference) && reference.is_only_item && is_exact)
                .then_some(())?;
            edits.extend(restriction::edits(&tokens, reference, number)?);
            let conditions = renumber(self.conditions(reference), &mut parameters);
            selection +=
                &restriction::selection(reference, reference.table.as_ref()?, number, &conditions);
        }
        *used = parameters;
        Some(Agreement::Restricted { text: apply(text, edits), selection })
    }

    /// The expressions that borrow the rows that the statement may change, each preceded by a comma. They refer to the
    /// parameters whose numbers are added to `used`, by their positions there. Unless it `uses_limit`, they borrow all
    /// rows from which a LIMIT selects.
    pub fn borrowing(&self, used: &mut Vec<usize>, uses_limit: bool) -> String {
        let queue = self.queue().filter(|_| uses_limit);
        let mut sql = queue.as_ref().map(|it| self.borrow_unlocked(it, used)).unwrap_or_default();
        let source = queue.map(|(source, ..)| source);
        for reference in self.analysis.tables() {
            let (shards, planned) = (self.shards(reference), reference.planned.as_ref());
            if self.missing(reference).is_empty()
                || source.is_some_and(|source| std::ptr::eq(source, reference))
                || matches!(reference.access, Access::Read | Access::Insert)
                || planned.is_some_and(|rows| rows.condition == "false")
            {
                continue;
            }
            if let Some(conflicts) = self.conflicts(reference) {
                let [conflicts] = renumber([conflicts], used);
                let (table, conflicts) = (quote::literal(&reference.sql), local(&conflicts));
                sql += &format!(", synapsedb.borrow_conflicts({table}, '{shards}', {conflicts})");
                continue;
            }
            let chosen = source.map(|source| chosen_values(reference, source)).unwrap_or_default();
            let [condition, fallback] =
                renumber(self.conditions(reference).map(|it| it + &chosen), used);
            let fallback = self.fallback_argument(&condition, &fallback);
            if expression::parameters(&condition).next().is_some() {
                // This gives the parameters their types.
                sql += &format!(
                    ", exists (select from {} t where false and {})",
                    reference.sql,
                    local(&condition)
                );
            }
            let arguments =
                format!("{}, '{shards}', {}", quote::literal(&reference.sql), remote(&condition));
            sql += &match planned.and_then(|rows| rows.first.as_ref()).filter(|_| uses_limit) {
                Some((order, count)) => {
                    let locking = self
                        .analysis
                        .references
                        .locking
                        .first()
                        .filter(|_| reference.access == Access::Lock);
                    let locking = locking.map_or("", String::as_str);
                    format!(
                        ", synapsedb.borrow_first({arguments}, {}, {count}, '{locking}')",
                        remote(order)
                    )
                }
                None => format!(
                    ", synapsedb.borrow({arguments}, pg_catalog.current_setting('search_path'){fallback})"
                ),
            };
        }
        let locking = &self.analysis.references.locking;
        match !sql.is_empty() && locking.iter().any(|clause| clause.ends_with("nowait")) {
            true => without_waiting(&sql),
            false => sql,
        }
    }

    /// The statement's job queue query, with its table and row count, if the statement borrows rows of that table.
    fn queue(&self) -> Option<(&'a Reference, Queue, i64)> {
        let Analysis { references, text, is_cursor, .. } = self.analysis;
        let ([locking], [_]) = (&references.locking[..], &references.limits[..]) else {
            return None;
        };
        let is_source =
            |it: &&Reference| it.access == Access::Lock && it.table.is_some() && !it.is_in_view;
        let source = references.all.iter().find(is_source)?;
        let borrows = |it: &Reference| {
            it.qualified() == source.qualified()
                && it.access != Access::Read
                && !self.missing(it).is_empty()
        };
        references.all.iter().any(borrows).then_some(())?;
        let count =
            self.analysis.limit(self.parameters).filter(|count| *count <= queue::ROWS_MAX)?;
        (locking.ends_with("update skip locked") && !is_cursor).then_some(())?;
        let others =
            references.all.iter().map(|it| it.location).filter(|it| *it != source.location);
        let queue = Queue::of(&Tokens::of(text).ok()?, source, &Vec::from_iter(others))?;
        (self.is_typed(&queue.filter) && self.is_typed(&queue.order))
            .then_some((source, queue, count))
    }

    /// The expressions that choose and borrow the rows of that query.
    fn borrow_unlocked(
        &self,
        (source, queue, count): &(&Reference, Queue, i64),
        used: &mut Vec<usize>,
    ) -> String {
        let first = source.planned.as_ref().and_then(|rows| rows.first.as_ref());
        // A condition that can fail is left to the filter, unless the other nodes apply the limit.
        let [all, safe] = self.conditions(source);
        let condition = if first.is_some() { all } else { safe };
        let [condition, filter, order] =
            renumber([condition, queue.filter.clone(), queue.order.clone()], used);
        let (table, alias, locking) =
            (&source.sql, &queue.alias, &self.analysis.references.locking[0]);
        // The first two give the parameters their types.
        format!(
            ", exists (select from {table} {alias} where false and ({}) {}), \
             exists (select from {table} t where false and {}), \
             synapsedb.borrow_unlocked({}, '{}', {}, {}, {}, {}, {}, {count}, '{locking}')",
            local(&filter),
            local(&order),
            local(&condition),
            quote::literal(table),
            self.shards(source),
            remote(&condition),
            first.map_or("null".to_owned(), |(sorting, _)| remote(sorting)),
            quote::literal(alias),
            remote(&filter),
            remote(&order),
        )
    }

    /// Rewrites the statement or one of its views.
    fn rewrite(&self, part: &'a Analysis, ticket: &str) -> Result<String, Refusal> {
        if let Some(pushdown) = self.pushdown(part) {
            let (explain, query) =
                part.text.split_at(part.query.as_ref().map_or(0, |range| range.start));
            let shards = part.tables().iter().fold(0, |all, it| all | self.shards(it));
            return Ok(format!("{explain} {}", pushdown.sql(query, ticket, shards)));
        }
        let queue = self.queue().filter(|_| std::ptr::eq(part, self.analysis));
        let (tokens, mut edits) =
            (Tokens::of(&part.text)?, queue.map_or(Vec::new(), |it| it.1.edits));
        for (place, reference) in part.references.all.iter().enumerate() {
            let source = match part.views.get(&place) {
                Some(view) if !view.tables().iter().any(|it| self.is_collected(it)) => continue,
                Some(view) if self.analysis.is_resolved => {
                    format!("({})", self.rewrite(view, ticket)?)
                }
                // Without a plan, the first operand checks the privileges on the view.
                Some(view) => {
                    format!(
                        "(select * from {} where false union all ({}))",
                        reference.sql,
                        self.rewrite(view, ticket)?
                    )
                }
                None if self.is_collected(reference) => self.scan(reference, ticket),
                None => continue,
            };
            let alias = reference.alias_clause.as_deref().ok_or_else(|| {
                Refusal::of(
                    "this use of two relations with the same name",
                    "Give each relation its own alias.",
                )
            })?;
            edits.push(replace(&tokens, reference, source + alias));
            edits.extend(reference.edits.iter().cloned());
        }
        Ok(apply(&part.text, edits))
    }

    /// A view is pushed down unless the enclosing query restricts its rows further.
    fn pushdown(&self, part: &'a Analysis) -> Option<&'a Pushdown> {
        let is_restricted = |it: &Reference| {
            let conditions = |sql: &str| sql.matches(" and ").count();
            let own: usize = it.filters.iter().map(|filter| 1 + conditions(&filter.sql)).sum();
            it.is_in_view
                && it.planned.as_ref().is_some_and(|rows| conditions(&rows.condition) > own)
        };
        part.pushdown.as_ref().filter(|pushdown| {
            (pushdown.tables.len() == 1 || !self.has_borrowed)
                && !self.analysis.references.is_opaque
                && !part.references.all.iter().any(is_restricted)
        })
    }

    /// Adds the tables of pushed-down queries, which the combining query names to obtain the types of the columns.
    fn add_pushed_down(&self, part: &'a Analysis, tables: &mut BTreeSet<&'a str>) {
        if self.pushdown(part).is_some() {
            tables.extend(part.references.all.iter().map(Reference::qualified));
        }
        part.views.values().for_each(|view| self.add_pushed_down(view, tables));
    }

    fn shards(&self, reference: &Reference) -> i64 {
        self.analysis.shards(reference, self.parameters).0.cast_signed()
    }

    fn missing(&self, reference: &Reference) -> ShardSet {
        self.analysis.shards(reference, self.parameters).without(self.stored)
    }

    /// Whether a function replaces the reference. With a plan, either all reads of a table are replaced or none, so
    /// that the guard rejects any read that remains.
    fn is_collected(&self, reference: &Reference) -> bool {
        let is_read = |it: &Reference| it.access == Access::Read && !it.is_fixed;
        let lacks_rows = |it: &Reference| {
            is_read(it) && it.qualified() == reference.qualified() && !self.missing(it).is_empty()
        };
        lacks_rows(reference)
            || is_read(reference)
                && self.analysis.is_resolved
                && reference.system_columns.is_empty()
                && self.analysis.tables().into_iter().any(lacks_rows)
    }

    /// The SQL that replaces a table in a FROM clause.
    fn scan(&self, reference: &Reference, ticket: &str) -> String {
        let ([mut condition, fallback], shards) =
            (self.conditions(reference), self.shards(reference));
        let fallback = self.fallback_argument(&condition, &fallback);
        let example = match &reference.planned {
            Some(rows) => {
                condition.extend(
                    rows.first.iter().map(|(order, count)| format!("{order} limit {count}")),
                );
                let null = format!("null::{}", reference.qualified());
                let joins = reference.joins.iter().filter(|it| {
                    expression::parameters(&it.sql).next().is_some() && self.is_typed(&it.sql)
                });
                match expression::clause("and", joins.map(|it| local(&it.sql)), " and ") {
                    joins if joins.is_empty() => null,
                    // This gives the parameters their types, without a scan that the guard would reject.
                    joins => {
                        format!("(select {null} from (select ({null}).*) t where false{joins})")
                    }
                }
            }
            // The subquery returns no row, and gives the table and the parameters their types.
            None => format!(
                "(select coalesce(t.*) from {} t where false and {})",
                reference.sql,
                local(&condition)
            ),
        };
        format!(
            "synapsedb.scan_shards({example}, '{ticket}', '{shards}', {}{fallback})",
            remote(&condition)
        )
    }

    /// The optional last argument of `synapsedb.scan_shards()` and `synapsedb.borrow()`, with its comma.
    fn fallback_argument(&self, condition: &str, fallback: &str) -> String {
        if self.analysis.is_guarded && fallback != condition {
            format!(", {}", remote(fallback))
        } else {
            String::new()
        }
    }

    /// Whether the parameters of an expression have the same types as in the statement.
    fn is_typed(&self, sql: &str) -> bool {
        expression::parameters(sql).all(|number| {
            let parameter = self.parameters.get(number.wrapping_sub(1));
            parameter.is_some_and(|it| it.r#type != 0 || self.analysis.has_one_type(number))
        })
    }

    /// The last argument of `synapsedb.borrow_conflicts()`.
    fn conflicts(&self, reference: &Reference) -> Option<String> {
        let key = self
            .key_values(reference)
            .map(|(name, values)| (name.to_owned(), format!("array[{values}]")));
        let index = |columns: &IndexValues| {
            let known = key.iter().chain(columns.iter().filter(|(_, sql)| self.is_typed(sql)));
            let members = known
                .map(|(name, sql)| format!("{}, synapsedb.canonical({sql})", quote::literal(name)));
            format!("pg_catalog.jsonb_build_object({})", Vec::from_iter(members).join(", "))
        };
        let Conflicts { arbiters, others } = reference.conflicts.as_ref()?;
        let others = others.iter().filter(|it| it.iter().all(|(_, sql)| self.is_typed(sql)));
        Some(format!(
            "array[{}]",
            Vec::from_iter(arbiters.iter().chain(others).map(index)).join(", ")
        ))
    }

    /// The condition for the rows of a reference, and the same without the parts that can fail.
    fn conditions(&self, reference: &Reference) -> [String; 2] {
        // A key can come from a join or an enclosing query, and is then in no other condition.
        let key = self
            .key_values(reference)
            .map(|(name, values)| format!("t.{} in ({values})", quote::ident(name)));
        let planned = reference.planned.as_ref();
        let [all, safe] =
            planned.map_or(["true"; 2], |rows| [rows.condition.as_str(), rows.fallback.as_str()]);
        let filters = reference
            .filters
            .iter()
            .filter(|_| reference.planned.is_none())
            .chain(&reference.joins);
        let filters = filters.filter(|it| self.is_typed(&it.sql));
        [(all, true), (safe, false)].map(|(planned, may_fail)| {
            let filters = filters.clone().filter(|it| may_fail || !it.may_fail).map(|it| &it.sql);
            filters.chain(&key).fold(planned.to_owned(), |all, sql| all + " and " + sql)
        })
    }

    /// The column of the shard key, and the list of its values.
    fn key_values<'r>(&self, reference: &'r Reference) -> Option<(&'r str, String)> {
        let table = reference.table.as_ref()?;
        let literal = |value: &String| match table.r#type {
            KeyType::Integer => Some(value.trim().parse::<i64>().ok()?.to_string()),
            KeyType::Text | KeyType::Uuid => Some(quote::literal(value)),
        };
        let values: Option<Vec<_>> =
            self.analysis.keys(reference, self.parameters)?.iter().map(literal).collect();
        Some((&table.key, values?.join(", ")))
    }
}

/// Applies the edits to a text. Of overlapping edits, the first and longest applies.
fn apply(text: &str, mut edits: Vec<Edit>) -> String {
    edits.sort_by_key(|(range, _)| (range.start, !range.is_empty(), std::cmp::Reverse(range.end)));
    let (mut sql, mut done) = (String::new(), 0);
    for (range, replacement) in edits {
        if range.start >= done {
            sql.extend([&text[done..range.start], &replacement]);
            done = range.end;
        }
    }
    sql + &text[done..]
}

/// Wraps the borrowing expressions in a short lock timeout, because inserting a copy of a row waits for another
/// transaction's copy. A timeout has the same SQLSTATE as NOWAIT.
fn without_waiting(borrowing: &str) -> String {
    format!(
        ", pg_catalog.set_config('synapsedb.saved_lock_timeout', pg_catalog.current_setting('lock_timeout'), true), \
         pg_catalog.set_config('lock_timeout', '100ms', true){borrowing}, \
         pg_catalog.set_config('lock_timeout', pg_catalog.current_setting('synapsedb.saved_lock_timeout'), true)"
    )
}

/// The conditions that a changed row `t` shares values with the rows that have been chosen from `source`.
fn chosen_values(target: &Reference, source: &Reference) -> String {
    let is_scalar = |name: &str| {
        let column = target.table.as_ref().and_then(|table| table.column(name));
        column.and_then(|it| it.r#type.as_ref()).is_some_and(|name| !name.ends_with(']'))
    };
    let is_shared = |(location, name): &&(usize, String)| {
        (*location, target.qualified(), target.access)
            == (source.location, source.qualified(), Access::Change)
            && !target.is_in_view
            && is_scalar(name)
    };
    let condition = |(_, name): &(usize, String)| {
        let (name, table) = (quote::ident(name), &source.sql);
        format!(
            " and t.{name} = any ({LOCAL}array(select {name} from synapsedb.chosen_rows(null::{table})){LOCAL})"
        )
    };
    target.shared_columns.iter().filter(is_shared).map(condition).collect()
}

fn renumber<const N: usize>(all: [String; N], used: &mut Vec<usize>) -> [String; N] {
    let start = used.len();
    used.extend(BTreeSet::from_iter(all.iter().flat_map(|sql| expression::parameters(sql))));
    let piece = |(place, piece): (usize, &str)| match piece
        .strip_prefix('$')
        .and_then(|digits| digits.parse().ok())
    {
        Some(number) if place % 2 == 1 => {
            format!("${}", start + used[start..].partition_point(|it| *it <= number))
        }
        _ => piece.to_owned(),
    };
    all.map(|sql| {
        sql.split(LOCAL).enumerate().map(piece).collect::<Vec<_>>().join(&LOCAL.to_string())
    })
}

/// The edit that replaces a reference by `source`.
fn replace(tokens: &Tokens<'_>, reference: &Reference, mut source: String) -> Edit {
    let mut first = tokens.at(reference.location);
    let mut next = tokens.after_name(first);
    if tokens.is(first.wrapping_sub(1), "(") && tokens.is(first.wrapping_sub(2), "only") {
        (first, next) = (first - 1, next + 1);
    }
    first -= usize::from(tokens.is(first.wrapping_sub(1), "only"));
    next += usize::from(tokens.is(next, "*"));
    if let Some(columns) = &reference.copied {
        source = format!("(select {columns} from {source})");
        if tokens.is(next, "(") {
            next = tokens.closing(next) + 1;
        }
    } else if tokens.is(first.wrapping_sub(1), "table") {
        (first, source) = (first - 1, format!("select * from {source}"));
    }
    (tokens.start(first)..tokens.start(next), format!(" {source} "))
}
