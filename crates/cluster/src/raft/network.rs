//! Sends Raft messages over `peers`. Each message carries the sender's identity, so that a node whose data was wiped or
//! copied can neither vote nor count toward a majority under a node ID that is registered with another identity.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, EmptyNode, LogId, RPCTypes, RaftNetwork, RaftNetworkFactory};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, Level};
use tokio::sync::watch;
use uuid::Uuid;

use super::log::Log;
use super::machine::TypeConfig;
use super::{Shared, election, node_id};
use crate::identity::Identity;
use crate::peers::{self, CallError};

const APPEND: &str = "raft.append";
const VOTE: &str = "raft.vote";
const PRE_VOTE: &str = "raft.pre_vote";
const SNAPSHOT: &str = "raft.snapshot";
const UUID_BYTES: usize = 16;
/// The delay before retrying an unreachable follower.
const RETRY_UNREACHABLE: Duration = Duration::from_millis(100);

/// The timeout of a replication call, which also detects a dead connection. A follower that needs longer to write
/// responds to the repeated call.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a vote request, which is not repeated.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client for each follower.
#[derive(Clone)]
pub(super) struct Network {
    peers: peers::Handle,
    me: NodeId,
    uuid: Uuid,
    state: watch::Receiver<Arc<ClusterState>>,
    appended: watch::Receiver<Option<LogId<u64>>>,
    superseded: Counter,
}

/// The client for one follower.
pub(super) struct Client {
    network: Network,
    target: u64,
    /// When the last call was made.
    called: Option<Instant>,
}

/// Why a Raft message could not be sent or accepted.
#[derive(Debug, thiserror::Error)]
enum MessageError {
    #[error("could not encode a Raft message: {0}")]
    Encode(serde_json::Error),
    #[error("invalid Raft message: too short")]
    TooShort,
    #[error("invalid Raft message: {0}")]
    Decode(serde_json::Error),
    #[error(
        "node {from} is registered as {registered}, but the sender is {uuid}: its data was wiped or copied, and it \
         must join as a new node"
    )]
    WrongSender { from: NodeId, registered: String, uuid: Uuid },
}

