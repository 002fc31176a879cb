//! Finds the orphans in the stream of a former primary. The result depends only on the stream and on the recorded
//! ends, so every node finds the same orphans.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Result;
use synapsedb_core::change::{Change, Relation};
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_ddl as ddl;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_spool::Spool;

use super::changes::ChangeReader;
use super::marker::{Acknowledgment, Marker};
use super::rows::RowSet;
use crate::global::copy;

/// A transaction that no other node applies.
#[derive(Clone, Copy, Debug)]
pub struct Orphan {
    /// The ended term to which it belongs.
    pub term: Epoch,
    /// Whether the orphan's client may have received a success response.
    pub acknowledgment: Acknowledgment,
    /// Whether the orphan contains DDL, which cannot be replayed or reverted.
    pub has_ddl: bool,
    /// This orphan may have read the orphans that committed before this position: its commit, or its PREPARE.
    pub read_before: Lsn,
}

/// The orphans of one incarnation of one node, as far as its stream has been read.
#[derive(Default)]
pub struct Scan {
    /// The ended terms of the node, and their ends.
    ends: BTreeMap<Epoch, Lsn>,
    /// The terms that can have no further orphans and whose orphans are reverted, each with the position at which it
    /// finished.
    finished: BTreeMap<Epoch, Lsn>,
    closed: BTreeSet<Epoch>,
    orphans: BTreeMap<Lsn, Orphan>,
    /// The position of the last [`Marker::Reverted`].
    reverted: Lsn,
    /// The positions of all such markers that may follow one of `orphans`.
    reverts: BTreeSet<Lsn>,
    /// The rows of the orphans after `reverted`, by the OID of their table.
    rows: HashMap<u32, RowSet>,
    /// The last transaction that was examined.
    position: Lsn,
    /// Absent while a transaction is being examined, so that an interrupted scan repeats that transaction.
    reader: Option<ChangeReader>,
}

/// A summary of one transaction's contents.
#[derive(Default)]
struct Summary {
    marker: Option<Marker>,
    has_rows: bool,
    has_ddl: bool,
    touches_orphan: bool,
    is_global: bool,
}

impl Scan {
    /// Sets the ended terms. A newly ended term may have orphans in the part that has already been read.
    pub(super) fn set_ends(&mut self, ends: BTreeMap<Epoch, Lsn>) {
        if ends == self.ends {
            return;
        }
        let (mut finished, mut orphans) =
            (std::mem::take(&mut self.finished), std::mem::take(&mut self.orphans));
        finished.retain(|term, _| ends.contains_key(term));
        orphans.retain(|_, orphan| finished.contains_key(&orphan.term));
        let unfinished = ends.iter().filter(|(term, _)| !finished.contains_key(term));
        let position = unfinished.map(|(_, end)| *end).min().unwrap_or_default();
        let closed = finished.keys().copied().collect();
        let mut reverts = std::mem::take(&mut self.reverts);
        reverts.retain(|revert| orphans.range(..*revert).next().is_some());
        *self = Self { ends, finished, closed, orphans, reverts, position, ..Self::default() };
    }

