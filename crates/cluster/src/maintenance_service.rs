//! The interface through which the router has maintenance commands repeated on the other nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;

/// Repeats maintenance commands. The method may be called from any thread.
pub trait MaintenanceService: Send + Sync {
    /// Has all nodes except `origin` repeat commands that have committed there. Returns without waiting.
    fn repeat(&self, origin: NodeId, commands: Vec<MaintenanceCommand>);
}

/// ANALYZE, VACUUM, CLUSTER or REINDEX in the replicated database, with the context that determines its meaning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MaintenanceCommand {
    /// The command tag.
    pub tag: String,
    /// The statement.
    pub sql: String,
    /// It is REINDEX CONCURRENTLY.
    pub is_concurrent: bool,
    /// The session user.
    pub session_user: String,
    /// The value of the parameter `role`.
    pub role: String,
    /// `search_path`, and other parameters that every role may set.
    pub settings: BTreeMap<String, String>,
}
