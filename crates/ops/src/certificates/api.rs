//! `GET /certificates` and `POST /certificates/rotate`. Every agent serves the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::raft::api::{ChangedBody, answer};
use synapsedb_cluster::tls::authority::Authority;
use synapsedb_core::certificates::{CertificateStatus, Phase, Rotation, Statuses, Step, next_step};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Command;
use utoipa::{OpenApi, ToSchema};

use super::agent::Agent;
use crate::cluster_config::unauthorized;

/// The certificates of all members.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct CertificatesBody {
    /// The rotation in progress: the new CA's `fingerprint` and `certificate`, and the `phase`.
    #[schema(value_type = Option<Object>)]
    pub rotation: Option<Rotation>,
    /// The members that responded, by node ID.
    #[schema(value_type = Object)]
    pub nodes: BTreeMap<NodeId, CertificateStatus>,
    /// The other members, each with its error.
    #[schema(value_type = Object)]
    pub unreachable: BTreeMap<NodeId, String>,
}

/// A request for the next step of a rotation.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RotateBody {
    /// The `rotation` that `GET /certificates` returned. If it has changed since, the request has no effect.
    #[schema(value_type = Option<Object>)]
    pub(super) expected: Option<Rotation>,
}

#[derive(OpenApi)]
#[openapi(paths(list_certificates, rotate_ca))]
pub(super) struct Document;

impl CertificatesBody {
    pub(super) fn next_step(&self) -> Step {
        let mut statuses: Statuses =
            self.nodes.iter().map(|(node, status)| (*node, Ok(status.clone()))).collect();
        statuses.extend(self.unreachable.iter().map(|(node, error)| (*node, Err(error.clone()))));
        next_step(self.rotation.as_ref(), &statuses)
    }
}

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/certificates", get(list_certificates))
        .route("/certificates/rotate", post(rotate_ca))
        .with_state(agent)
}

/// The expiry and the CA of each member's certificate, and the members that have the CA key.
#[utoipa::path(get, path = "/certificates", tag = "certificates", responses(
    (status = 200, body = CertificatesBody),
    (status = 401, description = "A remote client without the API token", body = ErrorBody)
))]
async fn list_certificates(State(agent): State<Arc<Agent>>, privileged: Privileged) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    let rotation = agent.cluster.raft.state().ca_rotation.clone();
    let mut body = CertificatesBody { rotation, ..CertificatesBody::default() };
    for (node, status) in agent.statuses().await {
        match status {
            Ok(status) => drop(body.nodes.insert(node, status)),
            Err(error) => drop(body.unreachable.insert(node, error)),
        }
    }
    Json(body).into_response()
}

/// Begins a rotation of the CA, begins its next phase, or ends it.
#[utoipa::path(post, path = "/certificates/rotate", tag = "certificates", request_body = RotateBody, responses(
    (status = 200, body = ChangedBody),
    (status = 409, description = "A member is not ready for the step (`refused`)", body = ErrorBody),
    (status = 503, description = "No majority has agreed in time (`no_majority`)", body = ErrorBody)
))]
async fn rotate_ca(State(agent): State<Arc<Agent>>, Json(request): Json<RotateBody>) -> Response {
    let RotateBody { expected } = request;
    if expected != agent.cluster.raft.state().ca_rotation {
        return Json(ChangedBody { changed: false }).into_response();
    }
    match successor(&agent, expected.clone()).await {
        Ok(next) => answer(agent.cluster.raft.propose(Command::RotateCa { expected, next }).await),
        Err(error) => ErrorBody::new("refused", format!("{error:#}")).with(StatusCode::CONFLICT),
    }
}

async fn successor(agent: &Arc<Agent>, current: Option<Rotation>) -> Result<Option<Rotation>> {
    let statuses = agent.statuses().await;
    match next_step(current.as_ref(), &statuses) {
        Step::Begin => agent.blocking(generate).await.map(Some),
        Step::Enter(phase) => Ok(current.map(|rotation| Rotation { phase, ..rotation })),
        Step::End => Ok(None),
        Step::Wait(node, reason) => bail!("node {node} is not ready: {reason}"),
        Step::Refuse(node) => bail!(
            "cannot rotate the CA: node {node} has a certificate from an external CA. Nothing was changed. Replace the \
             files on each node as described in docs/certificates.md"
        ),
    }
}

fn generate(agent: &Agent) -> Result<Rotation> {
    let new = Authority::generate(&agent.cluster_name, agent.cluster.identity.cluster_id)?;
    agent.directory.store_pending(&new)?;
    let (fingerprint, certificate) = (new.certificate.fingerprint(), new.certificate.pem());
    Ok(Rotation { fingerprint, certificate: certificate.to_owned(), phase: Phase::Trust })
}
