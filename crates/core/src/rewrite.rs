//! Recovers the last writers of the rows of a rewritten table.
//!
//! An `ALTER TABLE` that rewrites its table stores a new copy of every row, and the server then reports that
//! transaction as the writer of every row. But a rewrite is not a write: a concurrent write must be resolved against
//! the row's last real write. The writers from before the rewrite are therefore read from the spools, which hold every
//! transaction that some node might not have seen.

use std::collections::BTreeMap;

use crate::history::Digest;
use crate::version::{RowVersion, VersionVector};

/// The last writers of the rows of one table, if some node may not have seen them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writers(BTreeMap<Digest, RowVersion>);

impl Writers {
    /// Records a write to a row. Must be called in commit order, and for one origin only.
    pub fn wrote(&mut self, row: Digest, version: RowVersion) {
        self.0.insert(row, version);
    }

    /// Adds the last writers of another origin.
    pub fn merge(&mut self, other: Self) {
        for (row, version) in other.0 {
            let last = self.0.entry(row).or_insert(version);
            *last = version.max(*last);
        }
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last writer of the row; `None` if every node has seen that writer.
    pub fn of(&self, row: Digest) -> Option<RowVersion> {
        self.0.get(&row).copied()
    }
}

/// The rewrites that hide writes with which a future write can still conflict, each with an upper bound of the
/// positions applied locally at its commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rewrites(BTreeMap<i64, VersionVector>);

impl Rewrites {
    /// Records a rewrite. At most `applied` had been applied up to and including it. An existing entry is kept.
    pub fn noticed(&mut self, rewrite: i64, applied: &VersionVector) {
        self.0.entry(rewrite).or_insert_with(|| applied.clone());
    }

    /// Whether a rewrite is known.
    pub fn is_known(&self, rewrite: i64) -> bool {
        self.0.contains_key(&rewrite)
    }

    /// Removes and returns the rewrites whose hidden writes are covered by `stable`, the positions that every future
    /// transaction has seen.
    pub fn settled(&mut self, stable: &VersionVector) -> Vec<i64> {
        let open = self.0.iter().filter(|(_, applied)| stable.covers(applied));
        let settled: Vec<i64> = open.map(|(rewrite, _)| *rewrite).collect();
        self.0.retain(|rewrite, _| !settled.contains(rewrite));
        settled
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::conflict::{self, Decision, Facts};
    use crate::history::Writer;
    use crate::ids::NodeId;
    use crate::lsn::Lsn;
    use crate::time::Timestamp;

    const ROW: Digest = Digest(7);

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Kind {
        Put,
        Delete,
        Rewrite,
    }

    #[derive(Clone, Debug)]
    struct Transaction {
        kind: Kind,
        version: RowVersion,
        seen: VersionVector,
    }

    impl Transaction {
        fn writer(&self) -> Writer<'_> {
            Writer { version: self.version, vector: &self.seen }
        }
    }

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn version(time: usize, origin: u16, lsn: u64) -> RowVersion {
        RowVersion { commit_time: Timestamp(time as i64), origin: node(origin), lsn: Lsn(lsn) }
    }

    /// One row on a node: its writer according to the server, the retained writers, and the applied positions.
    #[derive(Clone, Debug, Default)]
    struct Replica {
        /// The version that really wrote the row, and the writer that the server reports.
        row: Option<(RowVersion, RowVersion)>,
        deleted: Option<RowVersion>,
        rewriters: Vec<RowVersion>,
        applied: Vec<Transaction>,
    }

    impl Replica {
        fn writer(&self, knows_rewrites: bool) -> Option<RowVersion> {
            let (_, told) = self.row?;
            if !knows_rewrites || !self.rewriters.contains(&told) {
                return Some(told);
            }
            let mut writers = Writers::default();
            for origin in 1..=3 {
                let mut of_origin = Writers::default();
                let of = |t: &&Transaction| t.version.origin == node(origin);
                for written in self.applied.iter().filter(of).filter(|t| t.kind == Kind::Put) {
                    of_origin.wrote(ROW, written.version);
                }
                writers.merge(of_origin);
            }
            writers.of(ROW)
        }

        fn apply(&mut self, next: &Transaction, knows_rewrites: bool) {
            let writer = self.writer(knows_rewrites);
            let present = writer.filter(|writer| !next.writer().has_seen(writer));
            let facts = Facts { present, deleted: self.deleted, taken: None };
            match next.kind {
                Kind::Put if conflict::decide(facts, next.version) == Decision::Write => {
                    self.row = Some((next.version, next.version));
                }
                Kind::Put => {}
                Kind::Delete => {
                    if present.is_none_or(|present| present < next.version) {
                        self.row = None;
                    }
                    self.deleted = self.deleted.max(Some(next.version));
                }
                Kind::Rewrite => {
                    self.rewriters.push(next.version);
                    self.row = self.row.map(|(wrote, _)| (wrote, next.version));
                }
            }
            self.applied.push(next.clone());
        }
    }

