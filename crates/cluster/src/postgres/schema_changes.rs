//! Counts the DDL that commits on the local server, in any database, so that caches of the catalogs can be invalidated.

use synapsedb_pg::sql::traits::{Flags, Traits};
use tokio::sync::watch;

/// The kind of change that a DDL statement may have made.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum SchemaChange {
    /// Tables and other objects without code.
    Relations,
    /// Also routines, and the objects that call them.
    Routines,
}

impl SchemaChange {
    /// Classifies a statement by its command tag.
    pub fn of(tag: &[u8]) -> Self {
        let calls = [" CAST", " DOMAIN", " POLICY", " RULE", " TRIGGER"]
            .iter()
            .any(|kind| tag.ends_with(kind.as_bytes()));
        if calls || Traits::of(tag).flags.has(Flags::DEFINES) {
            Self::Routines
        } else {
            Self::Relations
        }
    }
}

/// Publishes the changes.
#[derive(Clone, Default)]
pub struct SchemaChanges(watch::Sender<u64>);

impl SchemaChanges {
    /// Reports a committed change.
    pub fn report(&self, change: SchemaChange) {
        self.0.send_modify(|count| *count += u64::from(change == SchemaChange::Routines));
    }

    /// Wakes at every change. The value counts the changes of routines.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}
