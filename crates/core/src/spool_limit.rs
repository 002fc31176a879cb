//! Decides which transactions the size limit of a spool may delete.
//!
//! The limit exists so that a member that is down cannot fill the disks of the others. It never costs the cluster its
//! majority, and it costs a running member only if the alternative is a full disk.

use crate::lsn::Lsn;

/// How long a silent member still counts as running, so that a restart or a false suspicion requires no reseed.
pub const SILENCE_MS_MAX: u64 = 60_000;

/// A member's progress in the transactions of one origin.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    /// Its last durably applied transaction; zero if that is unknown. The origin has applied all its transactions.
    pub applied: Lsn,
    /// The position after which it reads this spool; zero if that is unknown.
    pub needs_after: Lsn,
    /// How long it has been considered down; zero while it is running.
    pub down_ms: u64,
    /// Whether it is still being copied, and therefore does not count toward the majority.
    pub is_joining: bool,
}

/// The state of one spool on this node.
#[derive(Clone, Debug)]
pub struct Facts {
    /// This node.
    pub local: Member,
    /// All other members.
    pub others: Vec<Member>,
    /// The position up to which the spool has already been trimmed.
    pub trimmed: Lsn,
    /// Whether this node is low on disk space.
    pub is_short_of_space: bool,
}

impl Facts {
    /// The position that every member has applied.
    pub fn applied_by_all(&self) -> Lsn {
        self.others.iter().fold(self.local.applied, |least, member| least.min(member.applied))
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.local).chain(&self.others)
    }
}

/// The position up to which a spool that exceeds its limit may be trimmed.
pub fn deletable(facts: &Facts) -> Lsn {
    let voters = facts.members().filter(|member| !member.is_joining);
    let mut applied: Vec<Lsn> = voters.map(|member| member.applied).collect();
    applied.sort_unstable_by(|left, right| right.cmp(left));
    let by_majority = applied.get(applied.len() / 2).copied().unwrap_or_default();
    if facts.is_short_of_space {
        // One of two nodes continues without a majority, so a full disk would stop the only node that is left.
        return if applied.len() == 2 { facts.local.applied } else { by_majority };
    }
    // Retaining transactions does not help a member that needs earlier ones.
    let can_follow =
        |member: &&Member| member.needs_after == Lsn::ZERO || member.needs_after >= facts.trimmed;
    let running = facts.members().filter(|member| member.down_ms <= SILENCE_MS_MAX);
    running.filter(can_follow).fold(by_majority, |least, member| least.min(member.applied))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: u64 = u64::MAX;

    fn running(applied: u64) -> Member {
        Member { applied: Lsn(applied), needs_after: Lsn(applied), down_ms: 0, is_joining: false }
    }

    fn down(applied: u64) -> Member {
        Member { down_ms: SILENCE_MS_MAX + 1, ..running(applied) }
    }

    /// The decisions with enough disk space and without it, for a spool that starts after position 10.
    fn decide(local: u64, others: &[Member]) -> [u64; 2] {
        [false, true].map(|is_short_of_space| {
            let (local, others) = (running(local), others.to_vec());
            deletable(&Facts { local, others, trimmed: Lsn(10), is_short_of_space }).0
        })
    }

    #[test]
    fn a_running_member_loses_transactions_only_if_the_disk_is_nearly_full() {
        assert_eq!(decide(ORIGIN, &[running(50), running(20)]), [20, 50]);
        assert_eq!(decide(20, &[running(ORIGIN), running(50)]), [20, 50]);
        assert_eq!(decide(ORIGIN, &[running(50), running(0)]), [0, 50]);
        let restarting = Member { down_ms: SILENCE_MS_MAX, ..running(20) };
        assert_eq!(decide(ORIGIN, &[running(50), restarting]), [20, 50]);
    }

    #[test]
    fn a_member_that_is_down_or_already_needs_a_reseed_retains_nothing() {
        assert_eq!(decide(ORIGIN, &[running(50), down(20)]), [50, 50]);
        assert_eq!(decide(ORIGIN, &[running(50), running(5)]), [50, 50]);
        let has_received = Member { needs_after: Lsn(30), ..running(5) };
        assert_eq!(decide(ORIGIN, &[running(50), has_received]), [5, 50]);
    }

    #[test]
    fn transactions_that_no_majority_has_applied_are_retained() {
        assert_eq!(decide(ORIGIN, &[down(30), down(20)]), [30, 30]);
        assert_eq!(decide(ORIGIN, &[running(50), down(30), down(20)]), [30, 30]);
        let joining = Member { is_joining: true, ..running(90) };
        assert_eq!(decide(ORIGIN, &[down(30), down(20), joining]), [30, 30]);
    }

    #[test]
    fn one_of_two_nodes_protects_its_disk_but_keeps_what_it_has_not_applied() {
        assert_eq!(decide(ORIGIN, &[down(20)]), [20, ORIGIN]);
        assert_eq!(decide(20, &[running(ORIGIN)]), [20, 20]);
    }
}
