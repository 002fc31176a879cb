//! Resets `ALLOW_CONNECTIONS false` for a stalled takeover. The setting also locks out the agent, which then can
//! neither receive nor apply the transactions that the new primary waits for.

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::join_all;

use super::instances::{IDLE_MIN, Manager};
use super::survey::Observed;

const SERVICE: &str = "databases.reopen";

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(SERVICE, manager, async |manager, _, (): ()| {
        reopen_here(&manager).await;
        Ok(())
    });
}

/// Includes the other running nodes, because the takeover also needs their spools.
pub(super) async fn reopen_everywhere(manager: &Manager) {
    let mut calls = Vec::new();
    for node in manager.running_peers() {
        calls.push(manager.cluster.peers.call_json::<()>(node, SERVICE, &(), IDLE_MIN));
    }
    reopen_here(manager).await;
    // The caller repeats the request, and older agents lack the service.
    drop(join_all(calls).await);
}

async fn reopen_here(manager: &Manager) {
    let survey = manager.last_survey();
    for found in &survey.databases {
        if may_block_takeover(manager, found)
            && let Err(error) = reopen(manager, found).await
        {
            let name = found.name();
            tracing::warn!("could not allow connections to database \"{name}\": {error:#}");
        }
    }
}

/// A takeover resumes the databases that it needs, but an interrupted slot replacement must finish first.
/// A held database is being dropped, renamed or copied, and a new session would make that statement fail.
fn may_block_takeover(manager: &Manager, found: &Observed) -> bool {
    let Some(id) = found.local.id else { return false };
    found.refuses_connections
        && found.is_replicated()
        && (manager.is_active(id) || found.has_next_slot)
        && manager.entry(id).state.lock().holds.is_empty()
}

async fn reopen(manager: &Manager, found: &Observed) -> Result<()> {
    // A synchronous commit could wait for the very database that is closed.
    let settings = [("lock_timeout", "1s"), ("synchronous_commit", "local")];
    let client = manager.node().sql_with("databases", &settings).await?;
    if let Some(row) = client.query_opt(include_str!("sql/reopen.sql"), &[&found.oid]).await? {
        let statement: String = row.get(0);
        client.batch_execute(&statement).await?;
        tracing::warn!(
            "set ALLOW_CONNECTIONS true for database \"{}\" because a takeover has stalled; \
             use REVOKE CONNECT to keep clients out",
            found.name()
        );
    }
    Ok(())
}
