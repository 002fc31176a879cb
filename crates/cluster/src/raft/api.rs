//! The Raft routes: `GET /raft/status` and `POST /raft/members`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use openraft::ServerState;
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::{Addresses, ClusterState, Command, Level, MemberStatus, Outcome};
use utoipa::{OpenApi, ToSchema};

use super::{Handle, ProposeError, node_id, voters};
use crate::http::api::ErrorBody;

/// What one node knows of the agreement.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusBody {
    /// The node that answers.
    pub node: u16,
    /// Its part in Raft.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader as this node knows it; absent while there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u16>,
    /// Whether this node leads and a majority has confirmed that within the lease.
    pub leads: bool,
    /// Whether this node leads without a majority or with a stalled disk, and therefore keeps silent.
    pub silenced: bool,
    /// The index of the last entry in its log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_log_index: Option<u64>,
    /// The index of the last entry that it has applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied_index: Option<u64>,
    /// The index of the last entry in its snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_index: Option<u64>,
    /// The index of the last entry that it has removed from its log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purged_index: Option<u64>,
    /// The nodes that vote.
    pub voters: Vec<u16>,
    /// On a leader, the milliseconds since a majority confirmed it last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub millis_since_quorum_ack: Option<u64>,
    /// The replicated state as this node has applied it: members, primary and epoch.
    #[schema(value_type = Object)]
    pub state: ClusterState,
}

/// The part of a node in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It receives the log and does not vote.
    Learner,
    /// It votes and receives the log.
    Follower,
    /// It stands for election.
    Candidate,
    /// It leads.
    Leader,
    /// It stops.
    Stopping,
}

/// A change of the members.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ChangeBody {
    /// A node's data is about to be copied: a new node, or another life of a known one.
    Admit {
        /// Its number.
        #[schema(value_type = u16)]
        node: NodeId,
        /// The identity of its data.
        uuid: String,
        /// The life that the copy begins.
        #[schema(value_type = u32)]
        incarnation: Incarnation,
        /// Where it will listen: `peers`, `postgres` and `http`, each as `host:port`.
        #[schema(value_type = Object)]
        addresses: Addresses,
    },
    /// A node is to be removed: it serves nobody from now on.
    Dismiss {
        /// Its number.
        #[schema(value_type = u16)]
        node: NodeId,
    },
    /// A node leaves for good.
    Remove {
        /// Its number.
        #[schema(value_type = u16)]
        node: NodeId,
    },
    /// A node ID is reserved for a join token.
    Reserve {
        /// The host that needs an ID, unless it has one.
        host: Option<String>,
        /// The IDs that the caller's host has assigned before, each with its host.
        #[serde(default)]
        #[schema(value_type = Object)]
        earlier: BTreeMap<NodeId, String>,
    },
    /// Agents below this level are no members any more; refused while there is one.
    Require {
        /// The level.
        #[schema(value_type = u16)]
        level: Level,
    },
}

/// What came of a change.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ChangedBody {
    /// Whether anything had to be changed.
    pub changed: bool,
}

#[derive(OpenApi)]
#[openapi(paths(status, change_members))]
pub(crate) struct Document;

/// The routes of Raft.
pub fn routes(handle: Handle) -> Router {
    Router::new()
        .route("/raft/status", get(status))
        .route("/raft/members", post(change_members))
        .with_state(handle)
}

/// What this node knows of the agreement.
#[utoipa::path(
    get,
    path = "/raft/status",
    tag = "raft",
    responses((status = 200, description = "What this node knows of the agreement", body = StatusBody))
)]
pub async fn status(State(handle): State<Handle>) -> Json<StatusBody> {
    Json(handle.status())
}

