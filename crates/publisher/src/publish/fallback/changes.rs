//! Converts the WAL records of one transaction to pgoutput messages, in their order.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::{BufMut as _, Bytes};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, streamed};
use synapsedb_pg::wal::tuple::ToastValues;
use synapsedb_pg::wal::{Content, Reader, Record, RelationFile, RowChange};
use synapsedb_replica::this_node::clock::sql_time;

use super::omissions::Omissions;
use super::row::{self, PrintError, StoredRow};
use super::table::Table;
use super::transaction::Transaction;
use crate::publish::staging::Staging;

/// A batch of rows is printed when it reaches either limit.
const BATCH_ROWS: usize = 1000;
const BATCH_BYTES: usize = 256 << 10;

/// The state of the pass over a transaction's records.
pub(super) struct ChangeDecoder<'a> {
    client: &'a Client,
    transaction: &'a Transaction,
    messages: &'a mut Staging,
    directory: &'a Path,
    tables: BTreeMap<RelationFile, Option<Arc<Table>>>,
    /// The width with which each table was last described, by OID.
    described: BTreeMap<u32, usize>,
    /// Whether rows were written to a file that no table has any longer.
    has_obsolete_file: bool,
    toast: ToastValues,
    speculative: Option<(RelationFile, RowChange)>,
    batch: Vec<StoredRow>,
    batch_bytes: usize,
    omissions: Omissions,
}

impl<'a> ChangeDecoder<'a> {
    /// Writes to `messages`, whose temporary file is in `directory`.
    pub(super) fn new(
        client: &'a Client,
        transaction: &'a Transaction,
        messages: &'a mut Staging,
        directory: &'a Path,
    ) -> Self {
        Self {
            client,
            transaction,
            messages,
            directory,
            tables: BTreeMap::new(),
            described: BTreeMap::new(),
            has_obsolete_file: false,
            toast: ToastValues::default(),
            speculative: None,
            batch: Vec::new(),
            batch_bytes: 0,
            omissions: Omissions::default(),
        }
    }

    /// Stages the messages, and returns what they may lack.
    pub(super) async fn run(mut self) -> Result<Omissions> {
        let (client, transaction) = (self.client, self.transaction);
        let commit = &transaction.commit;
        let mut reader = Reader::open(client, transaction.start).await?;
        loop {
            let record = reader.next_record().await?.context("the WAL ends before the commit")?;
            if record.lsn >= commit.header.commit_lsn {
                break;
            }
            if commit.xids.binary_search(&record.xid).is_ok() {
                self.record(record).await?;
            }
        }
        self.flush().await?;
        if self.has_obsolete_file {
            // The rows of a dropped table no longer matter, but those of a rewritten table do.
            let (sql, time) =
                (include_str!("sql/rewritten.sql"), sql_time(commit.header.commit_time));
            let rewritten = client.query(sql, &[&commit.header.xid, &time]).await?;
            for row in rewritten {
                if let Some(table) = Table::load(client, row.get(0), transaction).await? {
                    self.omissions.add_gap(&Arc::new(table));
                }
            }
        }
        for message in self.omissions.gap_messages() {
            self.stage(&message)?;
        }
        Ok(self.omissions)
    }

    async fn record(&mut self, record: Record) -> Result<()> {
        match record.content {
            Content::ToastChunk(id, chunk) => self.toast.push(id, chunk),
            Content::Rows(file, changes, is_last) => {
                self.rows(record.lsn, file, &changes, is_last).await?
            }
            Content::SpeculativeInsert(file, change) => self.speculative = Some((file, change)),
            Content::Confirm => {
                if let Some((file, change)) = self.speculative.take() {
                    self.rows(record.lsn, file, &[change], true).await?;
                }
            }
            Content::Truncate(oids, options) => self.truncate(record.lsn, &oids, options).await?,
            Content::Message { is_transactional: true, prefix, content, .. } => {
                self.flush().await?;
                let mut message =
                    pgoutput::logical_message(&String::from_utf8_lossy(&prefix), &content);
                // The position follows the tag and the flags.
                message[2..10].copy_from_slice(&record.end_lsn.0.to_be_bytes());
                self.stage(&message)?;
            }
            Content::Message { .. }
            | Content::Invalidations(_)
            | Content::Commit(_)
            | Content::Switch
            | Content::Other => {}
        }
        Ok(())
    }

