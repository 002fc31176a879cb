//! A snapshot of some of the primary's tables at an exact position, which a former primary reads over a peer stream.
//!
//! The primary holds SHARE locks on the tables only while it takes the snapshot and reads its position. Every
//! transaction that writes these tables is then either in both or in neither.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers::PeerStream;
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::rows::Key;
use synapsedb_transactions::replay::staging::{self, CHUNK_BYTES};
use synapsedb_verification::api::sql_words;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;

use super::gaps;
use super::table::{self, Table};
use crate::monitoring::Handle;

const SERVICE: &str = "replication.snapshot";
/// How long the primary may take to apply and resolve the former primary's transactions.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long writers of the tables may be kept waiting for the position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(2);
/// The lock timeouts of successive attempts, in milliseconds. All are below the default `deadlock_timeout`.
const LOCK_TIMEOUTS_MS: [u64; 8] = [50, 50, 100, 100, 200, 200, 400, 800];
/// The size at which a batch of rows is sent.
const BATCH_BYTES: usize = 128 << 10;

/// A schema and a table.
pub(super) type TableName = (String, String);

/// A request to take a snapshot.
#[derive(Serialize, Deserialize)]
struct OpenRequest {
    tables: Vec<TableName>,
    /// The positions that the snapshot must contain.
    contains: VersionVector,
}

/// A request for rows of the snapshot.
#[derive(Serialize, Deserialize)]
pub(super) struct ReadRequest {
    pub(super) table: TableName,
    pub(super) columns: Vec<String>,
    pub(super) key_columns: Vec<String>,
    /// `None` for all rows.
    pub(super) keys: Option<Vec<Key>>,
}

/// A part of the response to a [`ReadRequest`]. Each row is a list of SQL literals.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Rows {
    /// A batch of rows; empty after the last.
    Complete(Vec<String>),
    /// A part of one large row.
    Fragment { text: String, is_last: bool },
}

/// The former primary's handle to a snapshot. The snapshot lasts until the handle is dropped.
pub(super) struct Snapshot {
    stream: PeerStream,
    /// The transactions of each node that the snapshot contains, as far as they write its tables.
    pub(super) position: VersionVector,
}

impl Snapshot {
    /// Requests a snapshot of `tables` from the primary that contains at least the positions `contains`.
    pub(super) async fn open(
        recent: &RecentWrites,
        primary: NodeId,
        tables: Vec<TableName>,
        contains: VersionVector,
    ) -> Result<Self> {
        let mut stream = recent.node.peers.open(primary, SERVICE).await?;
        stream.send_json(&OpenRequest { tables, contains }).await?;
        let position = timeout(2 * CATCH_UP_TIMEOUT, stream.response()).await;
        Ok(Self {
            position: position.context("the primary did not take a snapshot in time")??,
            stream,
        })
    }

    /// Requests rows, which [`Snapshot::next_rows`] then returns.
    pub(super) async fn request(&mut self, read: &ReadRequest) -> Result<()> {
        self.stream.send_json(read).await
    }

    /// The next part of the requested rows.
    pub(super) async fn next_rows(&mut self) -> Result<Rows> {
        self.stream.response().await
    }
}

/// Serves snapshots from now on.
pub(crate) fn serve(recent: &Arc<RecentWrites>, replication: &Handle) {
    let (serving, replication) = (recent.clone(), replication.clone());
    recent.node.peers.serve_stream(SERVICE, move |mut stream| {
        let (recent, replication) = (serving.clone(), replication.clone());
        Box::pin(async move {
            if let Err(error) = session(&recent, &replication, &mut stream).await {
                // The peer has usually closed the stream.
                let _ = stream.send_json(&Err::<(), _>(sql_words(&error))).await;
            }
        })
    });
}

async fn session(
    recent: &RecentWrites,
    replication: &Handle,
    stream: &mut PeerStream,
) -> Result<()> {
    let OpenRequest { tables, contains } = stream.receive_json().await?;
    let (here, peer) = (recent.node.identity.node, stream.peer);
    ensure!(recent.terms.takes_writes(), "node {here} does not take writes yet");
    for table in &tables {
        gaps::check_table(&recent.node, table).await?;
    }
    let mut resolved = recent.terms.resolved.subscribe();
    let caught_up = async {
        replication
            .wait_for_position(here, contains.clone(), CATCH_UP_TIMEOUT)
            .await
            .map_err(|why| anyhow!(why))?;
        resolved.wait_for(|resolved| resolved.get(peer) >= contains.get(peer)).await?;
        anyhow::Ok(())
    };
    let caught_up = timeout(CATCH_UP_TIMEOUT, caught_up).await;
    caught_up.context("the primary has not replayed or discarded them yet")??;
    let client = table::connect(&recent.node, "snapshot").await?;
    let position = begin(recent, replication, &client, tables).await?;
    stream.send_json(&Ok::<_, String>(position)).await?;
    loop {
        let read: ReadRequest = stream.receive_json().await?;
        // The catch-up may have added gaps.
        gaps::check_table(&recent.node, &read.table).await?;
        send_rows(&client, stream, &read).await?;
    }
}

