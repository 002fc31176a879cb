//! Reports to the server which reads of partially stored tables a request's router has planned (`shard_guard.sql`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use serde_json::json;
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::quote;

use crate::analysis::Analysis;
use crate::refusal::Refusal;
use crate::rewrite::Execution;

/// The permit for the statements of one request.
#[derive(Default)]
pub struct Permit<'a> {
    statements: Vec<&'a Analysis>,
    tables: Option<BTreeSet<&'a str>>,
}

impl<'a> Permit<'a> {
    /// Sets the permit to its parameter. It applies to the session, because a request can have several transactions.
    pub const SQL: &'static str = "select pg_catalog.set_config('synapsedb.permit', $1, false), \
        pg_catalog.set_config('synapsedb.fetched_rows', '0', true)";
    /// Permits the deferred triggers that are shard-local routines.
    pub const ROUTINES_SQL: &'static str =
        r#"select pg_catalog.set_config('synapsedb.permit', '{"depth": "any"}', true)"#;

    /// Adds a statement. Unless it `lacks_shards`, its analysis can be an outline.
    ///
    /// # Errors
    /// A scan would miss rows, or it uses a system column of rows that other nodes store.
    pub fn add(&mut self, execution: Execution<'a>, lacks_shards: bool) -> Result<(), Refusal> {
        let tables = if lacks_shards || execution.analysis.is_resolved {
            execution.scanned_tables()?
        } else {
            None
        };
        self.tables = tables.filter(|_| self.statements.is_empty());
        self.statements.push(execution.analysis);
        Ok(())
    }

    /// Whether routines may read the tables. The plans that they cache then bypass the guard.
    pub fn covers_routines(&self) -> bool {
        self.statements.iter().any(|it| it.references.local.is_some())
    }

    /// The value of the setting. With `is_enforced`, fetching more than `rows_max` rows is an error.
    ///
    /// # Errors
    /// The permit would also cover a read that is not planned.
    pub fn json(
        &self,
        schema: &Schema,
        rows_max: u32,
        is_enforced: bool,
    ) -> Result<String, Refusal> {
        let (mut depth, mut tables) = (None, None);
        let mut all = self.statements.iter().map(|it| &it.references);
        if self.covers_routines() {
            if let Some(name) = all.find_map(|it| it.indirect.as_ref()) {
                return Err(Refusal::indirect(name));
            }
            depth = Some("any");
        } else if self.statements.iter().any(|it| !it.is_query || !it.tables().is_empty()) {
            if self.tables.is_none() && all.any(|it| it.is_opaque) {
                return Err(Refusal::not_alone());
            }
            (depth, tables) = (Some("top"), self.tables.as_ref());
        }
        let (known, others) = self.digests(schema);
        let serialize = || -> io::Result<String> {
            let mut json = Vec::with_capacity(256);
            json.push(b'{');
            if let Some(depth) = depth {
                write!(json, r#""depth":"{depth}","#)?;
            }
            json.extend_from_slice(br#""digests":"#);
            serde_json::to_writer(&mut json, &(known, array(others)))?;
            if !self.statements.iter().any(|it| it.is_export) {
                write!(json, r#","rejects_excess":{is_enforced},"rows_max":{rows_max}"#)?;
            }
            if let Some(tables) = tables {
                json.extend_from_slice(br#","tables":"#);
                serde_json::to_writer(&mut json, tables)?;
            }
            json.push(b'}');
            String::from_utf8(json).map_err(io::Error::other)
        };
        serialize().map_err(|_| Refusal::unreadable())
    }

    /// The statement that takes the place of the permit on a server of release 0.3.0.
    pub fn definition_check(&self, schema: &Schema) -> String {
        let (known, others) = self.digests(schema);
        let names = quote::literal(&array(known.keys().copied().chain(others)));
        format!(
            "select synapsedb.check_definitions({names}, {}, true)",
            quote::literal(&json!(known).to_string())
        )
    }

    /// The digests on which the analyses rely, and the names that the analyses assume to have no digest.
    fn digests(&self, schema: &Schema) -> (BTreeMap<&str, i64>, Vec<&str>) {
        let (mut known, mut others) = (BTreeMap::new(), Vec::new());
        for name in
            self.statements.iter().filter(|it| !it.is_current).flat_map(|it| &it.references.names)
        {
            match schema.digests.get(name) {
                Some(digest) => _ = known.insert(name.as_str(), *digest),
                None => others.push(name.as_str()),
            }
        }
        (known, others)
    }
}

/// The text of an array.
fn array<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let element = |name: &str| format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\""));
    format!("{{{}}}", Vec::from_iter(names.into_iter().map(element)).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::Encoding;

    #[test]
    fn json_has_all_fields_and_escapes_names() -> Result<(), Refusal> {
        let schema = Schema { digests: [("a\"".to_owned(), -1)].into(), ..Schema::default() };
        let mut analysis = Analysis::of(&schema, b"select 1", Encoding::Utf8)?;
        (analysis.is_query, analysis.is_current) = (false, false);
        analysis.references.names = ["a\"", "b"].map(String::from).into();
        let permit = Permit { statements: vec![&analysis], tables: Some(["a\""].into()) };
        let expected = json!({
            "depth": "top", "digests": [{ "a\"": -1 }, "{\"b\"}"],
            "rejects_excess": true, "rows_max": 5, "tables": ["a\""],
        });
        assert_eq!(permit.json(&schema, 5, true)?, expected.to_string());
        Ok(())
    }
}
