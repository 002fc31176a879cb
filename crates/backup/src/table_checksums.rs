//! The row count and checksum of every table at one WAL position of a server (a *census* in the HTTP API). A backup
//! that is recovered to that position must have the same values.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::{Config as PgConfig, replication};
use utoipa::ToSchema;

/// The maximum number of differing tables that are listed.
const NAMED_MAX: usize = 10;
/// The result columns of the query that counts a table.
const COLUMNS: [&str; 2] = ["bigint", "text"];
/// The census uses a single process and has no time limit, but does not wait for locks indefinitely.
const SETTINGS: [(&str, &str); 5] = [
    ("max_parallel_workers_per_gather", "0"),
    ("statement_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("lock_timeout", "30s"),
    ("row_security", "off"),
];

/// The row counts and checksums of all tables of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = Census)]
pub struct TableChecksums {
    /// What was committed before this position is counted.
    pub lsn: String,
    /// The database of the tables. Absent in earlier releases, which count the main database.
    pub database: Option<String>,
    /// By their names; null for one that was locked, altered or dropped before its turn.
    #[schema(value_type = BTreeMap<String, TableChecksum>)]
    pub tables: BTreeMap<String, Option<TableChecksum>>,
}

/// The row count and checksum of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Rows)]
pub struct TableChecksum {
    /// How many.
    pub count: i64,
    /// The sum of their hashes.
    pub checksum: String,
}

/// The tables and rows that matched in a restore test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Compared)]
pub struct ComparisonSummary {
    /// How many tables.
    pub tables: usize,
    /// How many rows.
    pub rows: i64,
    /// The tables that were locked, altered or dropped meanwhile.
    pub left_out: Vec<String>,
}

fn session(server: &PgConfig) -> PgConfig {
    let mut config = replication::with_value_settings(&server.named("synapsedb census"));
    config.options.extend(SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    config
}

impl TableChecksums {
    /// Takes a census of a server that is being written to. `progress` receives the finished and total table counts.
    pub(crate) async fn of_running(
        server: &PgConfig,
        progress: impl FnMut(usize, usize),
    ) -> Result<Self> {
        client::connect(&session(server)).await?.batch_execute(as_owner::PREPARE).await?;
        let begun = replication::snapshot(&session(server), "synapsedb_census").await;
        let (client, lsn) = begun.context(
            "could not take a snapshot, which waits for running write transactions to end",
        )?;
        Ok(Self {
            lsn: lsn.to_string(),
            database: Some(server.database.clone()),
            tables: count(&client, progress).await?,
        })
    }

    /// Compares it with a server that was restored to its position.
    ///
    /// # Errors
    /// Tables differ, or the server cannot be read.
    pub async fn compare(
        &self,
        restored: &PgConfig,
        progress: impl FnMut(usize, usize),
    ) -> Result<ComparisonSummary> {
        let restored = restored.in_database(self.database.as_ref().unwrap_or(&restored.database));
        let client = client::connect(&session(&restored)).await?;
        client.batch_execute("begin").await?;
        let mut restored = count(&client, progress).await?;
        let (mut compared, mut differing) = (ComparisonSummary::default(), Vec::new());
        for (name, expected) in &self.tables {
            match (expected, restored.remove(name).flatten()) {
                (_, None) => differing.push(format!("{name} is missing")),
                (None, _) => compared.left_out.push(name.clone()),
                (Some(expected), Some(found)) if *expected == found => {
                    compared.tables += 1;
                    compared.rows += found.count;
                }
                (Some(expected), Some(found)) if expected.count == found.count => {
                    differing.push(format!("{name} has different values"));
                }
                (Some(expected), Some(found)) => {
                    differing.push(format!(
                        "{name} has {} rows instead of {}",
                        found.count, expected.count
                    ));
                }
            }
        }
        differing.extend(restored.keys().map(|name| format!("{name} is only in the backup")));
        ensure!(
            differing.is_empty(),
            "the restored rows differ from those of the source node in {} of {} tables: {}. Run `synapsedb verify` to \
             check whether the node is damaged; if it is not, take another backup",
            differing.len(),
            self.tables.len(),
            differing[..differing.len().min(NAMED_MAX)].join(", ")
        );
        Ok(compared)
    }
}

async fn count(
    client: &Client,
    mut progress: impl FnMut(usize, usize),
) -> Result<BTreeMap<String, Option<TableChecksum>>> {
    let listed = client.query(include_str!("table_checksums.sql"), &[]).await?;
    client.batch_execute("savepoint unlocked").await?;
    let mut tables = BTreeMap::new();
    for table in &listed {
        progress(tables.len(), listed.len());
        let name: String = table.get(0);
        let sql = match table.get::<_, Option<bool>>(2) {
            Some(true) => OwnerStatement::new(&name, table.get(1), &[]).always().rows(&COLUMNS),
            Some(false) => OwnerStatement::new(&name, table.get(1), &[]).rows(&COLUMNS),
            None => table.get(1),
        };
        let row = match client.query_opt(&sql, &[]).await {
            // The table is locked or has a new owner, or the table, a column or the schema no longer exists.
            Err(error)
                if error.code().is_some_and(|code| {
                    matches!(code.code(), "55P03" | "42P01" | "42703" | "3F000" | "25006")
                }) =>
            {
                None
            }
            row => row.with_context(|| format!("could not read table {name}"))?,
        };
        client.batch_execute("rollback to savepoint unlocked").await?;
        tables
            .insert(name, row.map(|row| TableChecksum { count: row.get(0), checksum: row.get(1) }));
    }
    Ok(tables)
}
