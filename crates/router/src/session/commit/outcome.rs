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

/// The answer to a write is kept back up to this size until it has committed, in bytes.
const HELD_BYTES_MAX: usize = 16 * 1024;
/// Places for what is under way that a worker keeps for the next ones.
const SPARE_MAX: usize = 64;
/// The first and the longest pause before a node is asked again.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// How long the others may take to answer when the node of a transaction is given up.
const LAST_ASKED_FOR: Duration = Duration::from_millis(100);

/// The markers of a worker.
pub(crate) struct Markers {
    /// Another one in each life of the worker.
    life: u64,
    count: Cell<u64>,
    statement: OnceCell<Rc<Statement>>,
    endpoint_statement: OnceCell<Rc<Statement>>,
    guard_statement: OnceCell<Rc<Statement>>,
    probe_statement: OnceCell<Rc<Statement>>,
    /// Whether outcome markers are written. Endpoint markers always are.
    pub(super) resolves: bool,
    /// Room for what is under way.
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

    /// Gives it a place, a used one if there is any.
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

    /// Takes a place back.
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
    /// Its first statement begins a transaction block.
    begins: bool,
    /// A statement of it ends a transaction block.
    ends: bool,
}

impl Batch {
    /// A message passes; `of` is the first byte of its body.
    fn note(&mut self, tag: u8, of: Option<u8>) {
        if tag == b'E' {
            self.executes = self.executes.saturating_add(1);
        }
        if let Some(place) = self.tags.get_mut(self.count) {
            *place = if tag == b'D' && of == Some(b'S') { b'd' } else { tag };
        }
        self.count += 1;
    }

    /// The messages that answer a batch of one statement, a COMMIT that has succeeded, up to ReadyForQuery.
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
    /// Whether it is known to write: then it was not committed if its marker is nowhere.
    is_proof: bool,
    /// Whether all that is under way with it is in the transaction of the marker.
    is_all: bool,
    /// The messages that it was sent with, once their Sync was.
    batch: Option<Batch>,
    /// What of the answer the client has not been given.
    held: Vec<u8>,
    /// So many messages of the answer were given to the client; nothing if that is not known.
    given: Option<usize>,
    /// So many ReadyForQuery are due before its own.
    ahead: usize,
}

impl PendingCommit {
    pub(crate) fn new(id: Id, kind: CommitKind, is_proof: bool, ahead: usize) -> Self {
        let (sent, held) = (Instant::now(), Vec::new());
        Self { id, sent, kind, is_proof, is_all: true, batch: None, held, given: Some(0), ahead }
    }

    /// Whether the client goes on with the messages that it was sent with.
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

    /// Whether it was COMMIT AND CHAIN.
    pub(crate) fn chains(&self) -> bool {
        match self.kind {
            CommitKind::CommitByQuery { chains } | CommitKind::Commit { chains } => chains,
            CommitKind::Write => false,
        }
    }

    /// The rest of the answer, up to ReadyForQuery, when it has taken effect; nothing if that is not known. Of its
    /// statements so many were answered.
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

    /// What of an answer was not given yet.
    fn rest(&self, answer: &[&[u8]]) -> Option<Vec<u8>> {
        answer.get(self.given?..).map(<[_]>::concat)
    }

    /// Messages were given to the client.
    fn give(&mut self, messages: &[u8], whole: bool) {
        self.given = self.given.filter(|_| whole).map(|before| answers(before, messages));
    }
}

/// The state of a session's requests in progress that is needed if the server connection is lost.
#[derive(Debug, Default)]
pub(crate) struct RequestTracker {
    /// Its messages since the last Sync.
    batch: Batch,
    /// So many of its statements have been completed since the last ReadyForQuery.
    completed: u32,
    /// All of it begins a transaction block and does not end it.
    opens: bool,
    /// What was sent with a marker and is not answered.
    pending: Option<Box<PendingCommit>>,
}

impl RequestTracker {
    /// A message of the extended protocol passes; `of` is the first byte of its body.
    pub(crate) fn message(&mut self, tag: u8, of: Option<u8>) {
        self.batch.note(tag, of);
    }

