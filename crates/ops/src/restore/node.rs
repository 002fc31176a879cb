//! Turns a backup into the data of one node. All nodes recover the same server to the same point in time, and each
//! starts a new incarnation.

use anyhow::{Context as _, Result, anyhow};
use synapsedb_backup::record::Record;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::copy::{self, PrivateServer};
use synapsedb_cluster::postgres::{Mode, config_files};
use synapsedb_core::ids::Incarnation;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::shard::placement::Members;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::{client, replication as walsender};
use synapsedb_replication::seed::{self, SourceNode};

use super::plan::Plan;
use super::{recovery, shards, unapplied};
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::workspace::Workspace;

/// Creates the node's data directory and spools in the workspace. Returns the sequences that might repeat values.
pub(crate) async fn prepare(
    plan: &Plan,
    config: &AgentConfig,
    workspace: &Workspace,
    identity: &Identity,
    members: &Members,
    progress: &mut dyn Progress,
) -> Result<Vec<String>> {
    let (private, spools, limits) =
        (workspace.create(config)?, &workspace.spools, config.replication.spool);
    let server = recovery::replay(plan, &private, progress).await?;
    shards::restore(plan, server.target(), Some((identity, members))).await?;
    let applied = unapplied::positions(server.target()).await?;
    let (holds, end, timeline) = adopt(&server, plan, identity).await?;
    // This includes the node's own earlier incarnation: its peers treat any lower position as already applied.
    let used = applied
        .iter()
        .flat_map(|(_, positions)| positions.iter())
        .map(|(_, lsn)| lsn)
        .fold(end, Lsn::max);
    server.stop().await;
    let received = unapplied::lay_out(plan, &applied, identity, spools, limits).await?;
    copy::begin_wal_after(&private, used.max(received.unwrap_or_default()), timeline)?;
    // The backup of an attached server can lack the file.
    if config.postgres.mode == Mode::Managed
        && let Ok(own) = std::fs::read(config.postgres.data_dir.join("postgresql.conf"))
    {
        config_files::complete(&private.data_dir, || Ok(own))?;
    }
    let server = PrivateServer::start(private).await?;
    let mut short = Vec::new();
    let begun = async {
        for (database, holds) in
            seed::ServerDatabase::all(server.target()).await?.iter().zip(&holds)
        {
            // The copied node continues with its own ranges.
            if plan.record.copy.node != identity.node {
                // The restored rows can have values of this node whose reservation came later.
                short.extend(seed::reseat_sequences(&database.config, None).await?);
            }
            seed::begin_wal(database, identity, spools, limits, holds).await?;
        }
        anyhow::Ok(())
    };
    let begun = begun.await;
    server.stop().await;
    begun.context("could not initialize replication on the restored server")?;
    Ok(short)
}

/// Assigns the recovered server to this node. Returns each database's positions, the end of the WAL, and the timeline.
async fn adopt(
    server: &PrivateServer,
    plan: &Plan,
    identity: &Identity,
) -> Result<(Vec<VersionVector>, Lsn, u32)> {
    let target = server.target();
    let mut holds = Vec::new();
    for database in seed::ServerDatabase::all(target).await? {
        let client = client::connect(&database.config.named("synapsedb restore")).await?;
        let cluster = identity.cluster_id.to_string();
        client
            .execute("update synapsedb.node set cluster_id = $1::text::uuid", &[&cluster])
            .await
            .context("could not record the cluster ID")?;
        let copied =
            SourceNode { node: plan.record.copy.node, incarnation: plan.record.copy.incarnation };
        holds.push(seed::adopt(&database, identity, copied).await?);
    }
    let end = seed::wal_end(target).await?;
    let timeline = walsender::identify(target).await?.timeline;
    Ok((holds, end, timeline))
}

/// Returns a node's identity after this restore, with an incarnation later than any in the backup or the cluster.
pub(crate) fn next_incarnation(
    record: &Record,
    identity: &Identity,
    restore: uuid::Uuid,
) -> Result<Identity> {
    let known = record.incarnations.get(&identity.node).copied().unwrap_or(Incarnation(0));
    let last = known.0.max(identity.incarnation.0);
    let next = last.checked_add(1).ok_or_else(|| {
        anyhow!("the incarnation number of node {} is out of range", identity.node)
    })?;
    Ok(Identity { incarnation: Incarnation(next), restored: Some(restore), ..identity.clone() })
}
