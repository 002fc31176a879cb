//! Prunes the history of everything that every member is known to have seen.

use std::collections::BTreeSet;

use super::{Commits, History};
use crate::group;
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::VersionVector;

impl History {
    /// The positions of every origin, including former members, that all `members` are known to have seen, given the
    /// locally `applied` positions. Every future transaction has seen them.
    ///
    /// Only applied transactions count, because a known but unapplied transaction may still need a detailed check.
    pub fn stable(
        &mut self,
        here: NodeId,
        applied: &VersionVector,
        members: impl Iterator<Item = NodeId> + Clone,
    ) -> VersionVector {
        self.applied.merge(applied);
        self.applied.advance(here, Lsn(u64::MAX));
        for (origin, growing) in &mut self.growing {
            // Local writes count as applied.
            let through = if *origin == here { Lsn(u64::MAX) } else { applied.get(*origin) };
            while growing.front().is_some_and(|(lsn, _)| *lsn <= through) {
                if let Some((_, vector)) = growing.pop_front() {
                    self.seen.entry(*origin).or_default().merge(&vector);
                }
            }
        }
        let nothing = VersionVector::new();
        let known = self.commits.keys().copied();
        let origins: BTreeSet<_> = members.clone().chain([here]).chain(known).collect();
        let least = |origin: NodeId| {
            let seen = members
                .clone()
                .filter(|member| *member != origin)
                .map(|member| self.seen.get(&member).unwrap_or(&nothing).get(origin));
            let here = (origin != here).then(|| applied.get(origin));
            // Without other members there are no concurrent writes, but a node may join before the next write.
            seen.chain(here).min().unwrap_or_else(|| self.known_through(origin))
        };
        origins.into_iter().map(|origin| (origin, least(origin))).collect()
    }

    /// The last known commit of `origin`.
    fn known_through(&self, origin: NodeId) -> Lsn {
        self.commits.get(&origin).and_then(Commits::last).map_or(Lsn::ZERO, |last| last.lsn)
    }

    /// The part of `stable` that can be pruned: everything that committed before the first unstable transaction. A
    /// winning claim of a unique value is therefore retained as long as the losing claim.
    pub fn in_order(&self, stable: &VersionVector) -> VersionVector {
        let first_unstable = |(origin, commits): (&NodeId, &Commits)| {
            commits.get(commits.count_through(stable.get(*origin))).map(|commit| commit.time)
        };
        let Some(before) = self.commits.iter().filter_map(first_unstable).min() else {
            return stable.clone();
        };
        let through = |(origin, lsn): (NodeId, Lsn)| {
            let Some(commits) = self.commits.get(&origin) else { return (origin, lsn) };
            let late = commits.between(before, Timestamp(i64::MAX)).next();
            let late = late.map(|(_, commit)| commit).filter(|commit| commit.lsn <= lsn);
            (origin, late.map_or(lsn, |late| Lsn(late.lsn.0.saturating_sub(1))))
        };
        stable.iter().map(through).collect()
    }

    /// Prunes stable entries, but at most `max` writes under a policy, because one transaction can have very many. The
    /// last stable commits of each origin are kept, up to the maximum group size. So is a write that conflicts with an
    /// unstable write, with all later writes of its origin. Returns whether more can be pruned.
    pub fn forget(&mut self, stable: &VersionVector, max: usize) -> bool {
        self.forgotten.merge(stable);
        for truncates in self.truncates.values_mut() {
            truncates.retain(|truncate| !truncate.is_stable(stable));
        }
        self.truncates.retain(|_, truncates| !truncates.is_empty());
        for (origin, commits) in &mut self.commits {
            let stable_commits = commits.count_through(stable.get(*origin));
            commits.remove_oldest(stable_commits.saturating_sub(group::MAX));
        }
        self.ran_on.retain(|&(publisher, lsn), _| {
            lsn > stable.get(publisher)
                || self.writes.least(publisher).is_some_and(|least| least <= lsn)
        });
        self.inserters.retain(|(_, origin), last| *last > stable.get(*origin));
        self.tombstones.prune(stable);
        self.claims.prune(stable);
        // While a policy changes, not all writes to a row count, so a row's writes are only pruned all together.
        let nothing = VersionVector::new();
        let applied = if self.policies.is_empty() { &self.applied } else { &nothing };
        self.writes.prune((stable, applied), max, self.overflow.as_ref())
    }

    /// The positions up to which the history can be pruned.
    pub fn forgotten(&self) -> &VersionVector {
        &self.forgotten
    }

    /// Whether all writes that can conflict with a transaction are retained, so that it can still be resolved out of
    /// order.
    pub fn remembers(&self, origin: NodeId, lsn: Lsn) -> bool {
        lsn > self.forgotten.get(origin) && self.commit(origin, lsn).is_some()
    }
}
