//! The startup safety check: before publishing, a node queries what its peers have received from it, and checks its WAL
//! against their responses.
//!
//! An older copy of the data, of the spool or of both would reuse LSNs. [`synapsedb_core::guard`] decides; this module
//! sends and serves the requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::guard::{self, CommitFingerprint, Decision, LocalPositions, PeerReport};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Member, MemberStatus, Refusal};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::wal;
use synapsedb_spool::{Spool, SpoolError};

use crate::queries;
use crate::recent::RecentWrites;

const SERVICE: &str = "replication.guard";

/// How long a peer may take to respond.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest pause before the peers that have not responded are queried again.
const PAUSE: Duration = Duration::from_millis(200);

/// This node must not publish, because its data does not match what the cluster has received. The agent exits with this
/// error and stops its server, so that no client writes data that would never be replicated.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SafetyCheckError(pub(crate) String);

/// The identity of the requesting node.
#[derive(Debug, Serialize, Deserialize)]
struct GuardRequest {
    uuid: uuid::Uuid,
    incarnation: Incarnation,
}

/// What a peer has received from the requesting node, or why the peer rejects that node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GuardResponse {
    Knows { received: Lsn, content: Option<(i64, u32)>, applied: Lsn },
    Refuses { reason: String },
}

/// Responds to the other members' safety checks.
pub fn serve(recent: &Arc<RecentWrites>) {
    let peers = recent.node.peers.clone();
    let recent = Arc::downgrade(recent);
    peers.serve(SERVICE, move |from, body| {
        let recent = recent.upgrade();
        Box::pin(async move {
            let recent = recent.ok_or("replication has stopped")?;
            let request = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            let answer =
                answer(&recent, from, &request).await.map_err(|error| format!("{error:#}"))?;
            serde_json::to_vec(&answer).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

/// What this node has received from the requesting incarnation; an error if that is not known yet.
async fn answer(
    recent: &RecentWrites,
    from: NodeId,
    request: &GuardRequest,
) -> Result<GuardResponse> {
    if let Some(refusal) = refusal(recent, from, request) {
        return Ok(GuardResponse::Refuses { reason: refusal.to_string() });
    }
    let open = recent.spools.get(from).filter(|(life, _)| *life == request.incarnation);
    if open.is_none() && recent.spools.path(from, request.incarnation).exists() {
        bail!("the spool is not open yet");
    }
    let applied = match recent.node.durable_of(from, request.incarnation).await {
        Ok(applied) => applied,
        Err(_) if open.is_some() => Lsn::ZERO,
        Err(error) => return Err(error).context("could not query the server"),
    };
    let last = open.and_then(|(_, spool)| last(&spool));
    let received = last.map_or(Lsn::ZERO, |mark| mark.commit_lsn);
    let content = last.and_then(|mark| mark.content).map(|(time, xid)| (time.unix_us(), xid));
    Ok(GuardResponse::Knows { received, content, applied })
}

fn refusal(recent: &RecentWrites, node: NodeId, request: &GuardRequest) -> Option<Refusal> {
    let state = recent.node.raft.state();
    let known = state.members.get(&node)?;
    let (uuid, incarnation) = (request.uuid.to_string(), request.incarnation);
    if known.uuid != uuid {
        return Some(Refusal::OtherIdentity { node, known: known.uuid.clone(), got: uuid });
    }
    if known.status == MemberStatus::Removed {
        return Some(Refusal::RemovedMember { node });
    }
    let (old, got) = (known.incarnation, incarnation);
    (got < old).then_some(Refusal::OldIncarnation { node, known: old, got })
}

/// The last transaction of a spool, with its content if the spool still has it.
pub fn last(spool: &Spool) -> Option<CommitFingerprint> {
    let commit_lsn = *spool.tail_watch().borrow();
    if commit_lsn == Lsn::ZERO {
        return None;
    }
    let header = || -> Result<_, SpoolError> {
        let frame = spool.reader_after(Lsn(commit_lsn.0 - 1))?.try_next()?;
        Ok(frame.and_then(|frame| frame.header()))
    };
    let header = header().ok().flatten().filter(|header| header.commit_lsn == commit_lsn);
    Some(CommitFingerprint {
        commit_lsn,
        content: header.map(|header| (header.commit_time, header.xid)),
    })
}

/// Waits until a majority allows this node to publish, or one member forbids it. Returns false on shutdown.
///
/// # Errors
/// [`SafetyCheckError`].
pub async fn pass(
    recent: &RecentWrites,
    slot: &str,
    spooled: Lsn,
    slot_lsn: Lsn,
    from: Lsn,
    stop: &Shutdown,
) -> Result<bool> {
    let (mut answers, started) = (BTreeMap::new(), std::time::Instant::now());
    loop {
        ask(recent, &mut answers).await;
        let own = own(recent, spooled, slot_lsn).await?;
        let silent = silent_voters(recent, &answers);
        match guard::decide(own, answers.len() + silent.len() + 1, &answers) {
            Decision::Publish(marks) => {
                for mark in marks {
                    check_wal_contains(recent, slot, from, mark).await?;
                }
                return Ok(true);
            }
            Decision::Refuse(refusal) => return Err(SafetyCheckError(refusal.to_string()).into()),
            Decision::Wait { missing } => {
                let silent: Vec<_> = silent.iter().map(NodeId::to_string).collect();
                recent.node.activity.publisher_waits(&format!(
                    "the startup safety check is waiting for {missing} more of the nodes {} to report what they have \
                     received from this node",
                    silent.join(", ")
                ));
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(false),
            () = tokio::time::sleep((started.elapsed() / 10).clamp(PAUSE / 10, PAUSE)) => {}
        }
    }
}

/// The members that have not responded, except those whose first join is unfinished: they might never run.
fn silent_voters(recent: &RecentWrites, answers: &BTreeMap<NodeId, PeerReport>) -> Vec<NodeId> {
    let (state, mut nodes) = (recent.node.raft.state(), recent.node.peers.others());
    nodes.retain(|node| {
        !answers.contains_key(node)
            && !state.members.get(node).is_some_and(Member::is_unfinished_join)
    });
    nodes
}

async fn own(recent: &RecentWrites, spooled: Lsn, slot: Lsn) -> Result<LocalPositions> {
    let client = recent.node.shared_sql().await?;
    let row = client.query_one(queries::WAL_END, &[]).await?;
    Ok(LocalPositions { spooled, wal_end: row.get::<_, String>(0).parse()?, slot })
}

/// Queries the members that have not responded.
async fn ask(recent: &RecentWrites, answers: &mut BTreeMap<NodeId, PeerReport>) {
    let request = GuardRequest {
        uuid: recent.node.identity.uuid,
        incarnation: recent.node.identity.incarnation,
    };
    let body = Bytes::from(serde_json::to_vec(&request).unwrap_or_default());
    let silent = recent.node.peers.others().into_iter().filter(|node| !answers.contains_key(node));
    let calls = silent.map(|node| {
        let body = body.clone();
        async move {
            let answer = recent.node.peers.call_within(node, SERVICE, body, ANSWER_TIMEOUT).await;
            let answer: GuardResponse = serde_json::from_slice(&answer.ok()?).ok()?;
            Some((node, says(answer)))
        }
    });
    answers.extend(join_all(calls).await.into_iter().flatten());
}

fn says(answer: GuardResponse) -> PeerReport {
    match answer {
        GuardResponse::Refuses { reason } => PeerReport::Refuses(reason),
        GuardResponse::Knows { received, content, applied } => {
            let content = content.map(|(time, xid)| (Timestamp::from_unix_us(time), xid));
            let received = CommitFingerprint { commit_lsn: received, content };
            let applied = CommitFingerprint { commit_lsn: applied, content: None };
            let last = if received.commit_lsn >= applied.commit_lsn { received } else { applied };
            PeerReport::Knows((last.commit_lsn > Lsn::ZERO).then_some(last))
        }
    }
}

/// Checks that the WAL contains a transaction that a peer received and the local spool lost. The slot does not advance.
async fn check_wal_contains(
    recent: &RecentWrites,
    slot: &str,
    from: Lsn,
    mark: CommitFingerprint,
) -> Result<()> {
    let client = client::connect(&recent.node.postgres.local().named("synapsedb guard")).await?;
    if !recent.node.database().is_main() {
        // A crash can return the slot to a position before the publication existed, from which it cannot be read.
        client.query(queries::ADVANCE_SLOT, &[&slot, &from.to_string()]).await?;
    }
    // The commit record starts at this position, and decoding stops after the record that extends beyond it.
    let upto = Lsn(mark.commit_lsn.0 + 1).to_string();
    let met = match client.query(include_str!("sql/peek_begins.sql"), &[&slot, &upto]).await {
        Ok(rows) => rows.iter().any(|row| {
            let body = Bytes::from(row.get::<_, Vec<u8>>(0));
            matches!(pgoutput::decode(&body), Ok(Message::Begin { commit_lsn, commit_time, xid })
                if mark.is(commit_lsn, commit_time, xid))
        }),
        // The server may be unable to decode this transaction or an earlier one.
        Err(_) => has_commit_record(&client, mark)
            .await
            .context("could not search the WAL for the transaction that a peer has received")?,
    };
    if met {
        return Ok(());
    }
    Err(other_history(mark.commit_lsn, "a peer has received").into())
}

async fn has_commit_record(client: &client::Client, mark: CommitFingerprint) -> Result<bool> {
    let mut reader = wal::Reader::open(client, mark.commit_lsn).await?;
    let content = reader.next_record().await?.map(|record| record.content);
    Ok(matches!(content, Some(wal::Content::Commit(wal::Commit { header, .. }))
        if mark.is(header.commit_lsn, header.commit_time, header.xid)))
}

/// The WAL does not contain a transaction that is known to have been published.
pub fn other_history(lsn: Lsn, whence: &str) -> SafetyCheckError {
    SafetyCheckError(format!(
        "the WAL of this server has no transaction at {lsn} matching the one that {whence}: the server was replaced by \
         an older copy, which has diverged since. Nothing is published; re-seed this node (synapsedb node reseed)"
    ))
}