    async fn rows(
        &mut self,
        lsn: Lsn,
        file: RelationFile,
        changes: &[RowChange],
        is_last: bool,
    ) -> Result<()> {
        let table = self.table(file).await?;
        // A rewrite copies the rows to a transient table, whose OID is the new filenode number, and then drops it.
        let is_rewrite = self.transaction.alters_after(file.filenode, lsn);
        if let Some(table) = table.filter(|table| table.oid == file.filenode || !is_rewrite) {
            let is_altered = self.check_altered(&table, lsn);
            for change in changes {
                self.row(&table, change, is_altered).await?;
            }
        }
        if is_last {
            self.toast = ToastValues::default();
        }
        if self.batch.len() >= BATCH_ROWS || self.batch_bytes >= BATCH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn row(
        &mut self,
        table: &Arc<Table>,
        change: &RowChange,
        is_altered: bool,
    ) -> Result<()> {
        let width = match change.tuples.last() {
            // The peers lack the columns that were added later. A full old row can be narrower than its table.
            Some((b'N' | b'K', tuple)) if is_altered => tuple.attributes,
            _ => table.layout.len(),
        };
        if let Some(row) = StoredRow::new(table, width, change, &self.toast) {
            self.batch_bytes += row.values().iter().map(Bytes::len).sum::<usize>();
            self.batch.push(row);
        } else if let Some(row) = StoredRow::new(table, width, change, &ToastValues::default()) {
            self.omissions.add_row(self.client, &row, PrintError::too_large()).await?;
        } else {
            self.omissions.add_gap(table);
        }
        Ok(())
    }

    async fn truncate(&mut self, lsn: Lsn, oids: &[u32], options: u8) -> Result<()> {
        self.flush().await?;
        let mut published: Vec<u32> = Vec::new();
        for oid in oids {
            if let Some(table) =
                Table::load(self.client, *oid, self.transaction).await?.map(Arc::new)
            {
                self.check_altered(&table, lsn);
                self.describe(&table, table.layout.len())?;
                published.push(*oid);
            }
        }
        let mut message = vec![b'T'];
        message.put_u32(published.len() as u32);
        message.put_u8(options);
        published.iter().for_each(|oid| message.put_u32(*oid));
        if published.is_empty() { Ok(()) } else { self.stage(&message) }
    }

    /// The table that is currently stored in `file`, if the publisher uses its rows.
    async fn table(&mut self, file: RelationFile) -> Result<Option<Arc<Table>>> {
        if let Some(table) = self.tables.get(&file) {
            return Ok(table.clone());
        }
        // The table must not be rewritten between the queries.
        let oid = self.owner(file).await?;
        let table = Table::load(self.client, oid.unwrap_or(0), self.transaction).await?;
        let is_current = oid.is_some() && self.owner(file).await? == oid;
        let table = table.filter(|_| is_current).map(Arc::new);
        self.has_obsolete_file |= !is_current;
        self.tables.insert(file, table.clone());
        Ok(table)
    }

    async fn owner(&self, file: RelationFile) -> Result<Option<u32>> {
        let sql = include_str!("sql/file_owner.sql");
        let rows = self.client.query_again(sql, &[&file.tablespace, &file.filenode]).await?;
        Ok(rows.first().map(|row| row.get(0)))
    }

    /// Whether a table may have had another definition at a position. If so, the table is reported.
    fn check_altered(&mut self, table: &Arc<Table>, lsn: Lsn) -> bool {
        let is_altered = table.is_altered_since || self.transaction.alters_after(table.oid, lsn);
        // Internal tables keep their names and columns, although an installation updates their catalog rows.
        if is_altered && table.schema != "synapsedb" {
            self.omissions.add_altered(table);
        }
        is_altered
    }

    /// Prints and stages the batch. A part that fails is halved until the failing rows are isolated.
    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let mut parts = vec![batch.as_slice()];
        while let Some(rows) = parts.pop().filter(|rows| !rows.is_empty()) {
            let values: Vec<Bytes> = rows.iter().flat_map(StoredRow::values).collect();
            match (row::print(self.client, &values).await?, rows) {
                (Ok(texts), _) => {
                    let mut texts = texts.into_iter();
                    for row in rows {
                        self.describe(&row.table, row.width)?;
                        self.stage(&row.message(&mut texts))?;
                    }
                }
                (Err(error), [row]) => self.omissions.add_row(self.client, row, error).await?,
                (Err(_), _) => {
                    let (first, second) = rows.split_at(rows.len() / 2);
                    parts.push(second);
                    parts.push(first);
                }
            }
        }
        Ok(())
    }

    /// Stages the table's relation message if necessary. Call this before staging any change.
    fn describe(&mut self, table: &Table, width: usize) -> Result<()> {
        self.omissions.add_published(table);
        if self.described.insert(table.oid, width) == Some(width) {
            return Ok(());
        }
        self.stage(&table.relation_message(width))
    }

    fn stage(&mut self, message: &[u8]) -> Result<()> {
        let change = streamed::Change {
            tag: message[0],
            xid: self.transaction.commit.header.xid,
            body: &message[1..],
        };
        self.messages.push(change, self.directory).context("could not write to a temporary file")
    }
}
