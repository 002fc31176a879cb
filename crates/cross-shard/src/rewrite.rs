//! Generates the SQL with which a statement runs on a node that lacks some of its shards.

use std::ops::Range;

use synapsedb_core::shard::ShardSet;
use synapsedb_pg::quote;

use crate::analysis::Analysis;
use crate::expression::{self, LOCAL, local, remote};
use crate::parameters::Parameters;
use crate::references::{Access, Reference};
use crate::refusal::Refusal;

/// One execution of a statement.
#[derive(Clone, Copy)]
pub struct Execution<'a> {
    /// The statement.
    pub analysis: &'a Analysis,
    /// Its parameters.
    pub parameters: &'a Parameters<'a>,
    /// The shards of its node.
    pub stored: ShardSet,
    /// Whether the transaction has written to other shards, whose rows are then on two nodes.
    pub has_borrowed: bool,
}

impl Execution<'_> {
    /// The statement, reading the missing shards through a ticket.
    ///
    /// # Errors
    /// Its text cannot be scanned.
    pub fn reading(&self, ticket: &str) -> Result<String, Refusal> {
        let Analysis { text, references, pushdown, query_start, qualified_columns, .. } =
            self.analysis;
        if let Some(pushdown) =
            pushdown.as_ref().filter(|pushdown| pushdown.tables.len() == 1 || !self.has_borrowed)
        {
            let (explain, query) = text.split_at(*query_start);
            return Ok(explain.to_owned()
                + &pushdown.sql(
                    query,
                    ticket,
                    self.analysis.needs(self.parameters).read.0.cast_signed(),
                ));
        }
        let (tokens, mut edits) = (Tokens::of(text)?, Vec::new());
        for (place, reference) in references.all.iter().enumerate() {
            let Some(source) = self.source(place, reference, ticket)? else { continue };
            edits.push(tokens.replace(reference, source));
            edits.extend(reference.grouped.clone().map(|(at, columns)| (at..at, columns)));
            for (_, location) in
                qualified_columns.iter().filter(|(table, _)| *table == reference.name)
            {
                edits.push((*location..tokens.end(tokens.at(*location) + 1), String::new()));
            }
        }
        edits.sort_by_key(|(range, _)| (range.start, range.end));
        edits.dedup();
        let mut sql = text.clone();
        edits
            .into_iter()
            .rev()
            .for_each(|(range, replacement)| sql.replace_range(range, &replacement));
        Ok(sql)
    }

    /// The expressions that borrow the rows that the statement may change, each preceded by a comma. They refer to the
    /// parameters whose numbers are added to `used`, by their positions there.
    pub fn borrowing(&self, used: &mut Vec<usize>) -> String {
        let mut sql = String::new();
        for (place, reference) in self.analysis.references.all.iter().enumerate() {
            if let Some(view) = self.view(place) {
                sql.push_str(&view.borrowing(used));
            } else if let Some(shards) = self.missing(reference, Access::Change) {
                let condition = renumber(&self.condition(reference), used);
                if condition.contains(LOCAL) {
                    sql.push_str(&format!(
                        ", exists (select from {} t where false and {})",
                        reference.sql,
                        local(&condition)
                    ));
                }
                let (table, condition) = (quote::literal(&reference.sql), remote(&condition));
                let path = "pg_catalog.current_setting('search_path')";
                sql.push_str(&format!(
                    ", synapsedb.borrow({table}, '{shards}', {condition}, {path})"
                ));
            }
        }
        sql
    }

    fn view(&self, place: usize) -> Option<Self> {
        Some(Self { analysis: self.analysis.views.get(&place)?, ..*self })
    }

    /// The shards of a reference with this access, if the node lacks any.
    fn missing(&self, reference: &Reference, access: Access) -> Option<i64> {
        let shards = self.analysis.shards(reference, self.parameters);
        (reference.access == access && !shards.without(self.stored).is_empty())
            .then_some(shards.0.cast_signed())
    }

    /// What replaces a reference in a FROM clause.
    fn source(
        &self,
        place: usize,
        reference: &Reference,
        ticket: &str,
    ) -> Result<Option<String>, Refusal> {
        let name = &reference.sql;
        if let Some(view) = self.view(place) {
            if view.analysis.needs(&[]).read.without(self.stored).is_empty() {
                return Ok(None);
            }
            // The first operand checks the privileges on the view.
            return Ok(Some(format!(
                "(select * from {name} where false union all ({}))",
                view.reading(ticket)?
            )));
        }
        // The first argument returns no row. It gives the table and the parameters their types.
        Ok(self.missing(reference, Access::Read).map(|shards| {
            let condition = self.condition(reference);
            let example = format!(
                "(select coalesce(t.*) from {name} t where false and {})",
                local(&condition)
            );
            format!(
                "synapsedb.scan_shards({example}, '{ticket}', '{shards}', {})",
                remote(&condition)
            )
        }))
    }

    fn condition(&self, reference: &Reference) -> String {
        let is_typed = |number: usize| {
            self.parameters
                .get(number.wrapping_sub(1))
                .is_some_and(|known| known.r#type != 0 || self.analysis.has_one_type(number))
        };
        let filters =
            reference.filters.iter().filter(|sql| expression::parameters(sql).all(is_typed));
        filters.fold("true".to_owned(), |all, sql| all + " and " + sql)
    }
}