    /// Every vector that `origin` may have when it commits after this history.
    fn pasts(history: &[Transaction], origin: NodeId) -> Vec<VersionVector> {
        let mut pasts = vec![VersionVector::new()];
        for other in (1..=3).map(node).filter(|other| *other != origin) {
            let count = history.iter().filter(|t| t.version.origin == other).count() as u64;
            let with = |past: &VersionVector, lsn| {
                let mut past = past.clone();
                past.advance(other, Lsn(lsn));
                past
            };
            pasts = pasts.iter().flat_map(|past| (0..=count).map(|lsn| with(past, lsn))).collect();
        }
        let before = history.iter().rfind(|t| t.version.origin == origin);
        pasts.retain(|past| {
            let causes = |t: &Transaction| {
                t.seen.iter().all(|(node, lsn)| node == origin || past.get(node) >= lsn)
            };
            let known = history.iter().filter(|t| past.get(t.version.origin) >= t.version.lsn);
            before.is_none_or(|before| past.covers(&before.seen)) && known.into_iter().all(causes)
        });
        pasts
    }

    /// Delivers in every causal order. Returns the number of orders, or the final state of an incorrect one.
    fn deliver(
        history: &[Transaction],
        replica: &Replica,
        vector: &VersionVector,
        knows_rewrites: bool,
    ) -> Result<usize, String> {
        let mut orders = 0;
        for next in history {
            let (origin, lsn) = (next.version.origin, next.version.lsn);
            if vector.get(origin).0 + 1 != lsn.0 || !vector.covers(&next.seen) {
                continue;
            }
            let (mut replica, mut vector) = (replica.clone(), vector.clone());
            replica.apply(next, knows_rewrites);
            vector.advance(origin, lsn);
            let writes = replica.applied.iter().filter(|t| t.kind != Kind::Rewrite);
            let last = writes.max_by_key(|t| t.version);
            let expected = last.filter(|last| last.kind == Kind::Put).map(|last| last.version);
            let shown = replica.row.map(|(wrote, _)| wrote);
            if shown != expected {
                return Err(format!("{shown:?}, not {expected:?}: {:#?}", replica.applied));
            }
            orders += deliver(history, &replica, &vector, knows_rewrites)?;
        }
        Ok(if orders == 0 { 1 } else { orders })
    }

    /// Checks all histories of an existing row with `size` more transactions, in every causal order.
    fn check(size: usize, knows_rewrites: bool) -> Result<(usize, usize), String> {
        let first =
            Transaction { kind: Kind::Put, version: version(0, 1, 1), seen: VersionVector::new() };
        let mut histories = vec![vec![first]];
        let (mut count, mut orders) = (0, 0);
        for time in 1..=size {
            let mut longer = Vec::new();
            for history in &histories {
                for origin in 1..=3 {
                    let own = history.iter().filter(|t| t.version.origin == node(origin)).count();
                    let version = version(time, origin, own as u64 + 1);
                    for seen in pasts(history, node(origin)) {
                        for kind in [Kind::Put, Kind::Delete, Kind::Rewrite] {
                            let mut history = history.clone();
                            history.push(Transaction { kind, version, seen: seen.clone() });
                            longer.push(history);
                        }
                    }
                }
            }
            histories = longer;
            for history in &histories {
                let none = VersionVector::new();
                orders += deliver(history, &Replica::default(), &none, knows_rewrites)?;
            }
            count += histories.len();
        }
        Ok((count, orders))
    }

    #[test]
    fn a_table_rewrite_at_any_point_preserves_the_last_write() {
        let (histories, orders) = check(3, true).unwrap();
        assert!(histories > 5_000 && orders > 20_000, "{histories} histories, {orders} orders");
    }

    #[test]
    fn trusting_server_row_versions_after_a_rewrite_loses_writes() {
        assert!(check(2, false).is_err());
    }

    #[test]
    fn the_writer_is_the_latest_of_the_last_writes_of_all_origins() {
        let (mut one, mut two) = (Writers::default(), Writers::default());
        one.wrote(ROW, version(9, 1, 1));
        one.wrote(ROW, version(5, 1, 2));
        two.wrote(ROW, version(7, 2, 1));
        one.merge(two);
        assert_eq!(one.of(ROW), Some(version(7, 2, 1)));
        assert_eq!(one.of(Digest(8)), None);
    }

    #[test]
    fn a_rewrite_is_settled_once_all_nodes_have_seen_the_preceding_writes() {
        let vector = |one, two| [(node(1), Lsn(one)), (node(2), Lsn(two))].into_iter().collect();
        let mut rewrites = Rewrites::default();
        rewrites.noticed(1, &vector(5, 3));
        rewrites.noticed(1, &vector(9, 9));
        rewrites.noticed(2, &vector(6, 3));
        assert_eq!(rewrites.settled(&vector(5, 2)), [0; 0]);
        assert_eq!(rewrites.settled(&vector(5, 3)), [1]);
        assert!(rewrites.is_known(2) && !rewrites.is_known(1));
        assert_eq!(rewrites.settled(&vector(7, 3)), [2]);
    }
}
