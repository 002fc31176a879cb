//! `POST /switchover`, as Patroni has it.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use utoipa::{OpenApi, ToSchema};

use super::{Stays, Switchover, Wish};

/// A node, by its number or its name (`node-2`).
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Named {
    /// 2
    Number(u16),
    /// `node-2`, or "2"
    Name(String),
}

impl Named {
    fn node(&self) -> Result<NodeId, String> {
        let number = match self {
            Self::Number(number) => Some(*number),
            Self::Name(name) => name.trim().trim_start_matches("node-").parse().ok(),
        };
        let unknown = || format!("{self:?} is no node: name it by its number, or as node-2");
        number.and_then(NodeId::new).ok_or_else(unknown)
    }
}

/// Who is to be the primary.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
pub struct SwitchoverBody {
    /// The present one: if another one is, nothing is done.
    #[serde(default)]
    pub leader: Option<Named>,
    /// The next one; without it, the one that is least behind.
    #[serde(default)]
    pub candidate: Option<Named>,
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
}

#[derive(OpenApi)]
#[openapi(paths(switchover))]
struct Document;

pub(super) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

pub(super) fn routes(component: Switchover) -> Router {
    Router::new().route("/switchover", post(switchover)).with_state(component)
}

/// Makes another node the primary. Writes wait for a moment, and no client gets an error.
#[utoipa::path(post, path = "/switchover", tag = "failover", request_body = SwitchoverBody, responses(
    (status = 200, description = "Another node is the primary", body = SwitchedBody),
    (status = 412, description = "It cannot be as it is asked (`refused`)", body = ErrorBody),
    (status = 501, description = "A later time (`not_implemented`)", body = ErrorBody),
    (status = 503, description = "It has not worked, and may another time (`failed`)", body = ErrorBody)
))]
async fn switchover(
    State(component): State<Switchover>,
    Json(body): Json<SwitchoverBody>,
) -> Response {
    if body.scheduled_at.is_some() {
        let text = "a switchover at a later time is not built yet; nothing was changed";
        return ErrorBody::new("not_implemented", text).with(StatusCode::NOT_IMPLEMENTED);
    }
    let node = |named: &Option<Named>| named.as_ref().map(Named::node).transpose();
    let (from, to) = match (node(&body.leader), node(&body.candidate)) {
        (Ok(from), Ok(to)) => (from, to),
        (Err(error), _) | (_, Err(error)) => {
            return ErrorBody::new("bad_request", error).with(StatusCode::BAD_REQUEST);
        }
    };
    match component.switch(Wish { from, to, force: body.force }).await {
        Ok(done) => Json(SwitchedBody {
            message: format!("Successfully switched over to \"node-{}\"", done.to),
            primary: done.to.get(),
            before: done.from.map(NodeId::get),
            waited_ms: u64::try_from(done.waited.as_millis()).unwrap_or(u64::MAX),
        })
        .into_response(),
        Err(stays) => stays.into_response(),
    }
}

impl IntoResponse for Stays {
    fn into_response(self) -> Response {
        let (code, status) = match self {
            Self::Refused(_) => ("refused", StatusCode::PRECONDITION_FAILED),
            Self::Failed(_) => ("failed", StatusCode::SERVICE_UNAVAILABLE),
        };
        ErrorBody::new(code, self.to_string()).with(status)
    }
}
