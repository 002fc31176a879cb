//! Resolves the outcome of a COMMIT or an autocommit write whose server connection was lost: records the request while
//! it is in progress, and queries the nodes afterwards.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::replication_service::{OutcomeQuery, ReplicationService};
use synapsedb_core::ids::NodeId;
use synapsedb_core::outcome::{CommitStatus, Id};
use synapsedb_pg::sql::traits::Flags;

use super::marker_sql::{ENDPOINT_MARKER, GUARD, OUTCOME_MARKER, PROBE};
use crate::config::Consistency;
use crate::route::cluster::Cluster;
use crate::route::token::ReadState;
use crate::session::client::connection_loss::LostConnection;
use crate::session::statements::shared::{Statement, StatementInfo, Statements};
use crate::session::worker::Worker;

/// The response to a write is withheld until the commit, up to this many bytes.
const HELD_BYTES_MAX: usize = 16 * 1024;
/// How many allocations for pending commits a worker keeps for reuse.
const SPARE_MAX: usize = 64;
/// The initial and the maximum delay before a node is queried again.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// How long the other nodes may take to respond once the transaction's node has been given up.
const LAST_ASKED_FOR: Duration = Duration::from_millis(100);

/// The markers of a worker.
pub(crate) struct Markers {
    /// Differs for each run of the worker.
    life: u64,
    count: Cell<u64>,
    statement: OnceCell<Rc<Statement>>,
    endpoint_statement: OnceCell<Rc<Statement>>,
    guard_statement: OnceCell<Rc<Statement>>,
    probe_statement: OnceCell<Rc<Statement>>,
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
            // Two parameters, of types text and boolean.
            let types = b"\0\0\x02\0\0\0\x19\0\0\0\x10";
            let body = [OUTCOME_MARKER.as_bytes(), types].concat();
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
}

/// The messages of a client since its last Sync.
#[derive(Clone, Copy, Debug, Default)]
struct Batch {
    tags: [u8; 8],
    count: usize,
    executes: u32,
    /// The batch's first statement begins a transaction block.
    begins: bool,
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

    /// The responses to a batch that consists of one successful COMMIT, up to ReadyForQuery.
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
    id: Id,
    sent: Instant,
    kind: CommitKind,
    /// Whether the request is known to write, so that a missing marker proves that it did not commit.
    is_proof: bool,
    /// Whether all other requests in progress belong to the marker's transaction too.
    is_all: bool,
    /// The messages of its batch, once their Sync has been sent.
    batch: Option<Batch>,
    /// The part of the response that is withheld from the client.
    held: Vec<u8>,
    /// The number of response messages sent to the client; `None` if unknown.
    given: Option<usize>,
    /// The number of ReadyForQuery messages that precede this request's ReadyForQuery.
    ahead: usize,
}

impl PendingCommit {
    pub(crate) fn new(id: Id, kind: CommitKind, is_proof: bool, ahead: usize) -> Self {
        let (sent, held) = (Instant::now(), Vec::new());
        Self { id, sent, kind, is_proof, is_all: true, batch: None, held, given: Some(0), ahead }
    }

    /// Whether the client is still sending the messages of its batch.
    fn is_in_batch(&self) -> bool {
        match self.kind {
            CommitKind::CommitByQuery { .. } => false,
            CommitKind::Commit { .. } | CommitKind::Write => self.batch.is_none(),
        }
    }

    fn synced(&mut self, batch: Batch) {
        if self.is_in_batch() {
            self.batch = Some(batch);
        }
    }

    /// Whether the request was COMMIT AND CHAIN.
    pub(crate) fn chains(&self) -> bool {
        match self.kind {
            CommitKind::CommitByQuery { chains } | CommitKind::Commit { chains } => chains,
            CommitKind::Write => false,
        }
    }

