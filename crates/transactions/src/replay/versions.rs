//! Verifies that a global transaction had seen the last writer of every row that it replaces.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_core::group::Span;
use synapsedb_core::history::{Digest, Stamp, Writer};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::rewrite::Writers;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::writers::{self, FoundWriter};

use super::refusal::Refusal;
use super::statement::StoredVersion;
use super::target::Target;
use super::transaction::WrittenRows;

/// A vote's information about the transaction and the local server.
pub(super) struct VersionCheck {
    /// The transaction's origin.
    pub(super) origin: NodeId,
    pub(super) seen: VersionVector,
    /// The 64-bit ID of the vote's own transaction.
    pub(super) xid: u64,
    /// The nodes by the local numbers of their replication origins.
    pub(super) nodes: HashMap<u32, NodeId>,
    /// Transactions before this ID came with the copy of another server.
    pub(super) copied_before: u64,
    /// The commits of local transactions before this ID have been decoded.
    pub(super) decoded_before: u64,
    /// By rewritten table, the rows that were written by transactions that this transaction had not seen.
    pub(super) hidden: HashMap<String, Writers>,
    /// A conflict that is reported only if no constraint is violated, because a violation has the better message.
    pub(super) late_refusal: Option<Refusal>,
}

impl VersionCheck {
    /// Checks the rows of a batch.
    pub(super) async fn check(&mut self, recent: &RecentWrites, rows: &WrittenRows) -> Result<()> {
        let WrittenRows { target, replaced, created, .. } = rows;
        self.check_versions(recent, &target.table, Some(target), replaced).await?;
        let Some(keys) = &target.row_keys else { return Ok(()) };
        if self.meets_removed_row(recent, keys.table, rows) {
            self.late_refusal = Some(changed(&target.table));
        }
        if keys.policy().is_none() && !recent.history().has_policy_changes(keys.table) {
            return Ok(());
        }
        // A policy resolves all writes to a row together, including those that have left no version.
        let mut rows: BTreeSet<_> = replaced.iter().filter_map(|(_, row)| *row).collect();
        if !created.iter().all(|row| rows.contains(row)) {
            self.await_decoded(recent).await?;
            rows.extend(created);
        }
        let history = recent.history();
        if rows.into_iter().any(|row| !history.writes_unseen(row, &self.writer()).is_empty()) {
            bail!(changed(&target.table));
        }
        Ok(())
    }

    /// Whether an unseen transaction has used and released a key or a unique value that the rows take. The server shows
    /// no trace of that, but the origin would have to resolve a conflict. An apply worker handles what is missed here.
    fn meets_removed_row(&self, recent: &RecentWrites, table: Digest, rows: &WrittenRows) -> bool {
        let (history, writer) = (recent.history(), self.writer());
        !history.is_quiet()
            && (rows.created.iter().any(|row| history.is_deleted_unseen(*row, &writer))
                || rows
                    .claimed
                    .iter()
                    .any(|(value, row)| !history.claims_unseen(*value, *row, &writer).is_empty())
                || history.is_truncated_unseen(table, &writer))
    }

