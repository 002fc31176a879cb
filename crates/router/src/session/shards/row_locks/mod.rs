//! Has the owners of a transaction's rows lock them before the client learns that a request has ended (decision 090).
//!
//! The transaction's own server lists the rows of other owners that it has locked or written. `confirmation` takes that
//! list, and `ledger` decides where each lock is needed. The owner reports a conflict if the statement has missed a
//! transaction. The session's next attempt then takes the same locks before it runs that statement, and only waits.

mod confirmation;
mod ledger;
mod span;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use synapsedb_cluster::lock_service::{LockSessions, RemoteLocks, RowRange};
use synapsedb_cluster::shard_service::Round;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;

use crate::wire::messages::{HEADER_BYTES, error_field};
use ledger::Ledger;
pub(super) use ledger::{FOR_NO_KEY_UPDATE, FOR_UPDATE};
use span::Span;
pub(super) use span::{Events, WaitPolicy};
pub(super) use wait::blocks_agent;

/// How long the rows of a failed attempt are remembered.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most commands that are compared with those of a failed attempt.
const COMMANDS_MAX: usize = 32;
/// The most ranges of one transaction.
const RANGES_MAX: usize = 1000;

/// A session's row locks on other nodes.
#[derive(Default)]
pub(crate) struct RowLocks {
    transaction: Transaction,
    /// The statements since the last confirmation.
    span: Span,
    retry: Option<Retry>,
    /// Completes when the locks of the previous transaction are free.
    release: Option<BoxFuture<'static, ()>>,
    ready: ReadyState,
}

#[derive(Default)]
struct Transaction {
    node: Option<NodeId>,
    /// The number of directly preceding attempts that have failed.
    failures: u32,
    has_failed: bool,
    /// The transaction failed before it knew all its rows.
    is_incomplete: bool,
    /// The rows that the transaction's statements can change. They are collected only after an incomplete attempt.
    ranges: Option<BTreeSet<RowRange>>,
    first_round: Option<Round>,
    last_round: Option<Round>,
    sessions: Option<Sessions>,
    /// The number of `commands` that ran before the transaction needed locks on other nodes.
    first_use: Option<usize>,
    /// The next request is the one at which a failed attempt first needed locks on other nodes.
    is_retry: bool,
    /// A statement of the transaction depends on the lock sessions.
    uses_sessions: bool,
    ledger: Ledger,
    /// The number of confirmations.
    batch: u32,
    /// Rises with each savepoint, and with each rollback to one.
    savepoints: u32,
    /// The lock sessions cannot follow the transaction's savepoints, and keep their locks until the transaction ends.
    retains_locks: bool,
    /// The last statement ends the transaction.
    is_ending: bool,
    /// The arguments of `synapsedb.locked_tables()` for the rows that cursors, portals or deferred triggers can lock
    /// later.
    later_claims: BTreeSet<String>,
    /// Like `later_claims`, for the unnamed portal.
    portal_claims: BTreeSet<String>,
    /// The policy of the last cursor or portal with a locking clause.
    portal_policy: WaitPolicy,
    /// A Bind has been recorded, and its Execute has not.
    has_bind: bool,
    /// The digests of the transaction's first commands, and those of the attempt that it seems to repeat.
    commands: Vec<u64>,
    repeated: Vec<u64>,
    /// The ErrorResponse with which the transaction's commit fails.
    failure: Option<Bytes>,
}

/// The lock sessions of a transaction.
struct Sessions {
    remote: Box<dyn RemoteLocks>,
    /// The transaction's ID on its node, once that is known.
    xid: Option<String>,
    shard_version: u64,
    /// For each node, [`Transaction::savepoints`] at its last request, and the batches that start with a savepoint.
    savepoints: BTreeMap<NodeId, (u32, Vec<u32>)>,
}

/// The state that a failed attempt passes to the next attempt.
struct Retry {
    first_use: usize,
    node: NodeId,
    failures: u32,
    ledger: Ledger,
    ranges: Option<BTreeSet<RowRange>>,
    commands: Vec<u64>,
    since: Instant,
}

/// The state of a ReadyForQuery that waits in the server's input.
#[derive(Default, PartialEq, Eq)]
enum ReadyState {
    #[default]
    Absent,
    AwaitsLocks,
    Released,
}

