//! When a Raft member starts an election, and when it consents to another member's (pre-vote).

/// The duration of a durable write that the configured timeouts allow for.
const FAST_WRITE_MS: u64 = 50;
/// Timeouts do not grow beyond this write delay.
const WRITE_DELAY_MAX_MS: u64 = 3_000;
/// A write of the log takes at most as long as this many syncs of the disk probe.
const SYNCS_PER_WRITE: u64 = 5;

/// The measurements that predict the duration of the next durable write of the log.
#[derive(Clone, Copy, Debug)]
pub struct WriteTimes {
    /// A write at startup.
    pub initial_ms: u64,
    /// The last write if it is recent, otherwise 0.
    pub recent_ms: u64,
    /// A current sync of the disk probe, if the agent runs one.
    pub sync_ms: Option<u64>,
}

/// The timeouts of elections, from the configuration and the current measurements.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// `raft.election_min_ms`.
    pub election_min_ms: u64,
    /// `raft.election_max_ms`.
    pub election_max_ms: u64,
    /// The part of a round trip that the configured timeouts do not allow for.
    pub network_delay_ms: u64,
    /// The part of a durable write of this node's log that the configured timeouts do not allow for.
    pub write_delay_ms: u64,
}

/// The state of a member that receives a pre-vote request.
#[derive(Clone, Copy, Debug)]
pub struct Voter {
    /// Whether the member is the leader and sends heartbeats.
    pub is_leading: bool,
    /// Whether the member's last vote went to a candidate that became the leader.
    pub had_leader: bool,
    /// The time since it last accepted a leader's message or voted.
    pub silence_ms: u64,
    /// Whether the member's log is more recent than the candidate's.
    pub has_newer_log: bool,
}

/// The response to a pre-vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreVote {
    /// The member would vote for the candidate.
    Consent,
    /// The member has a leader, or an election is in progress.
    Refuse,
    /// An election is needed, but the member is the better candidate.
    RunInstead,
}

impl WriteTimes {
    /// The value of [`Timing::write_delay_ms`]. A slow start counts only while the disk remains slow.
    pub fn delay_ms(self) -> u64 {
        let limit_ms = self.sync_ms.unwrap_or(u64::MAX).saturating_mul(SYNCS_PER_WRITE);
        let write_ms = self.initial_ms.min(limit_ms).max(self.recent_ms);
        write_ms.saturating_sub(FAST_WRITE_MS).min(WRITE_DELAY_MAX_MS)
    }
}

impl Timing {
    /// How long a member supports the leader after its last message. Heartbeats are at least a round trip apart.
    pub fn leader_lease_ms(self) -> u64 {
        self.election_max_ms + self.network_delay_ms
    }

    /// The silence after which a member requests pre-votes. `random_ms` is between the two configured timeouts.
    pub fn election_timeout_ms(self, had_leader: bool, random_ms: u64) -> u64 {
        let lease_ms = if had_leader { self.election_max_ms } else { 0 };
        // A leader sends no heartbeats while it writes, and a write can wait for another.
        lease_ms + random_ms + self.network_delay_ms + 2 * self.write_delay_ms
    }

    /// The age up to which a majority's confirmation is valid. The age is measured from the request, so it can reach
    /// the duration of two calls.
    pub fn confirmation_ms(self) -> u64 {
        self.election_max_ms + 2 * self.network_delay_ms + 4 * self.write_delay_ms
    }

    /// The added delay of a follower's proposal: forwarding, a call in progress, replication and the commit notice.
    pub fn commit_delay_ms(self) -> u64 {
        4 * self.network_delay_ms + 6 * self.write_delay_ms
    }

    /// Decides on a pre-vote request. The voter's own slow disk does not delay its consent.
    pub fn pre_vote(self, voter: Voter) -> PreVote {
        if voter.is_leading || voter.silence_ms <= self.support_ms(voter.had_leader) {
            PreVote::Refuse
        } else if voter.has_newer_log {
            PreVote::RunInstead
        } else {
            PreVote::Consent
        }
    }

    fn support_ms(self, had_leader: bool) -> u64 {
        if had_leader {
            self.leader_lease_ms()
        } else {
            self.election_min_ms + self.network_delay_ms
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: Timing = Timing {
        election_min_ms: 300,
        election_max_ms: 600,
        network_delay_ms: 0,
        write_delay_ms: 0,
    };
    const LEADERLESS: Voter =
        Voter { is_leading: false, had_leader: true, silence_ms: 601, has_newer_log: false };

    #[test]
    fn only_a_member_without_a_leader_grants_a_pre_vote() {
        assert_eq!(LOCAL.pre_vote(LEADERLESS), PreVote::Consent);
        assert_eq!(
            LOCAL.pre_vote(Voter { has_newer_log: true, ..LEADERLESS }),
            PreVote::RunInstead
        );
        for voter in [
            Voter { is_leading: true, ..LEADERLESS },
            Voter { silence_ms: 600, has_newer_log: true, ..LEADERLESS },
            Voter { silence_ms: 300, had_leader: false, ..LEADERLESS },
        ] {
            assert_eq!(LOCAL.pre_vote(voter), PreVote::Refuse, "{voter:?}");
        }
    }

    #[test]
    fn slow_initial_writes_add_to_the_write_delay_only_while_the_disk_is_slow() {
        let delay =
            |recent_ms, sync_ms| WriteTimes { initial_ms: 2_000, recent_ms, sync_ms }.delay_ms();
        assert_eq!([delay(0, None), delay(0, Some(1_000)), delay(0, Some(1))], [1_950, 1_950, 0]);
        assert_eq!([delay(500, Some(1)), delay(9_000, Some(1))], [450, 3_000]);
    }

    #[test]
    fn timeouts_grow_only_with_measured_delays() {
        assert_eq!(
            [true, false].map(|had_leader| LOCAL.election_timeout_ms(had_leader, 400)),
            [1_000, 400]
        );
        assert_eq!((LOCAL.confirmation_ms(), LOCAL.commit_delay_ms()), (600, 0));
        assert_eq!(Timing { network_delay_ms: 280, ..LOCAL }.pre_vote(LEADERLESS), PreVote::Refuse);
        let slow = Timing { write_delay_ms: 2_000, ..LOCAL };
        assert_eq!(
            (slow.election_timeout_ms(true, 400), slow.pre_vote(LEADERLESS)),
            (5_000, PreVote::Consent)
        );
    }
}
