//! Recovers the remote transactions that the source node had received but not yet applied at the recovery target, and
//! that are therefore missing from its WAL. They are written to a spool, which every node applies at startup.
//! A private server applies it immediately.
//!
//! A transaction's commit timestamp is later than those of all transactions that it had seen. Ordering by commit
//! timestamp therefore merges the transactions of all nodes into one stream, which continues after the source node's
//! own transactions.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use synapsedb_backup::spool_archive::{self, INVERSION_US, NodeIncarnation, Object, StreamId};
use synapsedb_backup::timestamps::to_postgres;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::postgres;
use synapsedb_core::ids::Incarnation;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_replication::offline;
use synapsedb_replication::seed::{self, RESTORED, ServerDatabase};
use synapsedb_spool::{self as spool, Frame, Header, Reader, Spool, SpoolId, Writer};

use super::plan::{Plan, Target};
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::installed::SCHEMA;
use crate::membership;
use crate::workspace::Workspace;

/// The distance between two positions of the stream.
const STEP: u64 = 8;

/// Whether the WAL alone may not reach the recovery target.
pub(super) async fn may_exist(plan: &Plan) -> Result<bool> {
    Ok(matches!(plan.target, Target::Time(_) | Target::Latest)
        && !spool_archive::list(&plan.store, plan.record.copy.source()).await?.is_empty())
}

/// The apply progress of each database of a recovered server.
pub(super) async fn positions(
    server: &synapsedb_pg::Config,
) -> Result<Vec<(ServerDatabase, VersionVector)>> {
    let mut applied = Vec::new();
    for database in ServerDatabase::all(server).await? {
        let positions = seed::positions(&database).await?;
        applied.push((database, positions));
    }
    Ok(applied)
}

/// Applies the transactions of the main database and the wanted ones to a private server that has replayed the WAL.
pub(super) async fn apply(
    plan: &Plan,
    config: &AgentConfig,
    workspace: &Workspace,
    server: &postgres::Config,
    is_wanted: impl Fn(&str) -> bool,
    progress: &mut dyn Progress,
) -> Result<()> {
    let identity = Identity {
        cluster_id: plan.record.cluster_id,
        node: plan.record.copy.node,
        uuid: uuid::Uuid::new_v4(),
        incarnation: Incarnation(plan.record.copy.incarnation.0.saturating_add(1)),
        restored: None,
    };
    let postgres = postgres::new(server.clone())?.handle.for_operations();
    let (mut applied, mut config) =
        (positions(&postgres.local()).await?, config.replication.clone());
    config.spool_dir = workspace.path("spool");
    applied.retain(|(database, _)| database.id.is_main() || is_wanted(&database.config.database));
    if lay_out(plan, &applied, &identity, &config.spool_dir, config.spool).await?.is_none() {
        return Ok(());
    }
    progress.report("Applying the transactions of the other nodes");
    let cluster = membership::isolated(&identity, &workspace.path("cluster")).await?;
    // The main database comes first, so the others find their roles.
    for (database, _) in &applied {
        let applying =
            offline::apply_restored(config.clone(), &SCHEMA, &cluster, &postgres, database);
        let conflicts = applying.await.with_context(|| {
            format!(
                "could not apply the archived transactions of database \"{}\" up to the recovery target (a restore \
                 point from `synapsedb backup points` needs none)",
                database.config.database
            )
        })?;
        if !conflicts.is_empty() {
            progress.warn(&format!(
                "conflicts in database \"{}\" were still unresolved at the recovery target ({}); the cluster may \
                 have resolved them differently",
                database.config.database,
                conflicts.join(", ")
            ));
        }
    }
    Ok(())
}

