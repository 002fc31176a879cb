//! `GET /doctor`: collects observations from all members and applies the rules of `core::doctor`.
//!
//! **Runs on:** every node. **Invariant:** it changes nothing, and whatever cannot be checked becomes a finding.
//!
//! **Layers:** `expressions` ← `facts` ← `api`

mod api;
mod expressions;
mod facts;

use synapsedb_cluster::component::{Component, Port, WarningSource};
use utoipa::OpenApi as _;

pub use api::DoctorBody;

use crate::cluster_config;

/// Creates the component, which also reports the `warnings` of the other components.
pub fn new(
    configuration: &cluster_config::Handle,
    warnings: Vec<(&'static str, WarningSource)>,
) -> Component<()> {
    let warnings = facts::Warnings::from(warnings);
    facts::serve(&configuration.0, warnings.clone());
    Component::new(()).with_routes(
        Port::Raft,
        api::routes(configuration.0.clone(), warnings),
        api::Document::openapi(),
    )
}
