//! Keeps the commands that a node has missed while it was down, in one job per node, until the node returns.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{Ending, Job, JobTable, Placement, State};
use synapsedb_jobs::{Assignment, StepError};
use tokio::time::sleep;

use super::batch::{Batch, fitting};
use super::member::{DEFERRED, KIND, Member};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// On the leader, defers the steps that were skipped.
pub(super) async fn run(member: &Member) {
    let mut jobs = member.jobs.watch();
    loop {
        let table = Arc::clone(&jobs.borrow_and_update());
        let Some((job, node)) = missed(member, &table) else {
            if jobs.changed().await.is_err() {
                return;
            }
            continue;
        };
        if member.cluster.raft.is_leader()
            && let Err(error) = defer(member, &table, job, node).await
        {
            tracing::debug!("could not defer maintenance commands for node {node}: {error:#}");
        }
        // A follower checks again too, because it may become the leader.
        tokio::select! {
            Ok(()) = jobs.changed() => {}
            () = sleep(RETRY_INTERVAL) => {}
        }
    }
}

/// The identifier of the deferred job. That job ends after `job`, so it is retained at least as long.
fn deferred_id(job: &Job, node: NodeId) -> String {
    let stem = job.id.split('-').next().unwrap_or_default();
    format!("{stem}-{node}-{}", job.submitted_at.unix_us())
}

/// A finished job that has skipped a member, for which no deferred job exists.
fn missed<'a>(member: &Member, table: &'a JobTable) -> Option<(&'a Job, NodeId)> {
    let state = member.cluster.raft.state();
    let is_done = |job: &&Job| job.definition.kind == KIND && job.state == State::Succeeded;
    table.all().filter(is_done).find_map(|job| {
        let steps = job.definition.steps.iter().zip(&job.results);
        let mut skipped =
            steps.filter_map(|(step, result)| match (step.placement, result.ending) {
                (Placement::NodeIfRunning(node), Ending::Skipped) => Some(node),
                _ => None,
            });
        let node = skipped.find(|node| {
            state.present().any(|(member, _)| member == *node)
                && table.get(&deferred_id(job, *node)).is_none()
        });
        Some((job, node?))
    })
}

/// Replaces the node's deferred jobs with one that also has the commands of `job`.
async fn defer(member: &Member, table: &JobTable, job: &Job, node: NodeId) -> Result<()> {
    let is_waiting = |other: &&Job| {
        other.definition.kind == DEFERRED
            && other.state == State::Queued
            && other.definition.steps.iter().any(|step| step.placement == Placement::Node(node))
    };
    let replaced: Vec<_> = table.unfinished().iter().filter(is_waiting).collect();
    let mut batch = Batch::default();
    for part in replaced.iter().copied().chain([job]) {
        batch.append(serde_json::from_str(&part.definition.parameters)?);
    }
    if fitting(&batch.commands) < batch.commands.len() {
        // Autovacuum eventually makes up for a missed ANALYZE.
        batch.commands.sort_by_key(|command| command.tag == "ANALYZE");
        let dropped = batch.commands.split_off(fitting(&batch.commands)).len();
        tracing::warn!(
            "node {node} has missed too many maintenance commands: it will not repeat {dropped} of them"
        );
    }
    member.defer(&deferred_id(job, node), &batch, node).await?;
    for old in replaced {
        member.jobs.cancel(&old.id).await?;
    }
    Ok(())
}

/// Runs a deferred job on the node that has returned: its commands join the queue again.
pub(super) async fn resume(member: Arc<Member>, step: Assignment) -> Result<String, StepError> {
    if step.must_stop() {
        return Err(StepError::Cancelled("no command was run".to_owned()));
    }
    let id = format!("{}-resumed", step.job.id);
    member.submit(&id, &step.parameters()?, &[member.cluster.identity.node]).await?;
    Ok(format!("continued as job {id}"))
}
