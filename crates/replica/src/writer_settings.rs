//! The settings of the session that wrote a row, for the nodes that evaluate its table's expressions again.
//!
//! The triggers of `writer_settings.sql` emit them as a logical message, which holds for the following rows of its
//! transaction. Any role can forge such a message; `synapsedb.as_owner_with()` decides what is safe to adopt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_pg::pgoutput;

/// The prefix of the message.
pub const PREFIX: &str = "synapsedb.settings";

/// The settings are repeated in every statement, so a larger message is ignored.
const BYTES_MAX: usize = 64 << 10;

/// The content of a message. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriterSettings(Arc<Content>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    /// The effective `search_path`.
    schemas: Vec<String>,
    parameters: BTreeMap<String, String>,
    /// The generated columns that the writer's `UPDATE` has recomputed.
    #[serde(skip_serializing)]
    recomputed: BTreeSet<String>,
}

impl WriterSettings {
    /// `None` for a malformed message and for anything else in the stream.
    pub fn decode(raw: &[u8]) -> Option<Self> {
        let json = pgoutput::logical_content(raw, PREFIX).filter(|json| json.len() <= BYTES_MAX)?;
        let content: Content = serde_json::from_slice(json).ok()?;
        let Content { schemas, parameters, .. } = &content;
        let texts = || schemas.iter().chain(parameters.keys()).chain(parameters.values());
        // The server would reject the statement.
        let is_valid = texts().all(|text| !text.contains('\0'));
        is_valid.then(|| Self(Arc::new(content)))
    }

    /// Makes the statement run with these settings. It must use `synapsedb.stream_text()` for the text of values.
    pub fn apply_to(&self, statement: OwnerStatement) -> OwnerStatement {
        statement.with_settings(self.to_json())
    }

    /// The form that `synapsedb.as_owner_with()` takes.
    pub fn to_json(&self) -> String {
        serde_json::to_string(&*self.0).expect("all keys are strings")
    }

    /// Whether the writer's `UPDATE` has recomputed this column, which must be among `synapsedb.generated_inputs()`.
    pub fn recomputes(&self, column: &str) -> bool {
        self.0.recomputed.contains(column)
    }
}
