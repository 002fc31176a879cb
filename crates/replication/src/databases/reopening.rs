//! Resets `ALLOW_CONNECTIONS false` when it stalls other databases. The setting also locks out the agent, which then
//! can neither receive nor apply the transactions that a new primary or a commit waits for, nor advance the slot.
//! A database that is opened only for its slot is closed again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_core::database::DatabaseId;
use tokio::time::sleep;

use super::instances::{IDLE_MIN, Manager};
use super::survey::Observed;

const SERVICE: &str = "databases.reopen";
/// A commit has stalled if it is pending at both ends of this interval.
const INTERVAL: Duration = Duration::from_secs(3);

/// A change of `ALLOW_CONNECTIONS`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Allows connections permanently, because the next commit or failover would stall again.
    Open,
    /// Allows connections until the slot has advanced.
    OpenForFreezing,
    Closed,
}

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(
        SERVICE,
        manager,
        async |manager, _, only: Option<DatabaseId>| {
            reopen_here(&manager, |id| only.is_none_or(|only| only == id)).await;
            Ok(())
        },
    );
}

/// Reopens the database of a stalled commit, those whose check for orphans keeps this node from serving clients, and
/// those whose slots prevent freezing. Never returns.
pub(super) async fn run(manager: &Manager) {
    let oldest = || manager.node().scope.server.ledger.lock().oldest_pending();
    loop {
        let before = oldest();
        sleep(INTERVAL).await;
        let survey = manager.last_survey();
        let stalled = before.filter(|_| oldest() == before).and_then(|commit| {
            survey.databases.iter().find(|found| found.oid == commit.database)?.local.id
        });
        if let Some(id) = stalled {
            // A commit without changes does not resume its database.
            manager.entry(id).touch();
            reopen_everywhere(manager, stalled).await;
        }
        let is_unchecked =
            |id| manager.is_locked_out(id) && manager.may_have_orphans(&manager.entry(id));
        reopen_here(manager, is_unchecked).await;
        for found in &survey.databases {
            if found.prevents_freezing && may_block(manager, found) {
                set_access(manager, found, Access::OpenForFreezing).await;
            } else if found.is_reopened && may_close(manager, found) {
                set_access(manager, found, Access::Closed).await;
            }
        }
    }
}

/// Reopens one database or all, also on the other running nodes, because a quorum needs their spools.
pub(super) async fn reopen_everywhere(manager: &Manager, only: Option<DatabaseId>) {
    let mut calls = Vec::new();
    for node in manager.running_peers() {
        calls.push(manager.cluster.peers.call_json::<()>(node, SERVICE, &only, IDLE_MIN));
    }
    reopen_here(manager, |id| only.is_none_or(|only| only == id)).await;
    // The caller repeats the request, and older agents lack the service.
    drop(join_all(calls).await);
}

async fn reopen_here(manager: &Manager, is_needed: impl Fn(DatabaseId) -> bool) {
    let survey = manager.last_survey();
    for found in &survey.databases {
        if may_block(manager, found) && found.local.id.is_some_and(&is_needed) {
            set_access(manager, found, Access::Open).await;
        }
    }
}

/// Whether a database that refuses connections may block the agent. A needed database is active, but a slot replacement
/// needs no instance. A held database is excluded: it is being dropped, renamed or copied, and a new session would make
/// that statement fail.
fn may_block(manager: &Manager, found: &Observed) -> bool {
    let Some(id) = found.local.id else { return false };
    found.refuses_connections
        && found.is_replicated()
        && (manager.is_active(id) || found.has_next_slot || found.prevents_freezing)
        && manager.entry(id).state.lock().holds.is_empty()
}

/// Whether the slot has advanced, and the agent needs no further login.
fn may_close(manager: &Manager, found: &Observed) -> bool {
    let Some(id) = found.local.id else { return false };
    !found.delays_freezing && !found.has_next_slot && !manager.entry(id).state.lock().is_changing
}

async fn set_access(manager: &Manager, found: &Observed, access: Access) {
    let name = found.name();
    match (alter_database(manager, found, access).await, access) {
        (Ok(false), _) => {}
        (Ok(true), Access::Open) => tracing::warn!(
            "set ALLOW_CONNECTIONS true for database \"{name}\" because the cluster is waiting for its replication; \
             use REVOKE CONNECT to keep clients out"
        ),
        (Ok(true), Access::OpenForFreezing) => tracing::warn!(
            "temporarily set ALLOW_CONNECTIONS true for database \"{name}\" because its replication slot prevents \
             freezing in all databases; use REVOKE CONNECT to keep clients out"
        ),
        (Ok(true), Access::Closed) => {
            tracing::info!("restored ALLOW_CONNECTIONS false for database \"{name}\"");
        }
        (Err(error), _) => {
            tracing::warn!("could not change ALLOW_CONNECTIONS for database \"{name}\": {error:#}");
        }
    }
}

/// Changes `ALLOW_CONNECTIONS`, and returns whether its value has changed. The same transaction records whether the
/// setting must be restored.
async fn alter_database(manager: &Manager, found: &Observed, access: Access) -> Result<bool> {
    // A synchronous commit could wait for the very database that is closed.
    let settings = [("lock_timeout", "1s"), ("synchronous_commit", "local")];
    let client = manager.node().sql_with("databases", &settings).await?;
    let (opens, is_temporary) = (access != Access::Closed, access == Access::OpenForFreezing);
    let row = client.query_opt(include_str!("sql/reopen.sql"), &[&found.oid, &opens]).await?;
    let Some(row) = row else { return Ok(false) };
    let (statement, version, is_open): (&str, &str, bool) = (row.get(0), row.get(1), row.get(2));
    if opens && is_open {
        return Ok(false);
    }
    client.batch_execute(&format!("begin; {statement}")).await?;
    client
        .execute(include_str!("sql/record_reopened.sql"), &[&found.oid, &is_temporary, &version])
        .await?;
    client.batch_execute("commit").await?;
    Ok(opens != is_open)
}
