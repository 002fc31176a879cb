//! Runs the steps of the operations' jobs. A step dispatches a task through the job's checkpoint, and polls the nodes
//! over HTTP, which they serve even while their agents are stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_jobs::{Assignment, StepError};

use super::agent::{Agent, blocking};
use super::report::{self, NodeReport};
use super::request::{self, Operation};
use super::restart::RECOVERY_TIMEOUT;
use super::task::{Dispatch, Task};
use crate::client::agents::Agents;
use crate::client::progress::waiting;
use crate::client::wait::ClusterWait;
use crate::client::{api, health};
use crate::layout::Cluster;
use crate::restore::multi_host::Restore;
use crate::restore::order::RestoreOrder;
use crate::restore::target;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a node may go without reporting on a task that does not stop its agent.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the restored nodes may be unready without making progress.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// The size limit of a restore's summary, which is part of a checkpoint.
const SUMMARY_BYTES_MAX: usize = 1_500;

struct Coordinator {
    agent: Arc<Agent>,
    step: Assignment,
    layout: Arc<Cluster>,
}

pub(super) async fn run(agent: Arc<Agent>, step: Assignment) -> Result<String, StepError> {
    let layout = Arc::new(agent.layout().map_err(|error| StepError::Failed(format!("{error:#}")))?);
    let (operation, index) = (step.parameters()?, step.attempt().step);
    let coordinator = Coordinator { agent, step, layout };
    let (node, task, silence_max) = match operation {
        Operation::Update { nodes, scope, timeout_s, is_stall_timeout } => {
            // If the new agent fails to start, the node does not respond until the previous agent runs again.
            let silence_max = Duration::from_secs(timeout_s) + 2 * RECOVERY_TIMEOUT;
            (nodes[index], Task::Restart { scope, timeout_s, is_stall_timeout }, silence_max)
        }
        Operation::Reseed { node, options } => {
            let silence_max = Duration::from_secs(options.timeout_s).max(SILENCE_MAX);
            (node, Task::Reseed(options), silence_max)
        }
        Operation::RestoreTest { node, backup, database } => {
            (node, Task::RestoreTest { backup, database }, SILENCE_MAX)
        }
        Operation::Restore { target } => return coordinator.restore(&target).await,
        Operation::FinishRestore { nodes, summary, .. } => {
            return coordinator.finish_restore(&nodes, summary).await;
        }
    };
    let dispatch = coordinator.dispatch(vec![node], task);
    coordinator.publish(&dispatch).await?;
    coordinator.collect(&dispatch, silence_max).await?.remove(&node).ok_or_else(|| {
        StepError::Failed(format!(
            "node {node} has not responded for {} seconds. If it has started its task, it completes it when it returns",
            silence_max.as_secs()
        ))
    })
}

impl Coordinator {
    fn dispatch(&self, nodes: Vec<NodeId>, task: Task) -> Dispatch {
        let job = &self.step.job.id;
        Dispatch {
            id: format!("{job}-{}", self.step.attempt().step),
            job: Some(job.clone()),
            nodes,
            task,
        }
    }

    fn published(&self) -> Option<Dispatch> {
        self.agent.jobs.table().get(&self.step.job.id).and_then(request::dispatch_of)
    }

    async fn publish(&self, dispatch: &Dispatch) -> Result<(), StepError> {
        if self.published().is_some_and(|published| published.id == dispatch.id) {
            return Ok(());
        }
        if self.step.must_stop() {
            return Err(StepError::Cancelled("The step has changed nothing.".to_owned()));
        }
        Ok(self.agent.jobs.checkpoint(&self.step, serde_json::to_string(dispatch)?).await?)
    }