impl RowLocks {
    /// Records the statements of a Query or Bind, and the rows that they lock explicitly.
    pub(super) fn note_execution(
        &mut self,
        events: &Events,
        claims: BTreeSet<String>,
        is_bind: bool,
    ) {
        let transaction = &mut self.transaction;
        transaction.savepoints += u32::from(events.sets_savepoint || events.rolls_back);
        transaction.retains_locks |= events.may_reset_settings
            || events.sets_late_savepoint
            || events.sets_savepoint && self.span.commands > 0;
        if events.commands > 0 && self.span.started.is_none() {
            self.span.start(&transaction.first_round, &transaction.last_round);
            self.span.first_command = transaction.commands.len();
        }
        self.span.add(events);
        if events.ends {
            transaction.first_round = transaction.last_round.clone().filter(|_| !events.is_ending);
        }
        let continues = (events.ends || transaction.is_ending) && events.commands > 0;
        transaction.is_ending = events.is_ending || transaction.is_ending && events.commands == 0;
        self.span.is_due |= transaction.sessions.is_some()
            && (events.rolls_back || continues && !transaction.is_ending);
        if events.has_cursor {
            transaction.later_claims.extend(claims.iter().cloned());
        }
        if events.opens_portal && events.locks_rows {
            transaction.portal_policy = events.policy;
        }
        self.span.is_due |= !claims.is_empty();
        self.span.claims.extend(claims.iter().cloned());
        (transaction.portal_claims, transaction.has_bind) = (claims, is_bind);
        if events.fetches {
            self.continue_portal();
        }
        events.digest.into_iter().for_each(|digest| self.compare_with_failed_attempt(digest));
    }

    /// Without a Bind, an Execute continues a suspended portal.
    pub(super) fn note_execute(&mut self) {
        if !std::mem::take(&mut self.transaction.has_bind) {
            self.continue_portal();
        }
    }

    fn continue_portal(&mut self) {
        self.span.policy = self.span.policy.max(self.transaction.portal_policy);
        self.search_again();
    }

    /// Schedules another confirmation, because a cursor, a portal or a deferred trigger continues an earlier statement.
    fn search_again(&mut self) {
        let Transaction { later_claims, portal_claims, first_round, last_round, .. } =
            &self.transaction;
        if !later_claims.is_empty() || !portal_claims.is_empty() {
            if self.span.started.is_none() {
                self.span.start(first_round, last_round);
            }
            self.span.claims.extend(later_claims.iter().chain(portal_claims).cloned());
            (self.span.is_due, self.span.locks_rows) = (true, true);
        }
    }

    /// Deferred triggers are about to run.
    pub(super) fn note_deferred_triggers(&mut self) {
        self.transaction.portal_claims.clear();
        self.search_again();
        if self.span.started.is_none() {
            self.span.start(&self.transaction.first_round, &self.transaction.last_round);
        }
        self.span.runs_code = true;
    }

    /// Releases the locks that were taken in advance if the transaction turns out not to repeat the failed attempt.
    fn compare_with_failed_attempt(&mut self, digest: u64) {
        let transaction = &mut self.transaction;
        let expected = transaction.repeated.get(transaction.commands.len());
        if expected.is_some_and(|expected| *expected != digest) && !transaction.uses_sessions {
            (transaction.sessions, transaction.ledger, transaction.ranges) = Default::default();
            (transaction.failures, transaction.repeated, transaction.first_use) =
                Default::default();
        }
        if transaction.commands.len() < COMMANDS_MAX {
            transaction.commands.push(digest);
        }
    }

    /// The server has reported that it has listed a row.
    pub(crate) fn note_request(&mut self) {
        self.span.is_due = true;
    }

    pub(super) fn note_round(&mut self, round: Round) {
        self.transaction.first_round.get_or_insert_with(|| round.clone());
        self.transaction.last_round = Some(round);
    }

    /// Takes the digest of a request's first command. Returns whether the transaction has repeated a failed attempt on
    /// this node up to the point at which it must take that attempt's locks.
    pub(super) fn is_retry(&mut self, digest: Option<u64>, node: NodeId) -> bool {
        let transaction = &mut self.transaction;
        transaction.node = Some(node);
        self.retry.take_if(|retry| {
            retry.since.elapsed() > RETRY_TIMEOUT && transaction.commands.is_empty()
        });
        transaction.is_retry = self.retry.as_ref().is_some_and(|retry| {
            let rest = retry.commands.strip_prefix(&transaction.commands[..]).unwrap_or_default();
            (retry.node, retry.first_use) == (node, transaction.commands.len())
                && digest.is_some_and(|digest| rest.first().is_none_or(|next| *next == digest))
                && (!rest.is_empty() || transaction.commands.len() == COMMANDS_MAX)
                && transaction.sessions.is_none()
        });
        transaction.is_retry
    }

    /// A statement has ended before it listed its rows: it has met an outdated copy, or its connection is lost.
    /// An agent ends the connection if the statement keeps an owner's commit from being applied.
    pub(crate) fn note_interruption(&mut self) {
        self.transaction.has_failed = true;
        self.transaction.is_incomplete |= self.span.commands > 0;
        self.transaction.first_use.get_or_insert(self.span.first_command);
    }

    /// The number of directly preceding attempts that have failed.
    pub(super) fn failures(&self) -> u32 {
        self.transaction.failures
    }

