//! Finds the writer of a row that was applied in a group. Such a row carries the commit timestamp of the group's last
//! transaction, so the writer is read from the spool of its origin.

use bytes::Bytes;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::keys::LocalKeys;
use synapsedb_replica::recent::writers::{self, FoundWriter, Table};

use crate::failure::ChangeResult;
use crate::plan::Plan;
use crate::row_by_row::target::Target;

impl Plan {
    /// Describes the table for a search of the spools.
    pub(crate) fn spool_table(&self) -> Table {
        Table {
            schema: self.schema.clone(),
            name: self.name.clone(),
            keys: LocalKeys { indexes: self.indexes.clone(), policy: None },
        }
    }
}

/// Like `writer_of`, for a row that another node wrote with this `stamp`. The open transaction had not
/// seen the stamp, but may have seen the writer.
pub(super) fn writer_in_group(
    target: &Target<'_>,
    row: &[Option<Bytes>],
    stamp: RowVersion,
) -> ChangeResult<(Option<RowVersion>, bool)> {
    let as_reported = (Some(stamp), true);
    let Some(digest) = target.plan.local_row_digest(row) else { return Ok(as_reported) };
    let writer = target.writer();
    let pruned = target.replay.is_pruned();
    let found = writers::of_stamp(target.recent, stamp, &target.plan.spool_table(), digest);
    Ok(match found? {
        FoundWriter::Writer(version) => (Some(version), !writer.has_seen(&version)),
        // A change that was pruned from the history has no version vector.
        FoundWriter::Earlier if !pruned => (Some(stamp), false),
        FoundWriter::Earlier | FoundWriter::OfTheStamp => as_reported,
    })
}
