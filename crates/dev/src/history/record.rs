//! The recorded history: what each client sent and was told, and the lists that the nodes have at the end.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Identifies a list.
pub(super) type Key = u32;
/// An element of a list. No number is appended twice.
pub(super) type Number = u32;

/// The time since the Unix epoch. All clients and servers run on this machine, and share its clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Time(pub(super) Duration);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

/// What the responses mean to an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed,
    /// The client rolled back, never sent its commit, or received an error other than 08007.
    Failed,
    /// The commit failed with 08007.
    Unknown,
    /// The commit had no response.
    Disconnected,
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Append(Append),
    Read(Read),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Append {
    pub(super) key: Key,
    pub(super) number: Number,
    /// Whether the client then rolled back to an earlier savepoint.
    pub(super) is_undone: bool,
}

/// A read whose result reached the application, even if its transaction failed later.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) key: Key,
    pub(super) numbers: Vec<Number>,
    /// No later than the read's snapshot.
    pub(super) started_at: Time,
    /// The node that ran the read, if the endpoint runs reads only on the primary.
    pub(super) primary: Option<u16>,
}

#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) isolation: Isolation,
    pub(super) started_at: Time,
    pub(super) ended_at: Time,
    pub(super) operations: Vec<Operation>,
    pub(super) outcome: Outcome,
    /// The client, its requests and their responses, for reports.
    pub(super) transcript: String,
}

/// A number in a final list, with the node that ran its append, and the time of that append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Element {
    pub(super) number: Number,
    pub(super) node: u16,
    pub(super) appended_at: Time,
}

/// The lists of one node after all clients and faults have ended.
#[derive(Clone, Debug)]
pub(super) struct FinalLists {
    pub(super) node: u16,
    pub(super) lists: BTreeMap<Key, Vec<Element>>,
}

impl Time {
    /// Never decreases, even if the clock is set back.
    pub(super) fn now() -> Self {
        static ORIGIN: LazyLock<(Duration, Instant)> =
            LazyLock::new(|| (UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now()));
        Self(ORIGIN.0 + ORIGIN.1.elapsed())
    }
}

/// The time of day in UTC, as in the logs.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, ms) = (self.0.as_secs(), self.0.subsec_millis());
        write!(f, "{:02}:{:02}:{:02}.{ms:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
    }
}

impl Isolation {
    pub(super) const ALL: [Self; 3] =
        [Self::ReadCommitted, Self::RepeatableRead, Self::Serializable];

    pub(super) fn sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "read committed",
            Self::RepeatableRead => "repeatable read",
            Self::Serializable => "serializable",
        }
    }
}

impl Outcome {
    pub(super) fn is_definite(self) -> bool {
        matches!(self, Self::Committed | Self::Failed)
    }
}

impl Transaction {
    pub(super) fn appends(&self) -> impl Iterator<Item = &Append> {
        self.operations.iter().filter_map(|operation| match operation {
            Operation::Append(append) => Some(append),
            Operation::Read(_) => None,
        })
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { started_at, ended_at, outcome, isolation, transcript, .. } = self;
        write!(f, "{started_at} to {ended_at} {outcome:?}, {}, {transcript}", isolation.sql())
    }
}

impl FinalLists {
    pub(super) fn list(&self, key: Key) -> &[Element] {
        self.lists.get(&key).map_or(&[], Vec::as_slice)
    }
}
