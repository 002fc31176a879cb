//! Runs the steps that are assigned to this node, and reports their results to Raft.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::job::{Action, Ending, JobTable, State};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::assignment::{Assignment, StepError};
use crate::handle::{Handle, RequestError, Runner};

/// The pause before a runner or a proposal is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a step waits for its runner, which a later component registers while the agent starts.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// A step that must stop counts as cancelled after this many temporary failures.
const RETRIES_AFTER_STOP_MAX: u32 = 30;

/// Runs the assigned steps until the future is dropped, which also drops the runners.
pub(crate) async fn run(handle: &Handle) {
    let mut changes = handle.watch();
    let mut tasks = JoinSet::new();
    // The stored jobs may be outdated: a step may have moved or ended while this agent was down.
    while !changes.borrow().unfinished().is_empty()
        && !handle.shared.cluster.raft.has_current_state()
    {
        tick::rest(Duration::from_millis(100)).await;
    }
    loop {
        let jobs = changes.borrow_and_update().clone();
        for assignment in reconcile(handle, &jobs) {
            tasks.spawn(run_step(handle.clone(), assignment));
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            Some(_) = tasks.join_next() => {}
            // Raft has stopped, so the agent is stopping too.
            else => return,
        }
    }
}

/// Stops the runners that must stop, and returns the steps to start. A job never has two runners on one node.
fn reconcile(handle: &Handle, jobs: &JobTable) -> Vec<Assignment> {
    let me = Some(handle.shared.cluster.identity.node);
    let mut running = handle.shared.running.lock();
    let mut new = Vec::new();
    for job in jobs.unfinished().iter().filter(|job| job.node == me) {
        running.entry(job.id.clone()).or_insert_with(|| {
            let (job, stop) = (Arc::new(job.clone()), CancellationToken::new());
            let assignment = Assignment { job, stop, progress: Arc::default() };
            new.push(assignment.clone());
            assignment
        });
    }
    for assignment in running.values() {
        if assignment.current(jobs).is_none_or(|job| job.state == State::Cancelling) {
            assignment.stop.cancel();
        }
    }
    new
}

async fn run_step(handle: Handle, assignment: Assignment) {
    let (job, expected) = (assignment.job.id.as_str(), assignment.attempt());
    let step = assignment.job.current_step().map_or("", |step| step.name.as_str());
    tracing::info!(job, step, "starting a step of a job");
    let run = AssertUnwindSafe(run_until_ended(&handle, &assignment)).catch_unwind();
    let (ending, message) = run.await.unwrap_or_else(|_| {
        (Ending::Failed, "internal error; see the agent log for details".to_owned())
    });
    tracing::info!(job, step, ?ending, "a step of a job has ended");
    while assignment.current(&handle.table()).is_some() {
        let action = Action::End { expected, ending, message: message.clone() };
        match handle.propose(job, action).await {
            Ok(()) | Err(RequestError::Refused(_)) => break,
            Err(RequestError::Unavailable(_)) => tick::rest(PAUSE).await,
        }
    }
    // The step would start again if this node had not yet applied its end.
    let _ = handle.watch().wait_for(|jobs| assignment.current(jobs).is_none()).await;
    handle.shared.running.lock().remove(job);
}

async fn run_until_ended(handle: &Handle, assignment: &Assignment) -> (Ending, String) {
    let kind = assignment.job.definition.kind.as_str();
    let Some(runner) = find_runner(handle, kind).await else {
        let node = handle.shared.cluster.identity.node;
        let message = format!(
            "the agent of node {node} does not support jobs of kind \"{kind}\". Upgrade it, and submit the job again"
        );
        return (Ending::Failed, message);
    };
    let (mut retries_after_stop, mut logged) = (0, String::new());
    loop {
        let error = match runner(assignment.clone()).await {
            Ok(message) => return (Ending::Succeeded, message),
            Err(StepError::Failed(message)) => return (Ending::Failed, message),
            Err(StepError::Cancelled(message)) => return (Ending::Cancelled, message),
            Err(StepError::Retry(error)) => format!("{error:#}"),
        };
        retries_after_stop += u32::from(assignment.must_stop());
        if retries_after_stop > RETRIES_AFTER_STOP_MAX
            || assignment.current(&handle.table()).is_none()
        {
            return (Ending::Cancelled, format!("could not determine the step's effects: {error}"));
        }
        assignment.report(0, 0, format!("retrying after an error: {error}"));
        if error != logged {
            tracing::warn!(job = assignment.job.id, "retrying a step of a job: {error}");
            logged = error;
        }
        tick::rest(PAUSE).await;
    }
}

async fn find_runner(handle: &Handle, kind: &str) -> Option<Runner> {
    let mut runners = handle.shared.runners.subscribe();
    let registered = runners.wait_for(|runners| runners.contains_key(kind));
    let runners = tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await.ok()?.ok()?;
    runners.get(kind).cloned()
}
