//! Aborts a victim on its node, so that its client receives SQLSTATE 40P01.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::transaction_service::CommitFailure;
use synapsedb_core::deadlock::{Description, Victim};
use synapsedb_core::ids::NodeId;

use crate::agent::{Agent, CALL_TIMEOUT};

const ABORT: &str = "deadlock.abort";
const EXPECT: &str = "deadlock.expect";

/// The timeout of an abort, which allows for two calls to all agents and two queries.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the victim's node.
#[derive(Serialize, Deserialize)]
pub(crate) struct Abort {
    pub(crate) victim: Victim,
    pub(crate) description: Description,
}

/// Announces a cancellation to the routers, any of which may serve the victim's client.
#[derive(Serialize, Deserialize)]
struct Cancellation {
    node: NodeId,
    pid: u32,
    /// `None` withdraws the announcement.
    detail: Option<String>,
}

pub(crate) fn serve(agent: &Arc<Agent>) {
    let peers = &agent.cluster().peers;
    peers.serve_json(ABORT, agent, async |agent, _, request: Abort| {
        abort_here(&agent, &request).await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(EXPECT, agent, async |agent, _, cancellation: Cancellation| {
        expect(&agent, &cancellation);
        Ok(())
    });
}

/// Aborts a victim on its node. Returns false if the victim is a session that no longer waits.
///
/// # Errors
/// The victim's agent or server does not respond. The victim may still be aborted.
pub(crate) async fn abort(agent: &Agent, request: &Abort) -> Result<bool> {
    let node = request.victim.vertex().node();
    if node == agent.node {
        tokio::time::timeout(ABORT_TIMEOUT, abort_here(agent, request)).await?
    } else {
        agent.cluster().peers.call_json(node, ABORT, request, ABORT_TIMEOUT).await
    }
}

async fn abort_here(agent: &Agent, request: &Abort) -> Result<bool> {
    let client = agent.dependencies.replication.shared_sql().await?;
    let (role, gid) = match &request.victim {
        Victim::Session { role, .. } => (Some(role), None),
        Victim::Global(gid) => (None, Some(gid.to_string())),
    };
    let rows = client.query_again(include_str!("sql/visible_roles.sql"), &[&role, &gid]).await?;
    let detail =
        request.description.detail(|role| rows.iter().any(|row| row.get::<_, &str>(0) == role));
    match &request.victim {
        Victim::Global(gid) => {
            let failure = CommitFailure {
                sqlstate: "40P01".to_owned(),
                message: "deadlock detected".to_owned(),
                detail: Some(detail),
                hint: Some("The transaction was rolled back and can be retried.".to_owned()),
                violation: None,
            };
            agent.dependencies.transactions.abort_with(gid, failure);
            Ok(true)
        }
        Victim::Session { node, pid, transaction_start, wait_start, .. } => {
            if agent.dependencies.transactions.abort_lock_wait(*pid, detail.clone()) {
                return Ok(true);
            }
            announce(agent, &Cancellation { node: *node, pid: *pid, detail: Some(detail) }).await;
            let (started_us, waiting_us) = (transaction_start.unix_us(), wait_start.unix_us());
            let sql = include_str!("sql/cancel.sql");
            // After an error the signal may have been sent, so the announcement is left to expire.
            let rows = client.query_again(sql, &[pid, &started_us, &waiting_us]).await?;
            let is_canceled = rows.iter().any(|row| row.get(0));
            if !is_canceled {
                announce(agent, &Cancellation { node: *node, pid: *pid, detail: None }).await;
            }
            Ok(is_canceled)
        }
    }
}

async fn announce(agent: &Agent, cancellation: &Cancellation) {
    expect(agent, cancellation);
    agent.call_all(EXPECT, cancellation, CALL_TIMEOUT, async { Ok(()) }).await;
}

fn expect(agent: &Agent, Cancellation { node, pid, detail }: &Cancellation) {
    (agent.dependencies.expect_deadlock)(*node, *pid, detail.clone());
}
