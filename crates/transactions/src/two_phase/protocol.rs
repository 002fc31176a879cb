//! The calls between agents. A call that waits returns after [`POLL`] and is repeated, so that a lost peer is noticed
//! however long a transaction takes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::lock_service::{LockError, LockRequest, LockSessions};
use synapsedb_cluster::transaction_service::{CommitFailure, CommitRequest};
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::Gid;
use synapsedb_core::version::VersionVector;

/// From a router to the origin, before PREPARE.
pub(super) const ANNOUNCE: &str = "two_phase.announce";
/// From a router to the origin: [`CommitCall`].
pub(super) const COMMIT: &str = "two_phase.commit";
/// From the origin to a voter: [`VoteRequest`], which returns a [`Ballot`].
pub(super) const VOTE: &str = "two_phase.vote";
/// From a voter to the origin: a GID and an offset, which return the next part of the change set.
pub(super) const CHANGES: &str = "two_phase.changes";
/// From a router to the owner of rows: a transaction's ID and a [`LockCall`], which return a [`LockProgress`].
pub(super) const LOCK: &str = "two_phase.lock";

/// How long a call waits for its result.
pub(super) const POLL: Duration = Duration::from_millis(500);
/// How long the caller waits for the response.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a failed call or statement is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A request to commit, or a request for its result.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CommitCall {
    Start(CommitRequest),
    /// Never starts a coordinator, because a second one would not know whether the first has proposed a commit.
    Poll(Gid),
}

/// The response to a [`CommitCall`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) enum CommitProgress {
    #[default]
    Pending,
    /// The origin has committed the transaction.
    Committed,
    /// The transaction will never commit.
    Aborted(CommitFailure),
    /// Only the decision log can determine the outcome.
    Unknown,
}

/// A request to validate and prepare a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct VoteRequest {
    pub(super) gid: Gid,
    /// The positions that the writer can have seen, including its position in its own stream.
    pub(super) seen: VersionVector,
    /// The size of the change set.
    pub(super) bytes: u64,
    /// The lock sessions, which cast the votes of their nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) locks: Option<LockSessions>,
}

impl VoteRequest {
    /// The request as JSON, followed by a zero byte and the start of the change set.
    pub(super) fn encode(&self, changes: &[u8]) -> Result<Bytes> {
        Ok([&serde_json::to_vec(self)?, &[0][..], changes].concat().into())
    }

    pub(super) fn decode(body: &Bytes) -> Result<(Self, Bytes)> {
        let end = body.iter().position(|byte| *byte == 0).context("invalid vote request")?;
        Ok((serde_json::from_slice(&body[..end])?, body.slice(end + 1..)))
    }
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Ballot {
    /// The vote is running. The number grows while it makes progress.
    Pending(u64),
    Yes,
    No(CommitFailure),
}

/// A call to a lock session, which also renews the session.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum LockCall {
    /// `client` is the node and the process ID of the transaction's backend. Only the first request opens a session.
    Start {
        client: (NodeId, u32),
        is_first: bool,
        request: LockRequest,
    },
    Poll,
    Cancel,
    Release,
}

/// The state of a lock session's last request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum LockProgress {
    Pending,
    Done(Result<Vec<usize>, LockError>),
    /// The session and its locks are gone, for this reason.
    Lost(String),
}
