//! Recovers the remote transactions that the source node had received but not yet applied at the recovery target, and
//! that are therefore missing from its WAL. They are written to a spool, which every node applies at startup.
//!
//! A transaction's commit timestamp is later than those of all transactions that it had seen. Ordering by commit
//! timestamp therefore merges the transactions of all nodes into one stream, which continues after the source node's
//! own transactions.

use std::path::Path;

use anyhow::{Context as _, Result};
use synapsedb_backup::spool_archive::{self, INVERSION_US, NodeIncarnation};
use synapsedb_backup::timestamps::to_postgres;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::remove;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_replication::seed::{RESTORED, ServerDatabase};
use synapsedb_replication::spool::{self, Frame, Header, Reader, Spool, SpoolId, Writer};

use super::plan::{Plan, Target};

/// Between two positions of the stream.
const STEP: u64 = 8;

/// Writes the spool below `spools`, of what the copied node had not `applied`; answers its last position, if there is
/// anything.
///
/// # Errors
/// The store does not answer, something in it is damaged, or the disk refuses.
pub(super) async fn lay_out(
    plan: &Plan,
    (database, applied): &(ServerDatabase, VersionVector),
    identity: &Identity,
    spools: &Path,
    limits: spool::Config,
) -> Result<Option<Lsn>> {
    let until = match &plan.target {
        // A restore point is made when the copied node has applied everything.
        Target::Backup | Target::Point(_) | Target::Before(_) => return Ok(None),
        Target::Time(at) => Some(to_postgres(*at)),
        Target::Latest => None,
    };
    let copied = plan.record.copy.source();
    let scratch = spools.with_extension("received");
    remove(&scratch)?;
    let id = |(origin, incarnation): NodeIncarnation| SpoolId {
        cluster: identity.cluster_id,
        origin,
        incarnation,
    };
    let mut streams = Vec::new();
    let mut archived = spool_archive::list(&plan.store, copied).await?;
    archived.retain(|(id, _), _| *id == database.id);
    for ((_, life), mut objects) in archived {
        let folder = scratch.join(format!("{}-{}", life.0, life.1));
        let (writer, spool) = spool::open(&folder, id(life), limits)?;
        let mut filter =
            TransactionFilter { writer, after: applied.get(life.0), until, is_past_target: false };
        objects.retain(|object| object.last > applied.get(life.0));
        for object in objects {
            for frame in object.frames(&plan.store).await? {
                filter.take(&frame)?;
            }
            if filter.is_past_target {
                break;
            }
        }
        filter.writer.abort();
        filter.writer.show()?;
        streams.extend(Stream::begin(&spool)?);
    }
    let last = if streams.is_empty() {
        None
    } else {
        // Behind all that the copied node had committed.
        let from = plan.pieces.last().map_or(plan.record.copy.point_lsn, |piece| piece.end);
        let folder =
            database.spool_dir(spools).join(RESTORED).join(format!("{}-{}", copied.0, copied.1));
        let (mut writer, _spool) = spool::open(&folder, id(copied), limits)?;
        merge(streams, from, &mut writer)?;
        writer.sync().await?;
        Some(writer.tail_commit_lsn())
    };
    remove(&scratch)?;
    Ok(last)
}

/// Selects the transactions of one incarnation that are unapplied and not later than the recovery target.
struct TransactionFilter {
    writer: Writer,
    after: Lsn,
    until: Option<Timestamp>,
    /// Whether all that follow are later than wanted.
    is_past_target: bool,
}

impl TransactionFilter {
    fn take(&mut self, frame: &Frame) -> Result<()> {
        if let Some(header) = frame.header() {
            // The one before may have been left unfinished.
            self.writer.abort();
            let late_us = self.until.map_or(i64::MIN, |until| header.commit_time.us_since(until));
            self.is_past_target = late_us > INVERSION_US;
            let known = self.after.max(self.writer.tail_commit_lsn());
            if late_us > 0 || header.commit_lsn <= known {
                return Ok(());
            }
        } else if !self.writer.is_receiving() {
            return Ok(());
        }
        self.writer.append_frame(&frame.raw, |_| Ok(()))?;
        Ok(())
    }
}

/// The transactions of one life, and the first frame of the next.
struct Stream {
    reader: Reader,
    frame: Frame,
    header: Header,
}

impl Stream {
    fn begin(spool: &Spool) -> Result<Option<Self>> {
        let mut reader = spool.reader_after(Lsn::ZERO)?;
        let Some(frame) = reader.try_next()? else { return Ok(None) };
        let header = frame.header().context("a spool starts in the middle of a transaction")?;
        Ok(Some(Self { reader, frame, header }))
    }

    /// Copies the transaction, and goes to the next; answers whether there is one.
    fn copy(&mut self, at: Lsn, writer: &mut Writer) -> Result<bool> {
        // All that it had seen is before it.
        let vector = VersionVector::new();
        writer.begin(&Header { commit_lsn: at, vector, ..self.header.clone() })?;
        loop {
            for message in self.frame.message_slices() {
                writer.message(message)?;
            }
            let is_last = self.frame.is_last();
            let next = self.reader.try_next()?;
            if is_last {
                writer.commit(Lsn(at.0 + 1))?;
                let Some(frame) = next else { return Ok(false) };
                self.header =
                    frame.header().context("a spool has no transaction header after a commit")?;
                self.frame = frame;
                return Ok(true);
            }
            self.frame = next.context("a spool ends in the middle of a transaction")?;
        }
    }
}

fn merge(mut streams: Vec<Stream>, from: Lsn, writer: &mut Writer) -> Result<()> {
    let mut at = from;
    while let Some(next) = (0..streams.len()).min_by_key(|place| streams[*place].header.commit_time)
    {
        at = Lsn(at.0 + STEP);
        if !streams[next].copy(at, writer)? {
            streams.remove(next);
        }
    }
    Ok(writer.show()?)
}
