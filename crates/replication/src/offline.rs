//! Applies the transactions that a restore leaves pending to a private copy of a server, which has no agent.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use prometheus_client::registry::Registry;
use synapsedb_apply::{pending_ddl, restored};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client;
use synapsedb_replica::bootstrap;
use synapsedb_replica::config::Config;
use synapsedb_replica::installation::InternalSchema;
use synapsedb_replica::this_node::scope::{RESTORED, Scope};
use synapsedb_replica::this_node::user_writes::UserWrites;

use crate::instance;
use crate::lifecycle::catalog::ServerDatabase;

/// The failure limit. An agent retries indefinitely, but no operator can fix a failure on a private copy.
const FAILURES_MAX: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Applies the [`RESTORED`] spool of a database, if it has one. `cluster` must not reach any other node.
/// Returns the tables in which conflicts were resolved, each with its number of conflicts.
///
/// # Errors
/// A transaction cannot be applied completely.
pub async fn apply_restored(
    mut config: Config,
    schema: &'static InternalSchema,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    database: &ServerDatabase,
) -> Result<Vec<String>> {
    config.spool_dir = database.spool_dir(&config.spool_dir);
    if !config.spool_dir.join(RESTORED).exists() {
        return Ok(Vec::new());
    }
    let client = client::connect(&database.config.named("synapsedb restore")).await?;
    let stride: i32 =
        client.query_one("select sequence_stride from synapsedb.node", &[]).await?.get(0);
    config.sequence_stride = stride.try_into().context("invalid sequence stride")?;
    let (postgres, scope) = (
        postgres.of_database(&database.config.database),
        Scope { database: database.id, ..Scope::default() },
    );
    let recent = instance::open(
        config,
        schema,
        cluster,
        postgres,
        scope,
        UserWrites::default(),
        &mut Registry::default(),
    )?;
    // The copy has no clients, so there are no local writes to wait for.
    recent.set_decoded(Lsn(u64::MAX));
    bootstrap::prepare(&recent).await?;
    let last: i64 =
        client.query_one("select coalesce(max(id), 0) from synapsedb.conflict", &[]).await?.get(0);
    let metrics = &recent.node.metrics;
    let applied = async {
        restored::apply(&recent).await?;
        while client
            .query_one("select exists (select from synapsedb.pending_ddl)", &[])
            .await?
            .get(0)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let blocked = async {
        while metrics.apply_failures.get() < FAILURES_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        result = Box::pin(applied) => result?,
        ended = pending_ddl::run(&recent) => match ended? {},
        () = blocked => bail!("a transaction failed {FAILURES_MAX} times; check the free disk space and memory"),
    }
    ensure!(
        metrics.quarantined_rows.get() == 0,
        "{} changes were rejected",
        metrics.quarantined_rows.get()
    );
    let conflicts = client.query(include_str!("sql/restored_conflicts.sql"), &[&last]).await?;
    Ok(conflicts.iter().map(|row| row.get(0)).collect())
}
