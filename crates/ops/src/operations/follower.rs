//! Accepts the tasks that are dispatched to this node, and keeps their worker running.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::pid_file;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::state::{Command, Level};

use super::agent::{Agent, blocking};
use super::context::cluster_dir;
use super::local;
use super::process::{self, accept};
use super::report::NodeReport;
use super::request::{self, Operation};
use super::task::{Dispatch, Record, Task};
use crate::layout;
use crate::restore::order::RestoreOrder;

const INTERVAL: Duration = Duration::from_secs(1);
const STARTUP_INTERVAL: Duration = Duration::from_millis(200);

/// Resumes the node's task when an agent starts, and returns whether the agent must wait for it.
pub fn is_agent_blocked(node_dir: &Path) -> Result<bool> {
    process::clear_restart_request(node_dir)?;
    Ok(blocking_task(node_dir)?.is_some())
}

fn blocking_task(node_dir: &Path) -> Result<Option<Record>> {
    Ok(process::resume(node_dir)?.filter(|record| record.blocks_agent && record.outcome.is_none()))
}

/// Waits until no task replaces the node's data.
pub async fn await_task(node_dir: &Path) -> Result<()> {
    let mut logged = String::new();
    while let Some(record) = blocking_task(node_dir)? {
        if record.activity != logged {
            tracing::info!("waiting for an operation on this node: {}", record.activity);
            logged = record.activity;
        }
        tokio::time::sleep(STARTUP_INTERVAL).await;
    }
    Ok(())
}

/// Polls the other agents for a task, because Raft cannot deliver it: this agent fails to start, or has missed a
/// restore. Returns whether there was a new task.
pub fn fetch_task(node_dir: &Path, me: &Identity) -> Result<bool> {
    let Some(cluster) = layout::find(cluster_dir(node_dir))? else { return Ok(false) };
    let others = cluster.nodes.iter().filter(|node| node.id != me.node);
    let mut reports = others.filter_map(|node| NodeReport::fetch(&cluster, node).ok());
    reports
        .find_map(|report| report.dispatch_for(me))
        .map_or(Ok(false), |dispatch| accept(node_dir, dispatch))
}

/// Runs until the future is dropped.
pub(super) async fn run(agent: Arc<Agent>) {
    let (mut changes, mut logged) = (agent.jobs.watch(), String::new());
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = tick::rest(INTERVAL) => {}
        }
        let error =
            reconcile(&agent).await.err().map(|error| format!("{error:#}")).unwrap_or_default();
        if !error.is_empty() && error != logged {
            tracing::warn!("could not start a task of an operation: {error}");
        }
        logged = error;
    }
}

async fn reconcile(agent: &Agent) -> Result<()> {
    let (dir, me) = (agent.dir.clone(), agent.cluster.identity.clone());
    let is_current = agent.has_current_state();
    if let Some(dispatch) =
        agent.current_dispatch().filter(|dispatch| dispatch.nodes.contains(&me.node))
    {
        blocking(move || accept(&dir, dispatch)).await?;
    } else if !is_current || !agent.postgres.health().borrow().is_ready() {
        blocking(move || fetch_task(&dir, &me)).await?;
    }
    let Some(Record { dispatch, outcome, .. }) = process::resume(&agent.dir)? else {
        return Ok(());
    };
    let has_workspace = match (&dispatch.task, &outcome) {
        (Task::InstallRestore(order), Some(_)) if is_current => {
            register_absent(agent, order).await?;
            return continue_job(agent, order).await;
        }
        (Task::StageRestore(_), Some(Ok(_))) => true,
        (task, outcome) => task.is_abandonable() && outcome.is_none(),
    };
    let is_abandoned = || match &dispatch.job {
        Some(id) => is_current && request::unfinished(&agent.jobs.table()).all(|job| job.id != *id),
        None => pid_file::holder(&cluster_dir(&agent.dir).join(local::LOCK_FILE)).is_none(),
    };
    if has_workspace && is_abandoned() {
        let clean_up = Dispatch { id: synapsedb_jobs::new_id(), task: Task::CleanUp, ..dispatch };
        let dir = agent.dir.clone();
        blocking(move || accept(&dir, clean_up)).await?;
    }
    Ok(())
}

/// Registers the nodes that restore themselves later. The cluster retains transactions only for registered members.
async fn register_absent(agent: &Agent, order: &RestoreOrder) -> Result<()> {
    let raft = &agent.cluster.raft;
    for node in &order.nodes {
        if !order.absent.contains(&node.id) || raft.state().members.contains_key(&node.id) {
            continue;
        }
        // The level cannot rise once a member is down.
        raft.propose(Command::RaiseLevel { level: Level::OWN }).await?;
        raft.propose(Command::RegisterMember {
            node: node.id,
            uuid: node.uuid.to_string(),
            incarnation: order.restore.incarnation_of(node.id),
            addresses: node.addresses(),
            system_identifier: String::new(),
            postgres_version: 0,
        })
        .await?;
    }
    Ok(())
}

/// Continues the job of a restore in the Raft log of the restored cluster.
async fn continue_job(agent: &Agent, order: &RestoreOrder) -> Result<()> {
    let (raft, jobs) = (&agent.cluster.raft, agent.jobs.table());
    let is_pruned = jobs.all().count() >= synapsedb_core::job::FINISHED_MAX;
    let Some(id) = order.job.as_ref().filter(|id| jobs.get(id).is_none() && !is_pruned) else {
        return Ok(());
    };
    let nodes =
        order.nodes.iter().map(|node| node.id).filter(|id| !order.absent.contains(id)).collect();
    let (target, summary) = (order.restore.asked().to_owned(), order.summary.clone());
    raft.propose(Command::RaiseLevel { level: Level::OWN }).await?;
    Ok(agent
        .jobs
        .submit(id, Operation::FinishRestore { target, nodes, summary }.definition())
        .await?)
}
