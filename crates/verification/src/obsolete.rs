//! Discards the quarantined changes and verification results whose cause no longer exists, such as those of a dropped
//! table. A discarded change is kept in the conflict log.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::ThisNode;

use super::verify::Comparisons;

/// Returns those of a list of OIDs that are not in the server's `pg_class`.
const DROPPED_RELATIONS: &str = "replication.dropped_relations";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a schema comparison.
#[derive(Clone, Debug)]
pub struct SchemaComparison {
    /// For each compared node, the last of its transactions that was visible on all compared nodes.
    pub position: VersionVector,
    /// Whether all members were compared, and had identical schemas.
    pub is_identical: bool,
}

/// Responds to the members that query which relations this node has dropped.
pub fn serve(node: &Arc<ThisNode>) {
    node.peers.serve_json(DROPPED_RELATIONS, node, async |node, _, relations: Vec<u32>| {
        dropped_relations(&node, &relations).await.map_err(|error| format!("{error:#}"))
    });
}

/// Discards everything that is obsolete as of `comparison`.
pub async fn discard(verified: &Comparisons, comparison: &SchemaComparison) -> Result<()> {
    let node = &verified.node;
    let tables = verified.differing_relations();
    if !tables.is_empty() {
        verified.resolve_dropped(&dropped_relations(node, &tables).await?);
    }
    if comparison.is_identical {
        verified.resolve_schema_differences();
        discard_statements(node, &comparison.position).await?;
    }
    for (origin, lsn) in comparison.position.iter() {
        discard_rows(node, origin, lsn).await?;
    }
    Ok(())
}

/// Discards the rows of tables that their origin has dropped. A name would not prove that: the table may have been
/// renamed, or may never have been created here.
async fn discard_rows(node: &ThisNode, origin: NodeId, lsn: Lsn) -> Result<()> {
    let incarnation = node.raft.state().members.get(&origin).map(|member| member.incarnation);
    let Some(incarnation) = incarnation else { return Ok(()) };
    let (number, incarnation) = (i32::from(origin.get()), i64::from(incarnation.0));
    let (client, sql) = (node.shared_sql().await?, include_str!("sql/quarantined_relations.sql"));
    let tables = client.query(sql, &[&number, &incarnation, &lsn.to_string()]).await?;
    let relations: Vec<u32> = tables.iter().map(|table| table.get(0)).collect();
    let dropped: Vec<u32> = if relations.is_empty() {
        return Ok(());
    } else if origin == node.identity.node {
        dropped_relations(node, &relations).await?
    } else {
        node.peers.call_json(origin, DROPPED_RELATIONS, &relations, CALL_TIMEOUT).await?
    };
    let dropped = tables.iter().filter(|table| dropped.contains(&table.get(0)));
    let ids: Vec<i64> = dropped.flat_map(|table| table.get::<_, Vec<i64>>(1)).collect();
    move_to_conflict_log(node, &ids, "The table was dropped").await
}

/// Discards the quarantined DDL, which has nothing left to do if the schemas are identical. The statements depend on
/// each other, so either all are discarded or none.
async fn discard_statements(node: &ThisNode, position: &VersionVector) -> Result<()> {
    let client = node.shared_sql().await?;
    let mut ids = Vec::new();
    for row in client.query(include_str!("sql/quarantined_statements.sql"), &[]).await? {
        let origin = u16::try_from(row.get::<_, i32>(1)).ok().and_then(NodeId::new);
        let (lsn, affects_only_schema): (Lsn, bool) = (row.get::<_, &str>(2).parse()?, row.get(3));
        // A reseeded node has no position until its first commit.
        let current = origin
            .and_then(|origin| Some(i64::from(node.raft.state().active(origin)?.incarnation.0)));
        let is_compared = origin.is_some_and(|origin| position.includes(origin, lsn))
            || row.get::<_, Option<i64>>(4) < current;
        if !affects_only_schema || !is_compared {
            return Ok(());
        }
        ids.push(row.get(0));
    }
    move_to_conflict_log(node, &ids, "All nodes have the same schema").await
}

/// Moves quarantined changes to the conflict log.
pub(super) async fn move_to_conflict_log(node: &ThisNode, ids: &[i64], reason: &str) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    // A retry may have locked one of the changes.
    let client = node.sql_with("quarantine", &[("lock_timeout", "1s")]).await?;
    let count = client.execute(include_str!("sql/discard_obsolete.sql"), &[&ids, &reason]).await?;
    tracing::info!(count, reason, "moved obsolete quarantined changes to the conflict log");
    Ok(())
}

/// The OIDs in `relations` that are not in `pg_class`.
async fn dropped_relations(node: &ThisNode, relations: &[u32]) -> Result<Vec<u32>> {
    let client = node.shared_sql().await?;
    let rows = client.query(include_str!("sql/dropped_relations.sql"), &[&relations]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
