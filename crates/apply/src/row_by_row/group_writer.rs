//! Finds the writer of a row that was applied in a group. Such a row carries the commit timestamp of the group's last
//! transaction, so the writer is read from the spool of its origin.

use bytes::Bytes;
use synapsedb_core::history::Writer;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::keys::LocalKeys;
use synapsedb_replica::recent::writers::{self, FoundWriter, Table};

use super::{ChangeError, ChangeResult};
use crate::plan::Plan;
use crate::worker::ApplyWorker;

impl Plan {
    /// The table of a plan, for the reading of spools.
    pub(super) fn spool_table(&self) -> Table {
        Table {
            schema: self.schema.clone(),
            name: self.name.clone(),
            keys: LocalKeys { indexes: self.indexes.clone(), policy: None },
        }
    }
}

impl ApplyWorker<'_> {
    /// Like [`Self::writer_of`], for a row that another node wrote with this `stamp`. The open transaction had not
    /// seen the stamp, but may have seen the writer.
    pub(super) fn writer_in_group(
        &self,
        plan: usize,
        row: &[Option<Bytes>],
        stamp: RowVersion,
    ) -> ChangeResult<(Option<RowVersion>, bool)> {
        let as_told = (Some(stamp), true);
        let Some(header) = self.cursor.header() else { return Ok(as_told) };
        let Some(digest) = self.plans[plan].local_row_digest(row) else { return Ok(as_told) };
        let writer = Writer { version: self.incoming()?, vector: &header.vector };
        let forgotten = self.row_by_row.replay.is_pruned();
        let found = writers::of_stamp(self.recent, stamp, &self.plans[plan].spool_table(), digest);
        Ok(match found.map_err(ChangeError::from)? {
            FoundWriter::Writer(version) => (Some(version), !writer.has_seen(&version)),
            // A change out of the quarantine tells nothing of what its writer had seen.
            FoundWriter::Earlier if !forgotten => (Some(stamp), false),
            FoundWriter::Earlier | FoundWriter::OfTheStamp => as_told,
        })
    }
}
