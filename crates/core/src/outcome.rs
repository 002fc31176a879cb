//! Determines the outcome of an interrupted COMMIT: which facts prove that the transaction committed, and which prove
//! that it never will.
//!
//! A router adds a *commit marker* with a unique ID to a transaction that has written. Finding the marker in the WAL of
//! the transaction's node proves the commit. Only the agent of that node can prove an abort, by establishing these
//! facts in order ([`at_origin`]): the server session has ended, so it can write no more WAL; the WAL then ends at some
//! LSN; the WAL has been read up to that LSN; and it did not contain the marker. [`report`] has the rules for a commit
//! that waits for other members, and for a node that has been replaced.

pub mod report;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId};
use crate::lsn::Lsn;

/// The ID of a transaction, unique across all routers and their restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Id(u128);

impl Id {
    /// The width in bits of the transaction counter of one router run.
    const COUNT_BITS: u32 = 48;
    /// A bit that no node ID uses.
    const FORBIDS_REPLAY: u128 = 1 << 127;

    /// The ID of the transaction with this count. `life` is a random number that the router generates at startup.
    pub fn new(node: NodeId, life: u64, count: u64) -> Self {
        let count = count & ((1 << Self::COUNT_BITS) - 1);
        let life = u128::from(life) << Self::COUNT_BITS;
        Self(u128::from(node.get()) << 112 | life | u128::from(count))
    }

    /// The ID of a transaction that is discarded if it becomes an orphan, whatever its durability class. Its router can
    /// then report its failure while its node is unreachable.
    #[must_use]
    pub fn forbidding_replay(self) -> Self {
        Self(self.0 | Self::FORBIDS_REPLAY)
    }

    /// See [`Self::forbidding_replay`].
    pub fn forbids_replay(self) -> bool {
        self.0 & Self::FORBIDS_REPLAY != 0
    }

    /// The text form: 32 hexadecimal digits.
    pub fn digits(self) -> [u8; 32] {
        let (mut digits, mut rest) = ([0; 32], self.0);
        for digit in digits.iter_mut().rev() {
            *digit = b"0123456789abcdef"[(rest & 15) as usize];
            rest >>= 4;
        }
        digits
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A string that is not a valid [`Id`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid commit marker ID \"{0}\": expected 32 hexadecimal digits")]
pub struct InvalidId(String);

impl FromStr for Id {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let number = digits.then(|| u128::from_str_radix(text, 16).ok()).flatten();
        number.map(Self).ok_or_else(|| InvalidId(text.to_owned()))
    }
}

impl TryFrom<String> for Id {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

/// The durability that a commit had to wait for before it was acknowledged to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CommitDurability {
    /// At most the local disk.
    Local,
    /// Other members.
    Members,
}

impl CommitDurability {
    /// Derives the value from the transaction's `synchronous_commit`.
    pub fn of(synchronous_commit: &str) -> Self {
        match synchronous_commit {
            "off" | "local" => Self::Local,
            _ => Self::Members,
        }
    }
}

/// A transaction whose commit marker was read, which proves that it committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedCommit {
    /// The durability that the commit had to wait for.
    pub promise: CommitDurability,
    /// The transaction's commit LSN at its origin.
    pub lsn: Lsn,
    /// The commit also had to wait until other members had applied it.
    pub awaits_apply: bool,
    /// The term with which the transaction is stamped.
    pub term: Option<Epoch>,
}

/// The status of a transaction, as known to one agent or as finally determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    /// The transaction committed at this LSN of its origin.
    Committed(Lsn),
    /// The transaction did not commit, and never will.
    Aborted,
    /// The outcome cannot be determined yet.
    Unknown,
}

/// The facts that the agent of the transaction's node has established, in the order of the fields.
#[derive(Clone, Copy, Debug)]
pub struct OriginFacts {
    /// The session no longer exists on the server.
    pub session_gone: bool,
    /// The end of the WAL after that.
    pub wal_end: Lsn,
    /// The position up to which the WAL had been read after that.
    pub read: Lsn,
    /// The result of the index lookup after that.
    pub seen: Option<ObservedCommit>,
    /// Whether the index covers the whole period in which the transaction could have committed, with no evictions.
    pub index_covers: bool,
}

/// The status that the agent of the transaction's node may report.
pub fn at_origin(facts: &OriginFacts) -> CommitStatus {
    match facts.seen {
        Some(seen) => CommitStatus::Committed(seen.lsn),
        None if facts.session_gone && facts.read >= facts.wal_end && facts.index_covers => {
            CommitStatus::Aborted
        }
        None => CommitStatus::Unknown,
    }
}

/// The recently observed commits.
#[derive(Debug)]
pub struct Index {
    seen: BTreeMap<Id, ObservedCommit>,
    /// In order of observation, with the time of each.
    order: VecDeque<(u64, Id)>,
    count_max: usize,
    keep_ms: u64,
    /// Commits at or before this time may have been evicted.
    horizon_ms: u64,
}

impl Index {
    /// An index that covers nothing before `now_ms`. It keeps a limited number of entries, each for at least the given
    /// time if there is room. Times can come from any monotonic clock.
    pub fn new(count_max: usize, keep_ms: u64, now_ms: u64) -> Self {
        let (seen, order) = (BTreeMap::new(), VecDeque::new());
        Self { seen, order, count_max, keep_ms, horizon_ms: now_ms }
    }

    /// Declares that all commits between this time and the creation of the index have been recorded.
    pub fn filled_from(&mut self, since_ms: u64) {
        // Entries evicted in the meantime remain uncovered: there were more than the index can hold.
        if self.order.len() < self.count_max {
            self.horizon_ms = self.horizon_ms.min(since_ms);
        }
    }

    /// Records the marker of a committed transaction. A transaction that is read again keeps its first record.
    pub fn note(&mut self, id: Id, seen: ObservedCommit, now_ms: u64) {
        if let Entry::Vacant(entry) = self.seen.entry(id) {
            entry.insert(seen);
            self.order.push_back((now_ms, id));
        }
        while let Some(&(at_ms, oldest)) = self.order.front() {
            let old = at_ms.saturating_add(self.keep_ms) < now_ms;
            if !old && self.order.len() <= self.count_max {
                break;
            }
            self.order.pop_front();
            self.seen.remove(&oldest);
            self.horizon_ms = self.horizon_ms.max(at_ms);
        }
    }

    /// Whether a transaction was seen.
    pub fn get(&self, id: Id) -> Option<ObservedCommit> {
        self.seen.get(&id).copied()
    }

    /// Whether the index retains every observed transaction whose commit started after this time.
    pub fn covers(&self, since_ms: u64) -> bool {
        since_ms > self.horizon_ms
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether the index is empty.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

#[cfg(test)]
mod tests;
