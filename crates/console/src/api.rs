//! `GET /nodes` and `/nodes/{node}/…`, through which a client of one port reaches every route of every node.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, any_service, get};
use axum::{Extension, Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::http::{Privileged, Requester};
use synapsedb_core::ids::NodeId;
use utoipa::{OpenApi, ToSchema};

const SERVICE: &str = "http.forward";
/// The timeout of the slowest routes.
const TIMEOUT: Duration = Duration::from_secs(55);
/// A response must fit into a message between agents, even if every character is escaped.
const RESPONSE_BYTES_MAX: usize = 7 << 20;

struct Gateway {
    cluster: ClusterHandles,
    routes: Router,
}

/// The responding node, and the client's rights.
#[derive(Serialize, ToSchema)]
struct NodesBody {
    /// The responding node.
    node: u16,
    /// The members of the cluster.
    nodes: Vec<u16>,
    /// Whether the client may make changes, and see rows and statements.
    privileged: bool,
}

/// A request that the first agent has authorized.
#[derive(Serialize, Deserialize)]
struct Forwarded {
    method: String,
    target: String,
    content_type: String,
    body: String,
    is_privileged: bool,
    /// Agents of earlier releases do not send the client.
    #[serde(default)]
    requester: Requester,
}

/// The status, content type and body of a response.
type Reply = (u16, String, String);

#[derive(OpenApi)]
#[openapi(paths(list_nodes, forward))]
pub(crate) struct Document;

pub(crate) fn routes(cluster: ClusterHandles, routes: Router) -> Router {
    let gateway = Arc::new(Gateway { cluster, routes });
    // The routes hold the handles of all components, which must not outlive the listeners.
    let weak = Arc::new(Arc::downgrade(&gateway));
    gateway.cluster.peers.serve_json(SERVICE, &weak, async |gateway, from, request| {
        gateway.upgrade().ok_or("the agent is stopping")?.serve(request, Some(from)).await
    });
    Router::new()
        .route("/nodes", get(list_nodes))
        .route("/nodes/{node}/{*route}", any(forward))
        .with_state(gateway)
}

/// The members, and the client's rights.
#[utoipa::path(get, path = "/nodes", tag = "console", responses((status = 200, body = NodesBody)))]
async fn list_nodes(
    State(gateway): State<Arc<Gateway>>,
    Privileged(privileged): Privileged,
) -> Json<NodesBody> {
    let nodes = gateway.cluster.raft.state().present().map(|(node, _)| node.get()).collect();
    Json(NodesBody { node: gateway.cluster.identity.node.get(), nodes, privileged })
}

/// Any route of any port of a node, with any method.
#[utoipa::path(get, path = "/nodes/{node}/{route}", tag = "console",
    params(("node" = u16, Path), ("route" = String, Path)), responses(
    (status = 200, description = "The response of that route", body = Object),
    (status = 404, description = "Unknown node", body = ErrorBody),
    (status = 502, description = "The node does not respond", body = ErrorBody)))]
async fn forward(
    State(gateway): State<Arc<Gateway>>,
    Path((number, _)): Path<(u16, String)>,
    Privileged(is_privileged): Privileged,
    requester: Option<Extension<Requester>>,
    (method, uri, headers): (Method, Uri, HeaderMap),
    body: String,
) -> Response {
    let target = uri
        .path_and_query()
        .and_then(|target| target.as_str().splitn(4, '/').nth(3))
        .unwrap_or_default();
    let (method, target, content_type) =
        (method.to_string(), format!("/{target}"), content_type(&headers));
    let requester = requester.map(|Extension(requester)| requester).unwrap_or_default();
    let (cluster, request) = (
        &gateway.cluster,
        Forwarded { method, target, content_type, body, is_privileged, requester },
    );
    let reply = match NodeId::new(number) {
        Some(node) if node == cluster.identity.node => gateway.serve(request, None).await,
        Some(node) if cluster.raft.state().present().any(|(member, _)| member == node) => cluster
            .peers
            .call_json(node, SERVICE, &request, TIMEOUT)
            .await
            .map_err(|error| format!("{error:#}")),
        _ => {
            return ErrorBody::new("not_found", format!("node {number} is not a member"))
                .with(StatusCode::NOT_FOUND);
        }
    };
    match reply {
        Ok((status, content_type, body)) => {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
            (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
        }
        Err(message) => ErrorBody::new("unreachable", message).with(StatusCode::BAD_GATEWAY),
    }
}

impl Gateway {
    /// `from` is the forwarding node, unless this node has received the request and therefore already audits it.
    async fn serve(&self, forwarded: Forwarded, from: Option<NodeId>) -> Result<Reply, String> {
        let mut request = Request::builder()
            .method(forwarded.method.as_str())
            .uri(forwarded.target)
            .header(header::CONTENT_TYPE, forwarded.content_type)
            .extension(Privileged(forwarded.is_privileged))
            .body(Body::from(forwarded.body))
            .map_err(|error| error.to_string())?;
        if let Some(node) = from {
            request.extensions_mut().insert(forwarded.requester.via(node));
        }
        let (head, body) = Handler::<(), ()>::call(any_service(self.routes.clone()), request, ())
            .await
            .into_parts();
        let too_large =
            |_| "the response is too large to be forwarded; send the request to the node itself";
        let body = to_bytes(body, RESPONSE_BYTES_MAX).await.map_err(too_large)?;
        Ok((
            head.status.as_u16(),
            content_type(&head.headers),
            String::from_utf8_lossy(&body).into_owned(),
        ))
    }
}

fn content_type(headers: &HeaderMap) -> String {
    headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("text/plain")
        .to_owned()
}
