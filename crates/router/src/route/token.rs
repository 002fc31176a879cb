//! The changes that a session must see: its consistency level and its consistency token. Performs no I/O.

use std::fmt::Write as _;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

use crate::config::Consistency;

/// In a token, the origin's position at the time it is queried. It represents a write whose LSN is unknown.
pub(crate) const ALL: Lsn = Lsn(u64::MAX);

/// The session state that determines where a session may read.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadState {
    /// The database to which the positions refer.
    pub(crate) database: String,
    pub(crate) consistency: Consistency,
    /// The node of the session's last transaction, on which the session has seen all its data.
    pub(crate) home: Option<NodeId>,
    /// The position of each origin that the session must see.
    pub(crate) token: VersionVector,
    /// The session's home node has reached the token.
    pub(crate) settled: bool,
    /// The session prefers another node, because its home node has just been lost.
    pub(crate) leaves: bool,
    /// The session listens on its home node, and therefore stays there.
    pub(crate) listens: bool,
    /// The session has its own backend on its home node, and therefore stays there at every consistency level.
    pub(crate) has_backend: bool,
    /// The session has written, or may have, on its home node, and reads from the least loaded node.
    pub(crate) roams: bool,
    /// The session reads from this node and no other.
    pub(crate) only: Option<NodeId>,
    /// The new transaction reads no data, so it may start on any node and affects no position.
    pub(crate) excused: bool,
    /// The request finishes a prepared transaction, so a switchover does not hold it.
    pub(crate) finishes_prepared: bool,
    /// The transaction runs on the owner of this shard instead of the primary.
    pub(crate) shard: Option<(synapsedb_core::database::DatabaseId, synapsedb_core::shard::Shard)>,
}

impl ReadState {
    /// Whether a transaction on the node must wait until the node is known to have the required changes.
    pub(crate) fn must_settle(&self, node: NodeId) -> bool {
        if self.excused {
            return false;
        }
        match self.consistency {
            Consistency::Eventual => false,
            Consistency::Session | Consistency::Fresh if self.home == Some(node) => {
                !self.settled && !self.token.is_empty()
            }
            Consistency::Session | Consistency::Fresh => {
                self.home.is_some() || !self.token.is_empty()
            }
            Consistency::Global => true,
        }
    }

    /// Records a write on a node before `lsn`, or at an unknown position.
    pub(crate) fn has_written(&mut self, node: NodeId, lsn: Option<Lsn>) {
        if self.token.get(node) == ALL {
            // The known position is later than the earlier unknown one.
            self.token.remove(node);
        }
        self.token.advance(node, lsn.unwrap_or(ALL));
    }

    /// Advances the positions that the session must see.
    pub(crate) fn must_see(&mut self, token: &VersionVector) {
        self.token.merge(token);
        self.settled = false;
    }
}

/// A token as text: `1=0/16B3748,3=0/2000028`.
pub(crate) fn to_text(token: &VersionVector) -> String {
    let mut text = String::new();
    for (origin, lsn) in token.iter() {
        let comma = if text.is_empty() { "" } else { "," };
        let _ = write!(text, "{comma}{origin}={lsn}");
    }
    text
}

/// Parses a token; `None` if it is invalid.
pub(crate) fn from_text(text: &str) -> Option<VersionVector> {
    let mut token = VersionVector::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (origin, lsn) = part.split_once('=')?;
        token.advance(NodeId::new(origin.parse().ok()?)?, lsn.parse().ok()?);
    }
    Some(token)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::node;

    #[test]
    fn tokens_round_trip_and_invalid_tokens_are_rejected() {
        for text in ["", "1=0/16B3748", "1=0/10,3=1/2000028"] {
            assert_eq!(to_text(&from_text(text).unwrap()), text);
        }
        assert_eq!(to_text(&from_text("1=0/10, 1=0/20").unwrap()), "1=0/20");
        for bad in ["x", "1", "1=", "0=0/1", "10000=0/1", "1=0/1;2=0/1", "1=zz"] {
            assert!(from_text(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn a_node_is_used_without_a_check_only_if_it_is_known_to_be_current() {
        use Consistency::{Eventual, Global, Session};
        let token = |text| from_text(text).unwrap();
        for (consistency, home, text, settled, here, elsewhere) in [
            // No previous reads and an empty token.
            (Session, None, "", false, false, false),
            (Session, Some(1), "", true, false, true),
            (Session, Some(1), "", false, false, true),
            (Session, Some(1), "2=0/9", true, false, true),
            (Session, Some(1), "2=0/9", false, true, true),
            (Session, None, "2=0/9", false, true, true),
            (Eventual, Some(1), "2=0/9", false, false, false),
            (Global, Some(1), "", true, true, true),
            (Global, None, "", false, true, true),
        ] {
            let home = home.map(node);
            let token = token(text);
            let reading = ReadState { consistency, home, token, settled, ..ReadState::default() };
            let must = (reading.must_settle(node(1)), reading.must_settle(node(2)));
            assert_eq!(must, (here, elsewhere), "{reading:?}");
            let excused = ReadState { excused: true, ..reading };
            assert!(!excused.must_settle(node(1)) && !excused.must_settle(node(2)));
        }
        let mut reading = ReadState { settled: true, ..ReadState::default() };
        reading.must_see(&token("1=0/5"));
        assert!(!reading.settled && reading.token == token("1=0/5"));
        for (lsn, expected) in [(None, ALL), (Some(Lsn(7)), Lsn(7)), (Some(Lsn(6)), Lsn(7))] {
            reading.has_written(node(1), lsn);
            assert_eq!(reading.token.get(node(1)), expected);
        }
    }
}
