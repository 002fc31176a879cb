//! Recognizes the query with which a worker takes jobs: `SELECT … FROM table … LIMIT n FOR UPDATE SKIP LOCKED`.
//!
//! A borrowed row blocks other workers, so exactly the rows that the query returns may be borrowed.
//! `synapsedb.borrow_unlocked()` chooses them by the query's own clauses, and the query is restricted to that choice.

use std::ops::Range;

use crate::expression::LOCAL;
use crate::references::Reference;
use crate::tokens::{Edit, Tokens};

/// The locations of the chosen rows.
const CHOSEN: &str = "(select pg_catalog.current_setting('synapsedb.chosen_rows')::pg_catalog.tid[])::pg_catalog.tid[]";
/// The maximum number of chosen rows. Each row needs an advisory lock.
pub(crate) const ROWS_MAX: i64 = 1000;
const CLAUSES: &str =
    "where order limit offset fetch for group having window union intersect except";

/// The clauses of such a query. Its parameters are enclosed in [`LOCAL`].
pub(crate) struct Queue {
    pub(crate) alias: String,
    pub(crate) filter: String,
    /// The ORDER BY clause including its keywords, or an empty string.
    pub(crate) order: String,
    /// The edits that restrict the query to the chosen rows.
    pub(crate) edits: Vec<Edit>,
}

impl Queue {
    /// Extracts the clauses; `None` unless they have the same meaning outside the statement. `others` are the locations
    /// of the statement's other partially stored tables and views.
    pub(crate) fn of(tokens: &Tokens<'_>, reference: &Reference, others: &[usize]) -> Option<Self> {
        let name = tokens.at(reference.location);
        let from = name.checked_sub(1).filter(|from| tokens.is(*from, "from"))?;
        let query = tokens.enclosing(name);
        let mut starts = tokens.outside(name..query.end).filter(|at| tokens.is(*at, CLAUSES));
        let (first, after_name) = (starts.next()?, tokens.after_name(name));
        let aliases = after_name + usize::from(tokens.is(after_name, "as"))..first;
        let alias = tokens.text(first - 1..first);
        let mut next = first;
        let mut clause = |keyword| {
            let start = next;
            if tokens.is(start, keyword) {
                next = starts.next().unwrap_or(query.end);
            }
            start..next
        };
        let (filter, order) = (clause("where"), clause("order"));
        let clauses = filter.start..order.end;
        let is_simple = aliases.len() <= 1
            && tokens.is(query.start, "select")
            && tokens.is(next, "limit offset fetch for")
            && tokens.outside(next..query.end).any(|at| tokens.is(at, "limit fetch"))
            && query
                .start
                .checked_sub(2)
                .is_none_or(|at| tokens.is(at, "in any array as materialized from using ="))
            && !others.iter().any(|location| query.contains(&tokens.at(*location)))
            && (order.is_empty()
                || has_no_output_names(tokens, query.start + 1..from, order.clone()))
            && is_self_contained(tokens, clauses, &query, alias);
        let (start, end) = (tokens.start(filter.start + 1), tokens.end(filter.end - 1));
        let restriction = format!("{alias}.ctid = any ({CHOSEN})");
        is_simple.then(|| Self {
            alias: alias.to_owned(),
            filter: if filter.is_empty() {
                "true".to_owned()
            } else {
                print(tokens, filter.start + 1..filter.end)
            },
            order: print(tokens, order),
            edits: match filter.is_empty() {
                true => vec![(end..end, format!(" where {restriction}"))],
                false => {
                    vec![(start..start, "(".to_owned()), (end..end, format!(") and {restriction}"))]
                }
            },
        })
    }
}

/// Whether ORDER BY can refer to no item of the select list by its alias or its position.
fn has_no_output_names(tokens: &Tokens<'_>, list: Range<usize>, order: Range<usize>) -> bool {
    let is_item_start = |at: usize| tokens.is(at - 1, "by ,");
    let is_column = |at: usize| {
        (at == list.start || tokens.is(at - 1, ". ,"))
            && (at + 1 == list.end || tokens.is(at + 1, ". ,"))
    };
    let is_output = |at: usize| {
        let name = tokens.text(at..at + 1).trim_matches('"');
        let is_named = |other: usize| {
            tokens.text(other..other + 1).trim_matches('"').eq_ignore_ascii_case(name)
        };
        name.starts_with(|first: char| first.is_ascii_digit() || first == '(')
            || !tokens.is(at + 1, ". (")
                && list.clone().any(|other| is_named(other) && !is_column(other))
    };
    !tokens
        .outside(order.clone())
        .any(|at| at > order.start + 1 && is_item_start(at) && is_output(at))
}

/// Whether clauses need neither the enclosing statement nor a stored row.
fn is_self_contained(
    tokens: &Tokens<'_>,
    clauses: Range<usize>,
    query: &Range<usize>,
    alias: &str,
) -> bool {
    let outside = || (0..query.start).chain(query.end..tokens.len());
    let is_same = |a: &str, b: &str| a.trim_matches('"').eq_ignore_ascii_case(b.trim_matches('"'));
    let with_queries =
        outside().filter(|at| tokens.is(*at, "as materialized") && tokens.is(at + 1, "("));
    let has_with_queries = with_queries.into_iter().any(|at| at + 2 != query.start);
    clauses.into_iter().all(|at| {
        let word = tokens.text(at..at + 1);
        let is_foreign = tokens.is(at + 1, ".")
            && !is_same(word, alias)
            && (tokens.is(at + 3, ".")
                || outside().any(|other| is_same(tokens.text(other..other + 1), word)));
        !(is_foreign
            || has_with_queries && tokens.is(at, "select table")
            || "ctid xmin xmax cmin cmax tableoid".split(' ').any(|column| is_same(word, column)))
    })
}

/// The text of some tokens.
fn print(tokens: &Tokens<'_>, range: Range<usize>) -> String {
    let token = |at: usize| {
        let (word, gap) =
            (tokens.text(at..at + 1), if tokens.end(at) < tokens.start(at + 1) { " " } else { "" });
        match word.strip_prefix('$').is_some_and(|digits| digits.parse::<u16>().is_ok()) {
            true => format!("{LOCAL}{word}{LOCAL}{gap}"),
            false => format!("{word}{gap}"),
        }
    };
    range.map(token).collect()
}
