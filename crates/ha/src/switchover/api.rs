//! `POST /switchover`, compatible with Patroni.

use anyhow::{Context as _, Result};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use utoipa::{OpenApi, ToSchema};

use super::{Switchover, SwitchoverError, SwitchoverRequest};

/// A node, by its number or its name (`node-2`).
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(untagged)]
#[schema(as = Named)]
pub enum NodeReference {
    /// 2
    Number(u16),
    /// `node-2`, or "2"
    Name(String),
}

impl NodeReference {
    fn node(&self) -> Result<NodeId> {
        let number = match self {
            Self::Number(number) => Some(*number),
            Self::Name(name) => name.trim().trim_start_matches("node-").parse().ok(),
        };
        let unknown =
            || format!("invalid node {self:?}: specify a number, or a name such as node-2");
        number.and_then(NodeId::new).with_context(unknown)
    }
}

/// Who is to be the primary.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
pub struct SwitchoverBody {
    /// The present one: if another one is, nothing is done.
    #[serde(default)]
    pub leader: Option<NodeReference>,
    /// The next one; without it, the best by disk speed, priority and replication lag.
    #[serde(default)]
    pub candidate: Option<NodeReference>,
    /// Also if transactions do not end within 15 seconds: they are rolled back.
    #[serde(default)]
    pub force: bool,
    /// Not built yet.
    #[serde(default)]
    pub scheduled_at: Option<String>,
}

/// Who is.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct SwitchedBody {
    /// A sentence for people.
    pub message: String,
    /// The primary.
    pub primary: u16,
    /// The one before; null if there was none.
    pub before: Option<u16>,
    /// How long writes have waited.
    pub waited_ms: u64,
    /// False if writes are still waiting for the new primary. `/status` has the reason.
    pub accepts_writes: bool,
    /// What a forced switchover has left for the operator to do, or null.
    pub warning: Option<String>,
}

#[derive(OpenApi)]
#[openapi(paths(switchover))]
pub(super) struct Document;

pub(super) fn routes(component: Switchover) -> Router {
    Router::new().route("/switchover", post(switchover)).with_state(component)
}

/// Makes another node the primary. Writes wait for a moment, and no client gets an error.
#[utoipa::path(post, path = "/switchover", tag = "failover", request_body = SwitchoverBody, responses(
    (status = 200, description = "Another node is the primary", body = SwitchedBody),
    (status = 412, description = "A precondition is not met (`refused`)", body = ErrorBody),
    (status = 501, description = "A later time (`not_implemented`)", body = ErrorBody),
    (status = 503, description = "It has not worked, and may another time (`failed`)", body = ErrorBody)
))]
async fn switchover(
    State(component): State<Switchover>,
    Json(body): Json<SwitchoverBody>,
) -> Response {
    if body.scheduled_at.is_some() {
        let text = "scheduled switchover is not supported; nothing was changed";
        return ErrorBody::new("not_implemented", text).with(StatusCode::NOT_IMPLEMENTED);
    }
    let node = |named: &Option<NodeReference>| named.as_ref().map(NodeReference::node).transpose();
    let (from, to) = match (node(&body.leader), node(&body.candidate)) {
        (Ok(from), Ok(to)) => (from, to),
        (Err(error), _) | (_, Err(error)) => {
            return ErrorBody::new("bad_request", error.to_string()).with(StatusCode::BAD_REQUEST);
        }
    };
    match component.switch(SwitchoverRequest { from, to, force: body.force, reason: None }).await {
        Ok(done) => Json(SwitchedBody {
            message: format!("Successfully switched over to \"node-{}\"", done.to),
            primary: done.to.get(),
            before: done.from.map(NodeId::get),
            waited_ms: u64::try_from(done.waited.as_millis()).unwrap_or(u64::MAX),
            accepts_writes: done.accepts_writes,
            warning: match done.from.filter(|_| body.force) {
                Some(from) => component.warning_about(from).await,
                None => None,
            },
        })
        .into_response(),
        Err(error) => error.into_response(),
    }
}

impl IntoResponse for SwitchoverError {
    fn into_response(self) -> Response {
        let (code, status) = match self {
            Self::Refused(_) => ("refused", StatusCode::PRECONDITION_FAILED),
            Self::Failed(_) => ("failed", StatusCode::SERVICE_UNAVAILABLE),
        };
        ErrorBody::new(code, self.to_string()).with(status)
    }
}
