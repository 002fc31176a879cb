//! Compares a node's databases with the cluster's, and decides when replication can be suspended.

use std::collections::BTreeMap;

use super::{DatabaseId, Databases};
use crate::ids::NodeId;
use crate::version::VersionVector;

/// How far a node has set up the replication of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The agent has not recorded the database yet.
    Unknown,
    /// The database is not replicated.
    Local,
    /// The database was created here, and its contents are not in the stream yet.
    Adopting,
    /// The database was created on another node, and has no slot here yet.
    Creating,
    /// The database has a slot.
    Replicated,
}

/// A database on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalDatabase {
    /// Absent in the phases `Unknown` and `Local`.
    pub id: Option<DatabaseId>,
    /// See [`Phase`].
    pub phase: Phase,
    /// The database's name in `pg_database`; absent if it has been dropped.
    pub name: Option<String>,
    /// The name that the agent recorded last.
    pub recorded_name: String,
}

/// The next step toward agreement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Put the local contents into the stream.
    Adopt,
    /// Add the database to the cluster state.
    Register,
    /// Stop replicating the database, because another node has registered its name first.
    Disown,
    /// Create the database on this node.
    Create,
    /// Record a local drop in the cluster state.
    PublishDrop,
    /// Record a local rename in the cluster state.
    PublishName,
    /// Drop the database on this node, with its spools and origins.
    Drop,
    /// Rename the database on this node.
    Rename(String),
}

/// The next step for one database, or `None` if the node agrees with the cluster. `is_here` returns whether another
/// database that is registered under the same name has been set up on this node. If so, that other database has since
/// been dropped or renamed here.
pub fn next_step(
    id: DatabaseId,
    local: Option<&LocalDatabase>,
    cluster: &Databases,
    is_here: impl Fn(DatabaseId) -> bool,
) -> Option<Step> {
    let registered = cluster.existing.get(&id);
    let Some(local) = local else { return registered.map(|_| Step::Create) };
    Some(match (local.phase, &local.name, registered) {
        _ if cluster.dropped.contains(&id) => Step::Drop,
        (Phase::Creating, _, Some(_)) => Step::Create,
        (Phase::Creating, _, None) | (Phase::Adopting, None, _) => Step::Drop,
        (_, None, _) => Step::PublishDrop,
        (_, Some(name), None) if cluster.find(name).is_some_and(|rival| !is_here(rival)) => {
            Step::Disown
        }
        (Phase::Adopting, ..) => Step::Adopt,
        (_, _, None) => Step::Register,
        (_, Some(name), _) if *name != local.recorded_name => Step::PublishName,
        (_, Some(name), Some(database)) if *name != database.name => {
            Step::Rename(database.name.clone())
        }
        _ => return None,
    })
}

/// Whether a node that has `applied` lacks a transaction of `target` from one of `origins`.
pub fn lacks(
    applied: &VersionVector,
    target: &VersionVector,
    mut origins: impl Iterator<Item = NodeId>,
) -> bool {
    origins.any(|origin| applied.get(origin) < target.get(origin))
}

/// The positions at which a database can be suspended, if every node has applied all transactions of `members` that any
/// node has received. `nodes` has the received and the applied positions of each running node.
pub fn common_positions(
    nodes: &BTreeMap<NodeId, (VersionVector, VersionVector)>,
    members: &[NodeId],
) -> Option<VersionVector> {
    let mut all = VersionVector::new();
    nodes.values().for_each(|(received, _)| all.merge(received));
    let lags = nodes.iter().any(|(node, (_, applied))| {
        lacks(applied, &all, members.iter().copied().filter(|origin| origin != node))
    });
    (!lags).then_some(all)
}
