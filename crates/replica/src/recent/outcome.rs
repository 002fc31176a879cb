//! Determines the outcome of transactions whose COMMIT was interrupted. Tracks the routers' commit markers from the
//! local WAL and from the peers' streams, and responds to queries for a marker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::replication_service::OutcomeQuery;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::report::{self, AbsenceFacts, CommitFacts, Report};
use synapsedb_core::outcome::{
    CommitDurability, CommitStatus, Id, Index, ObservedCommit, OriginFacts, at_origin,
};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput;
use synapsedb_spool::{Frame, Header};

use super::RecentWrites;
use crate::terms::marker::Marker;
use crate::this_node::clock;

/// The prefix of the markers.
pub const PREFIX: &str = "synapsedb.outcome";

/// The name of the peer service for outcome queries.
const SERVICE: &str = "replication.outcome";

/// The timeout of one query.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// How long a request may have been in transit, which is added to its reported age. It slightly exceeds the time that
/// any caller waits.
const ON_THE_WAY_MS: u64 = 3 * ANSWER_WITHIN.as_millis() as u64;

/// The start of this process on the index's clock. The offset keeps earlier times representable.
const BEGINNING_MS: u64 = 1 << 40;

/// How long an agent waits for the origin on behalf of a router, which waits for this agent's own report meanwhile.
const RELAY_TIMEOUT: Duration = Duration::from_millis(250);

/// A marker of a transaction that is being read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The marker's ID.
    pub id: Id,
    /// The term with which the transaction is stamped, once the stamp has been read.
    pub term: Option<Epoch>,
    promise: CommitDurability,
    awaits_apply: bool,
}

/// The markers that were seen here.
pub struct Outcomes {
    index: Mutex<Index>,
    /// For every other origin, the last transaction that is durable in the local spool.
    synced: Mutex<BTreeMap<NodeId, Lsn>>,
    begun: Instant,
    keep_ms: u64,
    /// The commit time of the first transaction that the local spool held at startup.
    spool_begins: Mutex<Option<Timestamp>>,
    /// The session with the local server, which runs one query at a time.
    session: tokio::sync::Mutex<Option<Client>>,
    /// The runtime of that session, since requests also come from other threads.
    runtime: Option<tokio::runtime::Handle>,
}

impl Outcomes {
    pub(crate) fn new(count_max: usize, keep_ms: u64) -> Self {
        Self {
            index: Mutex::new(Index::new(count_max.max(1), keep_ms, BEGINNING_MS)),
            synced: Mutex::default(),
            begun: Instant::now(),
            keep_ms,
            spool_begins: Mutex::new(None),
            session: tokio::sync::Mutex::default(),
            runtime: tokio::runtime::Handle::try_current().ok(),
        }
    }

    fn now_ms(&self) -> u64 {
        BEGINNING_MS + self.begun.elapsed().as_millis() as u64
    }

    /// Records that a transaction with these markers has committed.
    pub fn note(&self, lsn: Lsn, marks: &mut Vec<Mark>) {
        if marks.is_empty() {
            return;
        }
        let (now_ms, mut index) = (self.now_ms(), self.index.lock());
        for Mark { id, term, promise, awaits_apply } in marks.drain(..) {
            index.note(id, ObservedCommit { promise, lsn, awaits_apply, term }, now_ms);
        }
    }

    /// Records that the spool of another node is durable up to the transaction at `lsn`.
    pub fn note_synced(&self, origin: NodeId, lsn: Lsn) {
        self.synced.lock().insert(origin, lsn);
    }

    /// Records the markers of a frame that is read at startup. `marks` has those of the transaction's earlier frames.
    pub(crate) fn reread(
        &self,
        frame: &Frame,
        header: &Header,
        is_own: bool,
        marks: &mut Vec<Mark>,
    ) {
        if is_own {
            let mut begins = self.spool_begins.lock();
            begins.get_or_insert(header.commit_time);
        }
        let age_ms = age_ms(header.commit_time);
        if age_ms <= self.keep_ms.saturating_mul(2) {
            collect(frame, marks);
            if frame.is_last() {
                self.note(header.commit_lsn, marks);
            }
        }
    }

    /// Records that the local spool has never been trimmed.
    pub(crate) fn spool_is_whole(&self) {
        let mut begins = self.spool_begins.lock();
        *begins = Some(Timestamp::default());
    }

    /// Records that the whole local spool has been read, so that all recent commits since its start are known.
    pub(crate) fn filled(&self) {
        let begins = *self.spool_begins.lock();
        let known_ms = begins.map_or(0, age_ms).min(self.keep_ms);
        let since_ms = self.now_ms() - known_ms;
        self.index.lock().filled_from(since_ms);
    }

    /// Looks up a marker, and whether the index covers transactions of this age.
    fn look(&self, question: &OutcomeQuery, asked: Instant) -> (Option<ObservedCommit>, bool) {
        let (sent_ms, index) = (self.sent_ms(question, asked), self.index.lock());
        (index.get(question.id), index.covers(sent_ms))
    }

