//! Transfers the replication state to a server of a newer major version. The node keeps its incarnation.
//!
//! The transfer itself runs on servers that no other client can reach, while the agent is stopped.

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::prepared;
use synapsedb_core::database::DatabasePositions;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::Config as PgConfig;
use synapsedb_pg::client::{self, Client};
use synapsedb_replica::catalog_writes;
use synapsedb_replica::config::Config;
use synapsedb_replica::queries;
use synapsedb_replica::this_node::origin::origin_name;

use super::catalog::ServerDatabase;
use super::seed;

/// The state of the old server that `pg_upgrade` does not transfer.
pub struct UpgradeState {
    /// The oldest and the newest transaction with a commit time, as `pg_resetwal` takes them.
    pub commit_times: String,
    /// The WAL of the new server must start after this position.
    pub used: Lsn,
    origins: String,
    applied: DatabasePositions,
}

/// The old server has commits that are not in the spool. An agent publishes them when it runs on that server again.
#[derive(Debug, thiserror::Error)]
#[error(
    "transactions were committed in database {database} while the agent was stopping. Stop the clients that write \
     directly to the server, and try again"
)]
pub struct UnpublishedCommits {
    database: String,
}

/// Keeps a running server from preparing global transactions until it is dropped or the server stops.
pub struct GlobalCommitBlock {
    _session: Client,
}

/// Makes sure that a running server has no prepared transactions, which `pg_upgrade` rejects. Global transactions
/// cannot simply be rolled back after the node has stopped, because their commits may rely on its votes.
///
/// # Errors
/// A transaction is still prepared. The caller may try again.
pub async fn block_global_commits(server: &PgConfig) -> Result<GlobalCommitBlock> {
    let client = client::connect(&server.named("synapsedb upgrade")).await?;
    // Checked first, so that commits are not blocked while the upgrade waits for a user.
    if let Some(own) = prepared::list(&client).await?.iter().find(|found| !found.is_global()) {
        bail!(not_finished(own));
    }
    client
        .batch_execute(include_str!("sql/upgrade_block_global.sql"))
        .await
        .context("global transactions are still in progress (synapsedb txn ls)")?;
    Ok(GlobalCommitBlock { _session: client })
}

fn not_finished(transaction: &prepared::PreparedTransaction) -> String {
    let remedy = match transaction.is_global() {
        true => "The node finishes it when it runs again; then repeat the upgrade",
        false => "Finish it with COMMIT PREPARED or ROLLBACK PREPARED",
    };
    format!(
        "pg_upgrade cannot transfer prepared transaction \"{}\" in database {}. {remedy}",
        transaction.gid, transaction.database
    )
}

/// Prepares the old server for the upgrade. An agent can still use it afterward.
///
/// # Errors
/// The old server has [`UnpublishedCommits`], prepared transactions or subscriptions, or a query fails.
pub async fn leave(old: &PgConfig, identity: &Identity, config: &Config) -> Result<UpgradeState> {
    let client = client::connect(&old.named("synapsedb upgrade")).await?;
    if let Some(transaction) = prepared::list(&client).await?.first() {
        bail!(not_finished(transaction));
    }
    let (databases, mut applied) = (ServerDatabase::all(old).await?, DatabasePositions::new());
    for database in &databases {
        applied.insert(database.id, leave_database(database, identity, config).await?);
    }
    let origins = client.query_one(catalog_writes::EXPORT_ORIGINS, &[]).await?.get(0);
    let kept = client.query_one(include_str!("sql/upgrade_state.sql"), &[]).await?;
    let (end, mut used): (String, _) = (kept.get(1), Lsn::ZERO);
    for database in &databases {
        let mut spool =
            seed::own_spool(identity, &database.spool_dir(&config.spool_dir), config.spool)?;
        spool.checkpoint(end.parse()?, &applied[&database.id])?;
        used = used.max(spool.sync().await?.end_lsn);
        let slot = origin_name(database.id, identity.node, identity.incarnation);
        let client = client::connect(&database.config.named("synapsedb upgrade")).await?;
        // From PostgreSQL 17 on, pg_upgrade requires that a slot has consumed all WAL.
        client.query(queries::ADVANCE_SLOT, &[&slot, &end]).await?;
    }
    Ok(UpgradeState { commit_times: kept.get(0), used, origins, applied })
}

/// Checks that a database of a stopped node has published everything. Returns the version vector of its spool.
pub(super) async fn check_published(
    database: &ServerDatabase,
    identity: &Identity,
    config: &Config,
) -> Result<VersionVector> {
    let client = client::connect(&database.config.named("synapsedb upgrade")).await?;
    let slot = origin_name(database.id, identity.node, identity.incarnation);
    let spool = seed::own_spool(identity, &database.spool_dir(&config.spool_dir), config.spool)?;
    let tail = spool.tail();
    // A restart can return the slot to a position before the publication existed, from which it cannot be read.
    client.query(queries::ADVANCE_SLOT, &[&slot, &tail.end_lsn.to_string()]).await?;
    let found = client
        .query_one(
            include_str!("sql/upgrade_preconditions.sql"),
            &[&slot, &tail.end_lsn.to_string()],
        )
        .await?;
    let (unpublished, subscriptions): (i64, i64) = (found.get(0), found.get(1));
    ensure!(
        subscriptions == 0,
        "the server has subscriptions or pglogical links, which would lose their position. Remove them first"
    );
    ensure!(unpublished == 0, UnpublishedCommits { database: database.config.database.clone() });
    Ok(tail.vector.clone())
}

/// Prepares a database for the upgrade, and returns what it has applied.
async fn leave_database(
    database: &ServerDatabase,
    identity: &Identity,
    config: &Config,
) -> Result<VersionVector> {
    let spooled = check_published(database, identity, config).await?;
    let client = client::connect(&database.config.named("synapsedb upgrade")).await?;
    client.batch_execute(catalog_writes::REVEAL.1).await?;
    let mut applied = seed::positions(database).await?;
    applied.remove(identity.node);
    applied.merge(&spooled);
    Ok(applied)
}

/// Creates the origins and the slot on the new server. After this, an agent refuses the old server.
///
/// # Errors
/// The server reports an error, or the spool cannot be written.
pub async fn enter(
    new: &PgConfig,
    identity: &Identity,
    config: &Config,
    kept: &UpgradeState,
) -> Result<()> {
    let client = client::connect(&new.named("synapsedb upgrade")).await?;
    client
        .batch_execute(&kept.origins)
        .await
        .context("could not create the replication origins")?;
    for database in ServerDatabase::all(new).await? {
        let client = client::connect(&database.config.named("synapsedb upgrade")).await?;
        client.batch_execute(include_str!("sql/after_upgrade.sql")).await?;
        let applied =
            kept.applied.get(&database.id).context("the old server lacks a replicated database")?;
        seed::begin_wal(&database, identity, &config.spool_dir, config.spool, applied).await?;
    }
    Ok(())
}