    /// Checks versions of rows of a table. Where a version does not identify its writer, the spools are searched for
    /// the row's digest. Without a target and a digest, such a version is a conflict if it may be one.
    pub(super) async fn check_versions(
        &mut self,
        recent: &RecentWrites,
        table: &str,
        target: Option<&Target>,
        rows: &[(StoredVersion, Option<Digest>)],
    ) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        if rows.iter().any(|(version, _)| self.may_be_undecoded(recent, version)) {
            self.await_decoded(recent).await?;
        }
        let stamps: BTreeSet<_> =
            rows.iter().filter_map(|(version, _)| self.stamp(version)).collect();
        let here = recent.node.identity.node;
        let unseen = recent.history().unseen_stamps(here, &self.writer(), &stamps);
        let is_copied = |version: &StoredVersion| self.widen(version.xid) < self.copied_before;
        if rows.iter().any(|(version, _)| version.commit_time.is_some() && is_copied(version))
            && self.predates_history(recent)
        {
            bail!(changed(table));
        }
        for (version, digest) in rows {
            let row = target.zip(*digest);
            if let Some(stamp) = self.stamp(version).filter(|stamp| unseen.contains(stamp))
                && (version.is_rewritten || !self.has_seen_group_member(recent, stamp, row)?)
            {
                bail!(changed(table));
            }
            if version.is_rewritten && !self.has_seen_hidden_writer(recent, row).await? {
                bail!(changed(table));
            }
        }
        Ok(())
    }

    /// Whether the transaction had seen every commit that has reached this node.
    pub(super) async fn has_seen_all(&mut self, recent: &RecentWrites) -> Result<bool> {
        self.await_decoded(recent).await?;
        let has_seen_all = recent.history().has_seen_all(&self.writer());
        Ok(has_seen_all && !self.predates_history(recent))
    }

    /// The transaction as a writer. Only the origin and the vector are meaningful, because it has not committed.
    fn writer(&self) -> Writer<'_> {
        let version = RowVersion { commit_time: Timestamp(0), origin: self.origin, lsn: Lsn::ZERO };
        Writer { version, vector: &self.seen }
    }

    fn stamp(&self, version: &StoredVersion) -> Option<Stamp> {
        Some(Stamp { time: version.commit_time?, node: self.nodes.get(&version.origin).copied() })
    }

    /// The 64-bit form of the ID of a transaction that still has a commit time.
    fn widen(&self, xid: u32) -> u64 {
        self.xid.saturating_add_signed(xid.wrapping_sub(self.xid as u32).cast_signed().into())
    }

    fn may_be_undecoded(&self, recent: &RecentWrites, version: &StoredVersion) -> bool {
        self.stamp(version).is_some_and(|Stamp { time, node }| {
            node.is_none()
                && self.widen(version.xid) >= self.decoded_before
                && !recent.history().has_commit(recent.node.identity.node, time, version.xid)
        })
    }

    /// Waits until the history includes every local commit so far.
    async fn await_decoded(&mut self, recent: &RecentWrites) -> Result<()> {
        let client = recent.node.shared_sql().await?;
        let oldest = client.query_again(include_str!("sql/oldest_transaction.sql"), &[]).await?;
        let flushed: Lsn = client.query_one(FLUSH_WAL, &[]).await?.get::<_, &str>(0).parse()?;
        let limit = Duration::from_millis(recent.node.config.decode_wait_max_ms);
        recent.wait_decoded(flushed, limit).await?;
        if let Some(row) = oldest.first() {
            self.decoded_before = row.get::<_, &str>(0).parse()?;
        }
        Ok(())
    }

    /// Whether the transaction may have missed commits that came with the copy of a server. The history lacks them.
    fn predates_history(&self, recent: &RecentWrites) -> bool {
        let (here, pruned) = (recent.node.identity.node, recent.history().forgotten().clone());
        let is_missed = |node: NodeId, first: Lsn| {
            node != here && node != self.origin && self.seen.get(node).max(pruned.get(node)) < first
        };
        self.copied_before > 0
            && recent
                .spools
                .all()
                .iter()
                .any(|(node, (_, it))| is_missed(*node, it.first_available()))
    }

    /// Whether the row was applied in a group whose last transaction is unseen, but written by a member that was seen.
    fn has_seen_group_member(
        &self,
        recent: &RecentWrites,
        stamp: Stamp,
        row: Option<(&Target, Digest)>,
    ) -> Result<bool> {
        let (Some(origin), Some((target, row))) = (stamp.node, row) else { return Ok(false) };
        let Some(last) = recent.history().only_commit_at(origin, stamp.time) else {
            return Ok(false);
        };
        let stamp = RowVersion { commit_time: stamp.time, origin, lsn: last.lsn };
        Ok(match writers::of_stamp(recent, stamp, &spool_table(target), row)? {
            FoundWriter::Writer(version) => self.writer().has_seen(&version),
            FoundWriter::Earlier => true,
            FoundWriter::OfTheStamp => false,
        })
    }

    /// Whether no unseen transaction wrote a row before its table was rewritten. The vote's lock on the table excludes
    /// further rewrites, so the spools are read once.
    async fn has_seen_hidden_writer(
        &mut self,
        recent: &RecentWrites,
        row: Option<(&Target, Digest)>,
    ) -> Result<bool> {
        let Some((target, row)) = row else { return self.has_seen_all(recent).await };
        if !self.hidden.contains_key(&target.table) {
            self.await_decoded(recent).await?;
            let (origin, seen) = (self.origin, self.seen.clone());
            let unseen = move |node| {
                (node != origin).then(|| Span { after: seen.get(node), through: Lsn(u64::MAX) })
            };
            let writers = writers::last(recent, spool_table(target), unseen).await?;
            self.hidden.insert(target.table.clone(), writers);
        }
        Ok(self.hidden[&target.table]
            .of(row)
            .is_none_or(|version| self.writer().has_seen(&version)))
    }
}

fn spool_table(target: &Target) -> writers::Table {
    let (schema, name) = (target.relation.schema.clone(), target.relation.name.clone());
    writers::Table { schema, name, keys: target.local_keys.clone() }
}

pub(super) fn changed(table: &str) -> Refusal {
    Refusal::Conflict(format!("a row of {table} was changed concurrently"))
}