    /// Examines the transactions up to `through`, as far as the spool has them.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub(super) async fn advance(&mut self, spool: &Spool, through: Lsn) -> Result<()> {
        while self.position < through && !self.is_finished() {
            let mut reader = match self.reader.take() {
                Some(reader) => reader,
                None => ChangeReader::after(spool, self.position)?,
            };
            let next = reader.next_transaction().await?;
            let Some(header) = next.filter(|header| header.commit_lsn <= through) else { break };
            let summary = self.summarize(&mut reader).await?;
            self.classify(spool, header.commit_lsn, &summary).await?;
            (self.position, self.reader) = (header.commit_lsn, Some(reader));
        }
        Ok(())
    }

    /// The orphans that were found, by commit LSN.
    pub fn orphans(&self) -> &BTreeMap<Lsn, Orphan> {
        &self.orphans
    }

    /// The orphans that their node still contains.
    pub fn unreverted(&self) -> impl DoubleEndedIterator<Item = (Lsn, Orphan)> + '_ {
        let later = self.orphans.range(self.reverted..).map(|(lsn, orphan)| (*lsn, *orphan));
        later.filter(|(_, orphan)| !self.finished.contains_key(&orphan.term))
    }

    /// Whether a transaction beyond the end of `term` has been examined, and the node contains no orphan.
    pub(super) fn has_cleared(&self, term: Epoch, lsn: Lsn) -> bool {
        self.ends.contains_key(&term)
            && (lsn <= self.position || self.closed.contains(&term))
            && self.unreverted().next().is_none()
    }

    /// Whether the node contained an orphan when its stream ended at `position`.
    pub(super) fn had_unreverted_at(&self, position: Lsn) -> bool {
        let last = self.orphans.range(..=position).next_back();
        last.is_some_and(|(lsn, _)| self.reverts.range(*lsn..=position).next().is_none())
    }

    /// The orphans that their node has reverted.
    pub(super) fn reverted(&self) -> impl Iterator<Item = Lsn> + '_ {
        let first = self.unreverted().next().map_or(Lsn(u64::MAX), |(lsn, _)| lsn);
        let is_reverted = move |lsn: Lsn, term| lsn < first || self.finished.contains_key(term);
        self.orphans.iter().filter_map(move |(lsn, it)| is_reverted(*lsn, &it.term).then_some(*lsn))
    }

    /// The ended terms whose node has not yet declared that their sessions are gone.
    pub fn unclosed(&self) -> Vec<Epoch> {
        self.ends.keys().filter(|term| !self.closed.contains(term)).copied().collect()
    }

    /// The position after which nothing in the stream concerns the term, once there is one.
    pub fn finished_at(&self, term: Epoch) -> Option<Lsn> {
        self.finished.get(&term).copied()
    }

    /// Whether the rest of the stream cannot contain an orphan of the ended terms.
    pub fn is_finished(&self) -> bool {
        self.finished.len() == self.ends.len()
    }

    async fn summarize(&self, reader: &mut ChangeReader) -> Result<Summary> {
        let mut summary = Summary::default();
        while let Some(raw) = reader.next_message().await? {
            summary.marker = Marker::decode(&raw).or(summary.marker);
            let is_known = summary.has_rows && (summary.touches_orphan || self.rows.is_empty());
            if is_known && raw.first() != Some(&b'M') {
                continue;
            }
            match pgoutput::decode(&raw)? {
                Message::LogicalMessage { prefix: ddl::PREFIX, .. } => summary.has_ddl = true,
                Message::LogicalMessage { prefix: copy::PREFIX, .. } => summary.is_global = true,
                Message::Change(change) => {
                    for id in relations_of(&change) {
                        let relation = reader.relation(id)?;
                        summary.has_rows |= !is_probe(&relation);
                        let rows = self.rows.get(&id);
                        summary.touches_orphan |=
                            rows.is_some_and(|rows| rows.is_touched_by(&relation, &change));
                    }
                }
                _ => {}
            }
        }
        Ok(summary)
    }

    async fn classify(&mut self, spool: &Spool, lsn: Lsn, summary: &Summary) -> Result<()> {
        let acknowledged = |term, read_before| Orphan {
            term,
            acknowledgment: Acknowledgment::Possible,
            has_ddl: summary.has_ddl,
            read_before,
        };
        let is_beyond = |term: &Epoch| {
            self.ends.get(term).is_some_and(|end| lsn > *end) && !self.closed.contains(term)
        };
        let orphan = match summary.marker {
            // Raft has decided that a global transaction commits on every node.
            _ if summary.is_global => None,
            Some(Marker::Stamp(term, acknowledgment)) if is_beyond(&term) => {
                Some(Orphan { acknowledgment, ..acknowledged(term, lsn) })
            }
            Some(Marker::PreparedStamp(term, prepared)) if is_beyond(&term) => {
                // A deferred trigger runs after the router's marker, and may change a row of a later orphan.
                Some(acknowledged(term, if summary.touches_orphan { lsn } else { prepared }))
            }
            Some(Marker::Reverted) => {
                self.reverted = lsn;
                self.reverts.insert(lsn);
                self.rows.clear();
                None
            }
            Some(Marker::Closed(term)) => {
                self.closed.insert(term);
                None
            }
            // A direct write that builds on an orphan cannot take effect without it.
            Some(Marker::Stamp(..) | Marker::PreparedStamp(..) | Marker::Endpoint) | None => {
                let last = self.unreverted().next_back().filter(|_| summary.touches_orphan);
                last.map(|(_, last)| acknowledged(last.term, lsn))
            }
        };
        if let Some(orphan) = orphan.filter(|_| summary.has_rows || summary.has_ddl) {
            self.add_rows(spool, lsn).await?;
            self.orphans.insert(lsn, orphan);
        }
        if self.unreverted().next_back().is_none() {
            for term in self.closed.iter().filter(|term| self.ends.contains_key(term)) {
                self.finished.entry(*term).or_insert(lsn);
            }
        }
        Ok(())
    }

    async fn add_rows(&mut self, spool: &Spool, lsn: Lsn) -> Result<()> {
        let (mut reader, _) = ChangeReader::at(spool, lsn).await?;
        while let Some(raw) = reader.next_message().await? {
            let Message::Change(change) = pgoutput::decode(&raw)? else { continue };
            for id in relations_of(&change) {
                let relation = reader.relation(id)?;
                let new = || RowSet::new(RowSet::identity(&relation));
                self.rows.entry(id).or_insert_with(new).add(&relation, &change);
            }
        }
        Ok(())
    }
}

/// The OIDs of the relations that a change concerns.
pub fn relations_of(change: &Change<'_>) -> Vec<u32> {
    match change {
        Change::Truncate { relations, .. } => relations.clone(),
        Change::Insert { .. } | Change::Update { .. } | Change::Delete { .. } => {
            vec![change.relation()]
        }
    }
}

/// The agent writes its probe row directly, also while an endpoint's procedure marks every commit of the node.
fn is_probe(relation: &Relation) -> bool {
    relation.schema == "synapsedb" && relation.name == "probe"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_revert_does_not_hide_the_orphans_of_an_earlier_position() {
        let orphan = |lsn| {
            let (acknowledgment, read_before) = (Acknowledgment::Possible, Lsn(lsn));
            (Lsn(lsn), Orphan { term: Epoch(1), acknowledgment, has_ddl: false, read_before })
        };
        let mut scan = Scan {
            ends: [(Epoch(1), Lsn(5))].into(),
            finished: [(Epoch(1), Lsn(50))].into(),
            orphans: [10, 30].map(orphan).into(),
            reverts: [20, 40].map(Lsn).into(),
            ..Scan::default()
        };
        let contained =
            |scan: &Scan| [9, 10, 19, 20, 30, 40].map(|at| scan.had_unreverted_at(Lsn(at)));
        assert_eq!(contained(&scan), [false, true, true, false, true, false]);
        scan.set_ends([(Epoch(1), Lsn(5)), (Epoch(3), Lsn(60))].into());
        assert_eq!(contained(&scan), [false, true, true, false, true, false]);
    }
}
