//! Moves rows between the cluster and a *remote* PostgreSQL server: online imports, and pglogical links.
//!
//! Both are jobs. Their subscription, and therefore their steps, belong to the node that was the primary at the start.
//!
//! **Runs on:** every node. **Invariant:** a password leaves the agent's memory only encrypted, or for a server. Every
//! object on the remote server is named after its job, and is dropped when the job has ended.
//!
//! **Layers:** `request` · `slots` · `tables` ← `sequences` · `agent` ← `import` · `link` ← `cleanup` ←
//! `api` · `runner`

mod agent;
pub mod api;
mod cleanup;
mod import;
mod link;
pub mod request;
mod runner;
mod sequences;
mod slots;
mod tables;

use std::sync::Arc;

use synapsedb_cluster::component::{Component, Port};
use utoipa::OpenApi as _;

pub use agent::Agent;
pub use import::{KIND as IMPORT, STREAM};
pub use link::{LinkBody, REPLICATE};

/// Creates the component. It copies rows, so it belongs on the data runtime.
pub fn new(agent: Agent) -> Component<()> {
    let agent = Arc::new(agent);
    let links = link::Links::serve(&agent);
    import::serve(&agent);
    cleanup::serve(&agent);
    runner::register(&links);
    Component::new(())
        .with_routes(Port::Raft, api::routes(links.clone()), api::Document::openapi())
        .with_warnings("links", move || links.warnings())
        .with_loop("external", async move { cleanup::run(&agent).await })
}
