//! The startup safety check: a node can publish only if no peer has more of its transactions than the node itself.
//!
//! A node restored from an older copy would reuse LSNs. Its peers have already seen those LSNs and would never request
//! the new transactions. The peers' positions distinguish such a copy from the current data.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;

/// The commit time, 2000-01-02, under which a node reverts orphans and closes terms. The spool records these
/// transactions with the time at which they were published.
const BACKDATED: Timestamp = Timestamp(86_400_000_000);

/// Identifies a transaction, so that two diverging histories of one origin can be distinguished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitFingerprint {
    /// The transaction's commit LSN at its origin.
    pub commit_lsn: Lsn,
    /// The transaction's commit timestamp and transaction ID at the origin, if known.
    pub content: Option<(Timestamp, u32)>,
}

impl CommitFingerprint {
    /// Whether a transaction in the WAL with this commit LSN, timestamp and ID matches the fingerprint.
    pub fn is(&self, commit_lsn: Lsn, time: Timestamp, xid: u32) -> bool {
        let matches = |(marked_time, marked_xid)| {
            marked_xid == xid && (marked_time == time || time == BACKDATED)
        };
        self.commit_lsn == commit_lsn && self.content.is_none_or(matches)
    }
}

/// A peer's response to the startup safety check of the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerReport {
    /// The node may continue. Contains its last transaction, if any, that the peer has received or applied.
    Knows(Option<CommitFingerprint>),
    /// The cluster has a different identity for the requesting node. Contains the reason.
    Refuses(String),
}

/// The spool, WAL and slot positions of the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPositions {
    /// The last transaction in its spool.
    pub spooled: Lsn,
    /// The end of its server's WAL.
    pub wal_end: Lsn,
    /// The first position from which its slot can still read.
    pub slot: Lsn,
}

/// The result of the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The node may publish once its WAL is verified to contain these transactions, which only its spool has lost.
    Publish(Vec<CommitFingerprint>),
    /// Fewer than a majority have responded.
    Wait {
        /// How many more responses are needed.
        missing: usize,
    },
    /// The node must not publish.
    Refuse(Refusal),
}

/// Why a node must not publish.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A peer has transactions that the node lacks.
    #[error(
        "cannot publish: node {peer} has this node's transactions up to {theirs}, but this node has them only up to \
         {ours}, so it was restored from an older copy. Nothing was changed. Reseed this node with `synapsedb node \
         reseed`"
    )]
    OlderCopy {
        /// The peer that is ahead.
        peer: NodeId,
        /// The last transaction on that peer.
        theirs: Lsn,
        /// The local end position.
        ours: Lsn,
    },
    /// A peer reports that this node differs from the node that it knows.
    #[error("node {peer} rejected this node: {reason}")]
    ByPeer {
        /// The refusing peer.
        peer: NodeId,
        /// The peer's reason.
        reason: String,
    },
}

/// Evaluates the responses of the peers. `members` counts all members, including the requesting node.
pub fn decide(
    own: LocalPositions,
    members: usize,
    answers: &BTreeMap<NodeId, PeerReport>,
) -> Decision {
    let mut marks = Vec::new();
    for (&peer, says) in answers {
        let mark = match says {
            PeerReport::Refuses(reason) => {
                return Decision::Refuse(Refusal::ByPeer { peer, reason: reason.clone() });
            }
            PeerReport::Knows(None) => continue,
            PeerReport::Knows(Some(mark)) => *mark,
        };
        if mark.commit_lsn <= own.spooled {
            continue;
        }
        // A host crash can lose the end of the spool, but never the WAL from which it was decoded.
        if mark.commit_lsn >= own.wal_end || mark.commit_lsn < own.slot {
            let (theirs, ours) = (mark.commit_lsn, own.wal_end.min(own.slot.max(own.spooled)));
            return Decision::Refuse(Refusal::OlderCopy { peer, theirs, ours });
        }
        marks.push(mark);
    }
    let majority = members / 2 + 1;
    match majority.saturating_sub(answers.len() + 1) {
        0 => Decision::Publish(marks),
        missing => Decision::Wait { missing },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn mark(lsn: u64) -> CommitFingerprint {
        CommitFingerprint { commit_lsn: Lsn(lsn), content: Some((Timestamp(1), 7)) }
    }

    fn knows(lsn: u64) -> PeerReport {
        PeerReport::Knows((lsn > 0).then(|| mark(lsn)))
    }

    const OWN: LocalPositions =
        LocalPositions { spooled: Lsn(50), wal_end: Lsn(100), slot: Lsn(40) };

    #[test]
    fn publishing_waits_for_responses_from_a_majority() {
        let answers = |numbers: &[u16]| -> BTreeMap<_, _> {
            numbers.iter().map(|number| (node(*number), knows(50))).collect()
        };
        assert_eq!(decide(OWN, 1, &answers(&[])), Decision::Publish(vec![]));
        assert_eq!(decide(OWN, 2, &answers(&[])), Decision::Wait { missing: 1 });
        assert_eq!(decide(OWN, 2, &answers(&[2])), Decision::Publish(vec![]));
        assert_eq!(decide(OWN, 3, &answers(&[])), Decision::Wait { missing: 1 });
        assert_eq!(decide(OWN, 3, &answers(&[3])), Decision::Publish(vec![]));
        assert_eq!(decide(OWN, 5, &answers(&[3])), Decision::Wait { missing: 1 });
        assert_eq!(decide(OWN, 4, &answers(&[2, 3])), Decision::Publish(vec![]));
    }

    #[test]
    fn one_peer_ahead_of_the_local_wal_prevents_publishing() {
        for theirs in [100, 101] {
            let answers = [(node(2), knows(50)), (node(3), knows(theirs))].into();
            assert!(matches!(
                decide(OWN, 3, &answers),
                Decision::Refuse(Refusal::OlderCopy { peer, theirs: at, .. }) if peer == node(3) && at == Lsn(theirs)
            ));
        }
        // This applies even before a majority has responded.
        let answers = [(node(3), knows(101))].into();
        assert!(matches!(decide(OWN, 5, &answers), Decision::Refuse(_)));
    }

    #[test]
    fn commits_lost_only_from_the_spool_must_be_found_in_the_wal() {
        let answers = [(node(2), knows(70)), (node(3), knows(60))].into();
        assert_eq!(decide(OWN, 3, &answers), Decision::Publish(vec![mark(70), mark(60)]));
        let own = LocalPositions { slot: Lsn(65), ..OWN };
        assert!(matches!(decide(own, 3, &answers), Decision::Refuse(_)), "the slot is beyond it");
    }

    #[test]
    fn a_refusal_by_a_peer_prevents_publishing() {
        let answers = [(node(2), PeerReport::Refuses("another".to_owned()))].into();
        assert!(matches!(decide(OWN, 3, &answers), Decision::Refuse(Refusal::ByPeer { .. })));
    }

    #[test]
    fn fingerprints_distinguish_diverged_histories() {
        assert!(mark(70).is(Lsn(70), Timestamp(1), 7));
        assert!(!mark(70).is(Lsn(70), Timestamp(2), 7));
        assert!(!mark(70).is(Lsn(70), Timestamp(1), 8));
        assert!(mark(70).is(Lsn(70), BACKDATED, 7) && !mark(70).is(Lsn(70), BACKDATED, 8));
        let unknown = CommitFingerprint { content: None, ..mark(70) };
        assert!(unknown.is(Lsn(70), Timestamp(2), 8) && !unknown.is(Lsn(71), Timestamp(2), 8));
    }
}
