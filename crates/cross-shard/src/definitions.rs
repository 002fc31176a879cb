//! Has the server confirm that a request was analyzed with the current definitions (`shard_definitions.sql`).

use std::collections::{BTreeMap, BTreeSet};

use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::quote;
use synapsedb_pg::sql::traits::contains;
use synapsedb_pg::sql::{commits, effects};

use crate::analysis::{NAME_BYTES_MAX, is_definition};

/// The statements that can read or write rows, in addition to `CREATE … AS`.
const QUERIES: &str = "call copy declare delete do execute explain insert merge refresh select table truncate \
    update values with";

/// The statement that must precede this query string, if any. `is_cursor` means that its rows may be fetched later.
pub fn definition_check(schema: &Schema, text: &[u8], is_cursor: bool) -> Option<String> {
    let (mut names, mut uses_any) = (BTreeSet::new(), contains(text, b"u&\""));
    for statement in commits::texts(text) {
        let words = effects::names(statement);
        let verb = words.first().map_or("", String::as_str);
        if QUERIES.split(' ').any(|known| known == verb)
            || verb == "create" && !is_definition(statement)
        {
            uses_any |= verb == "do";
            names.extend(words);
        }
    }
    names.first()?;
    // A name that is not ASCII would depend on the client's encoding.
    uses_any |= names
        .iter()
        .any(|name| name == "execute" || name.len() > NAME_BYTES_MAX || !name.is_ascii());
    let known: BTreeMap<_, _> =
        schema.digests.iter().filter(|(name, _)| uses_any || names.contains(*name)).collect();
    let list = names.iter().map(|name| quote::literal(name)).collect::<Vec<_>>().join(",");
    Some(format!(
        "select synapsedb.check_definitions({}, {}, {})",
        if uses_any { "null".to_owned() } else { format!("array[{list}]::pg_catalog.name[]") },
        quote::literal(&serde_json::json!(known).to_string()),
        is_cursor || names.contains("declare")
    ))
}
