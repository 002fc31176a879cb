//! Finds the data that the automatic reseed of a node would lose. Each obstacle is a phrase for the operator.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::settings;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::Config as PgConfig;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::config::Config;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::scan::relations_of;
use synapsedb_spool::Spool;
use tokio_postgres::types::ToSql;

use super::catalog::ServerDatabase;
use super::{seed, upgrade};

const ANY_SERVER: &str = include_str!("sql/reseed_any_server.sql");
const ANY_DATABASE: &str = include_str!("sql/reseed_any_database.sql");

/// The last orphan of each of a node's terms, by database. The primary lists the orphans of a term in order.
pub(crate) type LastOrphans = BTreeMap<DatabaseId, Vec<Lsn>>;

/// Checks the server of a stopped node, which no client can reach. The other members have its commits before `held`.
///
/// # Errors
/// There is an obstacle, a client has committed since, or the server or a spool cannot be read.
pub async fn check_stopped(
    server: &PgConfig,
    identity: &Identity,
    config: &Config,
    held: Lsn,
) -> Result<()> {
    let obstacles = own_obstacles(server).await?;
    ensure!(obstacles.is_empty(), "{}", obstacles.join("; "));
    // Changes of roles fire no event trigger. This turns the latest ones into a commit that is found below.
    connect(server).await?.batch_execute("select synapsedb.tell_globals()").await?;
    for database in ServerDatabase::all(server).await? {
        upgrade::check_published(&database, identity, config).await?;
        let dir = database.spool_dir(&config.spool_dir);
        let (_writer, spool) = seed::open_own_spool(identity, &dir, config.spool)?;
        check_no_writes(&spool, held).await?;
    }
    Ok(())
}

/// The obstacles on the server that would be replaced.
pub(crate) async fn own_obstacles(server: &PgConfig) -> Result<Vec<String>> {
    let main = connect(server).await?;
    let mut found = texts(&main, include_str!("sql/reseed_server.sql"), &[]).await?;
    found.extend(texts(&main, ANY_SERVER, &[]).await?);
    for name in texts(&main, include_str!("sql/reseed_default_databases.sql"), &[]).await? {
        let client = connect(&server.in_database(&name)).await?;
        found.extend(
            in_database(&client, include_str!("sql/reseed_default_database.sql"), &[]).await,
        );
    }
    for database in ServerDatabase::all(server).await? {
        let client = connect(&database.config).await?;
        found.extend(in_database(&client, include_str!("sql/reseed_database.sql"), &[]).await);
        found.extend(in_database(&client, ANY_DATABASE, &[]).await);
    }
    Ok(found)
}

/// The obstacles on the server of another member, which has applied the stream of `node`.
pub(crate) async fn member_obstacles(
    server: &PgConfig,
    node: NodeId,
    orphans: &LastOrphans,
) -> Result<Vec<String>> {
    let mut found = texts(&connect(server).await?, ANY_SERVER, &[]).await?;
    for database in ServerDatabase::all(server).await? {
        let client = connect(&database.config).await?;
        let lsns: Vec<_> =
            orphans.get(&database.id).into_iter().flatten().map(Lsn::to_string).collect();
        let (sql, node) = (include_str!("sql/reseed_missing_writes.sql"), i32::from(node.get()));
        found.extend(in_database(&client, sql, &[&node, &lsns]).await);
        found.extend(in_database(&client, ANY_DATABASE, &[]).await);
    }
    Ok(found)
}

/// Fails if the node's own spool has a commit from `since` on, other than the agent's probes.
pub(crate) async fn check_no_writes(spool: &Spool, since: Lsn) -> Result<()> {
    const WRITTEN: &str = "clients are writing directly to the node";
    ensure!(spool.first_available() <= since, WRITTEN);
    let mut reader = ChangeReader::after(spool, Lsn(since.0.saturating_sub(1)))?;
    while reader.next_transaction().await?.is_some() {
        while let Some(raw) = reader.next_message().await? {
            match pgoutput::decode(&raw)? {
                Message::LogicalMessage { prefix, .. } => {
                    ensure!(prefix != synapsedb_ddl::PREFIX, WRITTEN)
                }
                Message::Change(change) => {
                    for id in relations_of(&change) {
                        let relation = reader.relation(id)?;
                        ensure!(
                            relation.schema == "synapsedb" && relation.name == "probe",
                            WRITTEN
                        );
                    }
                }
                _ => {}
            }
        }
    }
    Ok(())
}

async fn connect(database: &PgConfig) -> Result<Client> {
    let options = [("lock_timeout", "2s"), ("synchronous_commit", "local")];
    client::connect(&settings::with(&database.named("synapsedb reseed check"), &options))
        .await
        .with_context(|| format!("could not check database \"{}\"", database.database))
}

async fn texts(
    client: &Client,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<Vec<String>> {
    Ok(client.query(sql, parameters).await?.iter().map(|row| row.get(0)).collect())
}

/// Queries the obstacles in one database. An error is reported with the other obstacles, because one of them may hold
/// the lock that the query needs.
async fn in_database(
    client: &Client,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Vec<String> {
    let found = texts(client, sql, parameters).await;
    let found = found.unwrap_or_else(|error| vec![format!("a check failed ({error:#})")]);
    found
        .iter()
        .map(|text| format!("{text} in database \"{}\"", client.config().database))
        .collect()
}
