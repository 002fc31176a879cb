//! Collects the tables in which the other nodes may lack changes of a transaction, and reports them in the quarantine.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::streamed::Commit;
use synapsedb_replica::this_node::clock::sql_time;

use super::row::{self, PrintError, StoredRow};
use super::table::Table;

/// For how many rows of a table the primary key is reported.
const KEYS_MAX: u64 = 100;

/// The affected tables, by OID.
#[derive(Default)]
pub(super) struct Omissions(BTreeMap<u32, (Arc<Table>, Omission)>);

#[derive(Default)]
struct Omission {
    rows: u64,
    keys: Vec<String>,
    first_error: Option<PrintError>,
    is_altered: bool,
    is_gap: bool,
}

impl Omissions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a row change that is not published.
    pub(super) async fn add_row(
        &mut self,
        client: &Client,
        row: &StoredRow,
        error: PrintError,
    ) -> Result<()> {
        let (omission, key) = (self.of(&row.table), row.key());
        omission.rows += 1;
        omission.first_error.get_or_insert(error);
        if omission.rows <= KEYS_MAX
            && !key.is_empty()
            && let Ok(texts) = row::print(client, &key).await?
        {
            omission.keys.push(format!("({:.200})", texts.join(", ")));
        }
        Ok(())
    }

    /// Records that the table's current definition may not describe its changes.
    pub(super) fn add_altered(&mut self, table: &Arc<Table>) {
        self.of(table).is_altered = true;
    }

    /// Records that the peers may lack readable rows of the table, and could not detect that.
    pub(super) fn add_gap(&mut self, table: &Arc<Table>) {
        self.add_altered(table);
        self.of(table).is_gap = true;
    }

    /// Records that a change is published under the table's current names. Omitted rows cannot be misapplied.
    pub(super) fn add_published(&mut self, table: &Table) {
        if let Some((_, omission)) = self.0.get_mut(&table.oid) {
            omission.is_gap |= omission.is_altered && table.is_renamed;
        }
    }

    /// The messages that notify the peers of their gaps.
    pub(super) fn gap_messages(&self) -> Vec<Vec<u8>> {
        let gaps = self.0.values().filter(|(_, omission)| omission.is_gap);
        gaps.flat_map(|(table, _)| table.gap_messages()).collect()
    }

    /// Commits one entry per table. This precedes the publication, and can be repeated after a crash.
    pub(super) async fn quarantine(&self, client: &Client, commit: Commit) -> Result<()> {
        let (lsn, time) = (commit.commit_lsn.to_string(), sql_time(commit.commit_time));
        for (table, omission) in self.0.values() {
            let (reason, relation) =
                (omission.reason(commit.xid), table.relation_message(table.layout.len()));
            let sqlstate = omission.first_error.as_ref().map(|error| error.sqlstate.as_str());
            let (sql, schema, name) =
                (include_str!("sql/quarantine.sql"), &table.schema, &table.name);
            client
                .execute(
                    sql,
                    &[&lsn, &time, schema, name, &reason, &sqlstate, &relation, &table.oid],
                )
                .await
                .context("could not record the changes that cannot be replicated")?;
            tracing::error!(%lsn, "table {schema}.{name} may differ between the nodes: {reason}");
        }
        Ok(())
    }

    fn of(&mut self, table: &Arc<Table>) -> &mut Omission {
        &mut self.0.entry(table.oid).or_insert_with(|| (table.clone(), Omission::default())).1
    }
}

impl Omission {
    fn reason(&self, xid: u32) -> String {
        let mut sentences = vec![format!("PostgreSQL could not decode transaction {xid}")];
        if let Some(error) = &self.first_error {
            sentences.push(format!(
                "{} row change(s) exist only on this node: {}",
                self.rows, error.message
            ));
            if !self.keys.is_empty() {
                sentences.push(format!("Primary keys: {}", self.keys.join(", ")));
            }
            sentences.push("Delete or overwrite the rows on this node".to_owned());
        }
        if self.is_altered {
            sentences.push(
                "The table was altered afterwards, so the other nodes may lack any of its changes"
                    .to_owned(),
            );
        }
        let remedy = "Run `synapsedb repl skip` for this entry, then `synapsedb verify --repair` from this node";
        sentences.push(remedy.to_owned());
        sentences.join(". ")
    }
}
