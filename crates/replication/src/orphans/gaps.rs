//! Restricts a primary's orphan handling while the primary is incomplete or suspect in the orphans' database. The
//! former primary may then have the only correct copy of a table, which a revert would overwrite.

use std::collections::BTreeSet;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::scan::{Orphan, relations_of};
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::gaps::Table;
use synapsedb_spool::Spool;
use synapsedb_transactions::replay::VoteError;
use synapsedb_verification::api::sql_words;

/// Why an orphan must be neither resolved nor reverted until this node is repaired.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Postponed(String);

/// Fails if this node's copy of a table must not replace the former primary's.
pub(super) async fn check_table(node: &ThisNode, table: &Table) -> Result<()> {
    let (schema, name) = table;
    if node.is_blocked() && node.gaps.concerns(table) {
        return Err(postponed(node, &format!("table {schema}.{name} has a gap")).into());
    }
    let sql = include_str!("sql/suspect_table.sql");
    if is_suspect(node) && !node.shared_sql().await?.query(sql, &[schema, name]).await?.is_empty() {
        let here = node.identity.node;
        let reason = format!("the primary, node {here}, is suspect in table {schema}.{name}");
        return Err(Postponed(reason).into());
    }
    Ok(())
}

/// Fails with [`Postponed`] if an orphan may have changed a table that is suspect or has a gap.
pub(super) async fn check_orphan(
    node: &ThisNode,
    spool: &Spool,
    lsn: Lsn,
    orphan: &Orphan,
) -> Result<()> {
    if !may_lack_rows(node) {
        return Ok(());
    }
    if orphan.has_ddl && node.is_blocked() {
        return Err(postponed(node, "an orphan contains DDL").into());
    }
    let (mut reader, _) = ChangeReader::at(spool, lsn).await?;
    let mut checked = BTreeSet::new();
    while let Some(raw) = reader.next_message().await? {
        let Message::Change(change) = pgoutput::decode(&raw)? else { continue };
        for id in relations_of(&change) {
            if checked.insert(id) {
                let relation = reader.relation(id)?;
                check_table(node, &(relation.schema.clone(), relation.name.clone())).await?;
            }
        }
    }
    Ok(())
}

/// The reason to discard an orphan whose replay has failed. Fails if a gap or a suspect table may be the cause:
/// foreign keys, checks and triggers read tables that the orphan has not changed.
pub(super) fn check_conflict(
    node: &ThisNode,
    conflict: anyhow::Error,
) -> Result<String, Postponed> {
    let reason = sql_words(&conflict);
    let depends_on_rows = conflict.is::<tokio_postgres::Error>()
        || !matches!(VoteError::from(conflict), VoteError::Failed(_));
    if may_lack_rows(node) && depends_on_rows {
        return Err(postponed(node, &format!("an orphan cannot be replayed: {reason}")));
    }
    Ok(reason)
}

/// Whether this node is incomplete or suspect in the database.
pub(super) fn may_lack_rows(node: &ThisNode) -> bool {
    node.is_blocked() || is_suspect(node)
}

fn is_suspect(node: &ThisNode) -> bool {
    node.raft.state().suspects.get(node.identity.node, node.database()).is_some()
}

fn postponed(node: &ThisNode, detail: &str) -> Postponed {
    let state = if node.is_blocked() { "incomplete" } else { "suspect" };
    Postponed(format!("the primary, node {}, is {state}, and {detail}", node.identity.node))
}
