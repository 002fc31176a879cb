//! A *census*: the number of rows of every table and a checksum of them, at one position of a server's WAL. A backup
//! that is replayed to there must have the same.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::{Config as PgConfig, replication};
use utoipa::ToSchema;

/// How many tables that differ are named.
const NAMED_MAX: usize = 10;
/// The result columns of the query that counts a table.
const COLUMNS: [&str; 2] = ["bigint", "text"];
/// It is one process of load, and takes as long as it needs, but does not wait for ever for others.
const SETTINGS: [(&str, &str); 5] = [
    ("max_parallel_workers_per_gather", "0"),
    ("statement_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("lock_timeout", "30s"),
    ("row_security", "off"),
];

/// The rows of a server.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Census {
    /// What was committed before this position is counted.
    pub lsn: String,
    /// By their names; null for one that was locked, altered or dropped before its turn.
    #[schema(value_type = BTreeMap<String, Rows>)]
    pub tables: BTreeMap<String, Option<Rows>>,
}

/// The rows of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rows {
    /// How many.
    pub count: i64,
    /// The sum of their hashes.
    pub checksum: String,
}

/// What was found equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Compared {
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

impl Census {
    /// Of a server that is written meanwhile. `tell` hears how many tables of all are done.
    pub(crate) async fn of_running(
        server: &PgConfig,
        tell: impl FnMut(usize, usize),
    ) -> Result<Self> {
        client::connect(&session(server)).await?.batch_execute(as_owner::PREPARE).await?;
        let begun = replication::snapshot(&session(server), "synapsedb_census").await;
        let (client, lsn) = begun
            .context("it begins when the transactions that write at this moment have ended")?;
        Ok(Self { lsn: lsn.to_string(), tables: count(&client, tell).await? })
    }

    /// Compares it with a server that was restored to its position.
    ///
    /// # Errors
    /// Tables differ, or the server cannot be read.
    pub async fn compare(
        &self,
        restored: &PgConfig,
        tell: impl FnMut(usize, usize),
    ) -> Result<Compared> {
        let client = client::connect(&session(restored)).await?;
        client.batch_execute("begin").await?;
        let mut restored = count(&client, tell).await?;
        let (mut compared, mut differing) = (Compared::default(), Vec::new());
        for (name, expected) in &self.tables {
            match (expected, restored.remove(name).flatten()) {
                (_, None) => differing.push(format!("{name} is missing")),
                (None, _) => compared.left_out.push(name.clone()),
                (Some(expected), Some(found)) if *expected == found => {
                    compared.tables += 1;
                    compared.rows += found.count;
                }
                (Some(expected), Some(found)) if expected.count == found.count => {
                    differing.push(format!("{name} has other values"));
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
            "its rows are not those of its node in {} of {} tables: {}. `synapsedb verify` shows whether the node is \
             damaged; if not, make another backup",
            differing.len(),
            self.tables.len(),
            differing[..differing.len().min(NAMED_MAX)].join(", ")
        );
        Ok(compared)
    }
}

async fn count(
    client: &Client,
    mut tell: impl FnMut(usize, usize),
) -> Result<BTreeMap<String, Option<Rows>>> {
    let listed = client.query(include_str!("census_tables.sql"), &[]).await?;
    client.batch_execute("savepoint unlocked").await?;
    let mut tables = BTreeMap::new();
    for table in &listed {
        tell(tables.len(), listed.len());
        let name: String = table.get(0);
        let sql = match table.get::<_, Option<bool>>(2) {
            Some(true) => OwnerStatement::new(&name, table.get(1), &[]).always().rows(&COLUMNS),
            Some(false) => OwnerStatement::new(&name, table.get(1), &[]).rows(&COLUMNS),
            None => table.get(1),
        };
        let row = match client.query_opt(&sql, &[]).await {
            // Locked; no such table, column or schema any more; given to a new owner.
            Err(error)
                if error.code().is_some_and(|code| {
                    matches!(code.code(), "55P03" | "42P01" | "42703" | "3F000" | "25006")
                }) =>
            {
                None
            }
            row => row.with_context(|| format!("read {name}"))?,
        };
        client.batch_execute("rollback to savepoint unlocked").await?;
        tables.insert(name, row.map(|row| Rows { count: row.get(0), checksum: row.get(1) }));
    }
    Ok(tables)
}
