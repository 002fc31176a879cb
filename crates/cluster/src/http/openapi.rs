//! The OpenAPI document of all ports, assembled from the routes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use utoipa::OpenApi as _;
use utoipa::openapi::{OpenApi, Server};

use super::{Port, api};

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "SynapseDB agent",
        description = "Each agent serves the routes of a component on that component's port, and the routes tagged \
                       `agent` on every port. Every error response is an `ErrorBody`."
    ),
    paths(api::health, api::ready, api::status, api::metrics, api::openapi_json),
    components(schemas(api::ErrorBody))
)]
struct Document;

/// The document of the common routes and of those that the components serve, each with its port.
pub(super) fn document(
    documents: Vec<(Port, OpenApi)>,
    scheme: &str,
    addresses: &BTreeMap<Port, SocketAddr>,
) -> OpenApi {
    let mut whole = Document::openapi();
    whole.info.version = env!("CARGO_PKG_VERSION").to_owned();
    for (port, mut document) in documents {
        document.servers = None;
        for item in document.paths.paths.values_mut() {
            let address = addresses.get(&port);
            item.servers =
                address.map(|address| vec![Server::new(format!("{scheme}://{address}"))]);
        }
        whole.merge(document);
    }
    whole
}
