//! Generates the SQL that compares and repairs one table, from its columns.

use std::collections::BTreeMap;

use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_core::verify::RowState;
use synapsedb_pg::quote;

use super::protocol::{Key, Range, TableDefinition, TypedColumn};
use crate::recent::keys;

/// What the statements of a table are made of.
pub(super) struct Statements {
    table: String,
    /// The condition for the compared part of the table.
    part: Option<String>,
    columns: Vec<TypedColumn>,
    key: Vec<TypedColumn>,
}

impl Statements {
    pub(super) fn new(described: &TableDefinition) -> Self {
        let table = quote::qualified(&described.table.schema, &described.table.name);
        let part = described.table.part.as_ref().map(|part| part.condition.clone());
        Self { table, part, columns: described.columns.clone(), key: described.key.clone() }
    }

    /// A key with the names of its columns.
    pub(super) fn named_key(&self, key: &Key) -> BTreeMap<String, String> {
        self.key.iter().map(|column| column.name.clone()).zip(key.iter().cloned()).collect()
    }

    pub(super) fn digest(&self, range: &Range) -> String {
        self.bind(include_str!("sql/verify_digest.sql"), range, &[]).rows(&["bigint", "text"])
    }

    pub(super) fn next_bound(&self, range: &Range, skipped: u64) -> String {
        let template = include_str!("sql/verify_next_bound.sql");
        self.bind(template, range, &[Some(&skipped.to_string())]).rows(&["text[]"])
    }

    pub(super) fn bounds(&self, range: &Range, step: u64) -> String {
        let template = include_str!("sql/verify_bounds.sql");
        self.bind(template, range, &[Some(&step.to_string())]).rows(&["text[]"])
    }

    pub(super) fn rows(&self, range: &Range, limit: u64) -> String {
        let template = include_str!("sql/verify_rows.sql");
        self.bind(template, range, &[Some(&limit.to_string())]).rows(&["text[]", "text", "text"])
    }

    pub(super) fn look(&self, keys: &[Key]) -> String {
        self.by_keys(include_str!("sql/verify_keys.sql"), keys).rows(&["text", "text"])
    }

    pub(super) fn fetch(&self, keys: &[Key]) -> String {
        self.by_keys(include_str!("sql/verify_fetch.sql"), keys)
            .rows(&["text", "text", "text[]", "text"])
    }

    /// The transaction must run [`as_owner::FINISH`] before it commits.
    pub(super) fn delete(&self, key: &Key, seen: &RowState) -> String {
        let key = as_owner::array(key.iter().map(Some));
        let parameters = [&key, &seen.content, &seen.version].map(|text| Some(text.as_str()));
        let template = include_str!("sql/repair_delete.sql");
        self.bind(template, &Range::default(), &parameters).deferred().rows(&["text", "text"])
    }

    /// The transaction must run [`as_owner::FINISH`] before it commits.
    pub(super) fn insert(&self, values: &[Option<String>]) -> String {
        let parameters: Vec<_> = values.iter().map(Option::as_deref).collect();
        let template = include_str!("sql/repair_insert.sql");
        // A column may have been added since the comparison began, and its default is user code.
        self.bind(template, &Range::default(), &parameters).always().deferred().rows(&["text"])
    }

    /// A query that takes keys as one array per column.
    fn by_keys(&self, template: &str, keys: &[Key]) -> OwnerStatement {
        let column = |place: usize| as_owner::array(keys.iter().map(|key| key.get(place)));
        let arrays: Vec<_> = (0..self.key.len()).map(column).collect();
        let parameters: Vec<_> = arrays.iter().map(|array| Some(array.as_str())).collect();
        self.bind(template, &Range::default(), &parameters)
    }

    fn bind(&self, template: &str, range: &Range, parameters: &[Option<&str>]) -> OwnerStatement {
        OwnerStatement::new(&self.table, &self.fill(template, range), parameters)
    }

