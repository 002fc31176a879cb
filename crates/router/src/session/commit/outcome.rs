//! Tracks a session's requests in progress and their outcome marker, so that the router can complete their responses if
//! the server connection is lost.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_core::ids::Epoch;
use synapsedb_core::outcome::Id;
use synapsedb_core::unanswered::Requests;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::marker_sql::{
    ENDPOINT_MARKER, GUARD, HIDDEN_CHANGES, OUTCOME_MARKER, OUTCOME_MARKER_TYPES, PROBE,
};
use super::resolution::{Doubt, Resolution};
use crate::route::cluster::Cluster;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::statements::shared::{Statement, StatementInfo, Statements};
use crate::wire::messages::HEADER_BYTES;
use crate::wire::request::messages_of;

/// The response to a write is withheld until the commit, up to this many bytes.
const HELD_BYTES_MAX: usize = 16 * 1024;
/// How many allocations for pending commits a worker keeps for reuse.
const SPARE_MAX: usize = 64;

/// Selects one of a worker's prepared statements.
pub(super) type PreparedMarker = fn(&Markers, &Statements) -> Rc<Statement>;

/// The markers of a worker.
pub(crate) struct Markers {
    /// Differs for each run of the worker.
    life: u64,
    count: Cell<u64>,
    statement: OnceCell<Rc<Statement>>,
    endpoint_statement: OnceCell<Rc<Statement>>,
    guard_statement: OnceCell<Rc<Statement>>,
    probe_statement: OnceCell<Rc<Statement>>,
    report_statement: OnceCell<Rc<Statement>>,
    /// Whether outcome markers are written. Endpoint markers always are.
    pub(super) resolves: bool,
    /// Reusable allocations for pending commits.
    #[allow(clippy::vec_box, reason = "the boxes are what is used again")]
    spare: RefCell<Vec<Box<PendingCommit>>>,
    cluster: Arc<Cluster>,
}

impl Markers {
    pub(crate) fn new(cluster: &Arc<Cluster>, resolves: bool) -> Self {
        Self {
            life: rand::random(),
            count: Cell::new(0),
            statement: OnceCell::new(),
            endpoint_statement: OnceCell::new(),
            guard_statement: OnceCell::new(),
            probe_statement: OnceCell::new(),
            report_statement: OnceCell::new(),
            resolves,
            spare: RefCell::default(),
            cluster: Arc::clone(cluster),
        }
    }

    /// Whether markers are written in this database.
    pub(crate) fn may_mark(&self, database: &str) -> bool {
        self.rule(database, ReplicationService::may_write_markers)
    }

    pub(super) fn is_replicated(&self, database: &str) -> bool {
        self.rule(database, |_| true)
    }

    pub(super) fn is_scope_configured(&self, database: &str) -> bool {
        self.rule(database, ReplicationService::is_scope_configured)
    }

    pub(crate) fn commit_delay(&self, database: &str) -> Duration {
        self.rule(database, ReplicationService::commit_delay)
    }