    /// The reports of the nodes that respond.
    async fn reports(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, NodeReport> {
        let mut requests = Vec::new();
        for id in nodes {
            let layout = self.layout.clone();
            requests.push(blocking(move || {
                Ok((id, NodeReport::fetch(&layout, layout.node(id.get())?)?))
            }));
        }
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Waits for a task, and returns the messages of the nodes that have not stopped responding.
    async fn collect(
        &self,
        dispatch: &Dispatch,
        silence_max: Duration,
    ) -> Result<BTreeMap<NodeId, String>, StepError> {
        let mut last_seen: BTreeMap<_, _> =
            dispatch.nodes.iter().map(|node| (*node, Instant::now())).collect();
        let mut messages = BTreeMap::new();
        while let Some((&first, &seen)) = last_seen.first_key_value() {
            let mut activity = None;
            for (node, report) in self.reports(last_seen.keys().copied().collect()).await {
                let Some(record) = report.task.filter(|record| record.dispatch.id == dispatch.id)
                else {
                    continue;
                };
                last_seen.insert(node, Instant::now());
                activity.get_or_insert(record.activity);
                if let Some(outcome) = record.outcome {
                    let failed = |error| StepError::Failed(format!("node {node}: {error}"));
                    messages.insert(node, outcome.map_err(failed)?);
                    last_seen.remove(&node);
                }
            }
            let is_silent = activity.is_none() && seen.elapsed() > SILENCE_MAX / 6;
            let is_reassigned = self.step.current(&self.agent.jobs.table()).is_none();
            if self.step.must_stop() && dispatch.task.is_abandonable() {
                return Err(StepError::Cancelled("Nothing was changed.".to_owned()));
            } else if self.step.must_stop() && (is_silent || is_reassigned) {
                let message = format!(
                    "If node {first} has started its task, it completes it when it returns."
                );
                return Err(StepError::Cancelled(message));
            }
            self.step.report(0, 0, activity.unwrap_or_else(|| format!("Waiting for node {first}")));
            last_seen.retain(|_, seen| seen.elapsed() < silence_max);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(messages)
    }

    async fn restore(&self, target: &str) -> Result<String, StepError> {
        let unchanged = |error| StepError::Failed(format!("{error}. The cluster is unchanged"));
        let dispatch = match self.published() {
            Some(dispatch) => dispatch,
            None => {
                self.plan_restore(target).await.map_err(|error| unchanged(format!("{error:#}")))?
            }
        };
        if let Task::StageRestore(order) = &dispatch.task {
            self.publish(&dispatch).await?;
            let staged = match self.collect(&dispatch, SILENCE_MAX).await {
                Err(StepError::Failed(error)) => return Err(unchanged(error)),
                staged => staged?,
            };
            let (ready, all) = (staged.len(), order.nodes.len());
            if ready <= all / 2 {
                return Err(unchanged(format!(
                    "only {ready} of {all} nodes have responded, which is not a majority"
                )));
            }
            let installation = report::installation(with_results((**order).clone(), &staged));
            self.publish(&installation).await?;
        }
        // The decision is final, and this agent is about to stop.
        self.step.report(0, 0, "Replacing the data of all nodes");
        std::future::pending().await
    }

    async fn plan_restore(&self, target: &str) -> Result<Dispatch> {
        self.step.report(0, 0, "Checking the backup and the WAL");
        let layout = self.layout.clone();
        tokio::task::spawn_blocking(move || Agents::new(&layout).archive_now()).await?;
        let plan = target::select(self.agent.store()?, target).await?;
        let state = self.agent.cluster.raft.state();
        let mut order =
            RestoreOrder::new(Restore::new(&plan, target, &state), &self.layout, &self.agent.dir);
        order.job = Some(self.step.job.id.clone());
        order.summary = plan.target_time();
        let responding = self.reports(order.nodes.iter().map(|node| node.id).collect()).await;
        order.nodes.retain(|node| {
            responding.contains_key(&node.id)
                || !state.members.get(&node.id).is_some_and(|member| member.is_unfinished_join())
        });
        Ok(self.dispatch(responding.into_keys().collect(), Task::StageRestore(Box::new(order))))
    }

    async fn finish_restore(&self, nodes: &[NodeId], summary: String) -> Result<String, StepError> {
        let started = Instant::now();
        let mut wait = ClusterWait::new(&self.layout, Timeout::Stall(START_TIMEOUT));
        for id in nodes {
            let node = self.layout.node(id.get())?;
            let check = || {
                let node = node.clone();
                blocking(move || health::ready(&node))
            };
            while let Err(reason) = check().await {
                let checked;
                (checked, wait) = blocking(move || Ok((wait.check(), wait))).await?;
                if self.step.must_stop() || checked.is_err() {
                    return Err(StepError::Failed(format!(
                        "{summary}But node {id} is not ready: {reason:#}"
                    )));
                }
                self.step.report(
                    0,
                    0,
                    wait.progress(&waiting(&format!("Waiting for node {id}"), &reason, started)),
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let node = self.layout.node(self.agent.cluster.identity.node.get())?.clone();
        Ok(summary + &blocking(move || Ok(start_backup(&node))).await?)
    }
}

/// Starts the first backup of a restored cluster unless the scheduler has done so, and describes the result.
pub fn start_backup(node: &crate::layout::Node) -> String {
    let status = api::get(node, "/backup/status", &[]).unwrap_or_default();
    let is_started = status["running"].is_object() || status["archive"]["archived_lsn"].is_string();
    if !is_started && let Err(error) = api::post(node, "/backup/create", &serde_json::json!({})) {
        return format!("Could not start a new backup: {error:#}");
    }
    "A new backup has been started. Point-in-time recovery is possible from its end.".to_owned()
}

/// Completes an order with the nodes that have staged their data, and with their warnings.
fn with_results(mut order: RestoreOrder, staged: &BTreeMap<NodeId, String>) -> RestoreOrder {
    order.founder = staged.keys().next().copied();
    order.absent =
        order.nodes.iter().map(|node| node.id).filter(|id| !staged.contains_key(id)).collect();
    let nodes = if order.absent.is_empty() { "All nodes" } else { "The running nodes" };
    let mut summary = format!("{nodes} have been restored to {}.\n", order.summary);
    for node in &order.absent {
        summary += &format!("Node {node} is down, and restores itself when it returns.\n");
    }
    for warning in staged.values().flat_map(|text| text.lines()).collect::<BTreeSet<_>>() {
        if summary.len() > SUMMARY_BYTES_MAX {
            summary += "The nodes' task.log files contain further warnings.\n";
            break;
        }
        summary += &format!("{warning}\n");
    }
    order.summary = summary;
    order
}
