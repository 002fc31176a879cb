//! Checks the text of requests that are not preceded by a permit, and of statements that bypass the guard.

use synapsedb_core::shard::schema::{Need, Schema, Use};
use synapsedb_pg::quote;
use synapsedb_pg::sql::effects;

use crate::analysis::{Analysis, is_query, mentions};
use crate::encoding::Encoding;
use crate::refusal::{Refusal, UNSUPPORTED};

/// The statements of a migration file, or of a transaction on a server of release 0.3.0.
#[derive(Default)]
pub struct Unguarded {
    /// An earlier statement may have defined an object through which the tables can be reached.
    has_new_object: bool,
}

impl Unguarded {
    /// Takes the next statement, and returns whether it uses the rows of a table that it names.
    ///
    /// # Errors
    /// The statement may use such rows indirectly.
    pub fn check(&mut self, schema: &Schema, statement: &[u8]) -> Result<bool, Refusal> {
        let (analysis, words) =
            (Analysis::of(schema, statement, Encoding::Utf8)?, effects::names(statement));
        let (text, verb) = (
            String::from_utf8_lossy(statement).to_lowercase(),
            words.first().map_or("", String::as_str),
        );
        let has = |list: &str| list.split(' ').any(|word| words.iter().any(|it| it == word));
        let mut known =
            schema.tables.keys().chain(schema.views.keys()).chain(schema.dependents.keys());
        let is_related = known.any(|name| mentions(&text, name))
            || mentions(&text, "execute") && !has("trigger");
        let is_reader = |name: &&String| {
            name.contains("_to_xml")
                || name.starts_with("crosstab")
                || matches!(name.as_str(), "ts_stat" | "ts_rewrite" | "connectby")
                || schema
                    .dependents
                    .get(*name)
                    .is_some_and(|it| it.contains(&(Use::Call, Need::Refused)))
        };
        if is_query(verb, statement)
            || verb == "alter" && has("table") && has("using default check")
        {
            if let Some(name) =
                analysis.references.indirect.as_ref().or(words.iter().find(is_reader))
            {
                return Err(Refusal::indirect(name));
            } else if self.has_new_object || verb == "do" && is_related {
                return Err(Refusal::of(
                    "a DO block or a query after DDL",
                    "Update all nodes first.",
                ));
            }
        }
        self.has_new_object |= is_related
            && matches!(verb, "create" | "alter")
            && has("view function procedure rule trigger policy rename");
        Ok(analysis.has_uses())
    }
}

/// The query that must precede a statement which can rebuild indexes or export a table.
///
/// # Errors
/// The statement is a `DO` block that may call a routine which exports a table.
pub fn preceding_check(
    schema: &Schema,
    statement: &[u8],
    encoding: Encoding,
) -> Result<Option<String>, Refusal> {
    let Some(exporters) = &schema.exporters else { return Ok(None) };
    let words = effects::names(statement);
    match words.first().map_or("", String::as_str) {
        "do" => {
            let text = String::from_utf8_lossy(statement).to_lowercase();
            if let Some(name) = exporters.keys().find(|name| mentions(&text, name)) {
                return Err(Refusal::export(name));
            } else if !mentions(&text, "copy") {
                return Ok(None);
            }
            let code = quote::literal(&encoding.decode(statement)?);
            Ok(Some(format!("select synapsedb.check_export({code})")))
        }
        "vacuum" if !words.iter().any(|word| word == "full") => Ok(None),
        "cluster" | "reindex" | "vacuum" => {
            // In other encodings, only the guard checks a name that is not ASCII.
            let known = words.iter().filter(|word| encoding == Encoding::Utf8 || word.is_ascii());
            let list = Vec::from_iter(known.map(|word| quote::literal(word))).join(", ");
            Ok(Some(format!("select synapsedb.check_rebuild(array[{list}]::pg_catalog.name[])")))
        }
        _ => Ok(None),
    }
}

/// Checks a statement of a replication connection, which cannot reach other nodes. Replication commands are not valid
/// SQL.
///
/// # Errors
/// The request could see only some rows.
pub fn check_replication(schema: &Schema, statement: &[u8]) -> Result<(), Refusal> {
    match Unguarded::default().check(schema, statement) {
        Ok(true) => Err(Refusal::of("a replication connection", "Use an ordinary connection.")),
        Err(refusal) if refusal.sqlstate == UNSUPPORTED => Err(refusal),
        _ => Ok(()),
    }
}

/// Checks that a FunctionCall message calls a built-in function. The message identifies the function only by its OID.
///
/// # Errors
/// The request could see only some rows.
pub fn check_fast_path(body: &[u8]) -> Result<(), Refusal> {
    const FIRST_NORMAL_OID: u32 = 16_384;
    match body.first_chunk().is_some_and(|oid| u32::from_be_bytes(*oid) >= FIRST_NORMAL_OID) {
        true => Err(Refusal::of("a fast-path call of a user's function", "Call it with SELECT.")),
        false => Ok(()),
    }
}