    /// A property of a database, or its default if the database is not replicated.
    fn rule<T: Default>(
        &self,
        database: &str,
        rule: impl Fn(&(dyn ReplicationService + 'static)) -> T,
    ) -> T {
        let value = match self.cluster.is_main(database) {
            true => self.cluster.replication.as_deref().map(rule),
            false => self.cluster.additional(database).map(|additional| rule(&*additional)),
        };
        value.unwrap_or_default()
    }

    pub(crate) fn next(&self) -> Id {
        self.count.set(self.count.get() + 1);
        Id::new(self.cluster.own, self.life, self.count.get())
    }

    /// Stores a pending commit, reusing an allocation if possible.
    pub(super) fn keep(&self, pending: PendingCommit) -> Box<PendingCommit> {
        match self.spare.borrow_mut().pop() {
            Some(mut place) => {
                let held = std::mem::take(&mut place.held);
                *place = PendingCommit { held, ..pending };
                place
            }
            None => Box::new(pending),
        }
    }

    /// Returns an allocation for reuse.
    fn give_back(&self, mut place: Box<PendingCommit>) {
        let mut spare = self.spare.borrow_mut();
        if spare.len() < SPARE_MAX {
            place.held.clear();
            spare.push(place);
        }
    }

    /// The statement that writes a marker.
    pub(crate) fn statement(&self, statements: &Statements) -> Rc<Statement> {
        let made = self.statement.get_or_init(|| {
            let body = [OUTCOME_MARKER.as_bytes(), b"\0", OUTCOME_MARKER_TYPES].concat();
            statements.of_one(&body, StatementInfo::default())
        });
        Rc::clone(made)
    }

    /// The statement that writes the endpoint marker alone.
    pub(super) fn endpoint_statement(&self, statements: &Statements) -> Rc<Statement> {
        without_parameters(&self.endpoint_statement, ENDPOINT_MARKER, statements)
    }

    /// The statement that only checks the commit scope.
    pub(super) fn guard_statement(&self, statements: &Statements) -> Rc<Statement> {
        without_parameters(&self.guard_statement, GUARD, statements)
    }

    /// The statement that reads the commit scope.
    pub(super) fn probe_statement(&self, statements: &Statements) -> Rc<Statement> {
        without_parameters(&self.probe_statement, PROBE, statements)
    }

    /// The statement that reports hidden changes.
    pub(super) fn report_statement(&self, statements: &Statements) -> Rc<Statement> {
        without_parameters(&self.report_statement, HIDDEN_CHANGES, statements)
    }
}

fn without_parameters(
    cached: &OnceCell<Rc<Statement>>,
    sql: &str,
    statements: &Statements,
) -> Rc<Statement> {
    let create =
        || statements.of_one(&[sql.as_bytes(), &[0; 3]].concat(), StatementInfo::default());
    Rc::clone(cached.get_or_init(create))
}

/// The kind of request that carries an outcome marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitKind {
    /// COMMIT as a Query; AND CHAIN if it `chains`.
    CommitByQuery { chains: bool },
    /// COMMIT by Bind and Execute.
    Commit { chains: bool },
    /// Writes outside a transaction block, which the Sync commits.
    Write,
    /// A request in a hidden block (see `wrapper`).
    Wrapped,
}

/// The messages of a client since its last Sync.
#[derive(Clone, Copy, Debug, Default)]
struct Batch {
    /// The first messages after the last Execute that precedes the marker, and the number of all such messages.
    tags: [u8; 8],
    count: usize,
    executes: u32,
    /// A statement of the batch ends a transaction block.
    ends: bool,
}

impl Batch {
    /// Records a forwarded message; `of` is the first byte of its body.
    fn note(&mut self, tag: u8, of: Option<u8>) {
        if tag == b'E' {
            self.executes = self.executes.saturating_add(1);
        }
        if let Some(place) = self.tags.get_mut(self.count) {
            *place = if tag == b'D' && of == Some(b'S') { b'd' } else { tag };
        }
        self.count += 1;
    }

    /// The responses to the messages in `tags` if they are one successful COMMIT, up to ReadyForQuery.
    fn committed(&self) -> Option<Vec<&'static [u8]>> {
        let tags = self.tags.get(..self.count)?;
        let statements = |tag| tags.iter().filter(|one| **one == tag).count();
        if (statements(b'B'), statements(b'E')) != (1, 1) || statements(b'P') > 1 {
            return None;
        }
        let answers = tags.iter().flat_map(|tag| -> &[&'static [u8]] {
            match tag {
                b'P' => &[b"1\0\0\0\x04"],
                b'B' => &[b"2\0\0\0\x04"],
                b'C' => &[b"3\0\0\0\x04"],
                b'd' => &[b"t\0\0\0\x06\0\0", b"n\0\0\0\x04"],
                b'D' => &[b"n\0\0\0\x04"],
                b'E' => &[COMMITTED],
                _ => &[],
            }
        });
        Some(answers.copied().collect())
    }
}

const COMMITTED: &[u8] = b"C\0\0\0\x0bCOMMIT\0";

