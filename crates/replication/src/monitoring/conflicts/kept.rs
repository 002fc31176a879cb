//! The rows that unique conflicts have deleted. Their log entries keep them until an operator dismisses them.

use anyhow::Result;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;

/// Limits the cost of counting.
const COUNTED_MAX: i64 = 10_000;

/// Counts the kept rows for the status and the metric.
///
/// # Errors
/// The server reports an error.
pub(crate) async fn count(node: &ThisNode, client: &Client) -> Result<()> {
    let row = client.query_one_again(include_str!("sql/count_kept.sql"), &[&COUNTED_MAX]).await?;
    node.metrics.kept_rows.set(row.get(0));
    Ok(())
}

/// The warning for the status, if any row is kept.
pub(crate) fn warning(node: &ThisNode) -> Option<String> {
    let count = node.metrics.kept_rows.get();
    let more = if count >= COUNTED_MAX { " or more" } else { "" };
    (count > 0).then(|| {
        format!("unique conflicts have deleted {count}{more} row(s): see `synapsedb conflicts ls --kept`")
    })
}

/// The next page of kept rows, or only the row of conflict `id`: each conflict's ID and an `INSERT` statement.
pub(super) async fn export(
    node: &ThisNode,
    id: Option<i64>,
    after: i64,
) -> Result<Vec<(i64, String)>> {
    let client = node.sql("conflicts").await?;
    let rows = client.query(include_str!("sql/export_kept.sql"), &[&after, &id]).await?;
    Ok(rows.iter().map(|row| (row.get(0), client.portable_sql(row.get(1)))).collect())
}

/// Releases the row of conflict `id`, or all rows, and returns their number.
pub(super) async fn dismiss(node: &ThisNode, id: Option<i64>) -> Result<u64> {
    let client = node.sql("conflicts").await?;
    let dismissed = client.execute(include_str!("sql/dismiss_kept.sql"), &[&id]).await?;
    count(node, &client).await?;
    Ok(dismissed)
}
