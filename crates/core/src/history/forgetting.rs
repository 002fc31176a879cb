//! Prunes the history of everything that every member is known to have seen.

use std::collections::BTreeSet;

use super::{Commits, History};
use crate::group;
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;
use crate::version::VersionVector;

impl History {
    /// What every one of `members` has seen of every origin, also of those that are no members any more, as far as is
    /// known here, where `applied` has been applied: no transaction that has not seen it can come any more.
    ///
    /// Only what is applied counts: a transaction that is known and not applied may still have to be looked at closely.
    pub fn stable(
        &mut self,
        here: NodeId,
        applied: &VersionVector,
        members: impl Iterator<Item = NodeId> + Clone,
    ) -> VersionVector {
        self.applied.merge(applied);
        self.applied.advance(here, Lsn(u64::MAX));
        for (origin, growing) in &mut self.growing {
            // What is written here is applied here.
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
            // Where nobody else is, nobody can write concurrently; but somebody may come before the next write.
            seen.chain(here).min().unwrap_or_else(|| self.known_through(origin))
        };
        origins.into_iter().map(|origin| (origin, least(origin))).collect()
    }

    /// The last commit of `origin` that is known.
    fn known_through(&self, origin: NodeId) -> Lsn {
        self.commits.get(&origin).and_then(Commits::last).map_or(Lsn::ZERO, |last| last.lsn)
    }

    /// What of `stable` may be forgotten: everything that committed before the first transaction which is not stable.
    /// So what takes a unique value is remembered as long as what loses it.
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

    /// Forgets what is stable, but at most `max` writes under a policy: a transaction may have had very many. The
    /// last stable commits of each origin stay, as many as one group may have, and so does a write on a row that others
    /// have met which are not stable yet, with all of its origin behind it. Whether there is more.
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
        self.tombstones.prune(stable);
        self.claims.prune(stable);
        // While a policy changes, not all writes to a row count, so they are only pruned together.
        let nothing = VersionVector::new();
        let applied = if self.policies.is_empty() { &self.applied } else { &nothing };
        self.writes.prune((stable, applied), max, self.overflow.as_ref())
    }

    /// Up to where everything may be forgotten.
    pub fn forgotten(&self) -> &VersionVector {
        &self.forgotten
    }

    /// Whether everything is remembered that a transaction may have met: then it can be settled now as well as in its
    /// turn.
    pub fn remembers(&self, origin: NodeId, lsn: Lsn) -> bool {
        lsn > self.forgotten.get(origin) && self.commit(origin, lsn).is_some()
    }
}
