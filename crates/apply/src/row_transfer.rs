//! Transfers a row to a peer that must write all of it but has received only a part, because an update omits the
//! TOASTed values that it did not change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers::{CallError, PeerStream};
use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_replica::recent::equality::{Equality, equal};
use synapsedb_replica::recent::keys;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_spool::LARGE_BYTES;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// The name of the peer service.
const SERVICE: &str = "replication.row";

/// The stream for rows of [`LARGE_BYTES`] or more. It carries the request, the name and length of each value, and the
/// values.
const LARGE_SERVICE: &str = "replication.large_row";

/// How long the transfer of a large row may take.
const LARGE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a request is attempted, and the pause between attempts.
const TRIES_MAX: u32 = 3;
const PAUSE: Duration = Duration::from_millis(500);

/// A row, by its primary key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RowKey {
    pub(crate) schema: String,
    pub(crate) table: String,
    /// The columns of the key, with their values as texts.
    pub(crate) key: BTreeMap<String, String>,
    /// Whether the caller requests a large row on [`LARGE_SERVICE`] after this service has refused it.
    #[serde(default)]
    pub(crate) can_stream: bool,
}

/// The values of a row in text form, by column.
pub(crate) type Values = BTreeMap<String, Option<Bytes>>;

/// A row of the local table, and the names of its columns.
struct TableRow {
    names: Vec<String>,
    row: tokio_postgres::Row,
}

impl TableRow {
    fn values(&self) -> BTreeMap<&str, Option<&str>> {
        self.names.iter().enumerate().map(|(at, name)| (name.as_str(), self.row.get(at))).collect()
    }
}

/// Registers the peer services.
pub fn serve(this: &Arc<ThisNode>) {
    let serving = this.clone();
    this.peers.serve(SERVICE, move |_, body| {
        let this = serving.clone();
        Box::pin(async move { response(&this, &body).await.map_err(|error| format!("{error:#}")) })
    });
    let serving = this.clone();
    this.peers.serve_stream(LARGE_SERVICE, move |mut stream| {
        let this = serving.clone();
        Box::pin(async move {
            if let Ok(Err(error)) = timeout(LARGE_TIMEOUT, send_large(&this, &mut stream)).await {
                // If the stream itself has failed, the peer has noticed.
                let _ = stream.send_json(&Err::<(), _>(format!("{error:#}"))).await;
            }
        })
    });
}

async fn response(this: &ThisNode, request: &[u8]) -> Result<Bytes> {
    let row_key: RowKey = serde_json::from_slice(request)?;
    let found = read(this, &row_key, row_key.can_stream.then_some(LARGE_BYTES)).await?;
    // The stream also distinguishes a missing row from a large one.
    ensure!(
        !row_key.can_stream || found.is_some(),
        "the row must be requested from {LARGE_SERVICE}"
    );
    let values = found.as_ref().map(TableRow::values);
    Ok(serde_json::to_vec(&values)?.into())
}

async fn send_large(this: &ThisNode, stream: &mut PeerStream) -> Result<()> {
    let found = read(this, &stream.receive_json().await?, None).await?;
    let values = found.as_ref().map(TableRow::values);
    let lengths: Option<Vec<_>> = values
        .as_ref()
        .map(|values| values.iter().map(|(name, text)| (*name, text.map(str::len))).collect());
    stream.send_json(&Ok::<_, String>(lengths)).await?;
    let texts: Vec<&str> = values.into_iter().flat_map(BTreeMap::into_values).flatten().collect();
    for text in texts {
        stream.io.write_all(text.as_bytes()).await?;
    }
    Ok(stream.io.flush().await?)
}

