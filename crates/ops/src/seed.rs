//! Seeds a node: takes a physical copy of another node's server and spools, and assigns the copy to this node.
//!
//! The copy preserves transaction IDs, commit timestamps and replication origins, so every row keeps its version; the
//! spools preserve the record of deletes. The copy is built in a temporary directory and renamed when complete, so a
//! node has either complete data or none.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::postgres;
use synapsedb_cluster::postgres::copy::{self, PrivateServer, SourceServer};
use synapsedb_core::guard::CommitFingerprint;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::replication as walsender;
use synapsedb_replication::seed::{self, SourceNode};

use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::workspace::Workspace;
use crate::{omitted_shards, restore, retained};

/// The source and the target of a copy.
pub struct Plan<'a> {
    /// The configuration of the new node.
    pub config: &'a AgentConfig,
    /// The identity of the new node.
    pub identity: &'a Identity,
    /// The running server of the copied node.
    pub server: SourceServer,
    /// The backup that is read instead of that server, with the WAL that was written since.
    pub backup: Option<&'a restore::Plan>,
    /// The node that is copied.
    pub copied: SourceNode,
    /// Returns the location of the copied node's spools, with their contents at the time of the call.
    pub spools: &'a (dyn Fn() -> Result<PathBuf> + Sync),
    /// Where the copy is prepared.
    pub workspace: &'a Workspace,
    /// The end of the WAL of the node's earlier incarnations.
    pub used_wal: Lsn,
    /// The last transaction of the previous incarnation, if the source retains it.
    pub last_commit: Option<CommitFingerprint>,
    /// Whether the node's data directory and spools are renamed instead of removed.
    pub keeps_data: bool,
    /// The nodes that were removed from the cluster.
    pub departed: BTreeSet<NodeId>,
    /// Waits until the copied node's spools have everything that its server committed before the given position.
    pub await_spooled: &'a dyn Fn(Lsn, &mut dyn Progress) -> Result<()>,
}

/// The other nodes' progress in receiving from the node's earlier incarnations.
#[derive(Clone, Copy, Debug)]
pub struct EarlierIncarnations {
    /// The WAL of the copy must continue after this position.
    pub(crate) through: Lsn,
    /// The incarnation that the node's data belongs to.
    pub(crate) last: Incarnation,
    /// Whether that data is kept.
    pub(crate) keeps_data: bool,
}

/// Creates the data of a node. Existing data and spools are replaced once the copy is complete. Returns the sequences
/// that might repeat values of an earlier incarnation.
///
/// # Errors
/// A step fails. The node's own data is untouched until the copy is complete, and the copied node is never changed.
pub async fn run(plan: &Plan<'_>, progress: &mut dyn Progress) -> Result<Vec<String>> {
    let given = given(plan, progress).await;
    plan.config.server_control().stop(|text| progress.report(text))?;
    // The pg_basebackup of a killed attempt may still be running, so each attempt has its own directory.
    let mut config = copy::partial(&plan.workspace.create(plan.config)?);
    if let Some(setting) = config.settings.get_mut("data_directory") {
        *setting = config.data_dir.display().to_string();
    }
    let (server, lacks_shards) = start_copy(plan, &config, progress).await?;
    let adopted = async {
        let replayed = seed::replayed(server.target()).await?;
        let mut holds = Vec::new();
        for database in seed::ServerDatabase::all(server.target()).await? {
            holds.push(seed::adopt(&database, plan.identity, plan.copied).await?);
            if lacks_shards {
                omitted_shards::truncate(&database).await?;
            }
        }
        let end = seed::wal_end(server.target()).await?;
        let timeline = walsender::identify(server.target()).await?.timeline;
        anyhow::Ok((replayed, holds, end, timeline))
    };
    let adopted = adopted.await;
    server.stop().await;
    let (replayed, holds, end, timeline) =
        adopted.context("could not assign the copy to this node")?;
    if end <= plan.used_wal {
        copy::begin_wal_after(&config, plan.used_wal, timeline)?;
    }
    progress.report("Copying the spools");
    let replication = &plan.config.replication;
    // The transactions that the copied server had applied are already in the spools.
    (plan.await_spooled)(replayed, progress)?;
    if plan.keeps_data {
        retained::keep(&replication.spool_dir)?;
    }
    // None of the node's old spools belongs to the new incarnation.
    remove(&replication.spool_dir)?;
    let spools = tokio::task::block_in_place(plan.spools)?;
    progress.report("Creating the replication slot and the spool");
    let server = PrivateServer::start(config.clone()).await?;
    let begun = async {
        let mut short = Vec::new();
        for (database, holds) in seed::ServerDatabase::all(server.target()).await?.iter().zip(holds)
        {
            let given = given.as_deref().filter(|_| database.id.is_main());
            short.extend(begin_replication(plan, database, &spools, replayed, holds, given).await?);
        }
        anyhow::Ok(short)
    };
    let begun = begun.await;
    server.stop().await;
    let short = begun.context("could not initialize replication on the copy")?;
    if plan.keeps_data {
        retained::keep(&plan.config.postgres.data_dir)?;
    }
    progress.report("Installing the copy");
    plan.config.server_control().replace_data(&config.data_dir)?;
    Ok(short)
}