    /// A time on the index's clock before the marker was sent.
    fn sent_ms(&self, question: &OutcomeQuery, asked: Instant) -> u64 {
        let waited_ms = asked.elapsed().as_millis() as u64;
        let age_ms = question.age_ms.saturating_add(waited_ms).saturating_add(ON_THE_WAY_MS);
        self.now_ms().saturating_sub(age_ms)
    }
}

/// Decodes a stream message as a marker, if it is one.
pub fn mark(raw: &[u8]) -> Option<Mark> {
    let content = pgoutput::logical_content(raw, PREFIX)?;
    let (id, synchronous_commit) = std::str::from_utf8(content).ok()?.split_once(' ')?;
    Some(Mark {
        id: id.parse().ok()?,
        term: None,
        promise: CommitDurability::of(synchronous_commit),
        awaits_apply: synchronous_commit == "remote_apply",
    })
}

/// Adds the markers of a frame to those of the transaction's earlier frames. The stamp is the last message.
pub fn collect(frame: &Frame, marks: &mut Vec<Mark>) {
    if frame.is_first() {
        marks.clear();
    }
    let mut last = None;
    marks.extend(frame.message_slices().inspect(|raw| last = Some(*raw)).filter_map(mark));
    if !marks.is_empty()
        && let Some(Marker::Stamp(term, _)) = last.and_then(Marker::decode)
    {
        marks.iter_mut().for_each(|mark| mark.term = Some(term));
    }
}

fn age_ms(commit_time: Timestamp) -> u64 {
    u64::try_from(clock::now().us_since(commit_time) / 1000).unwrap_or(0)
}

/// Starts responding to the peers.
pub fn serve(recent: &Arc<RecentWrites>) {
    recent.node.peers.serve_json(SERVICE, recent, async |recent, _, question: OutcomeQuery| {
        Ok(answer(&recent, &question).await)
    });
}

/// Reports what this agent knows about a transaction.
async fn answer(recent: &RecentWrites, question: &OutcomeQuery) -> Report {
    let (asked, own) = (Instant::now(), &recent.node.identity);
    if (question.origin, question.incarnation) == (own.node, own.incarnation) {
        return answer_as_origin(recent, question, asked).await;
    }
    let mut is_visible_at_origin = false;
    if question.needs_relay {
        let relayed = OutcomeQuery { needs_relay: false, ..question.clone() };
        match recent.node.peers.call_json(question.origin, SERVICE, &relayed, RELAY_TIMEOUT).await {
            Ok(Report::Aborted) => return Report::Aborted,
            Ok(Report::Committed(commit)) => is_visible_at_origin = commit.is_final,
            Ok(Report::Unknown) | Err(_) => {}
        }
    }
    let spool = recent.spools.get(question.origin).filter(|(of, _)| *of == question.incarnation);
    let Some((_, spool)) = spool else { return Report::Unknown };
    // The markers of a transaction are recorded before it becomes visible in the spool.
    let received = *spool.tail_watch().borrow();
    let has_all_markers = recent.outcomes.sent_ms(question, asked) > BEGINNING_MS
        || recent.rebuilt.borrow().contains(&question.origin)
            && spool.first_available() == Lsn::ZERO;
    match (recent.outcomes.look(question, asked), question.sent_in) {
        ((Some(commit), _), _) => report_commit(recent, question, commit, is_visible_at_origin),
        ((None, index_covers), Some(sent_in)) => {
            let state = recent.node.raft.state();
            let facts = AbsenceFacts {
                id: question.id,
                origin: (question.origin, question.incarnation),
                sent_in,
                epoch: state.epoch,
                received,
                index_covers: index_covers && has_all_markers,
            };
            report::of_absence(&facts, &state.terms)
        }
        ((None, _), None) => Report::Unknown,
    }
}

async fn answer_as_origin(
    recent: &RecentWrites,
    question: &OutcomeQuery,
    asked: Instant,
) -> Report {
    let looked = async {
        if question.is_visible {
            return Ok((CommitStatus::Unknown, true));
        }
        let wal_end = end_after(recent, question.pid).await?;
        let Some(wal_end) = wal_end else { return Ok((CommitStatus::Unknown, false)) };
        recent.wait_decoded(wal_end, ANSWER_WITHIN).await?;
        let (seen, index_covers) = recent.outcomes.look(question, asked);
        let facts = OriginFacts { session_gone: true, wal_end, read: wal_end, seen, index_covers };
        anyhow::Ok((at_origin(&facts), true))
    };
    let looked = tokio::time::timeout(ANSWER_WITHIN, looked).await;
    let (status, is_visible) =
        looked.context("timeout").and_then(|looked| looked).unwrap_or_else(|error| {
            tracing::debug!("the outcome of a transaction is not known yet: {error:#}");
            (CommitStatus::Unknown, false)
        });
    match recent.outcomes.look(question, asked) {
        (Some(commit), _) => report_commit(recent, question, commit, is_visible),
        (None, _) if status == CommitStatus::Aborted => Report::Aborted,
        (None, _) => Report::Unknown,
    }
}