/// Begins the snapshot in `client`, and returns its position.
async fn begin(
    recent: &RecentWrites,
    replication: &Handle,
    client: &Client,
    mut tables: Vec<TableName>,
) -> Result<VersionVector> {
    let (here, locker) = (recent.node.identity.node, recent.node.sql("snapshot locks").await?);
    client.batch_execute(as_owner::PREPARE).await?;
    lock(&locker, &mut tables).await?;
    client.batch_execute("begin isolation level repeatable read read only").await?;
    // A later rewrite of a table would make it appear empty in the snapshot.
    for (schema, name) in &tables {
        let name = quote::qualified(schema, name);
        let lock = format!("lock table only {name} in access share mode nowait");
        client.batch_execute(&lock).await?;
    }
    client.batch_execute("select").await?;
    let own = replication.position_of(here, POSITION_TIMEOUT).await.map_err(|why| anyhow!(why))?;
    locker.batch_execute("rollback").await?;
    let mut position = own.applied;
    // This node's last transaction may depend on a transaction that was applied after `applied` was read.
    if let Some((_, spool)) = recent.spools.get(here)
        && let Ok((_, header)) = ChangeReader::at(&spool, own.published).await
    {
        position.merge(&header.vector);
    }
    position.advance(here, own.published);
    Ok(position)
}

/// Locks the tables against writers. An attempt that times out releases its locks, and the next one starts with the
/// table that it could not get, which is likely the one that the application locks first.
async fn lock(client: &Client, tables: &mut [TableName]) -> Result<()> {
    'attempts: for timeout_ms in LOCK_TIMEOUTS_MS {
        client.batch_execute(&format!("begin; set local lock_timeout = {timeout_ms}")).await?;
        for place in 0..tables.len() {
            let name = quote::qualified(&tables[place].0, &tables[place].1);
            match client.batch_execute(&format!("lock table only {name} in share mode")).await {
                Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                    client.batch_execute("rollback").await?;
                    tables[..=place].rotate_right(1);
                    sleep(Duration::from_millis(4 * timeout_ms)).await;
                    continue 'attempts;
                }
                locked => locked?,
            }
        }
        return Ok(());
    }
    let name = tables.first().map(|(schema, name)| quote::qualified(schema, name));
    bail!("a long transaction on the primary is writing table {}", name.unwrap_or_default())
}

async fn send_fragments(stream: &mut PeerStream, row: &str) -> Result<()> {
    let mut bytes_left = row.len();
    for chunk in staging::chunks(row) {
        bytes_left -= chunk.len();
        let fragment = Rows::Fragment { text: chunk.to_owned(), is_last: bytes_left == 0 };
        stream.send_json(&Ok::<_, String>(fragment)).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn send_rows(client: &Client, stream: &mut PeerStream, read: &ReadRequest) -> Result<()> {
    let table = Table::by_name(client, &read.table.0, &read.table.1).await?;
    let table = table.with_context(|| format!("table \"{}\" does not exist", read.table.1))?;
    let filter = match &read.keys {
        Some(keys) => table.has_key_in(&read.key_columns, keys)?,
        None => "true".to_owned(),
    };
    let (name, row) = (table.quoted(), table::literals_of(read.columns.iter().map(String::as_str)));
    let sql =
        format!("select pg_catalog.array_to_string({row}, ', ') from only {name} t where {filter}");
    let sql = OwnerStatement::new(&name, &sql, &[]).rows(&["text"]);
    let rows = client.query_raw(&sql, std::iter::empty::<i32>()).await?;
    let mut rows = std::pin::pin!(rows);
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(row) = rows.try_next().await? {
        let row: &str = row.try_get(0)?;
        if row.len() >= CHUNK_BYTES {
            send_fragments(stream, row).await?;
            continue;
        }
        bytes += row.len() + 1;
        batch.push(row.to_owned());
        if bytes >= BATCH_BYTES {
            stream.send_json(&Ok::<_, String>(std::mem::take(&mut batch))).await?;
            bytes = 0;
            tokio::task::yield_now().await;
        }
    }
    if !batch.is_empty() {
        stream.send_json(&Ok::<_, String>(batch)).await?;
    }
    stream.send_json(&Ok::<[String; 0], String>([])).await
}
