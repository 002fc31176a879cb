//! Overwrites local rows with those of another node. Repairs keep the original commit timestamps and are not
//! replicated.

use anyhow::Result;
use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::ids::NodeId;
use synapsedb_core::verify::RowState;
use synapsedb_pg::client::Client;
use synapsedb_replica::server_errors::sqlstate;
use synapsedb_replica::this_node::origin;
use tokio_postgres::Transaction;
use tokio_postgres::types::ToSql;

use super::protocol::{SetOutcome, SetRow, TableName};
use super::statements::Statements;
use super::{Comparisons, local};
use crate::api::sql_words;

/// The number of attempts to acquire the replication origin while another session holds it.
const ORIGIN_TRIES: u32 = 250;
/// How many copies of a keyless row one attempt inserts.
const COPIES_MAX: i64 = 1000;

/// Repairs each row in its own transaction, except that rows that conflict with each other share one.
///
/// # Errors
/// The session broke; earlier repairs remain. A row that the server rejects is an outcome rather than an error.
pub(super) async fn set(
    comparisons: &Comparisons,
    slot: &mut Option<Client>,
    statements: &Statements,
    table: &TableName,
    from: NodeId,
    rows: Vec<SetRow>,
) -> Result<Vec<SetOutcome>> {
    slot.take_if(|client| client.is_closed());
    let client = match slot.as_mut() {
        Some(client) => client,
        None => slot.insert(open(comparisons).await?),
    };
    let sql = TableRepair { statements, table, from };
    let mut outcomes = Vec::with_capacity(rows.len());
    let mut clashing = Vec::new();
    for (place, row) in rows.iter().enumerate() {
        outcomes.push(match sql.set(client, std::slice::from_ref(row)).await {
            Ok(true) => SetOutcome::Done,
            Ok(false) => SetOutcome::Moved,
            Err(error) if client.is_closed() => return Err(error),
            Err(error) => {
                if is_clash(&error) {
                    clashing.push(place);
                }
                SetOutcome::Refused(sql_words(&error))
            }
        });
    }
    // Rows that hold each other's unique values can only be set together.
    if clashing.len() > 1 {
        let together: Vec<_> = clashing.iter().map(|place| rows[*place].clone()).collect();
        if sql.set(client, &together).await.is_ok_and(|all_as_seen| all_as_seen) {
            clashing.iter().for_each(|place| outcomes[*place] = SetOutcome::Done);
        }
    }
    let done = outcomes.iter().filter(|outcome| **outcome == SetOutcome::Done).count();
    comparisons.metrics.repaired_rows.inc_by(done as u64);
    tracing::warn!(%from, done, of = outcomes.len(), "repaired rows of {}.{} from another node",
        table.schema, table.name);
    Ok(outcomes)
}

async fn open(comparisons: &Comparisons) -> Result<Client> {
    let settings = [("session_replication_role", "replica"), ("lock_timeout", "10s")];
    let client = local::connect(comparisons, "repair", &settings).await?;
    // Nothing that is written under this origin is published.
    origin::create_and_take(
        &client,
        &comparisons.node.database().qualify("synapsedb_settle"),
        ORIGIN_TRIES,
    )
    .await?;
    Ok(client)
}

/// The repair of one table from one node.
struct TableRepair<'a> {
    statements: &'a Statements,
    table: &'a TableName,
    from: NodeId,
}

/// How many more copies of a keyless row the source has than this node.
fn missing_copies(row: &SetRow) -> i64 {
    let copies = |state: Option<&RowState>| {
        state.and_then(|state| state.content.parse().ok()).unwrap_or(0_i64)
    };
    copies(row.row.as_ref().map(|row| &row.state)) - copies(row.seen.as_ref())
}

/// Whether another row has a value that must be unique.
fn is_clash(error: &anyhow::Error) -> bool {
    matches!(sqlstate(error), Some("23505" | "23P01"))
}

impl TableRepair<'_> {
    /// Repairs rows in one transaction, which keeps the latest of their commit times. Returns false and changes nothing
    /// if a row has changed since it was compared.
    async fn set(&self, client: &mut Client, rows: &[SetRow]) -> Result<bool> {
        let transaction = client.transaction().await?;
        let time = rows.iter().filter_map(SetRow::commit_time).max();
        let any = rows.iter().any(|row| row.row.is_some());
        transaction.query(include_str!("sql/repair_begin.sql"), &[&time, &any]).await?;
        let mut taken = Vec::with_capacity(rows.len());
        for row in rows {
            let Some(was) = self.delete(&transaction, row).await? else {
                transaction.rollback().await?;
                return Ok(false);
            };
            taken.push(was);
        }
        for (row, was) in rows.iter().zip(taken) {
            let mut is = None::<String>;
            let copies =
                if self.statements.is_keyless() { missing_copies(row).min(COPIES_MAX) } else { 1 };
            for wanted in (0..copies).filter_map(|_| row.row.as_ref()) {
                is = transaction
                    .query_one(&self.statements.insert(&wanted.values), &[])
                    .await?
                    .try_get(0)?;
            }
            self.log(&transaction, row, was, is).await?;
        }
        transaction.batch_execute(as_owner::FINISH).await?;
        transaction.commit().await?;
        Ok(true)
    }

    /// Deletes the compared row, if there was one; `None` if it has changed since.
    async fn delete(
        &self,
        transaction: &Transaction<'_>,
        row: &SetRow,
    ) -> Result<Option<DeletedRow>> {
        let Some(mut seen) = row.seen.clone() else { return Ok(Some(DeletedRow::default())) };
        if self.statements.is_keyless() {
            let surplus @ 1.. = -missing_copies(row) else {
                return Ok(Some(DeletedRow::default()));
            };
            seen.content = surplus.to_string();
        }
        let taken = transaction.query(&self.statements.delete(&row.key, &seen), &[]).await?;
        let Some(first) = taken.first() else { return Ok(None) };
        let (row, commit_time) = (first.try_get(0)?, first.try_get(1)?);
        Ok(Some(DeletedRow { row, commit_time, copies: taken.len() }))
    }

    async fn log(
        &self,
        transaction: &Transaction<'_>,
        row: &SetRow,
        was: DeletedRow,
        is: Option<String>,
    ) -> Result<()> {
        let key = serde_json::to_string(&self.statements.named_key(&row.key))?;
        let detail = match was.copies {
            0 | 1 => format!("set as it is on node {}", self.from),
            copies => format!("set as it is on node {}; {copies} copies were deleted", self.from),
        };
        let (from, time) = (i32::from(self.from.get()), row.commit_time());
        let TableName { schema, name, .. } = self.table;
        let parameters: [&(dyn ToSql + Sync); 9] =
            [schema, name, &key, &was.row, &is, &was.commit_time, &from, &time, &detail];
        transaction.execute(include_str!("sql/repair_log.sql"), &parameters).await?;
        Ok(())
    }
}

/// The row that a repair replaced.
#[derive(Default)]
struct DeletedRow {
    row: Option<String>,
    commit_time: Option<String>,
    /// More than one only in a table without a primary key.
    copies: usize,
}
