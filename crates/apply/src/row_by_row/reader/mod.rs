//! Reads and locks local rows, and determines their writers.

mod group_writer;
mod table_rewrite;
pub(super) mod wraparound;

use bytes::Bytes;
use synapsedb_core::change::{Tuple, Value};
use synapsedb_core::history::{Digest, Visibility};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::RowVersion;

use super::statement::{self, VALUES_FROM};
use super::target::Target;
use super::toast::texts;
use crate::failure::{ChangeError, ChangeResult};
use crate::plan::Plan;
use crate::session::{Parameter, text};
use group_writer::writer_in_group;
use table_rewrite::writer_before;
use wraparound::WrittenRowCache;

/// Reads rows. Outlives a transaction, so that a spool is not searched repeatedly for the same writer.
#[derive(Default)]
pub(super) struct RowReader {
    written_rows: WrittenRowCache,
}

/// A row of the local table, locked.
#[derive(Clone)]
pub(super) struct LocalRow {
    /// The writer, unless it is the open transaction or too old to be known.
    pub(super) version: Option<RowVersion>,
    /// Whether neither the writer nor the transaction had seen the other.
    pub(super) concurrent: bool,
    /// Whether the row's writer is a transaction of this node that has not been decoded yet.
    undecoded: bool,
    /// Whether a later transaction of the same origin wrote the row. Possible only in a replay.
    pub(super) overtaken: bool,
    /// The row as JSON, unless it is large.
    pub(super) json: Option<String>,
    /// The ID of the local transaction that wrote the row.
    pub(super) xmin: String,
    pub(super) values: Vec<Option<Bytes>>,
}

impl LocalRow {
    /// The row's values as the stream would have them.
    pub(super) fn tuple(&self) -> Tuple<'_> {
        texts(&self.values)
    }
}