    fn fill(&self, template: &str, range: &Range) -> String {
        let list = |parts: &mut dyn Iterator<Item = String>| parts.collect::<Vec<_>>().join(", ");
        let places = || 1..=self.key.len();
        let row = list(&mut self.columns.iter().map(column));
        let parts = [
            ("table", self.table.clone()),
            ("hash", format!("pg_catalog.hashtextextended(row({row})::text collate \"C\", 0)")),
            ("keys", list(&mut self.key.iter().map(column))),
            ("key_texts", format!("array[{}]::text[]", list(&mut self.key.iter().map(text)))),
            ("value_texts", format!("array[{}]::text[]", list(&mut self.columns.iter().map(text)))),
            ("range", self.condition(range)),
            ("key_arrays", list(&mut places().map(|place| format!("${place}::text[]")))),
            ("key_names", list(&mut places().map(|place| format!("k{place}")))),
            ("key_looked_up", self.cast_key(|place| format!("k.k{place}"))),
            ("key_given", self.cast_key(|place| format!("($1::text[])[{place}]"))),
            ("names", list(&mut self.columns.iter().map(|column| quote::ident(&column.name)))),
            (
                "values",
                list(
                    &mut self
                        .columns
                        .iter()
                        .zip(1..)
                        .map(|(column, place)| format!("${place}::text::{}", column.r#type)),
                ),
            ),
        ];
        quote::fill(template, &parts.each_ref().map(|(name, part)| (*name, part.as_str())))
    }

    /// The key's columns from text.
    fn cast_key(&self, text: impl Fn(usize) -> String) -> String {
        let cast =
            |(column, place): (&TypedColumn, usize)| format!("{}::{}", text(place), column.r#type);
        self.key.iter().zip(1..).map(cast).collect::<Vec<_>>().join(", ")
    }

    fn condition(&self, range: &Range) -> String {
        let bound = |operator: &str, key: &Key| {
            let keys: Vec<_> = self.key.iter().map(column).collect();
            let values = key.iter().zip(&self.key);
            let values: Vec<_> = values
                .map(|(text, key)| format!("{}::{}", quote::literal(text), key.r#type))
                .collect();
            format!("({}) {operator} ({})", keys.join(", "), values.join(", "))
        };
        let after = range.after.as_ref().map(|key| bound(">", key));
        let through = range.through.as_ref().map(|key| bound("<=", key));
        let parts: Vec<_> = after.into_iter().chain(through).chain(self.part.clone()).collect();
        if parts.is_empty() { "true".to_owned() } else { parts.join(" and ") }
    }
}

fn column(column: &TypedColumn) -> String {
    format!("t.{}", quote::ident(&column.name))
}

fn text(column: &TypedColumn) -> String {
    keys::text_sql("t", &column.name)
}

#[cfg(test)]
mod tests {
    use super::super::protocol::TableName;
    use super::*;

    fn statements() -> Statements {
        let column =
            |name: &str, kind: &str| TypedColumn { name: name.into(), r#type: kind.into() };
        Statements::new(&TableDefinition {
            table: TableName { schema: "public".into(), name: "t\"s".into(), part: None },
            columns: vec![column("a", "integer"), column("b", "text")],
            key: vec![column("b", "text"), column("a", "integer")],
        })
    }

    #[test]
    fn a_range_compares_whole_keys_and_quotes_what_it_is_given() {
        let key = |b: &str, a: &str| Some(vec![b.to_owned(), a.to_owned()]);
        let range = Range { after: key("it's", "1"), through: key("z", "2") };
        assert_eq!(
            statements().condition(&range),
            "(t.\"b\", t.\"a\") > ('it''s'::text, '1'::integer) and \
             (t.\"b\", t.\"a\") <= ('z'::text, '2'::integer)"
        );
        assert_eq!(statements().condition(&Range::default()), "true");
    }

    #[test]
    fn no_placeholder_is_left() {
        let (made, range) = (statements(), Range::default());
        let seen = RowState { content: "1".into(), version: "2".into() };
        for sql in [
            made.digest(&range),
            made.next_bound(&range, 1),
            made.bounds(&range, 1),
            made.rows(&range, 1),
            made.look(&[]),
            made.fetch(&[]),
            made.delete(&Key::new(), &seen),
            made.insert(&[None, None]),
        ] {
            let is_left = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphanumeric());
            assert!(!sql.split(['{', '$']).skip(1).any(is_left), "{sql}");
            assert!(sql.contains("\"public\".\"t\"\"s\""), "{sql}");
        }
    }
}
