//! The route and its JSON body.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::doctor::{Finding, examine};
use utoipa::{OpenApi, ToSchema};

use super::facts::{self, Warnings};
use crate::cluster_config::{Agent, unauthorized};

/// The deviations from the recommendations for production.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DoctorBody {
    /// The most urgent first, each with `severity`, `check`, `nodes`, `message` and `command`.
    #[schema(value_type = Vec<Object>)]
    pub findings: Vec<Finding>,
}

#[derive(OpenApi)]
#[openapi(paths(doctor))]
pub(super) struct Document;

pub(super) fn routes(agent: Arc<Agent>, warnings: Warnings) -> Router {
    Router::new().route("/doctor", get(doctor)).with_state((agent, warnings))
}

/// Checks the cluster against the recommendations for production.
#[utoipa::path(get, path = "/doctor", tag = "config", responses(
    (status = 200, body = DoctorBody),
    (status = 401, description = "A remote client without the API token", body = ErrorBody)
))]
async fn doctor(
    State((agent, warnings)): State<(Arc<Agent>, Warnings)>,
    privileged: Privileged,
) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    Json(DoctorBody { findings: examine(&facts::of_cluster(&agent, warnings).await) })
        .into_response()
}
