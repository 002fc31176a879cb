//! Runs the DDL of local transactions on the other nodes, which roll it back. `ddl_trials.sql` evaluates the results.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_ddl::{Ddl, SentTexts};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use uuid::Uuid;

use super::backend::Backend;
use super::link::Pool;
use super::protocol::Command;
use super::socket::Socket;
use crate::agent::ATTEMPT;

/// How long a trial continues after the last request of its backend, whose statement may have been canceled.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);

struct Trials<'a> {
    pool: &'a Arc<Pool>,
    secret: String,
    /// By process ID, the time of the backend's last request and the task of its trial. Dropping the task cancels it.
    running: BTreeMap<i32, (Instant, JoinSet<Result<Value>>)>,
}

/// Never returns.
pub(super) async fn run(pool: &Arc<Pool>, data_dir: Option<&Path>) {
    loop {
        if pool.agent.has_partial_tables()
            && let Err(error) = serve(pool, data_dir).await
        {
            tracing::debug!("could not serve trial runs of DDL: {error:#}");
        }
        tick::rest(ATTEMPT).await;
    }
}

async fn serve(pool: &Arc<Pool>, data_dir: Option<&Path>) -> Result<()> {
    let (id, mut ticks) = (Uuid::new_v4(), interval(ATTEMPT));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let socket = Socket::bind(id, data_dir)?;
    let mut trials = Trials { pool, secret: Uuid::new_v4().to_string(), running: BTreeMap::new() };
    while pool.agent.has_partial_tables() {
        tokio::select! {
            biased;
            accepted = socket.accept_any() => {
                let (stream, pid) = accepted?;
                if let Ok(Err(error)) = timeout(ABANDONED_AFTER, trials.respond(stream, pid)).await {
                    tracing::debug!("could not respond to a request for a trial run: {error:#}");
                }
            }
            _ = ticks.tick() => {
                trials.running.retain(|_, (requested, _)| requested.elapsed() < ABANDONED_AFTER);
                let client = pool.agent.replication.shared_sql().await?;
                let sql = include_str!("../sql/announce_trials.sql");
                client.query_again(sql, &[&id.to_string(), &trials.secret]).await?;
            }
        }
    }
    Ok(())
}

impl Trials<'_> {
    /// Starts a trial or continues it. The response has a row once all nodes have finished.
    async fn respond(&mut self, stream: UnixStream, peer: Option<i32>) -> Result<()> {
        if let Some(pid) = peer.filter(|pid| !self.running.contains_key(pid)) {
            let client = self.pool.agent.replication.shared_sql().await?;
            let sql = include_str!("../sql/has_transaction.sql");
            let found = client.query_again(sql, &[&pid, &0_f64]).await?;
            ensure!(!found.is_empty(), "process {pid} is not a backend");
        }
        let (mut backend, request) = Backend::accept(stream).await?;
        ensure!(request.reader.as_ref() == Some(&self.secret), "the secret is wrong");
        if let Some(trial) = request.branch {
            let mut task = JoinSet::new();
            task.spawn(try_everywhere(self.pool.clone(), trial));
            self.running.insert(request.pid, (Instant::now(), task));
        }
        let (requested, task) =
            self.running.get_mut(&request.pid).context("the trial has expired")?;
        *requested = Instant::now();
        if let Some(joined) = task.try_join_next() {
            self.running.remove(&request.pid);
            let results = joined?.unwrap_or_else(|error| json!([unavailable(&error)]));
            backend.send(&[results.to_string()]).await?;
        }
        backend.finish(Ok(())).await
    }
}

/// Returns the results of `synapsedb.run_trial()` on the other nodes that are running and complete.
async fn try_everywhere(pool: Arc<Pool>, request: String) -> Result<Value> {
    let trial = tokio::task::spawn_blocking(move || with_statements(&request)).await??;
    let (agent, state) = (&pool.agent, pool.agent.state());
    let is_complete = |node| {
        state.is_writer(agent.database, node) || state.gaps.get(node, agent.database).is_none()
    };
    let nodes: Vec<_> = state
        .active_nodes()
        .filter(|node| *node != agent.node && agent.is_running(*node) && is_complete(*node))
        .collect();
    let results = join_all(nodes.into_iter().map(|node| try_on(&pool, node, &trial))).await;
    Ok(results
        .into_iter()
        .map(|result| result.unwrap_or_else(|error| unavailable(&error)))
        .collect())
}

/// Runs a trial on one node. The link is not reused, because the statements can leave state in its session.
async fn try_on(pool: &Pool, node: NodeId, trial: &str) -> Result<Value> {
    let (mut link, mut result) = (pool.take(node, &pool.agent.server.user).await?, String::new());
    link.send(&Command::Try(trial.to_owned())).await?;
    while let Some(rows) = link.next_rows().await? {
        result.extend(rows);
    }
    Ok(serde_json::from_str(&result)?)
}

/// Replaces the captured statements of a request with those that the other nodes will receive after the commit.
fn with_statements(request: &str) -> Result<String> {
    let mut trial: Value = serde_json::from_str(request)?;
    let captured: Vec<(i64, String)> = serde_json::from_value(trial["statements"].take())?;
    let (mut texts, mut statements) = (SentTexts::default(), Vec::new());
    for (row, payload) in captured {
        let Some(message) = texts.tell(row, payload.as_bytes())? else { continue };
        let ddl = Ddl::parse(&message)?;
        statements.extend(ddl.statement()?.map(|query| Ddl { query, ..ddl }));
    }
    trial["statements"] = serde_json::to_value(statements)?;
    Ok(trial.to_string())
}

fn unavailable(error: &anyhow::Error) -> Value {
    json!({ "unavailable": format!("{error:#}") })
}
