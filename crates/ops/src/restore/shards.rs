//! Adds the shards that the copied node lacked to a recovered server, and gives its tables a new placement.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use futures_util::TryStreamExt as _;
use synapsedb_backup::shard_rows::{self, Entries};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::settings;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::placement::{Members, Placements};
use synapsedb_core::zone::Zones;
use synapsedb_pg::Config;
use synapsedb_pg::client::{self, Client};
use synapsedb_replication::seed::{self, ServerDatabase};

use super::plan::Plan;

/// Whether the copied node can have lacked shards at the recovery target.
pub(super) async fn may_be_missing(plan: &Plan) -> Result<bool> {
    let objects = shard_rows::read(&plan.store, &plan.record, &plan.pieces);
    objects.try_any(|entries| std::future::ready(!entries.found.is_empty())).await
}

/// Restores the share of a node of a cluster with these members, or else all shards. The server must be the one that
/// has replayed the WAL.
pub(super) async fn restore(
    plan: &Plan,
    server: &Config,
    node: Option<(&Identity, &Members)>,
) -> Result<()> {
    for database in ServerDatabase::all(server).await? {
        let restored = restore_database(plan, &database, node).await;
        restored.with_context(|| {
            format!("could not restore the shards of database \"{}\"", database.config.database)
        })?;
    }
    Ok(())
}

async fn restore_database(
    plan: &Plan,
    database: &ServerDatabase,
    node: Option<(&Identity, &Members)>,
) -> Result<()> {
    let config = &database.config;
    let options = [("session_replication_role", "replica")];
    let client =
        client::connect(&settings::with(&config.named("synapsedb restore"), &options)).await?;
    // The data may be that of an earlier release.
    if client.query_one("select to_regclass('synapsedb.shard_archive') is null", &[]).await?.get(0)
    {
        return Ok(());
    }
    let sql = "update synapsedb.shard_archive set restores = restores + 1
        returning synapsedb.placements()::text, secret::text,
            (select oid from pg_database where datname = current_database())";
    let row = client.query_one(sql, &[]).await?;
    let (mut placements, mut wanted) =
        (serde_json::from_str::<Placements>(row.get(0))?, ShardSet::ALL);
    if placements.0.is_empty() {
        return Ok(());
    }
    placements.0.values_mut().for_each(|table| table.nodes.clear());
    if let Some((identity, members)) = node {
        ensure!(
            members.get(&identity.node) == Some(&identity.incarnation),
            "the other nodes do not know that node {} was reseeded; restore into a new cluster",
            identity.node
        );
        // Every host must compute the same placement. The primary spreads the replicas over the zones once the nodes
        // have published their zones.
        placements = placements.retargeted(members, &Zones::new(), &BTreeSet::new(), 1);
        let replicas = placements.0.values_mut().flat_map(|table| table.nodes.values_mut());
        replicas.for_each(|replica| replica.stored = replica.target);
        let own = placements.0.values().filter_map(|table| table.nodes.get(&identity.node));
        wanted = own.fold(ShardSet::default(), |all, replica| all.with(replica.stored));
    }
    client.batch_execute(include_str!("shards.sql")).await?;
    client.execute("select synapsedb.want_shards($1)", &[&wanted.0.cast_signed()]).await?;
    stage(plan, &client, row.get(2), row.get(1), seed::replayed(config).await?).await?;
    let placements = serde_json::to_string(&placements)?;
    let load = async {
        client.execute("select synapsedb.load_shards($1::text::jsonb)", &[&placements]).await?;
        Ok(())
    };
    seed::backdated(database, &client, load).await
}

/// Passes the authentic entries of a database to the server, and their commits before `end`.
async fn stage(plan: &Plan, client: &Client, database: u32, secret: &str, end: Lsn) -> Result<()> {
    let mut objects = shard_rows::read(&plan.store, &plan.record, &plan.pieces);
    while let Some(Entries { found, committed }) = objects.try_next().await? {
        let (mut positions, mut texts, mut entries, mut commits) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (position, oid, text) in found {
            if let Some(text) =
                String::from_utf8(text).ok().filter(|text| oid == database && text.contains(secret))
            {
                positions.push(position.0.cast_signed());
                texts.push(text);
            }
        }
        for (entry, commit) in committed.into_iter().filter(|(_, commit)| *commit < end) {
            entries.push(entry.0.cast_signed());
            commits.push(commit.0.cast_signed());
        }
        client
            .execute(
                "select synapsedb.stage_entries($1, $2, $3, $4)",
                &[&positions, &texts, &entries, &commits],
            )
            .await?;
    }
    Ok(())
}
