//! Patroni-compatible routes through which load balancers and tools query the role of a node.

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use utoipa::{IntoParams, OpenApi, ToSchema};

use super::{Switchover, lag_ms};

/// The maximum replication lag that the caller accepts.
#[derive(Clone, Debug, Deserialize, IntoParams)]
pub struct LagLimit {
    /// In bytes of WAL, such as 16777216, 16MB or 1GB; without it, any.
    lag: Option<String>,
}

/// The part of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The write endpoint leads to it.
    Primary,
    /// It takes reads, and writes that come to it directly.
    Replica,
}

/// Who a node is.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NodeBody {
    /// `running`, or `stopped` when its server takes no sessions.
    pub state: &'static str,
    /// Its part.
    pub role: Role,
    /// Its number.
    pub node: u16,
    /// What it has not applied of the other nodes' WAL.
    pub lag_bytes: u64,
    /// How old what it shows is.
    pub lag_ms: u64,
}

/// All members.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterBody {
    /// By number.
    pub members: Vec<MemberBody>,
    /// Whether automatic failover is paused.
    pub pause: bool,
}

/// A member, as Patroni tells of one.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MemberBody {
    /// `node-1`
    pub name: String,
    /// `leader` or `replica`
    pub role: &'static str,
    /// `running`, or `stopped` when it takes no sessions.
    pub state: &'static str,
    /// Where its agent answers.
    pub api_url: String,
    /// Where its server listens.
    pub host: String,
    /// The port of that.
    pub port: u16,
    /// The epoch of the primary.
    pub timeline: u64,
    /// What it has not applied of the other nodes' WAL, in bytes.
    pub lag: u64,
}

#[derive(OpenApi)]
#[openapi(paths(primary, replica, read_only, cluster))]
pub(super) struct Document;

pub(super) fn routes(component: Switchover) -> Router {
    // Load balancers use GET, HEAD or OPTIONS.
    Router::new()
        .route("/primary", get(primary).options(primary))
        .route("/master", get(primary).options(primary))
        .route("/leader", get(primary).options(primary))
        .route("/read-write", get(primary).options(primary))
        .route("/replica", get(replica).options(replica))
        .route("/read-only", get(read_only).options(read_only))
        .route("/cluster", get(cluster))
        .with_state(component)
}

impl Switchover {
    /// The amount of its peers' WAL that a node has not applied, according to gossip.
    fn lag_bytes(&self, node: NodeId) -> u64 {
        let view = self.gossip.view();
        let facts = |node| view.members.get(&node).and_then(|member| member.facts.as_ref());
        let Some(own) = facts(node) else { return u64::MAX };
        let others = self.raft.state();
        let others = others.active_nodes().filter(|other| *other != node);
        let behind = others.filter_map(|other| {
            Some(facts(other)?.published_lsn.bytes_since(own.applied.get(other)))
        });
        behind.sum()
    }

    fn describe(&self) -> NodeBody {
        let lag_ms = lag_ms(&self.gossip.view(), self.me, self.me);
        let is_primary =
            self.raft.state().primary == Some(self.me) && self.router.permit().allows(self.me);
        NodeBody {
            state: if lag_ms.is_some() { "running" } else { "stopped" },
            role: if is_primary { Role::Primary } else { Role::Replica },
            node: self.me.get(),
            lag_bytes: self.lag_bytes(self.me),
            lag_ms: lag_ms.unwrap_or_default(),
        }
    }

    fn answer(&self, role: Option<Role>, behind: &LagLimit) -> Response {
        let body = self.describe();
        let lag_max = match behind.lag.as_deref().map(bytes) {
            None => u64::MAX,
            Some(Some(lag)) => lag,
            Some(None) => return (StatusCode::BAD_REQUEST, Json(body)).into_response(),
        };
        let is_it = body.state == "running"
            && role.is_none_or(|role| role == body.role)
            && (body.role == Role::Primary
                || body.lag_bytes <= lag_max
                    && self.raft.state().is_sound(self.me)
                    && !self.raft.state().maintenance.contains_key(&self.me));
        let status = if is_it { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, Json(body)).into_response()
    }
}

/// Parses a size with PostgreSQL's units.
fn bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let number = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(number);
    let factor = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1 << 10,
        "mb" => 1 << 20,
        "gb" => 1 << 30,
        "tb" => 1 << 40,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// Whether the write endpoint leads to this node. The same: `/leader`, `/master`, `/read-write`.
#[utoipa::path(get, path = "/primary", tag = "failover", responses(
    (status = 200, description = "It does", body = NodeBody),
    (status = 503, description = "It does not", body = NodeBody)
))]
async fn primary(State(component): State<Switchover>) -> Response {
    component.answer(Some(Role::Primary), &LagLimit { lag: None })
}

/// Whether this node takes reads and is not the primary.
#[utoipa::path(get, path = "/replica", tag = "failover", params(LagLimit), responses(
    (status = 200, description = "So it is", body = NodeBody),
    (status = 503, description = "It is the primary, too far behind or not ready", body = NodeBody)
))]
async fn replica(State(component): State<Switchover>, Query(behind): Query<LagLimit>) -> Response {
    component.answer(Some(Role::Replica), &behind)
}

/// Whether this node takes reads.
#[utoipa::path(get, path = "/read-only", tag = "failover", params(LagLimit), responses(
    (status = 200, description = "It does", body = NodeBody),
    (status = 503, description = "It is too far behind or not ready", body = NodeBody)
))]
async fn read_only(
    State(component): State<Switchover>,
    Query(behind): Query<LagLimit>,
) -> Response {
    component.answer(None, &behind)
}

/// All members, as Patroni tells of them.
#[utoipa::path(get, path = "/cluster", tag = "failover", responses((status = 200, body = ClusterBody)))]
async fn cluster(State(component): State<Switchover>) -> Json<ClusterBody> {
    let (state, view) = (component.raft.state(), component.gossip.view());
    let members = state.present().map(|(node, member)| {
        let (host, port) = member.addresses.postgres.rsplit_once(':').unwrap_or_default();
        let runs = lag_ms(&view, node, component.me).is_some();
        MemberBody {
            name: format!("node-{node}"),
            role: if state.primary == Some(node) { "leader" } else { "replica" },
            state: if runs { "running" } else { "stopped" },
            api_url: format!("{}://{}/status", component.http_scheme, member.addresses.http),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().unwrap_or_default(),
            timeline: state.epoch.0,
            lag: component.lag_bytes(node),
        }
    });
    Json(ClusterBody { members: members.collect(), pause: state.paused })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_limits_are_parsed_in_patroni_syntax() {
        let read = [("16777216", 1 << 24), ("16MB", 1 << 24), (" 1 gb ", 1 << 30), ("0", 0)];
        for (text, expected) in read {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
        for text in ["", "MB", "1 parsec", "-1", "99999999999999999999"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