    /// Whether [`Self::note_range`] should be called for the transaction's statements.
    pub(super) fn collects_ranges(&self) -> bool {
        self.transaction.ranges.as_ref().is_some_and(|ranges| ranges.len() < RANGES_MAX)
    }

    pub(super) fn note_range(&mut self, range: RowRange) {
        self.transaction.ranges.get_or_insert_default().insert(range);
    }

    /// The transaction has started again on another node.
    pub(super) fn note_move(&mut self) {
        let Transaction { commands, savepoints, retains_locks, .. } =
            std::mem::take(&mut self.transaction);
        self.transaction =
            Transaction { commands, savepoints, retains_locks, ..Default::default() };
    }

    /// Whether a confirmation must precede the next ReadyForQuery.
    pub(crate) fn is_due(&self) -> bool {
        self.span.is_due
    }

    /// Whether a confirmation must precede the commit.
    pub(crate) fn precedes_commit(&self) -> bool {
        let sessions = self.transaction.sessions.as_ref();
        self.span.is_due || sessions.is_some_and(|sessions| sessions.remote.lost_node().is_some())
    }

    /// Whether other nodes hold or need locks, so that the commit must be intercepted.
    pub(super) fn has_any(&self) -> bool {
        self.transaction.sessions.is_some() || self.span.locks_rows
    }

    /// Whether [`Self::take_vote_check`] returns a statement.
    pub(super) fn needs_votes(&self) -> bool {
        self.transaction.ledger.votes != 0 || self.transaction.ledger.locks_copies
    }

    /// The statement that makes the owners of the locked rows vote.
    pub(super) fn take_vote_check(&mut self) -> Option<String> {
        let votes = std::mem::take(&mut self.transaction.ledger.votes);
        let bits: String = format!("{votes:066b}").chars().rev().collect();
        let locks_copies = std::mem::take(&mut self.transaction.ledger.locks_copies);
        (votes != 0 || locks_copies).then(|| {
            format!(
                "select synapsedb.require_lock_votes({}, {locks_copies})",
                quote::literal(&bits)
            )
        })
    }

    /// The lock sessions and shard map version for the coordinator, or the error with which the commit fails.
    pub(crate) fn for_commit(&self) -> Result<Option<(LockSessions, u64)>, Bytes> {
        let Transaction { sessions, failure, .. } = &self.transaction;
        let sessions = sessions.as_ref().map(|it| (it.remote.sessions(), it.shard_version));
        failure.clone().map_or(Ok(sessions), Err)
    }

    /// Makes the ReadyForQuery at the start of the server's input wait for a confirmation.
    pub(crate) fn withhold_ready(&mut self) {
        self.ready = ReadyState::AwaitsLocks;
    }

    pub(crate) fn withholds_ready(&self) -> bool {
        self.ready == ReadyState::AwaitsLocks
    }

    /// Whether a confirmation has just put messages into the server's input.
    pub(crate) fn resumes_input(&mut self) -> bool {
        let resumes = self.ready == ReadyState::Released;
        if resumes {
            self.ready = ReadyState::Absent;
        }
        resumes
    }

    /// The server has responded to all requests, and reports this status.
    pub(super) fn responded(&mut self, status: u8) {
        let is_over = status == b'E' && self.transaction.savepoints == 0;
        if is_over || status == b'T' && self.transaction.is_ending && !self.span.is_due {
            self.end_transaction();
        } else if status == b'T' && !self.span.is_due {
            self.span = Span::default();
        }
    }

    /// Releases the locks.
    pub(crate) fn end_transaction(&mut self) {
        (self.span, self.ready) = Default::default();
        let Transaction {
            first_use,
            node,
            failures,
            has_failed,
            is_incomplete,
            ranges,
            sessions,
            ledger,
            commands,
            ..
        } = std::mem::take(&mut self.transaction);
        self.release = sessions.map(|sessions| sessions.remote.release()).or(self.release.take());
        if let Some((first_use, node)) = first_use.zip(node).filter(|_| has_failed) {
            let ranges = ranges.or_else(|| (is_incomplete || ledger.is_full()).then(BTreeSet::new));
            let (failures, since) = (failures + 1, Instant::now());
            self.retry = Some(Retry { first_use, node, failures, ledger, ranges, commands, since });
        }
    }

    /// A global commit has ended, with this ErrorResponse if it has failed.
    pub(crate) fn note_global_end(&mut self, error: Option<&Bytes>) {
        let sqlstate = error.and_then(|error| error_field(error.get(HEADER_BYTES..)?, b'C'));
        self.transaction.has_failed = self.transaction.sessions.is_some()
            && sqlstate.is_some_and(|code| code.starts_with("40"));
        self.end_transaction();
        // The votes have taken over the locks that the client could notice.
        self.release.take_if(|_| error.is_none());
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.release.is_some()
    }

    pub(crate) async fn await_release(&mut self) {
        if let Some(release) = self.release.take() {
            release.await;
        }
    }
}
