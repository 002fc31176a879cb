//! Tracks the actions of the statements between two confirmations that affect their row locks. Performs no I/O.

use std::collections::BTreeSet;
use std::time::Instant;

use synapsedb_cluster::shard_service::Round;

/// How a locking clause handles a row that another transaction has locked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitPolicy {
    #[default]
    Wait,
    NoWait,
    SkipLocked,
}

/// The statements of one message.
#[derive(Default)]
pub(crate) struct Events {
    /// The number of statements other than transaction control and settings.
    pub(crate) commands: u32,
    /// A statement can run further statements.
    pub(crate) runs_code: bool,
    pub(crate) policy: WaitPolicy,
    /// A statement can lock more rows in later requests.
    pub(crate) has_cursor: bool,
    /// A statement is a DECLARE, or is bound to a portal that can be suspended.
    pub(crate) opens_portal: bool,
    /// A statement is a FETCH or a MOVE.
    pub(crate) fetches: bool,
    /// A statement has a locking clause, or calls code that has one.
    pub(crate) locks_rows: bool,
    /// The digest of the names in the first command.
    pub(crate) digest: Option<u64>,
    pub(crate) sets_savepoint: bool,
    /// A savepoint follows a command.
    pub(crate) sets_late_savepoint: bool,
    /// The statements roll back to a savepoint.
    pub(crate) rolls_back: bool,
    /// The statements can erase the setting by which the server counts the confirmations.
    pub(crate) may_reset_settings: bool,
    /// The statements end a transaction.
    pub(crate) ends: bool,
    /// No command follows that end.
    pub(crate) is_ending: bool,
}

/// The statements whose locks are confirmed together.
#[derive(Default)]
pub(super) struct Span {
    pub(super) is_due: bool,
    /// The arguments of `synapsedb.locked_tables()`.
    pub(super) claims: BTreeSet<String>,
    pub(super) commands: u32,
    /// The number of the transaction's recorded commands that precede the span.
    pub(super) first_command: usize,
    pub(super) runs_code: bool,
    pub(super) policy: WaitPolicy,
    pub(super) rolls_back: bool,
    pub(super) locks_rows: bool,
    pub(super) started: Option<Instant>,
    /// The rounds that preceded the transaction and the first command.
    pub(super) first_round: Option<Round>,
    pub(super) round: Option<Round>,
}

impl Span {
    pub(super) fn start(&mut self, first_round: &Option<Round>, round: &Option<Round>) {
        self.first_round = first_round.clone().or_else(|| round.clone());
        (self.round, self.started) = (round.clone(), Some(Instant::now()));
    }

    pub(super) fn add(&mut self, events: &Events) {
        self.commands = self.commands.saturating_add(events.commands);
        self.runs_code |= events.runs_code;
        self.rolls_back |= events.rolls_back;
        self.locks_rows |= events.locks_rows;
        self.policy = self.policy.max(events.policy);
    }
}
