//! Upgrades a node to a newer major version of PostgreSQL. The node keeps its identity and incarnation: rows keep their
//! origins and commit timestamps, and the spools remain valid.

use std::fs::File;

use anyhow::{Context as _, Result};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use synapsedb_cluster::postgres::copy::{self, PrivateServer};
use synapsedb_cluster::postgres::{self, Binaries};
use synapsedb_replication::upgrade;

use crate::config::AgentConfig;

/// Replaces the data of a node, whose agent must not run, by a copy for these programs. The old data is left for
/// [`copy::clear`].
///
/// # Errors
/// What failed. The node has its old data then, and this can be done again.
pub async fn run(config: &AgentConfig, newer: &Binaries, report: impl FnMut(&str)) -> Result<()> {
    let identity = config.identity()?;
    let mut old = postgres::Config { listen: String::new(), ..config.postgres.clone() };
    // pg_upgrade refuses a slot that has anything left to read.
    old.settings.insert("autovacuum".to_owned(), "off".to_owned());
    let new = postgres::Config { bin_dir: Some(newer.dir.clone()), ..copy::partial(&old) };
    copy::clear(&old);

    let server = PrivateServer::start(old.clone()).await?;
    let kept = upgrade::leave(server.target(), &identity, &config.replication).await;
    server.stop().await;
    let kept = kept?;

    postgres::upgrade::copy(&old, &new, &kept.commit_times, report)?;
    copy::begin_wal_after(&new, kept.used, 1)?;
    let server = PrivateServer::start(new.clone()).await?;
    let entered = upgrade::enter(server.target(), &identity, &config.replication, &kept).await;
    server.stop().await;
    entered?;

    // In one step: an agent that found no data would make an empty server.
    renameat_with(CWD, &new.data_dir, CWD, &old.data_dir, RenameFlags::EXCHANGE).with_context(
        || {
            format!(
                "could not swap directories {} and {}",
                new.data_dir.display(),
                old.data_dir.display()
            )
        },
    )?;
    Ok(File::open(old.data_dir.join(".."))?.sync_all()?)
}
