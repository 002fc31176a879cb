//! Ends an import: verifies the rows, stops the writes on the source, and copies what the subscription does not carry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use synapsedb_core::job::{Ending, Job, JobTable, State};
use synapsedb_jobs::{Assignment, StepError};
use tokio::time::timeout;

use super::logins::Logins;
use super::verify::Sessions;
use super::{fence, large_objects, roles, schema, sequences, subscription};
use crate::agent::Context;

pub(crate) const KIND: &str = "cutover";
/// How long the source may refuse writes before the cutover is abandoned, apart from the copy of large objects.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Waits for a successful cutover of this import.
pub(super) async fn succeeded(context: &Context) -> Result<String> {
    context.agent.jobs.watch().wait_for(|table| has_succeeded(context, table)).await?;
    Ok("The cutover is complete.".to_owned())
}

pub(super) fn has_succeeded(context: &Context, table: &JobTable) -> bool {
    let is_own = |job: &&Job| job.definition.queue.as_ref() == Some(&context.request.id);
    table
        .all()
        .filter(is_own)
        .flat_map(|job| &job.results)
        .any(|result| result.ending == Ending::Succeeded)
}

pub(crate) async fn run(
    context: &Context,
    step: &Assignment,
    ignores_schema: bool,
) -> Result<String, StepError> {
    let (jobs, mut tables) = (&context.agent.jobs, context.agent.jobs.watch());
    if has_succeeded(context, &jobs.table()) {
        return Ok("The cutover is already complete.".to_owned());
    }
    let has_ended = |table: &Arc<JobTable>| {
        table.get(&context.request.id).is_none_or(|job| job.state != State::Running)
    };
    let error = tokio::select! {
        biased;
        () = step.stopped() => anyhow!("the cutover was canceled"),
        _ = async { tables.wait_for(has_ended).await.is_ok() } => anyhow!("the import has ended"),
        result = cut_over(context, step, ignores_schema) => match result {
            Ok(message) => return Ok(message),
            Err(error) => error,
        },
    };
    if jobs.table().get(&step.job.id).is_some_and(|job| job.checkpoint.is_some()) {
        fence::open(context, &context.remote().await?).await?;
    }
    let message =
        format!("{}\nApplications must keep using the source.", Context::describe(&error));
    Err(if step.must_stop() { StepError::Cancelled(message) } else { StepError::Failed(message) })
}

async fn cut_over(context: &Context, step: &Assignment, ignores_schema: bool) -> Result<String> {
    let sessions = Sessions::open(context).await?;
    let (Sessions { remote, local, .. }, agent) = (&sessions, &context.agent);
    // An interrupted attempt may have closed the fence.
    fence::open(context, remote).await?;
    fence::refuse_subscriptions(remote).await?;
    Logins::read(remote, local).await?.check_cutover()?;
    step.report(0, 0, "comparing the schemas");
    let check_schema =
        async || if ignores_schema { Ok(()) } else { schema::check_unchanged(context).await };
    check_schema().await?;
    let verified = sessions.verify(step).await?;
    // Roles can also change during the verification, which reads every row.
    let warning = Logins::read(remote, local).await?.check_cutover()?
        + &roles::describe_changes(context).await?;
    check_schema().await?;
    step.report(0, 0, "stopping the writes on the source");
    fence::create(context, remote).await?;
    sessions.approach().await?;
    agent.jobs.checkpoint(step, "fenced".to_owned()).await?;
    let paused = Instant::now();
    let drain = async {
        fence::close(context, remote).await?;
        fence::refuse_subscriptions(remote).await?;
        sessions.check_published().await?;
        subscription::catch_up(context, remote, local).await
    };
    timeout(PAUSE_MAX, drain)
        .await
        .context("the last changes did not arrive; check pg_prepared_xacts on the source")??;
    step.report(0, 0, "copying the large objects and the sequences");
    let large_objects = large_objects::copy(context, remote, local).await?;
    let sequences = sequences::copy(context, remote).await?;
    timeout(PAUSE_MAX, agent.await_nodes())
        .await
        .context("the other nodes did not catch up in time")?;
    sessions.check_quarantine().await?;
    Ok(format!(
        "{warning}{verified}\nCopied {sequences} sequences and {large_objects} large objects. \
         Writes were paused for {:.2} s.\n\
         The source refuses writes until `DROP SCHEMA {} CASCADE`.\nConnect the applications to the write endpoint.",
        paused.elapsed().as_secs_f64(),
        context.name
    ))
}
