//! Resets `ALLOW_CONNECTIONS false` when it stalls other databases. The setting also locks out the agent, which then
//! can neither receive nor apply the transactions that a new primary or a commit waits for, nor advance the slot.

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
        if stalled.is_some() {
            reopen_everywhere(manager, stalled).await;
        }
        let is_unchecked =
            |id| manager.is_locked_out(id) && manager.may_have_orphans(&manager.entry(id));
        let prevents_freezing = |id| survey.get(id).is_some_and(|found| found.prevents_freezing);
        reopen_here(manager, |id| is_unchecked(id) || prevents_freezing(id)).await;
    }
}

/// Reopens one database or all. It includes the other running nodes, because a quorum needs their spools.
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
        if may_block(manager, found)
            && found.local.id.is_some_and(&is_needed)
            && let Err(error) = reopen(manager, found).await
        {
            let name = found.name();
            tracing::warn!("could not allow connections to database \"{name}\": {error:#}");
        }
    }
}

/// A database that is needed gets resumed, but a slot replacement needs no instance.
/// A held database is being dropped, renamed or copied, and a new session would make that statement fail.
fn may_block(manager: &Manager, found: &Observed) -> bool {
    let Some(id) = found.local.id else { return false };
    found.refuses_connections
        && found.is_replicated()
        && (manager.is_active(id) || found.has_next_slot || found.prevents_freezing)
        && manager.entry(id).state.lock().holds.is_empty()
}

async fn reopen(manager: &Manager, found: &Observed) -> Result<()> {
    // A synchronous commit could wait for the very database that is closed.
    let settings = [("lock_timeout", "1s"), ("synchronous_commit", "local")];
    let client = manager.node().sql_with("databases", &settings).await?;
    if let Some(row) = client.query_opt(include_str!("sql/reopen.sql"), &[&found.oid]).await? {
        let statement: String = row.get(0);
        client.batch_execute(&statement).await?;
        let reason = match found.prevents_freezing {
            true => "its replication slot prevents freezing in all databases",
            false => "the cluster is waiting for its replication",
        };
        tracing::warn!(
            "set ALLOW_CONNECTIONS true for database \"{}\" because {reason}; \
             use REVOKE CONNECT to keep clients out",
            found.name()
        );
    }
    Ok(())
}
