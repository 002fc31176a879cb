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
    /// Its commit LSN at its origin.
    pub commit_lsn: Lsn,
    /// When it committed there and its transaction id, where they are known.
    pub content: Option<(Timestamp, u32)>,
}

impl CommitFingerprint {
    /// Whether a transaction of the WAL with this commit LSN, time and id can be the marked one.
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
    /// It may go on: this is the last transaction of it that was received or applied there, if there was any.
    Knows(Option<CommitFingerprint>),
    /// The cluster knows the asking node as another one, with the reason.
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

/// What follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It may publish, once its WAL is seen to hold these transactions, which the peers received and its spool lost.
    Publish(Vec<CommitFingerprint>),
    /// Fewer than a majority have answered.
    Wait {
        /// How many more must.
        missing: usize,
    },
    /// It must not publish.
    Refuse(Refusal),
}

/// Why a node must not publish.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A peer has what the node lacks.
    #[error(
        "cannot publish: node {peer} has this node's transactions up to {theirs}, but this node has them only up to \
         {ours}, so it was restored from an older copy. Nothing was changed. Reseed this node with `synapsedb node \
         reseed`"
    )]
    OlderCopy {
        /// Who has more.
        peer: NodeId,
        /// The last transaction there.
        theirs: Lsn,
        /// The end of what is here.
        ours: Lsn,
    },
    /// A peer says that this is another node than the one it knows.
    #[error("node {peer} rejected this node: {reason}")]
    ByPeer {
        /// Who.
        peer: NodeId,
        /// Why.
        reason: String,
    },
}

/// Decides upon what the peers have said. `members` counts all members, the asking node included.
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
        // A crash of the machine may have taken the end of the spool, never the WAL from which it was made.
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
    fn a_majority_must_answer() {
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
    fn one_peer_with_more_than_the_wal_is_enough_to_refuse() {
        for theirs in [100, 101] {
            let answers = [(node(2), knows(50)), (node(3), knows(theirs))].into();
            assert!(matches!(
                decide(OWN, 3, &answers),
                Decision::Refuse(Refusal::OlderCopy { peer, theirs: at, .. }) if peer == node(3) && at == Lsn(theirs)
            ));
        }
        // Also before a majority has answered.
        let answers = [(node(3), knows(101))].into();
        assert!(matches!(decide(OWN, 5, &answers), Decision::Refuse(_)));
    }

    #[test]
    fn what_only_the_spool_lost_must_be_met_in_the_wal() {
        let answers = [(node(2), knows(70)), (node(3), knows(60))].into();
        assert_eq!(decide(OWN, 3, &answers), Decision::Publish(vec![mark(70), mark(60)]));
        let own = LocalPositions { slot: Lsn(65), ..OWN };
        assert!(matches!(decide(own, 3, &answers), Decision::Refuse(_)), "the slot is beyond it");
    }

    #[test]
    fn a_peer_that_knows_another_refuses() {
        let answers = [(node(2), PeerReport::Refuses("another".to_owned()))].into();
        assert!(matches!(decide(OWN, 3, &answers), Decision::Refuse(Refusal::ByPeer { .. })));
    }

    #[test]
    fn another_history_has_another_mark() {
        assert!(mark(70).is(Lsn(70), Timestamp(1), 7));
        assert!(!mark(70).is(Lsn(70), Timestamp(2), 7));
        assert!(!mark(70).is(Lsn(70), Timestamp(1), 8));
        assert!(mark(70).is(Lsn(70), BACKDATED, 7) && !mark(70).is(Lsn(70), BACKDATED, 8));
        let unknown = CommitFingerprint { content: None, ..mark(70) };
        assert!(unknown.is(Lsn(70), Timestamp(2), 8) && !unknown.is(Lsn(71), Timestamp(2), 8));
    }
}
