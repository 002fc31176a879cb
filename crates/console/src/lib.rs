//! The web console: the files in `assets/`, which use only the public HTTP API.
//!
//! **Runs on:** every node. **Invariant:** a forwarded request has no more rights than its client.

mod api;
mod assets;

use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use utoipa::OpenApi as _;

/// Creates the component.
pub fn new(cluster: &ClusterHandles) -> Component<()> {
    let cluster = cluster.clone();
    Component::new(())
        .with_routes(Port::Raft, axum::Router::new(), api::Document::openapi())
        .with_gateway(Box::new(|routes| api::routes(cluster, routes).merge(assets::routes())))
}
