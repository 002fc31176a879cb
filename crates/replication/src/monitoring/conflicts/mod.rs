//! The conflicts that were resolved on this node, as recorded in `synapsedb.conflict`.

pub mod api;
pub(crate) mod kept;

use anyhow::{Context as _, Result};
use synapsedb_replica::this_node::ThisNode;
use synapsedb_verification::api::limit;

use api::{ConflictBody, FilterQuery};

/// The newest conflicts that match the filter, with one beyond the limit if there are more.
async fn list(node: &ThisNode, filter: &FilterQuery, id: Option<i64>) -> Result<Vec<ConflictBody>> {
    let client = node.sql("conflicts").await?;
    client.batch_execute("set timezone = utc; set statement_timeout = '5s'").await?;
    let limit = i64::from(limit(filter.limit)) + 1;
    let sql = include_str!("sql/conflicts.sql");
    let rows = client
        .query(sql, &[&filter.table, &filter.r#type, &filter.since, &id, &limit, &filter.kept])
        .await?;
    let parsed = rows.iter().map(|row| serde_json::from_str(row.get(0)));
    parsed.collect::<Result<_, _>>().context("could not read synapsedb.conflict")
}