/// A request with an outcome marker whose response is outstanding.
#[derive(Debug)]
pub(crate) struct PendingCommit {
    pub(super) id: Id,
    pub(super) sent: Instant,
    /// The epoch of the write permit, if the ID forbids a replay.
    pub(super) sent_in: Result<Epoch, Doubt>,
    kind: CommitKind,
    /// Whether a missing marker proves that nothing was committed.
    pub(super) is_proof: bool,
    /// Whether all other messages of its batch belong to the marker's transaction too.
    pub(super) is_all: bool,
    /// The messages of its batch, once their Sync has been sent.
    batch: Option<Batch>,
    /// The part of the response that is withheld from the client.
    held: Vec<u8>,
    /// Whether the response to a write is still being withheld.
    pub(super) is_holding: bool,
    /// The number of ReadyForQuery messages that precede this request's ReadyForQuery.
    ahead: usize,
}

impl PendingCommit {
    /// A commit for which the client may be told that it failed while its node is unreachable has an epoch.
    pub(crate) fn new(
        id: Id,
        sent_in: Result<Epoch, Doubt>,
        kind: CommitKind,
        is_proof: bool,
        ahead: usize,
    ) -> Self {
        Self {
            id: if sent_in.is_ok() { id.forbidding_replay() } else { id },
            sent: Instant::now(),
            sent_in,
            kind,
            is_proof,
            is_all: true,
            batch: None,
            held: Vec::new(),
            is_holding: kind == CommitKind::Write,
            ahead,
        }
    }

    /// Whether the client is still sending the messages of its batch.
    fn is_in_batch(&self) -> bool {
        match self.kind {
            CommitKind::CommitByQuery { .. } | CommitKind::Wrapped => false,
            CommitKind::Commit { .. } | CommitKind::Write => self.batch.is_none(),
        }
    }

    fn synced(&mut self, batch: Batch) {
        if self.is_in_batch() {
            self.batch = Some(batch);
        }
    }

    /// Whether the request was COMMIT AND CHAIN.
    fn chains(&self) -> bool {
        match self.kind {
            CommitKind::CommitByQuery { chains } | CommitKind::Commit { chains } => chains,
            CommitKind::Write | CommitKind::Wrapped => false,
        }
    }

    /// The rest of the response up to ReadyForQuery if the commit took effect; `None` if it is unknown.
    fn rest(&mut self, progress: Progress, wrapped: Option<Vec<u8>>) -> Option<Vec<u8>> {
        if self.ahead > 0 || progress.has_failed || !self.is_all {
            return None;
        }
        let (responses, earlier) = match self.kind {
            CommitKind::CommitByQuery { .. } => (vec![COMMITTED], 0),
            CommitKind::Commit { .. } => (self.batch?.committed()?, self.batch?.executes - 1),
            CommitKind::Write => {
                let is_complete = self.batch?.executes == progress.completed;
                return is_complete.then(|| std::mem::take(&mut self.held));
            }
            CommitKind::Wrapped => return wrapped,
        };
        let completed = match progress.completed.checked_sub(earlier)? {
            0 => 0,
            _ => 1 + responses.iter().position(|response| *response == COMMITTED)?,
        };
        responses.get(completed + progress.following..).map(<[_]>::concat)
    }
}

/// The responses to the current request that have been passed on.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The number of completed statements.
    completed: u32,
    /// The number of responses after the last of them.
    following: usize,
    has_failed: bool,
}

/// The state of a session's requests in progress that is needed if the server connection is lost.
#[derive(Debug, Default)]
pub(crate) struct RequestTracker {
    pub(crate) sent: Requests,
    /// The last complete request consists of one statement.
    pub(crate) has_one_statement: bool,
    /// The session's messages since the last Sync.
    batch: Batch,
    progress: Progress,
    /// The request with a marker whose response is outstanding.
    pending: Option<Box<PendingCommit>>,
}

impl RequestTracker {
    /// Records a forwarded message of the extended protocol; `of` is the first byte of its body.
    pub(crate) fn message(&mut self, tag: u8, of: Option<u8>) {
        self.batch.note(tag, of);
        if tag == b'E' && !self.pending.as_deref().is_some_and(PendingCommit::is_in_batch) {
            self.batch.count = 0;
        }
    }

    /// Records a forwarded Query, which is separated from earlier messages that lack a Sync.
    pub(crate) fn query(&mut self) {
        self.batch = Batch::default();
    }