    /// The rest of the response up to ReadyForQuery if the commit took effect, given the number of completed
    /// statements; `None` if the response is unknown.
    pub(crate) fn answer(self, completed: u32) -> Option<Vec<u8>> {
        if self.ahead > 0 {
            return None;
        }
        match self.kind {
            CommitKind::CommitByQuery { .. } => self.rest(&[COMMITTED]),
            CommitKind::Commit { .. } => self.rest(&self.batch?.committed()?),
            CommitKind::Write => {
                self.batch.filter(|batch| batch.executes == completed).map(|_| self.held)
            }
        }
    }

    /// The part of a response that has not been sent yet.
    fn rest(&self, answer: &[&[u8]]) -> Option<Vec<u8>> {
        answer.get(self.given?..).map(<[_]>::concat)
    }

    /// Records messages that were sent to the client.
    fn give(&mut self, messages: &[u8], whole: bool) {
        self.given = self.given.filter(|_| whole).map(|before| answers(before, messages));
    }
}

/// The state of a session's requests in progress that is needed if the server connection is lost.
#[derive(Debug, Default)]
pub(crate) struct RequestTracker {
    /// The session's messages since the last Sync.
    batch: Batch,
    /// The number of statements completed since the last ReadyForQuery.
    completed: u32,
    /// The requests in progress begin a transaction block and do not end it.
    opens: bool,
    /// The request with a marker whose response is outstanding.
    pending: Option<Box<PendingCommit>>,
}

impl RequestTracker {
    /// Records a forwarded message of the extended protocol; `of` is the first byte of its body.
    pub(crate) fn message(&mut self, tag: u8, of: Option<u8>) {
        self.batch.note(tag, of);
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
        if self.batch.executes == 0 {
            self.batch.begins |= traits.has(Flags::BEGIN);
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

    /// Whether anything was executed since the last Sync.
    pub(super) fn has_executed(&self) -> bool {
        self.batch.executes > 0
    }

    /// Records a forwarded Sync. If it is `alone`, nothing else is in progress and the transaction does not end.
    pub(crate) fn sync(&mut self, alone: bool) {
        let batch = std::mem::take(&mut self.batch);
        self.opens = batch.begins && alone;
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
                CommitKind::Commit { .. } => pending.batch.is_some_and(|it| it.executes == 1),
            };
            ends && pending.is_all && pending.ahead == 0 && !pending.chains()
        })
    }

    /// Records a request that was sent with a marker.
    pub(super) fn mark(&mut self, pending: Box<PendingCommit>) {
        self.pending = Some(pending);
    }

    /// A statement has been completed.
    pub(crate) fn complete(&mut self) {
        self.completed = self.completed.saturating_add(1);
    }

    /// The number of statements completed since the last ReadyForQuery.
    pub(crate) fn completed(&self) -> u32 {
        self.completed
    }

    /// Whether the requests in progress begin a transaction block and do not end it.
    pub(crate) fn opens(&self) -> bool {
        self.opens
    }

    /// After a connection loss, returns the request with a marker and the number of completed statements.
    pub(crate) fn lose(&mut self) -> (Option<Box<PendingCommit>>, u32) {
        self.batch = Batch::default();
        (self.pending.take(), std::mem::take(&mut self.completed))
    }

    /// Withholds output that responds to an uncommitted write, and returns whether it did. If it is `whole`, the output
    /// starts at a message boundary.
    pub(crate) fn keeps_back(&mut self, onward: &[u8], whole: bool, out: &mut Vec<u8>) -> bool {
        let Some(pending) = self.pending.as_deref_mut() else { return false };
        let room = pending.held.len() + onward.len() <= HELD_BYTES_MAX;
        if pending.kind == CommitKind::Write && room && pending.given == Some(0) {
            pending.held.extend_from_slice(onward);
            return true;
        }
        if pending.ahead == 0 && !onward.is_empty() {
            pending.give(onward, whole);
        }
        out.append(&mut pending.held);
        false
    }

    /// A ReadyForQuery has arrived.
    pub(crate) fn responded(&mut self, markers: &Markers, out: &mut Vec<u8>) {
        (self.completed, self.opens) = (0, false);
        if let Some(pending) = self.pending.as_deref_mut().filter(|pending| pending.ahead > 0) {
            pending.ahead -= 1;
        } else if let Some(pending) = self.pending.take() {
            out.extend_from_slice(&pending.held);
            markers.give_back(pending);
        }
    }

    /// Determines the outcome of the lost request, if it carried a marker.
    pub(crate) async fn resolve(
        &self,
        worker: &Worker,
        lost: &LostConnection,
        reading: &mut ReadState,
    ) -> CommitStatus {
        let cluster = Arc::clone(&worker.routes.cluster);
        let pending = self.pending.as_deref().filter(|pending| pending.is_all);
        let (Some(pending), Some(replication)) =
            (pending, &cluster.replication_of(&reading.database))
        else {
            return CommitStatus::Unknown;
        };
        let state = Arc::clone(&cluster.state.borrow());
        let Some(member) = state.members.get(&lost.node) else { return CommitStatus::Unknown };
        let (origin, incarnation, is_proof) = (lost.node, member.incarnation, pending.is_proof);
        let question =
            OutcomeQuery { id: pending.id, origin, incarnation, pid: lost.pid, age_ms: 0 };
        let ask = |node| ask(&**replication, node, question.clone(), pending.sent);
        let mut answers: FuturesUnordered<_> = state.active_nodes().map(ask).collect();
        let answer = tokio::select! {
            answer = answers.next() => answer.unwrap_or(CommitStatus::Unknown),
            () = tokio::time::sleep(Duration::from_millis(worker.config().resolve_wait_ms)) => {
                CommitStatus::Unknown
            }
            // Only the transaction's own node could prove an abort. The other nodes are queried a little longer.
            () = async {
                if !lost.hangs {
                    worker.routes.given_up(origin).await;
                }
                tokio::time::sleep(LAST_ASKED_FOR).await;
            } => CommitStatus::Unknown,
            () = cluster.draining.cancelled() => CommitStatus::Unknown,
        };
        drop(answers);
        match answer {
            CommitStatus::Aborted if !is_proof => CommitStatus::Unknown,
            CommitStatus::Committed(seen) => {
                // The session's next read must see this commit.
                if reading.consistency == Consistency::Session {
                    reading.token.advance(origin, seen.lsn);
                }
                answer
            }
            CommitStatus::Aborted | CommitStatus::Unknown => answer,
        }
    }
}