impl Plan {
    pub(super) fn row_digest(&self, row: &[Value<'_>]) -> ChangeResult<Digest> {
        let digest = self.keys.as_ref().and_then(|keys| keys.row(row));
        digest
            .ok_or_else(|| ChangeError::row("the change does not contain the complete primary key"))
    }

    /// The digest of a row that the server has returned; `None` without a complete primary key.
    pub(super) fn local_row_digest(&self, row: &[Option<Bytes>]) -> Option<Digest> {
        let tuple = texts(row.get(VALUES_FROM..)?);
        self.keys.as_ref().and_then(|keys| keys.row(&tuple))
    }

    /// Whether a row has the replication origin of a node, whose transactions may come in groups.
    fn has_node_origin(&self, row: &[Option<Bytes>]) -> ChangeResult<bool> {
        let roident = text(row, 1)?.parse().unwrap_or(0);
        Ok(self.check.node(roident).is_some())
    }
}

impl RowReader {
    /// Reads and locks the row with the key of `row`.
    pub(super) async fn read_row(
        &mut self,
        target: &mut Target<'_>,
        row: &[Value<'_>],
    ) -> ChangeResult<Option<LocalRow>> {
        let sql = statement::read(target.plan, &target.plan.found(1));
        let mut parameters = Vec::new();
        target.plan.push_key(row, &mut parameters);
        self.read_one(target, &sql, &parameters).await
    }

    /// Reads and locks the first row that `sql` finds.
    pub(super) async fn read_one(
        &mut self,
        target: &mut Target<'_>,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<Option<LocalRow>> {
        let result =
            target.query_table(sql, parameters, statement::read_width(target.plan)).await?;
        let first = result.rows.into_iter().next();
        match first {
            Some(row) => Ok(Some(self.local_row(target, row).await?)),
            None => Ok(None),
        }
    }

    /// Reads and locks all rows that `sql` finds.
    pub(super) async fn read_all(
        &mut self,
        target: &mut Target<'_>,
        sql: &str,
    ) -> ChangeResult<Vec<LocalRow>> {
        let result = target.query_table(sql, &[], statement::read_width(target.plan)).await?;
        let mut rows = Vec::with_capacity(result.rows.len());
        for row in result.rows {
            rows.push(self.local_row(target, row).await?);
        }
        Ok(rows)
    }

    pub(super) async fn local_row(
        &mut self,
        target: &mut Target<'_>,
        row: Vec<Option<Bytes>>,
    ) -> ChangeResult<LocalRow> {
        let (xmin, json) = (text(&row, 0)?.to_owned(), text(&row, 3).ok().map(str::to_owned));
        let (version, concurrent, undecoded) = match text(&row, 5)? {
            "true" => writer_before(target, &row).await?,
            _ => match writer_of(target, &row).await? {
                (Some(stamp), true, false) if target.plan.has_node_origin(&row)? => {
                    let (version, concurrent) = writer_in_group(target, &row, stamp)?;
                    (version, concurrent, false)
                }
                reported => reported,
            },
        };
        let overtaken = version.is_some_and(|version| is_overtaken_by(target, version));
        let is_frozen =
            (concurrent || overtaken) && self.has_reused_xid(target, &row, version).await?;
        let (version, concurrent, overtaken) =
            if is_frozen { (None, false, false) } else { (version, concurrent, overtaken) };
        let values: Vec<_> = row.into_iter().skip(VALUES_FROM).collect();
        values.iter().flatten().for_each(|value| target.session.share(value));
        Ok(LocalRow { version, concurrent, undecoded, overtaken, json, xmin, values })
    }
}

/// The row's writer, whether the open transaction and the writer had not seen each other, and whether the writer is
/// of this node and has not been decoded yet.
pub(super) async fn writer_of(
    target: &mut Target<'_>,
    row: &[Option<Bytes>],
) -> ChangeResult<(Option<RowVersion>, bool, bool)> {
    let incoming = target.incoming();
    if row.get(1).is_none_or(Option::is_none) || row.get(2).is_none_or(Option::is_none) {
        return Ok((None, false, false));
    }
    let number = |at: usize| -> ChangeResult<i64> {
        text(row, at)?
            .parse()
            .map_err(|_| ChangeError::row("the server returned an invalid number"))
    };
    let (xid, roident, unix_us) = (number(0)?, number(1)?, number(2)?);
    let here = target.recent.node.identity.node;
    let writer = match u32::try_from(roident).unwrap_or(u32::MAX) {
        0 => u16::try_from(number(4)?).ok().and_then(NodeId::new),
        roident => target.plan.check.node(roident),
    };
    // A row that was imported from outside the cluster counts as local, although it has a replication origin.
    let is_own = roident == 0 || writer.is_none();
    let writer = writer.unwrap_or(here);
    let commit_time = Timestamp::from_unix_us(unix_us);
    let restored = target.plan.check.restored;
    if writer == incoming.origin || restored.is_some() {
        let version = RowVersion { commit_time, origin: writer, lsn: Lsn::ZERO };
        let is_unseen = restored.is_some_and(|own| i64::from(own) != roident)
            && commit_time > incoming.commit_time;
        return Ok((Some(version), is_unseen, false));
    }
    // A row of an earlier incarnation has returned through a reseed, with a different transaction ID.
    let xid = u32::try_from(xid).ok().filter(|_| writer == here && is_own);
    // The history cannot distinguish a global transaction that is not decoded yet from an old commit.
    let seen = match xid.is_some() && target.recent.branches.is_undecoded(commit_time) {
        true => Visibility::Concurrent(None),
        false => target.seen(writer, commit_time, xid).await?,
    };
    let (lsn, concurrent) = match seen {
        Visibility::Covered => (Lsn::ZERO, false),
        Visibility::Concurrent(lsn) => (lsn.unwrap_or_default(), true),
    };
    let undecoded = seen == Visibility::Concurrent(None);
    let version = RowVersion { commit_time, origin: writer, lsn };
    // A later writer cannot have been seen. This also holds where the history does not reach back, as on a node that
    // has just joined, or for a quarantined change.
    Ok((Some(version), concurrent || version > incoming, undecoded))
}

/// Waits until every local write to a row has been decoded. If the row's writer has been decoded, so have all earlier
/// writes, but a row that was just replicated can hide a local delete.
pub(super) async fn await_writes(
    target: &mut Target<'_>,
    row: Digest,
    here: Option<&LocalRow>,
) -> ChangeResult<()> {
    let known =
        here.is_some_and(|here| !here.undecoded) && !target.recent.history().may_have_arrived(row);
    if known { Ok(()) } else { target.await_decoded().await }
}

/// Whether the open transaction is a replay that precedes `writer` in its stream. The writer's LSN is unknown.
fn is_overtaken_by(target: &Target<'_>, writer: RowVersion) -> bool {
    let RowVersion { commit_time, origin, lsn } = target.incoming();
    if !target.replay.is_active() || writer.origin != origin {
        return false;
    }
    let known = target.recent.history().commit_at(origin, writer.commit_time);
    known.map_or(writer.commit_time > commit_time, |known| known.lsn > lsn)
}