    /// Records a Bind of a statement with these traits. Returns whether its batch allows a marker: if two statements of
    /// a batch end transactions, the marker of one proves nothing about the other.
    pub(crate) fn bind(&mut self, traits: Flags) -> bool {
        if let Some(pending) = self.pending.as_deref_mut().filter(|one| one.is_in_batch()) {
            pending.is_all = false;
            return false;
        }
        let is_second = self.batch.ends;
        self.batch.ends |= traits.has(Flags::END);
        !is_second
    }

    /// Records an Execute of a named portal, which is not the portal with the marker.
    pub(super) fn execute_named(&mut self) {
        if let Some(pending) = self.pending.as_deref_mut().filter(|one| one.is_in_batch()) {
            pending.is_all = false;
        }
    }

    /// The number of Execute messages since the last Sync.
    pub(super) fn executes(&self) -> u32 {
        self.batch.executes
    }

    /// Records a forwarded Sync.
    pub(crate) fn sync(&mut self) {
        let batch = std::mem::take(&mut self.batch);
        if let Some(pending) = self.pending.as_deref_mut() {
            pending.synced(batch);
        }
    }

    /// Whether a request already has a marker.
    pub(super) fn is_marked(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether the request that was just sent has a marker, and ends its transaction without beginning another.
    pub(crate) fn ends_transaction(&self) -> bool {
        self.pending.as_deref().is_some_and(|pending| {
            let ends = match pending.kind {
                CommitKind::CommitByQuery { .. } | CommitKind::Write => true,
                // The end of the block may not have been sent.
                CommitKind::Wrapped => false,
                CommitKind::Commit { .. } => pending.batch.is_some_and(|it| it.executes == 1),
            };
            ends && pending.is_all && pending.ahead == 0 && !pending.chains()
        })
    }

    /// Records a request that was sent with a marker.
    pub(super) fn mark(&mut self, pending: Box<PendingCommit>) {
        self.sent.note_marker();
        self.pending = Some(pending);
    }

    /// Records a message of the server that is not hidden from the client.
    #[inline]
    pub(crate) fn note_response(&mut self, tag: u8) {
        let progress = &mut self.progress;
        match tag {
            // CommandComplete, PortalSuspended and EmptyQueryResponse
            b'C' | b's' | b'I' => {
                (progress.completed, progress.following) =
                    (progress.completed.saturating_add(1), 0);
            }
            backend::ERROR_RESPONSE => progress.has_failed = true,
            backend::READY_FOR_QUERY
            | backend::NOTICE_RESPONSE
            | backend::PARAMETER_STATUS
            | backend::NOTIFICATION_RESPONSE => {}
            _ => progress.following += 1,
        }
    }

    /// The number of statements completed since the last ReadyForQuery.
    pub(crate) fn completed(&self) -> u32 {
        self.progress.completed
    }

    /// Whether a statement before the marker of an extended-protocol batch has not completed.
    pub(crate) fn lacks_results(&self) -> bool {
        self.pending.as_deref().is_some_and(|pending| {
            let commits = u32::from(pending.kind != CommitKind::Write);
            pending.batch.is_some_and(|batch| self.progress.completed + commits < batch.executes)
        })
    }

    /// The query for the outcome of the marker, if that outcome decides a request.
    pub(crate) fn resolution(
        &self,
        context: &SessionContext,
        server: &Connection,
    ) -> Result<Resolution, Doubt> {
        let pending = self.pending.as_deref().ok_or(Doubt::NoMarker)?;
        if !self.sent.is_resolvable() {
            return Err(Doubt::SeveralCommits);
        }
        Resolution::new(context, server, pending)
    }

    /// The rest of the response to the oldest request up to ReadyForQuery, given that the marker has committed.
    /// `wrapped` is the withheld end of the response to a Query in a hidden block.
    pub(crate) fn take_committed_response(&mut self, wrapped: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let pending = self.pending.as_deref_mut().filter(|_| self.sent.is_first_resolvable())?;
        pending.rest(self.progress, wrapped)
    }

    /// The withheld responses up to the last ParseComplete. They must precede an error, because the statements exist.
    pub(crate) fn held_preparations(&self) -> &[u8] {
        let held = self.pending.as_deref().map_or(&[][..], |pending| &pending.held);
        let (mut at, mut end) = (0, 0);
        for (tag, body) in messages_of(held) {
            at += HEADER_BYTES + body.len();
            if tag == backend::PARSE_COMPLETE {
                end = at;
            }
        }
        &held[..end]
    }

    /// Withholds output that responds to an uncommitted write, and returns whether it did.
    pub(crate) fn keeps_back(&mut self, onward: &[u8], out: &mut Vec<u8>) -> bool {
        let Some(pending) = self.pending.as_deref_mut() else { return false };
        pending.is_holding &= pending.held.len() + onward.len() <= HELD_BYTES_MAX;
        match pending.is_holding {
            true => pending.held.extend_from_slice(onward),
            false => out.append(&mut pending.held),
        }
        pending.is_holding
    }

    /// A ReadyForQuery has arrived, and `outstanding` more are due.
    pub(crate) fn responded(&mut self, markers: &Markers, outstanding: usize, out: &mut Vec<u8>) {
        self.progress = Progress::default();
        self.sent.responded(outstanding);
        if let Some(pending) = self.pending.as_deref_mut().filter(|pending| pending.ahead > 0) {
            pending.ahead -= 1;
        } else if let Some(pending) = self.pending.take() {
            out.extend_from_slice(&pending.held);
            markers.give_back(pending);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::NodeId;

    use super::*;

    const COMMIT: CommitKind = CommitKind::Commit { chains: false };
    const PARSED: &[u8] = b"1\0\0\0\x04";
    const BOUND: &[u8] = b"2\0\0\0\x04";
    const NO_DATA: &[u8] = b"n\0\0\0\x04";

    /// The rest of the response to a request whose marker stands at `*`, after the client has received `responses`.
    /// A lowercase `d` describes a statement.
    fn rest(kind: CommitKind, messages: &str, responses: &str) -> Option<Vec<u8>> {
        let mut tracker = RequestTracker::default();
        for tag in messages.bytes() {
            match tag {
                b'*' => {
                    let id = Id::new(NodeId::new(1).unwrap(), 1, 1);
                    tracker.mark(Box::new(PendingCommit::new(id, Ok(Epoch(1)), kind, true, 0)));
                    tracker.sent.note_commit();
                }
                b'S' => tracker.sync(),
                b'd' => tracker.message(b'D', Some(b'S')),
                tag => tracker.message(tag, None),
            }
        }
        responses.bytes().for_each(|tag| tracker.note_response(tag));
        tracker.take_committed_response(None)
    }

    #[test]
    fn responses_already_sent_to_the_client_are_not_repeated() {
        let parts = [PARSED, BOUND, NO_DATA, COMMITTED];
        for given in 0..=parts.len() {
            let expected = Some(parts[given..].concat());
            assert_eq!(rest(COMMIT, "P*BDES", &"12nC"[..given]), expected);
            let responses = format!("12CN12TDDCS{}", &"12nC"[..given]);
            assert_eq!(rest(COMMIT, "PBEPBDEP*BDES", &responses), expected);
        }
        let by_query = CommitKind::CommitByQuery { chains: false };
        assert_eq!(rest(by_query, "*", "N").unwrap(), COMMITTED);
        assert_eq!(rest(by_query, "*", "C").unwrap(), b"");
    }

    #[test]
    fn a_described_and_closed_commit_has_all_its_responses() {
        let expected = [b"t\0\0\0\x06\0\0".as_slice(), NO_DATA, BOUND, COMMITTED, b"3\0\0\0\x04"];
        assert_eq!(rest(COMMIT, "d*BECS", "").unwrap(), expected.concat());
    }

    #[test]
    fn no_response_is_synthesized_if_part_of_it_is_unknown() {
        for (messages, responses) in
            [("BE*BES", "2"), ("*BS", ""), ("HHHHHHHH*BES", ""), ("*BE", ""), ("*BES", "2E")]
        {
            assert_eq!(rest(COMMIT, messages, responses), None, "{messages}");
        }
        for (responses, is_known) in [("", false), ("2C2", false), ("2C2C", true)] {
            assert_eq!(rest(CommitKind::Write, "BEBE*S", responses).is_some(), is_known);
        }
    }
}