/// The number of responses to the current request, given the count `before`: the messages after the last ReadyForQuery,
/// excluding notices, parameters and notifications.
fn answers(before: usize, mut messages: &[u8]) -> usize {
    let mut given = before;
    while let Some(&[tag, a, b, c, d]) = messages.first_chunk() {
        given = match tag {
            b'Z' => 0,
            b'N' | b'S' | b'A' => given,
            _ => given + 1,
        };
        let whole = 1 + u32::from_be_bytes([a, b, c, d]) as usize;
        messages = messages.get(whole..).unwrap_or_default();
    }
    given
}

/// Polls a node until it knows the outcome of a transaction whose marker was sent at this time.
async fn ask(
    replication: &dyn ReplicationService,
    node: NodeId,
    mut question: OutcomeQuery,
    sent: Instant,
) -> CommitStatus {
    let mut pause = PAUSE_MIN;
    loop {
        question.age_ms = sent.elapsed().as_millis() as u64;
        match replication.outcome(node, &question).await {
            Ok(known @ (CommitStatus::Committed(_) | CommitStatus::Aborted)) => return known,
            Ok(CommitStatus::Unknown) => {}
            Err(error) => tracing::debug!(%node, "could not query a commit outcome: {error}"),
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn batch(messages: &[(u8, u8)]) -> Batch {
        let mut batch = Batch::default();
        messages.iter().for_each(|(tag, of)| batch.note(*tag, Some(*of)));
        batch
    }

    fn pending(kind: CommitKind) -> PendingCommit {
        PendingCommit::new(Id::new(NodeId::new(1).unwrap(), 1, 1), kind, true, 0)
    }

    #[test]
    fn notices_do_not_count_as_responses() {
        let notice = [&b"N\0\0\0\x09SINFO"[..], b"S\0\0\0\x08a\0b\0"].concat();
        assert_eq!(answers(2, &notice), 2);
        let ready = [&notice[..], b"2\0\0\0\x04", b"Z\0\0\0\x05T", &notice].concat();
        assert_eq!(answers(2, &ready), 0);
        assert_eq!(answers(2, &[&ready[..], b"1\0\0\0\x04"].concat()), 1);
    }

    #[test]
    fn responses_already_sent_to_the_client_are_not_repeated() {
        let messages = [(b'P', 0), (b'B', 0), (b'E', 0)];
        let parts = [&b"1\0\0\0\x04"[..], b"2\0\0\0\x04", COMMITTED];
        for given in 0..=parts.len() {
            let mut commit = pending(CommitKind::Commit { chains: false });
            commit.synced(batch(&messages));
            commit.give(&parts[..given].concat(), true);
            assert_eq!(commit.answer(0), Some(parts[given..].concat()));
        }
        let mut too_much = pending(CommitKind::CommitByQuery { chains: false });
        too_much.give(&parts.concat(), true);
        assert_eq!(too_much.answer(0), None);
        let mut cut = pending(CommitKind::CommitByQuery { chains: false });
        cut.give(b"", false);
        assert_eq!(cut.answer(0), None);
    }

    #[test]
    fn the_synthesized_commit_response_matches_the_server_response() {
        let by_query = pending(CommitKind::CommitByQuery { chains: false });
        assert!(!by_query.is_in_batch());
        assert_eq!(by_query.answer(0).unwrap(), COMMITTED);
        let mut as_jdbc = pending(CommitKind::Commit { chains: false });
        assert!(as_jdbc.is_in_batch());
        as_jdbc.synced(batch(&[(b'P', 0), (b'B', 0), (b'D', b'P'), (b'E', 0)]));
        assert!(!as_jdbc.is_in_batch());
        let expected = [&b"1\0\0\0\x04"[..], b"2\0\0\0\x04", b"n\0\0\0\x04"].concat();
        assert_eq!(as_jdbc.answer(0).unwrap(), [&expected[..], COMMITTED].concat());
        let mut described = pending(CommitKind::Commit { chains: false });
        described.synced(batch(&[(b'D', b'S'), (b'B', 0), (b'E', 0), (b'C', b'S')]));
        let expected = [b"t\0\0\0\x06\0\0n\0\0\0\x04".as_slice(), b"2\0\0\0\x04", COMMITTED];
        assert_eq!(described.answer(0).unwrap(), [&expected.concat()[..], b"3\0\0\0\x04"].concat());
    }

    #[test]
    fn no_response_is_synthesized_if_part_of_it_is_unknown() {
        let two = [(b'B', 0), (b'E', 0), (b'B', 0), (b'E', 0)];
        let long = [(b'H', 0); 9];
        for messages in [&two[..], &two[..1], &long[..]] {
            let mut commit = pending(CommitKind::Commit { chains: false });
            commit.synced(batch(messages));
            assert_eq!(commit.answer(0), None, "{messages:?}");
        }
        assert_eq!(pending(CommitKind::Commit { chains: false }).answer(0), None, "no Sync yet");
        let behind =
            PendingCommit { ahead: 1, ..pending(CommitKind::CommitByQuery { chains: false }) };
        assert_eq!(behind.answer(0), None);
        for (completed, expected) in [(0, None), (1, None), (2, Some(b"x".to_vec()))] {
            let mut write = PendingCommit { held: b"x".to_vec(), ..pending(CommitKind::Write) };
            write.synced(batch(&two));
            assert_eq!(write.answer(completed), expected);
        }
    }
}