/// Writes a spool below `spools` for each database in which transactions follow the `applied` positions. Returns the
/// highest position in these spools.
///
/// # Errors
/// The store cannot be read, an object is damaged, or a spool cannot be written.
pub(super) async fn lay_out(
    plan: &Plan,
    applied: &[(ServerDatabase, VersionVector)],
    identity: &Identity,
    spools: &Path,
    limits: spool::Config,
) -> Result<Option<Lsn>> {
    let until = match &plan.target {
        // A restore point is created when the copied node has applied everything.
        Target::Backup | Target::Point(_) | Target::Before(_) => return Ok(None),
        Target::Time(at) => Some(to_postgres(*at)),
        Target::Latest => None,
    };
    let archived = spool_archive::list(&plan.store, plan.record.copy.source()).await?;
    let mut last = None;
    for database in applied {
        last = last
            .max(write_spool(plan, &archived, until, database, identity, spools, limits).await?);
    }
    Ok(last)
}

async fn write_spool(
    plan: &Plan,
    archived: &BTreeMap<StreamId, Vec<Object>>,
    until: Option<Timestamp>,
    (database, applied): &(ServerDatabase, VersionVector),
    identity: &Identity,
    spools: &Path,
    limits: spool::Config,
) -> Result<Option<Lsn>> {
    let copied = plan.record.copy.source();
    let scratch = spools.with_extension("received");
    remove(&scratch)?;
    let id = |(origin, incarnation): NodeIncarnation| SpoolId {
        cluster: identity.cluster_id,
        origin,
        incarnation,
    };
    let mut streams = Vec::new();
    for (&(_, life), objects) in archived.iter().filter(|((id, _), _)| *id == database.id) {
        let folder = scratch.join(format!("{}-{}", life.0, life.1));
        let (writer, spool) = spool::open(&folder, id(life), limits)?;
        let mut filter = TransactionFilter {
            writer,
            after: applied.get(life.0),
            applied_time: Timestamp(0),
            until,
            is_past_target: false,
        };
        for object in objects.iter().filter(|object| object.last >= applied.get(life.0)) {
            for frame in object.frames(&plan.store).await? {
                filter.take(&frame)?;
            }
            if filter.is_past_target {
                break;
            }
        }
        filter.writer.abort();
        filter.writer.show()?;
        streams.extend(Stream::begin(&spool, filter.applied_time)?);
    }
    let last = if streams.is_empty() {
        None
    } else {
        // Start after everything that the copied node had committed.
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
    /// The latest commit time of the transactions up to `after`.
    applied_time: Timestamp,
    until: Option<Timestamp>,
    /// Whether all following transactions are later than the recovery target.
    is_past_target: bool,
}

impl TransactionFilter {
    fn take(&mut self, frame: &Frame) -> Result<()> {
        if let Some(header) = frame.header() {
            // The previous transaction may be unfinished.
            self.writer.abort();
            let late_us = self.until.map_or(i64::MIN, |until| header.commit_time.us_since(until));
            self.is_past_target = late_us > INVERSION_US;
            if header.commit_lsn <= self.after {
                self.applied_time = self.applied_time.max(header.commit_time);
            }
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

/// The transactions of one incarnation, and the first frame of the next transaction.
struct Stream {
    reader: Reader,
    frame: Frame,
    header: Header,
    applied_time: Timestamp,
}

impl Stream {
    fn begin(spool: &Spool, applied_time: Timestamp) -> Result<Option<Self>> {
        let mut reader = spool.reader_after(Lsn::ZERO)?;
        let Some(frame) = reader.try_next()? else { return Ok(None) };
        let header = frame.header().context("a spool starts in the middle of a transaction")?;
        Ok(Some(Self { reader, frame, header, applied_time }))
    }

    /// Copies the transaction and advances to the next one. Returns whether there is another transaction.
    fn copy(&mut self, at: Lsn, writer: &mut Writer) -> Result<bool> {
        // Every transaction that this one had seen precedes it in the stream.
        let vector = VersionVector::new();
        // Commit times can be out of order, and the rows of a group have the time of its last transaction. A
        // transaction must not lose against the applied ones of its own origin.
        let commit_time = self.header.commit_time.max(self.applied_time.plus_us(1));
        writer.begin(&Header { commit_lsn: at, commit_time, vector, ..self.header.clone() })?;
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