fn renumber(sql: &str, used: &mut Vec<usize>) -> String {
    let piece = |(place, piece): (usize, &str)| match piece
        .strip_prefix('$')
        .and_then(|digits| digits.parse().ok())
    {
        Some(number) if place % 2 == 1 => {
            used.push(number);
            format!("${}", used.len())
        }
        _ => piece.to_owned(),
    };
    sql.split(LOCAL).enumerate().map(piece).collect::<Vec<_>>().join(&LOCAL.to_string())
}

/// The tokens of a statement, without comments.
struct Tokens<'a> {
    text: &'a str,
    spans: Vec<Range<usize>>,
}

impl<'a> Tokens<'a> {
    fn of(text: &'a str) -> Result<Self, Refusal> {
        let tokens = pg_query::scan(text).map_err(|_| Refusal::unreadable())?.tokens;
        let spans = tokens.iter().map(|token| token.start as usize..token.end as usize);
        let is_code = |span: &Range<usize>| {
            !matches!(text.get(span.start..span.start + 2), Some("--" | "/*"))
        };
        Ok(Self { text, spans: spans.filter(is_code).collect() })
    }

    fn at(&self, location: usize) -> usize {
        self.spans.partition_point(|span| span.start < location)
    }

    fn end(&self, at: usize) -> usize {
        self.spans.get(at).map_or(self.text.len(), |span| span.end.max(span.start))
    }

    fn is(&self, at: usize, word: &str) -> bool {
        self.spans
            .get(at)
            .and_then(|span| self.text.get(span.clone()))
            .is_some_and(|it| it.eq_ignore_ascii_case(word))
    }

    /// The edit that replaces a reference by `source`.
    fn replace(&self, reference: &Reference, mut source: String) -> (Range<usize>, String) {
        let (mut first, mut last) = (self.at(reference.location), self.at(reference.location));
        while self.is(last + 1, ".") {
            last += 2;
        }
        if !reference.has_alias {
            source = format!("{source} as {}", quote::ident(&reference.name));
        }
        first -= usize::from(self.is(first.wrapping_sub(1), "only"));
        if let Some(columns) = &reference.copied {
            source = format!("(select {columns} from {source})");
            if self.is(last + 1, "(") {
                last = (last..self.spans.len()).find(|at| self.is(*at, ")")).unwrap_or(last);
            }
        } else if self.is(first.wrapping_sub(1), "table") {
            (first, source) = (first - 1, format!("select * from {source}"));
        }
        (self.spans.get(first).map_or(0, |span| span.start)..self.end(last), format!(" {source} "))
    }
}
