//! `GET /config`, `POST /config` and `GET /config/effective`. Every agent reports on the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_core::ids::NodeId;
use utoipa::OpenApi;

use super::agent::Agent;
use super::body::{ConfigBody, ConfigChange, EffectiveBody, NodeConfigBody, values};
use super::change::{self, ChangeError};
use super::report;

#[derive(OpenApi)]
#[openapi(paths(show_config, change_config, effective_config))]
pub(super) struct Document;

/// The response of a read-only route that requires the API token.
pub(crate) fn unauthorized() -> Response {
    let message = "this route can reveal secrets; send the API token in the header Authorization: Bearer TOKEN";
    let error = ErrorBody::new("unauthorized", message).with(StatusCode::UNAUTHORIZED);
    ([(header::WWW_AUTHENTICATE, "Bearer")], error).into_response()
}

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/config", get(show_config).post(change_config))
        .route("/config/effective", get(effective_config))
        .with_state(agent)
}

/// The cluster configuration and its state on each node.
#[utoipa::path(get, path = "/config", tag = "config", responses(
    (status = 200, body = ConfigBody),
    (status = 401, description = "A remote client without the API token", body = ErrorBody)
))]
async fn show_config(State(agent): State<Arc<Agent>>, privileged: Privileged) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    describe(&agent, agent.call_all(report::STATUS, (), report::status).await)
}

/// Sets and removes keys of the cluster configuration.
#[utoipa::path(post, path = "/config", tag = "config", request_body = ConfigChange, responses(
    (status = 200, body = ConfigBody),
    (status = 400, description = "An invalid key or value", body = ErrorBody),
    (status = 409, description = "A concurrent change, or a member with an older version", body = ErrorBody),
    (status = 503, description = "No majority", body = ErrorBody)
))]
async fn change_config(State(agent): State<Arc<Agent>>, body: Bytes) -> Response {
    let committed = match serde_json::from_slice(&body) {
        Ok(request) => change::commit(&agent, &request).await,
        Err(error) => Err(anyhow::anyhow!("invalid request body: {error}").into()),
    };
    let error = match committed {
        Ok(nodes) => return describe(&agent, nodes),
        Err(error) => error,
    };
    let (status, code) = match &error {
        ChangeError::Invalid(_) => (StatusCode::BAD_REQUEST, "bad_request"),
        ChangeError::Conflict | ChangeError::Unavailable(ProposeError::OlderMember { .. }) => {
            (StatusCode::CONFLICT, "refused")
        }
        ChangeError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "no_majority"),
    };
    ErrorBody::new(code, error.to_string()).with(status)
}

/// The value and the source of every key on every node.
#[utoipa::path(get, path = "/config/effective", tag = "config", responses(
    (status = 200, body = EffectiveBody),
    (status = 401, description = "A remote client without the API token", body = ErrorBody)
))]
async fn effective_config(State(agent): State<Arc<Agent>>, privileged: Privileged) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    let mut body = EffectiveBody { settings: Vec::new(), errors: Vec::new() };
    for (node, response) in agent.call_all(report::EFFECTIVE, (), report::effective).await {
        match response {
            Ok(settings) => body.settings.extend(settings),
            Err(error) => body.errors.push(format!("node {node}: {error:#}")),
        }
    }
    Json(body).into_response()
}

fn describe(agent: &Agent, nodes: BTreeMap<NodeId, Result<NodeConfigBody>>) -> Response {
    let configuration = agent.configuration();
    let nodes = nodes.into_iter().map(|(node, response)| {
        response.unwrap_or_else(|error| NodeConfigBody {
            node: node.get(),
            problems: vec![format!("{error:#}")],
            ..NodeConfigBody::default()
        })
    });
    let body = ConfigBody {
        version: configuration.version,
        settings: values(&configuration.settings),
        overrides: configuration.overrides.iter().map(|(node, own)| (*node, values(own))).collect(),
        rollback: configuration.rollback.map(|rollback| rollback.to_string()),
        nodes: nodes.collect(),
    };
    Json(body).into_response()
}
