//! Replicates large objects through tables ([`installed`]), and enables or disables that in an existing database.
//!
//! **Runs on:** every node runs single steps, which the command line directs. **Invariant:** every step can be
//! repeated, and a node publishes an object only after it has applied the objects of the nodes that take precedence.

pub mod api;
pub mod installed;

use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::postgres;

/// Creates the component.
pub fn new(postgres: &postgres::Handle) -> Component<()> {
    Component::new(()).with_routes(Port::Raft, api::routes(postgres.clone()), api::document())
}