fn report_commit(
    recent: &RecentWrites,
    question: &OutcomeQuery,
    commit: ObservedCommit,
    is_visible_at_origin: bool,
) -> Report {
    let synced = recent.outcomes.synced.lock().get(&question.origin).copied();
    let facts = CommitFacts {
        id: question.id,
        commit,
        synced: synced.unwrap_or_default(),
        applied: recent.node.applied.visible().get(question.origin),
        confirmed: commit.term.map_or(Lsn::ZERO, |term| recent.terms.confirmed(term)),
        is_visible_at_origin,
    };
    report::of_commit(&facts, &recent.node.raft.state().terms)
}

/// The end of the local WAL after session `pid` has exited; `None` while the session exists.
async fn end_after(recent: &RecentWrites, pid: u32) -> Result<Option<Lsn>> {
    let mut session = recent.outcomes.session.lock().await;
    // The session is taken out, so that a canceled call leaves no unfinished query in it.
    let client = match session.take().filter(|client| !client.is_closed()) {
        Some(client) => client,
        None => recent.node.sql("outcome").await?,
    };
    let pid = i32::try_from(pid).context("invalid process ID")?;
    let is_there =
        client.query_opt(include_str!("sql/session_exists.sql"), &[&pid]).await?.is_some();
    let end = if is_there {
        None
    } else {
        let row = client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
        Some(row.get::<_, String>(0).parse()?)
    };
    *session = Some(client);
    Ok(end)
}

/// Queries the agent of `node` for a transaction's outcome. Any thread can call this.
///
/// # Errors
/// The agent cannot be queried.
pub async fn ask(
    recent: &Arc<RecentWrites>,
    node: NodeId,
    question: &OutcomeQuery,
) -> Result<Report, CallError> {
    if node == recent.node.identity.node {
        let (asked, question) = (recent.clone(), question.clone());
        let Some(runtime) = &recent.outcomes.runtime else { return Ok(Report::Unknown) };
        let answered = runtime.spawn(async move { answer(&asked, &question).await });
        return Ok(answered.await.unwrap_or(Report::Unknown));
    }
    let body = serde_json::to_vec(question).unwrap_or_default();
    let within = 2 * ANSWER_WITHIN;
    let answer = recent.node.peers.call_within(node, SERVICE, body.into(), within).await?;
    Ok(serde_json::from_slice(&answer).unwrap_or(Report::Unknown))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::Incarnation;

    use super::*;

    fn message(flags: u8, prefix: &str, content: &str) -> Vec<u8> {
        let mut raw = vec![b'M', flags];
        raw.extend_from_slice(&7_u64.to_be_bytes());
        raw.extend_from_slice(prefix.as_bytes());
        raw.push(0);
        raw.extend_from_slice(&(content.len() as u32).to_be_bytes());
        raw.extend_from_slice(content.as_bytes());
        raw
    }

    #[test]
    fn only_router_messages_are_markers() {
        let id = Id::new(NodeId::new(2).unwrap(), 3, 4);
        let content = format!("{id} local");
        for (class, promise, awaits_apply) in [
            ("local", CommitDurability::Local, false),
            ("on", CommitDurability::Members, false),
            ("remote_apply", CommitDurability::Members, true),
        ] {
            let decoded = mark(&message(1, PREFIX, &format!("{id} {class}")));
            assert_eq!(decoded, Some(Mark { id, term: None, promise, awaits_apply }));
        }
        for (flags, prefix, content) in [
            (0, PREFIX, content.as_str()),
            (1, "synapsedb.flush", &content),
            (1, PREFIX, "local"),
            (1, PREFIX, "x local"),
            (1, PREFIX, ""),
        ] {
            assert_eq!(mark(&message(flags, prefix, content)), None, "{prefix} {content}");
        }
        assert_eq!(mark(b"I"), None);
    }

    #[test]
    fn earlier_commits_are_known_only_after_the_spool_is_read() {
        let outcomes = Outcomes::new(10, 60_000);
        let id = Id::new(NodeId::new(1).unwrap(), 1, 1);
        let (origin, incarnation) = (NodeId::new(1).unwrap(), Incarnation(1));
        let question = OutcomeQuery {
            id,
            origin,
            incarnation,
            pid: 1,
            age_ms: 1_000,
            sent_in: None,
            is_visible: false,
            needs_relay: false,
        };
        let asked = Instant::now();
        assert_eq!(outcomes.look(&question, asked), (None, false));
        outcomes.filled();
        assert_eq!(outcomes.look(&question, asked), (None, false), "the spool was empty");
        outcomes.spool_is_whole();
        outcomes.filled();
        assert_eq!(outcomes.look(&question, asked), (None, true));
        let older = OutcomeQuery { age_ms: 100_000, ..question.clone() };
        assert_eq!(outcomes.look(&older, asked), (None, false));
        let (promise, awaits_apply, term) = (CommitDurability::Local, false, None);
        outcomes.note(Lsn(7), &mut vec![Mark { id, term, promise, awaits_apply }]);
        let seen = ObservedCommit { promise, lsn: Lsn(7), awaits_apply, term };
        assert_eq!(outcomes.look(&question, asked), (Some(seen), true));
    }
}
