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
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::replication as walsender;
use synapsedb_replication::seed::{self, SourceNode};
use synapsedb_replication::spool::SpoolId;

use crate::config::AgentConfig;
use crate::restore;

/// What is copied, and for whom.
pub struct Plan<'a> {
    /// The configuration of the new node.
    pub config: &'a AgentConfig,
    /// Who the node will be.
    pub identity: &'a Identity,
    /// The source of the copy.
    pub from: CopySource<'a>,
    /// The node that is copied.
    pub copied: SourceNode,
    /// Answers where the spools of the copied node lie, as they are at that moment.
    pub spools: &'a (dyn Fn() -> Result<PathBuf> + Sync),
    /// The file with the password of the agent's role there, which the copy has too.
    pub password_file: PathBuf,
    /// The earlier incarnations of the new node.
    pub earlier: EarlierIncarnations,
    /// The nodes that were removed from the cluster.
    pub departed: BTreeSet<NodeId>,
    /// Waits until the copied node has everything in its spools that its server committed before this.
    pub await_spooled: &'a dyn Fn(Lsn) -> Result<()>,
}

/// The source of the physical copy.
pub enum CopySource<'a> {
    /// The running server.
    Server(SourceServer),
    /// A backup of it, with the WAL that it has written since.
    Store(&'a restore::Plan),
}

/// What the other nodes have received from the node's earlier incarnations.
#[derive(Clone, Copy, Debug, Default)]
pub struct EarlierIncarnations {
    /// The WAL of the copy must go on after this: what is before is used.
    pub(crate) through: Lsn,
    /// The last transaction, as far as it is kept.
    pub(crate) last: Option<CommitFingerprint>,
}

impl EarlierIncarnations {
    /// What `source` has of the life of a node.
    ///
    /// # Errors
    /// The identity of the node cannot be read.
    pub fn of(through: Lsn, source: &AgentConfig, node: &AgentConfig) -> Result<Self> {
        let identity = node.identity()?;
        let (origin, incarnation) = (identity.node, identity.incarnation);
        let life = SpoolId { cluster: identity.cluster_id, origin, incarnation };
        let scratch = node.replication.spool_dir.with_extension("last");
        remove(&scratch)?;
        let (spools, limits) = (&source.replication.spool_dir, source.replication.spool);
        Ok(Self { through, last: seed::last_received(spools, &scratch, life, limits) })
    }
}

/// Makes the data of a node. Where the node has some already, it and its spools are removed when the copy is complete.
/// Answers the sequences of which an earlier life may have given values that come again.
///
/// # Errors
/// What failed; the node's own data is untouched until the copy is complete, and the copied node is never changed.
pub async fn run(plan: &Plan<'_>, mut on_progress: impl FnMut(&str)) -> Result<Vec<String>> {
    let password_file = plan.password_file.clone();
    let config = postgres::Config { password_file, ..copy::partial(&plan.config.postgres) };
    copy::clear(&config);
    let server = match &plan.from {
        CopySource::Server(original) => {
            on_progress(&format!("Copying the server of node {}", plan.copied.node));
            let (backup, original) = (config.clone(), original.clone());
            tokio::task::spawn_blocking(move || copy::base_backup(&backup, &original))
                .await
                .context("the copy was interrupted")??;
            on_progress("Replaying the WAL of the copy");
            PrivateServer::start(config.clone()).await?
        }
        CopySource::Store(backup) => {
            restore::replay(backup, &config, |done, all| {
                on_progress(&match done == all {
                    true => "Replaying the WAL of the backup".to_owned(),
                    false => format!("Fetching the backup: {} %", done * 100 / all.max(1)),
                });
            })
            .await?
        }
    };
    let adopted = async {
        let replayed = seed::replayed(server.target()).await?;
        let holds = seed::adopt(server.target(), plan.identity, plan.copied).await?;
        let end = seed::wal_end(server.target()).await?;
        let timeline = walsender::identify(server.target()).await?.timeline;
        anyhow::Ok((replayed, holds, end, timeline))
    };
    let adopted = adopted.await;
    server.stop().await;
    let (replayed, mut holds, end, timeline) =
        adopted.context("could not assign the copy to this node")?;
    if end <= plan.earlier.through {
        copy::begin_wal_after(&config, plan.earlier.through, timeline)?;
    }
    on_progress("Copying the spools");
    let replication = &plan.config.replication;
    // What the copied server had applied is in them already.
    (plan.await_spooled)(replayed)?;
    // Nothing of the node's own belongs to the life that begins.
    remove(&replication.spool_dir)?;
    copy_spools(plan).await?;
    let (dir, limits) = (&replication.spool_dir, replication.spool);
    let (identity, departed) = (plan.identity, &plan.departed);
    let through =
        seed::hold_copied(dir, identity, plan.copied, limits, replayed, departed, &mut holds)?;
    let given = given(plan, &mut on_progress).await;
    on_progress("Creating the replication slot and the spool");
    let server = PrivateServer::start(config.clone()).await?;
    let begun = async {
        seed::begin_origin(server.target(), plan.copied, through).await?;
        let short = seed::reseat_sequences(server.target(), given.as_deref()).await?;
        seed::begin_wal(server.target(), plan.identity, dir, limits, &holds).await?;
        anyhow::Ok(short)
    };
    let begun = begun.await;
    server.stop().await;
    let short = begun.context("could not initialize replication on the copy")?;
    install(plan, &config.data_dir)?;
    Ok(short)
}

/// The copy becomes the data of the node, with the password that it has.
fn install(plan: &Plan<'_>, complete: &Path) -> Result<()> {
    let (from, to) = (&plan.password_file, &plan.config.postgres.password_file);
    let password =
        std::fs::read(from).with_context(|| format!("could not read {}", from.display()))?;
    synapsedb_cluster::os::files::write_atomic(to, &password, 0o600)?;
    let data_dir = &plan.config.postgres.data_dir;
    remove(data_dir)?;
    std::fs::rename(complete, data_dir).with_context(|| {
        format!("could not rename {} to {}", complete.display(), data_dir.display())
    })
}

/// What the ending life of the node gave from its sequences; nothing where its server cannot say so any more.
async fn given(
    plan: &Plan<'_>,
    on_progress: &mut impl FnMut(&str),
) -> Option<Vec<seed::SequenceValue>> {
    let (last, postgres) = (plan.earlier.last?, &plan.config.postgres);
    if !postgres.data_dir.join("PG_VERSION").exists() {
        return None;
    }
    on_progress("Reading sequence values from the old server");
    let private = postgres::Config { listen: String::new(), ..postgres.clone() };
    let asked = async {
        let server = PrivateServer::start(private).await?;
        let given = seed::given(server.target(), last).await;
        server.stop().await;
        given
    };
    match asked.await {
        Ok(given) => given,
        Err(error) => {
            on_progress(&format!("Could not read sequence values from the old server: {error:#}"));
            None
        }
    }
}

async fn copy_spools(plan: &Plan<'_>) -> Result<()> {
    let from = tokio::task::block_in_place(plan.spools)?;
    let identity = plan.identity.clone();
    let replication = &plan.config.replication;
    let (to, limits) = (replication.spool_dir.clone(), replication.spool);
    let copied =
        tokio::task::spawn_blocking(move || seed::copy_spools(&from, &to, &identity, limits)).await;
    copied
        .context("the copy was interrupted")?
        .with_context(|| format!("could not copy the spools of node {}", plan.copied.node))
}