/// Copies the source's server or backup, and starts a private server on the copy. Also returns whether the source has
/// omitted its shards.
async fn start_copy(
    plan: &Plan<'_>,
    config: &postgres::Config,
    progress: &mut dyn Progress,
) -> Result<(PrivateServer, bool)> {
    let mut omitted = 0;
    let server = match plan.backup {
        None => {
            let what = format!("Copying the server of node {}", plan.copied.node);
            progress.report(&what);
            let report = |text: &str| progress.report(&format!("{what}: {text}"));
            tokio::task::block_in_place(|| copy::base_backup(config, &plan.server, report))?;
            inherit_settings(plan, config, progress)?;
            if plan.config.postgres.mode == postgres::Mode::Attached {
                // The server keeps its own file. The source's file would override the private server's addresses.
                std::fs::write(config.data_dir.join("postgresql.auto.conf"), "")?;
            }
            let mut config = config.clone();
            omitted = omitted_shards::create_files(&config.data_dir)?;
            if omitted > 0 {
                progress
                    .report(&format!("Skipped {} kB of partially stored tables", omitted / 1024));
                // Some WAL records have no page image, and find a page of zeros.
                let settings = [("ignore_invalid_pages", "on"), ("autovacuum", "off")];
                config
                    .settings
                    .extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
            progress.report("Replaying the WAL of the copy");
            let report =
                |text: &str| progress.report(&format!("Replaying the WAL of the copy: {text}"));
            let server = PrivateServer::start_trusting(config, report).await?;
            restore::set_agent_password(&server).await?;
            server
        }
        Some(backup) => {
            let server = restore::replay(backup, config, progress).await?;
            inherit_settings(plan, config, progress)?;
            server
        }
    };
    Ok((server, omitted > 0))
}

fn inherit_settings(
    plan: &Plan<'_>,
    config: &postgres::Config,
    progress: &mut dyn Progress,
) -> Result<()> {
    let own = &plan.config.postgres;
    // An attached server keeps its files, and tls.required overrides the source's TLS settings.
    let warn = |text: &str| {
        if own.mode == postgres::Mode::Managed && !plan.config.tls.required {
            progress.warn(text);
        }
    };
    tokio::task::block_in_place(|| copy::inherit_settings(config, &plan.server, warn))
}

/// The last sequence values of the node's previous incarnation; `None` if its server can no longer provide them.
async fn given(plan: &Plan<'_>, progress: &mut dyn Progress) -> Option<Vec<seed::SequenceValue>> {
    let (last, postgres) = (plan.last_commit?, &plan.config.postgres);
    let is_attached = postgres.mode == postgres::Mode::Attached;
    if !is_attached && !postgres.data_dir.join("PG_VERSION").exists() {
        return None;
    }
    progress.report("Reading sequence values from the old server");
    let asked = async {
        if is_attached {
            return seed::given(&postgres::target(postgres)?, last).await;
        }
        let server = PrivateServer::start(plan.workspace.for_own_data(plan.config)?).await?;
        let given = seed::given(server.target(), last).await;
        server.stop().await;
        given
    };
    match asked.await {
        Ok(given) => given,
        Err(error) => {
            progress
                .report(&format!("Could not read sequence values from the old server: {error:#}"));
            None
        }
    }
}

/// Gives one database of the copy its spools, origin, sequence ranges and slot. Returns the sequences that might repeat
/// values.
async fn begin_replication(
    plan: &Plan<'_>,
    database: &seed::ServerDatabase,
    spools: &Path,
    replayed: Lsn,
    mut holds: VersionVector,
    given: Option<&[seed::SequenceValue]>,
) -> Result<Vec<String>> {
    let (replication, identity) = (&plan.config.replication, plan.identity);
    let (from, dir, limits) =
        (database.spool_dir(spools), database.spool_dir(&replication.spool_dir), replication.spool);
    if !database.id.is_main() && !from.exists() {
        // The database has been dropped during the copy.
        return Ok(Vec::new());
    }
    tokio::task::block_in_place(|| seed::copy_spools(&from, &dir, identity, limits))
        .with_context(|| format!("could not copy the spools of node {}", plan.copied.node))?;
    let through = seed::hold_copied(
        &dir,
        identity,
        plan.copied,
        limits,
        replayed,
        &plan.departed,
        &mut holds,
    )?;
    seed::begin_origin(database, plan.copied, through).await?;
    let short = seed::reseat_sequences(&database.config, given).await?;
    seed::begin_wal(database, identity, &replication.spool_dir, limits, &holds).await?;
    Ok(short)
}