/// Changes the members of the cluster, when a majority agrees.
#[utoipa::path(
    post,
    path = "/raft/members",
    tag = "raft",
    request_body = ChangeBody,
    responses(
        (status = 200, description = "The cluster has agreed", body = ChangedBody),
        (status = 409, description = "The change is not allowed (`refused`)", body = ErrorBody),
        (status = 503, description = "No majority has agreed in time (`no_majority`)", body = ErrorBody)
    )
)]
pub async fn change_members(
    State(handle): State<Handle>,
    Json(change): Json<ChangeBody>,
) -> Response {
    let command = match change {
        ChangeBody::Admit { node, uuid, incarnation, addresses } => {
            Command::AdmitMember { node, uuid, incarnation, addresses }
        }
        ChangeBody::Reserve { host, earlier } => Command::ReserveNodeId { host, earlier },
        ChangeBody::Dismiss { node } => Command::DismissMember { node },
        ChangeBody::Require { level } if level > Level::OWN => {
            let text = format!(
                "this agent supports only protocol level {}; nothing was changed",
                Level::OWN.0
            );
            return ErrorBody::new("refused", text).with(StatusCode::CONFLICT);
        }
        ChangeBody::Require { level } => Command::RaiseLevel { level },
        ChangeBody::Remove { node } => return remove(&handle, node).await,
    };
    answer(handle.propose(command).await)
}

/// Removes a member once it no longer votes, so that its host can be shut down as soon as the response arrives.
async fn remove(handle: &Handle, node: NodeId) -> Response {
    let status = handle.state().members.get(&node).map(|member| member.status);
    if status.is_some_and(|status| status != MemberStatus::Removed) {
        match handle.propose(Command::DismissMember { node }).await {
            // The removal is then refused as well, or has already happened.
            Ok(Outcome::Refused(_)) => {}
            Ok(Outcome::Applied | Outcome::Unchanged) => {
                if !voters::await_demotion(&handle.shared, node).await {
                    let text = format!(
                        "could not remove node {node}: it is still a Raft voter. It no longer serves clients. Check \
                         that a majority of the other nodes is running, and try again"
                    );
                    return ErrorBody::new("no_majority", text)
                        .with(StatusCode::SERVICE_UNAVAILABLE);
                }
            }
            failed @ Err(_) => return answer(failed),
        }
    }
    answer(handle.propose(Command::RemoveMember { node }).await)
}

/// Converts the result of a proposal to an HTTP response.
pub fn answer(proposed: Result<Outcome, ProposeError>) -> Response {
    match proposed {
        Err(error @ ProposeError::OlderMember { .. }) => {
            ErrorBody::new("refused", error.to_string()).with(StatusCode::CONFLICT)
        }
        Ok(Outcome::Applied) => Json(ChangedBody { changed: true }).into_response(),
        Ok(Outcome::Unchanged) => Json(ChangedBody { changed: false }).into_response(),
        Ok(Outcome::Refused(refusal)) => {
            ErrorBody::new("refused", refusal.to_string()).with(StatusCode::CONFLICT)
        }
        Err(error @ (ProposeError::Timeout { .. } | ProposeError::Stopped(_))) => {
            ErrorBody::new("no_majority", error.to_string()).with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}

impl StatusBody {
    pub(super) fn new(handle: &Handle) -> Self {
        let shared = &handle.shared;
        let (leader, leads, state) = (handle.leader(), handle.is_leader(), handle.state());
        // Settings can contain secrets, and this route is open to all clients.
        let mut state = ClusterState::clone(&state);
        state.configuration.settings.clear();
        state.configuration.overrides.clear();
        let metrics = shared.raft.metrics().borrow().clone();
        let voters = metrics.membership_config.voter_ids().filter_map(node_id);
        Self {
            node: shared.identity.node.get(),
            role: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader => Role::Leader,
                ServerState::Shutdown => Role::Stopping,
            },
            term: metrics.current_term,
            leader: leader.map(|leader| leader.get()),
            leads,
            silenced: shared.silenced.load(Ordering::Relaxed),
            last_log_index: metrics.last_log_index,
            applied_index: metrics.last_applied.map(|applied| applied.index),
            snapshot_index: metrics.snapshot.map(|snapshot| snapshot.index),
            purged_index: metrics.purged.map(|purged| purged.index),
            voters: voters.map(|voter| voter.get()).collect(),
            millis_since_quorum_ack: metrics.millis_since_quorum_ack,
            state,
        }
    }
}
