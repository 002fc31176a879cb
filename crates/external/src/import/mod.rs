//! The steps of an online import.
//!
//! The agent copies the rows from the snapshot of the slot. A subscription would copy each table in one transaction of
//! unlimited size, and would need the indexes first.
//!
//! **Layers:** `fence` · `findings` · `large_objects` · `publication` · `script` · `sequences` ←
//! `logins` · `schema` · `subscription` ← `roles` ← `trial` · `verify` ← `checks` · `copy` · `cutover`

mod checks;
mod copy;
pub(crate) mod cutover;
mod fence;
mod findings;
mod large_objects;
mod logins;
mod publication;
mod roles;
mod schema;
mod script;
mod sequences;
mod subscription;
mod trial;
mod verify;

use std::sync::Arc;

use anyhow::Result;
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;

use crate::agent::{Agent, Context};
use crate::request::ImportOptions;

/// The kind of an import's job.
pub const KIND: &str = "import";
/// The step in which an import waits for its cutover.
pub const STREAM: &str = "stream";
pub(crate) const STEPS: &[&str] =
    &["check", "roles", "schema", "copy", "indexes", "catch up", STREAM];

pub(crate) fn serve(agent: &Arc<Agent>) {
    checks::serve(agent);
    sequences::serve(agent);
    verify::serve(agent);
}

pub(crate) async fn run(
    context: &Context,
    options: &ImportOptions,
    step: &Assignment,
    name: &str,
) -> Result<String> {
    match name {
        "check" => checks::run(context, options).await,
        "roles" => roles::create(context, step).await,
        "schema" => schema::create_tables(context, step, options.clean).await,
        _ => tokio::select! {
            biased;
            result = transfer(context, options, step, name) => result,
            result = publication::guard(context) => result,
        },
    }
}

/// The steps during which the source has the publication.
async fn transfer(
    context: &Context,
    options: &ImportOptions,
    step: &Assignment,
    name: &str,
) -> Result<String> {
    match name {
        "copy" => {
            step.report(
                0,
                0,
                "creating the replication slot, which waits for the source's open transactions",
            );
            let (_exporter, snapshot) = subscription::create_slot(context).await?;
            copy::run(context, step, &snapshot, options.jobs).await
        }
        "indexes" => schema::create_indexes(context, step).await,
        "catch up" => subscription::start(context, step).await,
        _ => tokio::select! {
            biased;
            result = cutover::succeeded(context) => result,
            result = subscription::monitor(context, step) => result,
        },
    }
}

pub(crate) async fn drop_local(context: &Context, client: &Client) -> Result<()> {
    subscription::drop_local(context, client).await?;
    script::forget(context, client).await
}

pub(crate) async fn drop_remote(context: &Context, remote: &Client) -> Result<()> {
    subscription::drop_remote(context, remote).await?;
    match cutover::has_succeeded(context, &context.agent.jobs.table()) {
        true => Ok(()),
        false => fence::remove(context, remote).await,
    }
}
