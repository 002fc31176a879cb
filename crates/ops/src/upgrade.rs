//! Upgrades a node to a newer major version of PostgreSQL. The node keeps its identity and incarnation: rows keep their
//! origins and commit timestamps, and the spools remain valid.

use std::fs::File;

use anyhow::{Context as _, Result};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use synapsedb_cluster::postgres::copy::{self, PrivateServer};
use synapsedb_cluster::postgres::{self, Binaries};
use synapsedb_replication::upgrade;

use crate::config::AgentConfig;
use crate::workspace::ISOLATION;

/// The settings of the old server during the upgrade. Nothing may write to that server once its last commit has been
/// published, and `pg_upgrade` rejects a slot with unread WAL. Archiving remains on, because the node continues on this
/// server if the upgrade fails.
const OLD_SERVER: [&str; 4] = [
    "autovacuum=off",
    "max_logical_replication_workers=0",
    "max_worker_processes=0",
    "synchronous_standby_names=",
];

/// Replaces the data of a node with a copy that is upgraded for these binaries. The node's agent must not be running.
/// The old data is left for [`copy::clear`].
///
/// # Errors
/// A step fails. The node then keeps its old data, and the upgrade can be repeated.
pub async fn run(config: &AgentConfig, newer: &Binaries, report: impl FnMut(&str)) -> Result<()> {
    let identity = config.identity()?;
    let old = postgres::Config {
        listen: String::new(),
        overrides: &OLD_SERVER,
        ..config.postgres.clone()
    };
    // The new server must not archive yet: its first WAL files have the same names as those of the old server.
    let mut new = postgres::Config {
        bin_dir: Some(newer.dir.clone()),
        overrides: &ISOLATION,
        ..copy::partial(&old)
    };
    new.settings.insert("autovacuum".to_owned(), "off".to_owned());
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

    // Swap atomically: an agent that found no data would initialize an empty server.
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
