//! Finds and applies changes of the owner, privileges and settings of additional databases. Any session on the server
//! can make them, but each database publishes its own.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;
use synapsedb_cluster::database_service::AlteredDatabase;
use synapsedb_core::ids::NodeId;

use super::entry::Instance;
use super::instances::{Manager, WAIT_MAX};
use super::survey::{Observed, Survey};

const SERVICE: &str = "databases.altered";

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(SERVICE, manager, async |manager, _, (): ()| {
        altered(&manager, manager.here()).await.map_err(|error| format!("{error:#}"))
    });
}

/// The databases that have been altered on `node` since they were last suspended.
pub(super) async fn altered(manager: &Manager, node: NodeId) -> Result<Vec<AlteredDatabase>> {
    if manager.state().databases.existing.is_empty() {
        return Ok(Vec::new());
    } else if node != manager.here() {
        return manager.cluster.peers.call_json(node, SERVICE, &(), WAIT_MAX).await;
    }
    let client = manager.node().shared_sql().await?;
    let survey = Survey::read(manager.node(), &client).await?;
    let is_altered = |found: &&Observed| {
        let Some(id) = found.local.id.filter(|_| found.is_replicated()) else { return false };
        let entry = manager.entry(id);
        let (instance, is_held) = (entry.instance(), !entry.state.lock().holds.is_empty());
        match found.refuses_connections {
            _ if is_held => false,
            true => {
                found.has_new_properties
                    || instance.is_some_and(|it| it.is_altered_while_closed.load(Ordering::SeqCst))
            }
            false => {
                found.new_version.is_some()
                    || instance.is_some_and(|it| it.is_altered.load(Ordering::SeqCst))
            }
        }
    };
    let describe = |found: &Observed| AlteredDatabase {
        name: found.name().to_owned(),
        refuses_connections: found.refuses_connections,
    };
    Ok(survey.databases.iter().filter(is_altered).map(describe).collect())
}

/// Applies the properties that a database has received, without waiting for the next poll.
pub(super) async fn apply(instance: &Instance) -> Result<()> {
    if instance.node().activity.is_installed() {
        let client = instance.node().shared_sql().await?;
        client.batch_execute(include_str!("sql/apply_globals.sql")).await?;
    }
    Ok(())
}
