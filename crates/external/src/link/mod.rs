//! A pglogical link: the remote server subscribes to every node, and one node subscribes to the remote server. No
//! subscription forwards changes that have a replication origin, so no change returns to its writer.
//!
//! **Layers:** `password_file` · `pglogical` ← `node` ← `setup` · `verify` ← `differences` ← `monitor`

mod differences;
mod monitor;
mod node;
mod password_file;
mod pglogical;
mod setup;
mod verify;

use anyhow::Result;
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;

use crate::agent::Context;
use crate::request::LinkOptions;

pub use monitor::LinkBody;
pub(crate) use monitor::Links;
pub(crate) use node::drop_local;

/// The step that lasts as long as the link.
pub const REPLICATE: &str = "replicate";
pub(crate) const STEPS: &[&str] = &["check", "subscribe", REPLICATE];
/// The kind of the job that compares both sides.
pub(crate) const VERIFY: &str = "verify-link";

impl Links {
    pub(crate) async fn run(
        &self,
        context: &Context,
        options: &LinkOptions,
        step: &Assignment,
        name: &str,
    ) -> Result<String> {
        match name {
            "check" => setup::check(context, options).await,
            "subscribe" => setup::subscribe(context, options, step).await,
            VERIFY => self.differences.verify(context, step).await,
            _ => tokio::select! {
                result = self.monitor(context, options, step) => result,
                never = self.differences.watch(context), if options.verifies_automatically => match never {},
            },
        }
    }
}

pub(crate) async fn drop_remote(context: &Context, remote: &Client) -> Result<()> {
    pglogical::remove(remote, &context.name, &context.name).await?;
    password_file::remove(remote, &context.name).await
}
