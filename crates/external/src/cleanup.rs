//! Drops what a finished job has created. This does not depend on the job's node, which may be down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use synapsedb_core::job::{Job, LINK, State};
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::{Config, quote};

use crate::agent::{Agent, Context};
use crate::request::Task;
use crate::{import, link};

/// The last step of an import or a link.
pub(crate) const STEP: &str = "clean up";
/// Takes a job, and drops its objects on the called node.
const SERVICE: &str = "external.clean_up";
/// How long the cleanup of a finished job is retried on the remote server.
const REMOTE_FOR: Duration = Duration::from_secs(24 * 3600);
const RETRY: Duration = Duration::from_secs(10);

pub(crate) fn serve(agent: &Arc<Agent>) {
    agent.serve(SERVICE, async |context, ()| here(&context).await);
}

/// Cleans up after finished jobs. Never returns.
pub(crate) async fn run(agent: &Arc<Agent>) {
    let (mut tables, mut done) = (agent.jobs.watch(), BTreeSet::new());
    loop {
        let (table, mut must_retry) = (tables.borrow_and_update().clone(), false);
        done.retain(|id: &String| table.get(id).is_some());
        for job in table.all().filter(|job| has_remains(job)) {
            if !done.contains(&job.id) {
                match remove(agent, job).await {
                    Ok(()) => drop(done.insert(job.id.clone())),
                    Err(error) => {
                        tracing::debug!(
                            job = job.id,
                            "could not clean up yet: {}",
                            Context::describe(&error)
                        );
                        must_retry = true;
                    }
                }
            }
        }
        tokio::select! {
            Ok(()) = tables.changed() => {}
            () = tokio::time::sleep(RETRY), if must_retry => {}
            else => std::future::pending().await,
        }
    }
}

/// Whether the job is an import or a link that has ended after its checks.
pub(crate) fn has_remains(job: &Job) -> bool {
    [import::KIND, LINK].contains(&&*job.definition.kind)
        && job.state.is_finished()
        && job.results.len() > 1
}

async fn remove(agent: &Arc<Agent>, job: &Job) -> Result<()> {
    let context = Context::of(agent, &job.id)?;
    let finished =
        Duration::from_micros(job.finished_at.map_or(0, |at| at.unix_us().cast_unsigned()));
    let is_due = job.state != State::Succeeded && UNIX_EPOCH.elapsed()? < finished + REMOTE_FOR;
    let remote = if is_due { on_remote(&context).await } else { Ok(()) };
    here(&context).await.and(remote)
}

/// Cleans up on the remote server and on the running nodes.
pub(crate) async fn finish(context: &Context) -> Result<String> {
    let remote = on_remote(context).await;
    for node in context.agent.running() {
        // Each node tries again when the job has ended.
        let _ = context.call(node, SERVICE, &(), here(context)).await;
    }
    remote.with_context(|| {
        format!("could not drop the objects named {} on the remote server", context.name)
    })?;
    Ok(format!("The replication slot on {} has been dropped.", context.remote.address()))
}

/// Completes the cleanup of the previous link. A new link would otherwise use the pglogical nodes of its predecessor
/// while they are being dropped.
pub(crate) async fn finish_earlier_link(agent: &Arc<Agent>, new: &Job) -> Result<()> {
    let table = agent.jobs.table();
    let earlier =
        table.all().rfind(|job| has_remains(job) && job.definition.queue == new.definition.queue);
    if let Some(job) = earlier.filter(|job| job.definition.kind == LINK) {
        // The earlier link's remote server may no longer exist.
        let _ = finish(&Context::of(agent, &job.id)?).await;
    }
    Ok(())
}

async fn here(context: &Context) -> Result<()> {
    let database = &context.local.database;
    if *database != context.agent.postgres.local().database
        && context.agent.cluster.raft.state().databases.find(database).is_none()
    {
        return Ok(());
    }
    let client = session(&context.local).await?;
    match context.request.task {
        Task::Import(_) => import::drop_local(context, &client).await,
        Task::Link(_) => link::drop_local(context, &client).await,
    }
}

async fn on_remote(context: &Context) -> Result<()> {
    let client = session(context.remote_login().await?).await?;
    match context.request.task {
        Task::Import(_) => import::drop_remote(context, &client).await,
        Task::Link(_) => link::drop_remote(context, &client).await,
    }
}

/// Opens a cleanup session, which locks out the other agents and terminates the statements that a canceled step has
/// left running.
async fn session(config: &Config) -> Result<Client> {
    let client = client::connect(&config.named("synapsedb_cleanup")).await?;
    let name = quote::literal(&config.application_name);
    let sql = format!(
        "set lock_timeout = '30s'; select pg_advisory_lock(hashtextextended({name}, 0));
        select pg_terminate_backend(pid) from pg_stat_activity where application_name = {name} and usename = user"
    );
    client.batch_execute(&sql).await?;
    Ok(client)
}
