//! Finds the transactions that wait for the DDL lock or for a drain. A waiting backend terminates an idle session of
//! the agent, so an idle server is not polled.

use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ddl_lock::Gate;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::agent::{ATTEMPT, Agent, Request};

/// How soon the requests are read again after they have changed. The pause doubles while they stay the same.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Never returns.
pub(super) async fn run(agent: &Agent) {
    let signal = Notify::new();
    tokio::join!(listen(agent, &signal), follow(agent, &signal), agent.sessions.close_unused());
}

async fn listen(agent: &Agent, signal: &Notify) {
    // This session's termination is routine, and must not fill the server's log.
    let quiet = [("log_min_messages", "panic")];
    loop {
        match agent.sessions.connect("synapsedb ddl signal", &quiet).await {
            Ok(client) => {
                // A backend may have started to wait while there was no session to terminate.
                signal.notify_one();
                client.closed().await;
                signal.notify_one();
            }
            Err(_) => tick::rest(ATTEMPT / 4).await,
        }
    }
}

async fn follow(agent: &Agent, signal: &Notify) {
    let mut pause = PAUSE_MIN;
    loop {
        match read(agent).await {
            Ok(mut requests) => {
                if matches!(*agent.gate.borrow(), Gate::Open { .. }) {
                    requests.retain(|request| request.tables.len() + request.schemas.len() > 0);
                }
                let replace = |known: &mut Vec<_>| std::mem::replace(known, requests) != *known;
                let has_changed = agent.requests.send_if_modified(replace);
                pause = if has_changed { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
            }
            Err(error) => {
                tracing::debug!("could not read the requests for the DDL lock: {error:#}");
                pause = ATTEMPT / 4;
            }
        }
        if agent.requests.borrow().is_empty() {
            signal.notified().await;
        } else {
            let _ = timeout(pause, signal.notified()).await;
        }
    }
}

pub(super) async fn read(agent: &Agent) -> Result<Vec<Request>> {
    let client = agent.replication.shared_sql().await?;
    let rows = client.query_again(include_str!("sql/requests.sql"), &[]).await?;
    let requests = rows.iter().map(|row| Request {
        pid: row.get("pid"),
        xid: row.get("xid"),
        tables: row.get::<_, Option<_>>("tables").unwrap_or_default(),
        schemas: row.get::<_, Option<_>>("schemas").unwrap_or_default(),
        ticket: row.get("ticket"),
    });
    let mut requests: Vec<_> = requests.collect();
    requests.sort_by_key(|request| (request.pid, request.xid));
    Ok(requests)
}
