//! Generates the SQL that compares and repairs one table, from its columns.

use std::collections::BTreeMap;

use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_core::verify::RowState;
use synapsedb_pg::quote;
use synapsedb_replica::recent::keys;

use super::key_order::KeyOrder;
use super::protocol::{Key, Range, TableDefinition, TableKind, TypedColumn};

/// The SQL fragments for a table's statements.
pub(super) struct Statements {
    table: String,
    /// The condition for the compared part of the table.
    part: Option<String>,
    columns: Vec<TypedColumn>,
    key: Vec<TypedColumn>,
    generated: Vec<TypedColumn>,
    order: KeyOrder,
    kind: TableKind,
    /// The columns that can contain references to objects, such as arrays of `regclass`.
    references: Vec<String>,
}

impl Statements {
    pub(super) fn new(
        described: &TableDefinition,
        order: KeyOrder,
        references: Vec<String>,
    ) -> Self {
        let table = quote::qualified(&described.table.schema, &described.table.name);
        let part = described.table.part.as_ref().map(|part| part.condition.clone());
        Self {
            table,
            part,
            columns: described.columns.clone(),
            key: described.key.clone(),
            generated: described.generated.clone(),
            order,
            kind: described.kind,
            references,
        }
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

    pub(super) fn is_keyless(&self) -> bool {
        self.key.is_empty()
    }

    pub(super) fn buckets(&self) -> String {
        self.bind(include_str!("sql/keyless_buckets.sql"), &Range::default(), &[])
            .rows(&["bigint", "bigint", "text"])
    }

    pub(super) fn bucket_rows(&self, buckets: &[i64]) -> String {
        let buckets = as_owner::array(buckets.iter().map(|bucket| Some(bucket.to_string())));
        self.bind(include_str!("sql/keyless_rows.sql"), &Range::default(), &[Some(&buckets)])
            .rows(&["text[]", "text", "text"])
    }

    pub(super) fn look(&self, keys: &[Key]) -> String {
        let template = if self.is_keyless() {
            include_str!("sql/keyless_keys.sql")
        } else {
            include_str!("sql/verify_keys.sql")
        };
        self.by_keys(template, keys).rows(&["text", "text"])
    }

    pub(super) fn fetch(&self, keys: &[Key]) -> String {
        let template = if self.is_keyless() {
            include_str!("sql/keyless_fetch.sql")
        } else {
            include_str!("sql/verify_fetch.sql")
        };
        self.by_keys(template, keys).rows(&["text", "text", "text[]", "text"])
    }

    /// The statement that deletes a compared row. The transaction must run [`as_owner::FINISH`] before it commits.
    pub(super) fn delete(&self, key: &Key, seen: &RowState) -> String {
        let key = as_owner::array(key.iter().map(Some));
        let parameters = [&key, &seen.content, &seen.version].map(|text| Some(text.as_str()));
        let template = if self.is_keyless() {
            include_str!("sql/keyless_delete.sql")
        } else {
            include_str!("sql/repair_delete.sql")
        };
        self.bind(template, &Range::default(), &parameters).deferred().rows(&["text", "text"])
    }

    /// The statement that inserts a row. The transaction must run [`as_owner::FINISH`] before it commits.
    pub(super) fn insert(&self, values: &[Option<String>]) -> String {
        let parameters: Vec<_> = values.iter().map(Option::as_deref).collect();
        let template = include_str!("sql/repair_insert.sql");
        // A column may have been added since the comparison began, and its default is user code.
        self.bind(template, &Range::default(), &parameters)
            .skipping_checks()
            .deferred()
            .rows(&["text"])
    }

    /// A query that takes keys as one array per column.
    fn by_keys(&self, template: &str, keys: &[Key]) -> OwnerStatement {
        let column = |place: usize| as_owner::array(keys.iter().map(|key| key.get(place)));
        // A keyless row has a hash, a number of copies and their locations.
        let width = if self.is_keyless() { 3 } else { self.key.len() };
        let arrays: Vec<_> = (0..width).map(column).collect();
        let parameters: Vec<_> = arrays.iter().map(|array| Some(array.as_str())).collect();
        self.bind(template, &Range::default(), &parameters)
    }

    fn bind(&self, template: &str, range: &Range, parameters: &[Option<&str>]) -> OwnerStatement {
        let statement = OwnerStatement::new(&self.table, &self.fill(template, range), parameters);
        // The check for user code needs LOCK TABLE, which materialized views do not support.
        if self.kind == TableKind::MaterializedView { statement.always() } else { statement }
    }

    fn fill(&self, template: &str, range: &Range) -> String {
        let list = |parts: &mut dyn Iterator<Item = String>| parts.collect::<Vec<_>>().join(", ");
        let places = || 1..=self.key.len();
        let columns = self.columns.iter().chain(&self.generated);
        let row = list(&mut columns.map(|column| comparable(column, &self.references)));
        let parts = [
            ("table", self.table.clone()),
            ("hash", format!("pg_catalog.hashtextextended(row({row})::text collate \"C\", 0)")),
            ("keys", list(&mut self.key.iter().map(column))),
            ("key_texts", format!("array[{}]::text[]", list(&mut self.key.iter().map(text)))),
            ("value_texts", format!("array[{}]::text[]", list(&mut self.columns.iter().map(text)))),
            ("rows", self.source(range)),
            ("key_arrays", list(&mut places().map(|place| format!("${place}::text[]")))),
            ("key_names", list(&mut places().map(|place| format!("k{place}")))),
            ("key_looked_up", self.order.equals(|place| format!("k.k{place}"))),
            ("key_given", self.order.equals(|place| format!("($1::text[])[{place}]"))),
            ("names", list(&mut self.columns.iter().map(|column| quote::ident(&column.name)))),
            (
                "values",
                list(
                    &mut self
                        .columns
                        .iter()
                        .zip(1..)
                        .map(|(column, place)| format!("${place}::{}", column.r#type)),
                ),
            ),
        ];
        quote::fill(template, &parts.each_ref().map(|(name, part)| (*name, part.as_str())))
    }

    /// The FROM clause for the rows `t` of a range.
    fn source(&self, range: &Range) -> String {
        let part = self.part.as_deref().unwrap_or("true");
        let scan =
            |condition: &String| format!("only {} t where {condition} and {part}", self.table);
        let conditions = self.order.conditions(range);
        if let [condition] = conditions.as_slice() {
            return scan(condition);
        }
        let keys = self.key.iter().map(column).collect::<Vec<_>>().join(", ");
        let branch =
            |condition| format!("(select t.xmin, t.* from {} order by {keys})", scan(condition));
        format!("({}) t", conditions.iter().map(branch).collect::<Vec<_>>().join(" union all "))
    }
}

fn column(column: &TypedColumn) -> String {
    format!("t.{}", quote::ident(&column.name))
}

/// Omits what replication cannot preserve: the output of `xml` drops a leading newline each time, and a reference to a
/// dropped object prints as a local OID.
fn comparable(typed: &TypedColumn, references: &[String]) -> String {
    match typed.r#type.as_str() {
        "xml" => format!("pg_catalog.ltrim({}, pg_catalog.chr(10))", text(typed)),
        "regclass" | "regproc" | "regprocedure" | "regtype" | "regrole" | "regnamespace"
        | "regconfig" => {
            format!("pg_catalog.regexp_replace({}::text, '^[0-9]+$', '-')", column(typed))
        }
        // The OIDs of users' objects have at least five digits.
        _ if references.contains(&typed.name) => format!(
            "pg_catalog.regexp_replace({}, '[[:<:]][0-9][0-9][0-9][0-9][0-9]+[[:>:]]', '-', 'g')",
            text(typed)
        ),
        _ => column(typed),
    }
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
        let table = TableDefinition {
            generated: Vec::new(),
            kind: TableKind::Ordinary,
            is_excluded: false,
            table: TableName { schema: "public".into(), name: "t\"s".into(), part: None },
            columns: vec![column("a", "integer"), column("b", "text")],
            key: vec![column("b", "text"), column("a", "integer")],
        };
        Statements::new(&table, KeyOrder::built_in(&table), Vec::new())
    }

    #[test]
    fn range_compares_whole_keys_and_quotes_its_bounds() {
        let key = |b: &str, a: &str| Some(vec![b.to_owned(), a.to_owned()]);
        let range = Range { after: key("it's", "1"), through: key("z", "2") };
        assert_eq!(
            statements().order.conditions(&range).concat(),
            "(t.\"b\", t.\"a\") > ('it''s'::text, '1'::integer) and \
             (t.\"b\", t.\"a\") <= ('z'::text, '2'::integer)"
        );
        assert_eq!(statements().order.conditions(&Range::default()), ["true and true"]);
    }

    #[test]
    fn generated_statements_contain_no_unexpanded_placeholders() {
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
