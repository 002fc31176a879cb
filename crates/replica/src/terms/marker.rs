//! The messages about terms that the publisher writes into the spool.

use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput;

/// The prefix of these messages.
pub const PREFIX: &str = "synapsedb.term";

/// The replication origin under which a former primary reverts its orphans. Only a superuser can take an origin, so
/// the publisher accepts [`Marker::Reverted`] and [`Marker::Closed`] under this one alone.
pub const REVERT_ORIGIN: &str = "synapsedb_revert";

/// The response that the client of an endpoint transaction may have received if the transaction becomes an orphan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledgment {
    /// The client may have received a successful commit.
    Possible,
    /// The router expected the commit to wait for a majority, so it is never replayed. But stored code may have chosen
    /// class `local`, and a bracket also encloses the commits of other sessions.
    Unexpected,
    /// Only an error: the commit waited for a majority, which an orphan has not reached in time.
    Impossible,
    /// There is no client: the agent used the transaction to resolve another orphan, which the next primary repeats.
    Replay,
}

/// A message about a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// The transaction went through the endpoint in this term.
    Stamp(Epoch, Acknowledgment),
    /// A stamp for a transaction that was prepared at this position. Another session committed it, and may have
    /// received an acknowledgment.
    PreparedStamp(Epoch, Lsn),
    /// The transaction went through the endpoint in a cluster without terms, such as one of two nodes.
    Endpoint,
    /// The node no longer contains any earlier orphan.
    Reverted,
    /// No session can still commit a transaction of this term.
    Closed(Epoch),
}

impl Marker {
    /// The content of the message.
    pub fn content(self) -> String {
        match self {
            Self::Stamp(term, Acknowledgment::Possible) => format!("local {term}"),
            Self::Stamp(term, Acknowledgment::Impossible) => format!("quorum {term}"),
            Self::Stamp(term, Acknowledgment::Unexpected) => format!("quorum {term} expected"),
            Self::Stamp(term, Acknowledgment::Replay) => format!("replay {term}"),
            Self::PreparedStamp(term, lsn) => format!("prepared {term} {lsn}"),
            Self::Endpoint => "endpoint 0".to_owned(),
            Self::Reverted => "reverted 0".to_owned(),
            Self::Closed(term) => format!("closed {term}"),
        }
    }

    /// The marker as a transactional logical message of pgoutput.
    pub fn encode(self) -> Vec<u8> {
        pgoutput::logical_message(PREFIX, self.content().as_bytes())
    }

    /// The marker that a pgoutput message holds, if any.
    pub fn decode(raw: &[u8]) -> Option<Self> {
        let content = pgoutput::logical_content(raw, PREFIX)?;
        let mut words = std::str::from_utf8(content).ok()?.split(' ');
        let (kind, term) = (words.next()?, Epoch(words.next()?.parse().ok()?));
        match kind {
            "local" => Some(Self::Stamp(term, Acknowledgment::Possible)),
            "quorum" if words.next().is_some() => {
                Some(Self::Stamp(term, Acknowledgment::Unexpected))
            }
            "quorum" => Some(Self::Stamp(term, Acknowledgment::Impossible)),
            "replay" => Some(Self::Stamp(term, Acknowledgment::Replay)),
            "prepared" => Some(Self::PreparedStamp(term, words.next()?.parse().ok()?)),
            "endpoint" => Some(Self::Endpoint),
            "reverted" => Some(Self::Reverted),
            "closed" => Some(Self::Closed(term)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_survive_encoding() {
        for marker in [
            Marker::Stamp(Epoch(7), Acknowledgment::Possible),
            Marker::Stamp(Epoch(8), Acknowledgment::Impossible),
            Marker::Stamp(Epoch(8), Acknowledgment::Unexpected),
            Marker::Stamp(Epoch(9), Acknowledgment::Replay),
            Marker::PreparedStamp(Epoch(9), Lsn(1 << 33)),
            Marker::Endpoint,
            Marker::Reverted,
            Marker::Closed(Epoch(10)),
        ] {
            assert_eq!(Marker::decode(&marker.encode()), Some(marker));
        }
        assert_eq!(Marker::decode(b"I"), None);
    }
}