    /// A Query passes: what was sent before it without a Sync is parted from it.
    pub(crate) fn query(&mut self) {
        self.batch = Batch::default();
    }

    /// A Bind of a statement with these traits comes. Whether it may get a marker, as far as its batch goes: of two
    /// that end a transaction in one batch neither tells of the other.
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

    /// An Execute of a portal with a name comes: that is not the one that has the marker.
    pub(super) fn execute_named(&mut self) {
        if let Some(pending) = self.pending.as_deref_mut().filter(|one| one.is_in_batch()) {
            pending.is_all = false;
        }
    }

    /// Whether anything was executed since the last Sync.
    pub(super) fn has_executed(&self) -> bool {
        self.batch.executes > 0
    }

    /// A Sync passes. If it is `alone`, nothing else is under way and the transaction does not end.
    pub(crate) fn sync(&mut self, alone: bool) {
        let batch = std::mem::take(&mut self.batch);
        self.opens = batch.begins && alone;
        if let Some(pending) = self.pending.as_deref_mut() {
            pending.synced(batch);
        }
    }

    /// Whether something has a marker already.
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

    /// This was sent with a marker.
    pub(super) fn mark(&mut self, pending: Box<PendingCommit>) {
        self.pending = Some(pending);
    }

    /// A statement has been completed.
    pub(crate) fn complete(&mut self) {
        self.completed = self.completed.saturating_add(1);
    }

    /// So many have been since the last ReadyForQuery.
    pub(crate) fn completed(&self) -> u32 {
        self.completed
    }

    /// Whether all of it begins a transaction block and does not end it.
    pub(crate) fn opens(&self) -> bool {
        self.opens
    }

    /// The server connection is lost: what had a marker, and how many statements were completed.
    pub(crate) fn lose(&mut self) -> (Option<Box<PendingCommit>>, u32) {
        self.batch = Batch::default();
        (self.pending.take(), std::mem::take(&mut self.completed))
    }

    /// Keeps back what is for the client, while it answers a write that has not committed yet; whether it did. If it is
    /// `whole`, it begins with a message.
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

    /// A ReadyForQuery came.
    pub(crate) fn responded(&mut self, markers: &Markers, out: &mut Vec<u8>) {
        (self.completed, self.opens) = (0, false);
        if let Some(pending) = self.pending.as_deref_mut().filter(|pending| pending.ahead > 0) {
            pending.ahead -= 1;
        } else if let Some(pending) = self.pending.take() {
            out.extend_from_slice(&pending.held);
            markers.give_back(pending);
        }
    }

    /// Finds out what became of what was lost, if it carried a marker.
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
            // Only its own node could say that it has not committed. The others are asked for a moment longer.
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
                // What the session reads next, it reads where this is.
                if reading.consistency == Consistency::Session {
                    reading.token.advance(origin, seen.lsn);
                }
                answer
            }
            CommitStatus::Aborted | CommitStatus::Unknown => answer,
        }
    }
}

/// How many messages answer what is under way, after so many `before`: those behind the last ReadyForQuery, without
/// notices, parameters and notifications.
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

/// Asks a node until it knows what became of a transaction whose marker was sent at this instant.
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
    fn a_notice_is_no_answer() {
        let notice = [&b"N\0\0\0\x09SINFO"[..], b"S\0\0\0\x08a\0b\0"].concat();
        assert_eq!(answers(2, &notice), 2);
        let ready = [&notice[..], b"2\0\0\0\x04", b"Z\0\0\0\x05T", &notice].concat();
        assert_eq!(answers(2, &ready), 0);
        assert_eq!(answers(2, &[&ready[..], b"1\0\0\0\x04"].concat()), 1);
    }

    #[test]
    fn what_the_client_has_is_not_said_again() {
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
    fn a_commit_is_answered_as_the_server_would() {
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
    fn what_is_not_known_of_an_answer_is_not_made_up() {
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
