//! The global transactions that arrived twice, from their origin and from a substitute.
//!
//! The conflict history knows such a transaction by the copy that this node applied. A writer that had seen only the
//! skipped copy has seen the transaction all the same, so the applied copy is added to the writer's version vector.

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_spool::Header;

use super::RecentWrites;

/// Two copies of one transaction, each as its publisher and its commit LSN there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// The copy that this node skipped.
    pub skipped: (NodeId, Lsn),
    /// The copy that this node applied.
    pub applied: (NodeId, Lsn),
}

impl Duplicate {
    /// The statement that records the duplicate in `synapsedb.duplicate_commit`.
    pub fn insert_statement(&self) -> String {
        self.statement(include_str!("sql/record_duplicate.sql"))
    }

    fn statement(&self, template: &str) -> String {
        let row = |(node, lsn): (NodeId, Lsn)| format!("{node}, '{lsn}'::pg_lsn");
        quote::fill(template, &[("row", &format!("{}, {}", row(self.skipped), row(self.applied)))])
    }
}

/// The duplicates whose copies are still in the spools.
#[derive(Default)]
pub struct Duplicates(Mutex<Vec<Duplicate>>);

impl Duplicates {
    /// Records a duplicate. Idempotent.
    pub fn add(&self, duplicate: Duplicate) {
        let mut duplicates = self.0.lock();
        if !duplicates.contains(&duplicate) {
            duplicates.push(duplicate);
        }
    }

    /// Adds the duplicates that the server has recorded.
    pub(super) async fn load(&self, client: &Client) -> Result<()> {
        for row in client.query(include_str!("sql/duplicates.sql"), &[]).await? {
            let copy = |at: usize| -> Result<(NodeId, Lsn)> {
                Ok((row.get::<_, &str>(at).parse()?, row.get::<_, &str>(at + 1).parse()?))
            };
            let invalid = "synapsedb.duplicate_commit contains an invalid row";
            self.add(Duplicate {
                skipped: copy(0).context(invalid)?,
                applied: copy(2).context(invalid)?,
            });
        }
        Ok(())
    }

    /// Adds the applied copies to the vector of a transaction of `origin` that had seen the skipped ones.
    pub fn complete(&self, origin: NodeId, header: &mut Header) {
        for &Duplicate { skipped: (publisher, lsn), applied } in self.0.lock().iter() {
            let seen =
                if publisher == origin { header.commit_lsn } else { header.vector.get(publisher) };
            if seen >= lsn && applied.0 != origin {
                header.vector.include(applied.0, applied.1);
            }
        }
    }

    /// The skipped copies in the stream of `publisher`.
    pub(super) fn skipped_of(&self, publisher: NodeId) -> Vec<Lsn> {
        let duplicates = self.0.lock();
        let skipped = duplicates.iter().map(|duplicate| duplicate.skipped);
        skipped.filter(|(node, _)| *node == publisher).map(|(_, lsn)| lsn).collect()
    }
}

/// Removes the duplicates whose copies are in no spool any more.
///
/// # Errors
/// The server reports an error.
pub async fn prune(recent: &RecentWrites, client: &Client) -> Result<()> {
    let is_gone = |(node, lsn): (NodeId, Lsn)| {
        recent.spools.ended().keys().all(|(ended, _)| *ended != node)
            && recent.spools.get(node).is_none_or(|(_, spool)| spool.first_available() >= lsn)
    };
    let known = recent.duplicates.0.lock().clone();
    for duplicate in
        known.into_iter().filter(|known| is_gone(known.skipped) && is_gone(known.applied))
    {
        client
            .batch_execute(&duplicate.statement(include_str!("sql/delete_duplicate.sql")))
            .await?;
        recent.duplicates.0.lock().retain(|known| *known != duplicate);
    }
    Ok(())
}
