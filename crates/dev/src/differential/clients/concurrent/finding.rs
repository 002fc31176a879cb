//! The ways in which a history can be wrong, and their evidence.

use std::fmt;

use super::schedule::Schedule;

/// The kind of anomaly. Shrinking preserves it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    /// A statement ended although a plain server makes it wait for a lock.
    MissingWait,
    /// A statement checked a constraint without waiting for another node's transaction. The committed transactions
    /// have an outcome of a plain server, so this is counted, but is not a failure.
    EarlyCheck,
    /// A statement returned rows or a row count that a plain server cannot return.
    WrongResult,
    /// A statement ended with an SQLSTATE that a plain server cannot return.
    WrongSqlstate {
        /// The SQLSTATE of the plain server.
        expected: String,
        /// The SQLSTATE in the history.
        actual: String,
    },
    /// `SERIALIZABLE` transactions committed without an equivalent serial order.
    NotSerializable,
    /// A statement with `SKIP LOCKED` waited for a lock.
    SkipLockedWaits,
    /// A retried transaction finished only after the conflicting writes had stopped.
    Starvation,
    /// A retried transaction did not finish even when it ran alone.
    EndlessRetries,
    /// A connection was lost, or a request timed out.
    NoResponse,
    /// The search for a witness reached its limit.
    Undecided,
}

pub(super) struct Finding {
    pub(super) anomaly: Anomaly,
    pub(super) detail: String,
}

/// A schedule with a finding. Its text form can be replayed.
pub(super) struct Example {
    pub(super) schedule: Schedule,
    pub(super) finding: Finding,
    pub(super) history: String,
}

impl fmt::Display for Anomaly {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::MissingWait => "missing wait",
            Self::EarlyCheck => "early check",
            Self::WrongResult => "wrong result",
            Self::WrongSqlstate { expected, actual } => {
                return write!(output, "{actual} instead of {expected}");
            }
            Self::NotSerializable => "not serializable",
            Self::SkipLockedWaits => "skip locked waits",
            Self::Starvation => "starvation",
            Self::EndlessRetries => "endless retries",
            Self::NoResponse => "no response",
            Self::Undecided => "undecided",
        };
        output.write_str(name)
    }
}

impl fmt::Display for Example {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Finding { anomaly, detail } = &self.finding;
        writeln!(output, "-- {anomaly}: {}", detail.replace('\n', "\n--   "))?;
        writeln!(output, "{}-- History:", self.schedule)?;
        self.history.lines().try_for_each(|line| writeln!(output, "--   {line}"))
    }
}