impl Network {
    pub(super) fn new(
        peers: peers::Handle,
        identity: &Identity,
        state: watch::Receiver<Arc<ClusterState>>,
        log: &Log,
        metrics: &mut Registry,
    ) -> Self {
        let (appended, superseded) = (log.watch_appended(), Counter::default());
        metrics.register(
            "synapsedb_raft_superseded_heartbeats",
            "Heartbeats whose response the leader did not await, because it had a new entry to send",
            superseded.clone(),
        );
        Self { peers, me: identity.node, uuid: identity.uuid, state, appended, superseded }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Client {
        Client { network: self.clone(), target, called: None }
    }
}

type Failure<E> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

impl Client {
    async fn call<Q: Serialize, A: DeserializeOwned, E: std::error::Error + DeserializeOwned>(
        &mut self,
        service: &'static str,
        action: RPCTypes,
        request: Q,
        timeout: Duration,
    ) -> Result<A, Failure<E>> {
        let unreachable =
            |text: String| Failure::Unreachable(Unreachable::from(AnyError::error(text)));
        let node = node_id(self.target)
            .ok_or_else(|| unreachable(format!("invalid node ID {}", self.target)))?;
        // A leader that receives nothing must stop sending too, or the other members never elect a new leader.
        if self.called.is_some_and(|called| self.network.peers.is_silent_since(node, called)) {
            return Err(unreachable(format!("node {node} has not responded to the last call")));
        }
        self.called = Some(Instant::now());
        let body =
            seal(self.network.uuid, &request).map_err(|error| unreachable(error.to_string()))?;
        let answer = self.network.peers.call_within(node, service, body, timeout).await;
        let answer = answer.map_err(|error| match error {
            CallError::Timeout { .. } => Failure::Timeout(Timeout {
                action,
                id: u64::from(self.network.me.get()),
                target: self.target,
                timeout,
            }),
            error => unreachable(error.to_string()),
        })?;
        let answer: Result<A, RaftError<u64, E>> =
            open(&self.network.state.borrow(), node, &answer)
                .map_err(|error| unreachable(error.to_string()))?;
        answer.map_err(|error| Failure::RemoteError(RemoteError::new(self.target, error)))
    }
}

impl RaftNetwork<TypeConfig> for Client {
    /// Sends entries or a heartbeat. openraft makes one call per follower at a time, so a pending heartbeat would delay
    /// a new entry by up to a round trip. Such a heartbeat is abandoned and reported as lost. This happens at most once
    /// for each entry that the follower has.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, EmptyNode, RaftError<u64>>> {
        let (mut appended, called) = (self.network.appended.clone(), self.called);
        let is_heartbeat =
            request.entries.is_empty() && request.prev_log_id == *appended.borrow_and_update();
        let timeout = option.hard_ttl().max(APPEND_TIMEOUT);
        tokio::select! {
            biased;
            response = self.call(APPEND, RPCTypes::AppendEntries, request, timeout) => return response,
            Ok(()) = appended.changed(), if is_heartbeat => {}
        }
        // The follower has had no time to respond, so it does not count as silent.
        self.called = called;
        self.network.superseded.inc();
        let reason = AnyError::error("a new entry has superseded the heartbeat");
        Err(RPCError::Network(NetworkError::new(&reason)))
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<
        InstallSnapshotResponse<u64>,
        RPCError<u64, EmptyNode, RaftError<u64, InstallSnapshotError>>,
    > {
        self.call(SNAPSHOT, RPCTypes::InstallSnapshot, request, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, EmptyNode, RaftError<u64>>> {
        self.call(VOTE, RPCTypes::Vote, request, option.hard_ttl().max(VOTE_TIMEOUT)).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_UNREACHABLE))
    }
}

/// Whether a voter consents to an election; `None` without a valid response. An older agent always consents.
pub(super) async fn pre_vote(
    shared: &Shared,
    voter: u64,
    last_log: Option<LogId<u64>>,
) -> Option<bool> {
    let (node, body) = (node_id(voter)?, seal(shared.identity.uuid, &last_log).ok()?);
    let timeout = Duration::from_millis(shared.config.election_max_ms);
    match shared.peers.call_within(node, PRE_VOTE, body, timeout).await {
        Ok(response) => {
            let response: Result<bool, RaftError<u64>> =
                open(&shared.state.borrow(), node, &response).ok()?;
            response.ok()
        }
        Err(CallError::Remote { .. }) => {
            (shared.peers.level_of(node)? < Level::CONTAINMENT).then_some(true)
        }
        Err(_) => None,
    }
}

/// Serves the Raft messages of the other members.
pub(super) fn serve(shared: &Arc<Shared>) {
    register(shared, APPEND, |shared, request: AppendEntriesRequest<TypeConfig>| async move {
        let _suspension = shared.election.suspend();
        let committed = request.leader_commit.map_or(0, |entry| entry.index);
        shared.leader_commit.fetch_max(committed, Ordering::AcqRel);
        let response = shared.raft.append_entries(request).await;
        if !matches!(response, Ok(AppendEntriesResponse::HigherVote(_))) {
            shared.election.reset();
        }
        response
    });
    register(shared, PRE_VOTE, |shared, last_log: Option<LogId<u64>>| async move {
        Ok::<_, RaftError<u64>>(election::consents(&shared, last_log).await)
    });
    register(shared, VOTE, |shared, request: VoteRequest<u64>| async move {
        let _suspension = shared.election.suspend();
        let response = shared.raft.vote(request).await;
        if matches!(response, Ok(VoteResponse { vote_granted: true, .. })) {
            shared.election.reset();
        }
        response
    });
    register(shared, SNAPSHOT, |shared, request: InstallSnapshotRequest<TypeConfig>| async move {
        let _suspension = shared.election.suspend();
        let response = shared.raft.install_snapshot(request).await;
        shared.election.reset();
        response
    });
}

fn register<Q, A, E, F>(
    shared: &Arc<Shared>,
    service: &'static str,
    work: impl Fn(Arc<Shared>, Q) -> F + Copy + Send + Sync + 'static,
) where
    Q: DeserializeOwned + Send + 'static,
    A: Serialize,
    E: Serialize,
    F: Future<Output = Result<A, RaftError<u64, E>>> + Send + 'static,
{
    let peers = shared.peers.clone();
    let shared = Arc::downgrade(shared);
    peers.serve(service, move |from, body| {
        let shared = shared.upgrade();
        Box::pin(async move {
            let shared = shared.ok_or("Raft has stopped")?;
            let state = shared.state.borrow().clone();
            let request: Q = open(&state, from, &body).map_err(|error| error.to_string())?;
            let uuid = shared.identity.uuid;
            seal(uuid, &work(shared, request).await).map_err(|error| error.to_string())
        })
    });
}

/// Encodes a message together with the sender's identity.
fn seal(uuid: Uuid, message: &impl Serialize) -> Result<Bytes, MessageError> {
    let json = serde_json::to_vec(message).map_err(MessageError::Encode)?;
    let mut bytes = BytesMut::with_capacity(UUID_BYTES + json.len());
    bytes.put_slice(uuid.as_bytes());
    bytes.put_slice(&json);
    Ok(bytes.freeze())
}

/// Decodes a message from `from`, unless that node is registered with another identity.
fn open<T: DeserializeOwned>(
    state: &ClusterState,
    from: NodeId,
    bytes: &[u8],
) -> Result<T, MessageError> {
    let (uuid, json) = bytes.split_first_chunk::<UUID_BYTES>().ok_or(MessageError::TooShort)?;
    let (known, uuid) = (state.members.get(&from), Uuid::from_bytes(*uuid));
    if let Some(known) = known
        && known.uuid.parse() != Ok(uuid)
    {
        return Err(MessageError::WrongSender { from, registered: known.uuid.clone(), uuid });
    }
    serde_json::from_slice(json).map_err(MessageError::Decode)
}