/// The row as node `node` has it now.
///
/// # Errors
/// The node is unreachable, or has no such row.
pub(crate) async fn fetch(this: &ThisNode, node: NodeId, row_key: &RowKey) -> Result<Values> {
    let mut tries = 0;
    let values = loop {
        tries += 1;
        match request(this, node, row_key).await {
            Ok(values) => break values,
            Err(error) if tries >= TRIES_MAX => return Err(error),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    };
    values.ok_or_else(|| anyhow!("the row no longer exists on node {node}"))
}

async fn request(this: &ThisNode, node: NodeId, row_key: &RowKey) -> Result<Option<Values>> {
    match this.peers.call(node, SERVICE, serde_json::to_vec(row_key)?.into()).await {
        Ok(response) => parse(&response),
        // Reading a large row can take longer than a call may.
        Err(error @ (CallError::Remote { .. } | CallError::Timeout { .. })) => {
            let Ok(stream) = this.peers.open(node, LARGE_SERVICE).await else {
                return Err(error.into());
            };
            let received = timeout(LARGE_TIMEOUT, receive_large(stream, row_key)).await;
            received.context("the transfer of the row timed out")?
        }
        Err(error) => Err(error.into()),
    }
}

fn parse(response: &[u8]) -> Result<Option<Values>> {
    let texts: Option<BTreeMap<String, Option<String>>> =
        serde_json::from_slice(response).context("read a peer's row")?;
    let value = |(name, text): (String, Option<String>)| (name, text.map(Bytes::from));
    Ok(texts.map(|texts| texts.into_iter().map(value).collect()))
}

async fn receive_large(mut stream: PeerStream, row_key: &RowKey) -> Result<Option<Values>> {
    stream.send_json(row_key).await?;
    let lengths: Option<Vec<(String, Option<u32>)>> = stream.response().await?;
    let Some(lengths) = lengths else { return Ok(None) };
    let mut values = Values::new();
    for (name, length) in lengths {
        let mut text = length.map(|length| vec![0; length as usize]);
        if let Some(text) = &mut text {
            stream.io.read_exact(text).await?;
        }
        values.insert(name, text.map(Bytes::from));
    }
    Ok(Some(values))
}

/// Reads the row, unless its values have `limit` bytes or more.
async fn read(this: &ThisNode, row_key: &RowKey, limit: Option<usize>) -> Result<Option<TableRow>> {
    let client = this.sql_with("row of a peer", &[("statement_timeout", "30s")]).await?;
    let mut columns = client
        .query(include_str!("sql/replica_table.sql"), &[&row_key.schema, &row_key.table])
        .await?;
    columns.retain(|column| column.get::<_, Option<&str>>(1).is_some());
    let mut selected = Vec::with_capacity(columns.len());
    let mut found = Vec::with_capacity(row_key.key.len());
    let mut values = Vec::with_capacity(row_key.key.len());
    for column in &columns {
        let (name, type_name): (&str, &str) = (column.get(1), column.get(2));
        selected.push(keys::text_sql("t", name));
        if let Some(value) = row_key.key.get(name) {
            values.push(Some(value.as_str()));
            let equality: Option<Equality> =
                column.get::<_, Option<&str>>(15).map(serde_json::from_str).transpose()?;
            let (name, value) = (format!("t.{}", quote::ident(name)), format!("${}", values.len()));
            found.push(equal(equality.as_ref(), &name, &value, type_name));
        }
    }
    if found.is_empty() || found.len() != row_key.key.len() {
        bail!("table {}.{} has other key columns here", row_key.schema, row_key.table);
    }
    if let Some(limit) = limit {
        let texts = selected.join(", ");
        found.push(format!(
            "pg_catalog.octet_length(pg_catalog.array_to_string(array[{texts}], '')) < {limit}"
        ));
    }
    let table = quote::qualified(&row_key.schema, &row_key.table);
    let sql = format!(
        "select {} from only {table} as t where {}",
        selected.join(", "),
        found.join(" and ")
    );
    let sql = OwnerStatement::new(&table, &sql, &values).rows(&vec!["text"; selected.len()]);
    let row = client.query_opt(&sql, &[]).await?;
    let names = columns.iter().map(|column| column.get(1)).collect();
    Ok(row.map(|row| TableRow { names, row }))
}
