//! Two-phase commit. [`two_phase`] is the protocol, which runs as part of each database's replication, and [`replay`]
//! validates a transaction for a vote. The component prunes decisions, and lists and resolves prepared transactions.
//!
//! **Runs on:** every node; only the Raft leader prunes. **Invariant:** a global transaction is resolved only by a
//! decision in Raft, and the record of a commit is deleted only after its decision has been pruned.
//!
//! **Layers:** `installed` · `replay` ← `two_phase` ·
//! `server` ← `member` ← `api` · `commit_records` · `monitor` · `sweep`

pub mod api;
mod commit_records;
pub mod installed;
mod member;
mod monitor;
pub mod replay;
mod server;
mod sweep;
pub mod two_phase;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_replica::this_node::ThisNode;

use member::Member;
use monitor::Monitor;
use server::Server;

/// Creates the component. Its work grows with the number of transactions, so it belongs on the data runtime.
pub fn new(
    cluster: &ClusterHandles,
    node: Arc<ThisNode>,
    transactions: Arc<dyn TransactionService>,
    replication: Arc<dyn ReplicationService>,
) -> Component<()> {
    let server = Server::new(node);
    let member = Arc::new(Member { cluster: cluster.clone(), server, transactions, replication });
    member::serve(&member);
    let mut metrics = Registry::default();
    let monitor = Arc::new(Monitor::new(member.clone(), &mut metrics));
    let (routes, warnings) = (api::routes(member.clone()), monitor.clone());
    Component::new(())
        .with_task("transactions", async move |stop| {
            let all = async {
                tokio::join!(sweep::run(&member), commit_records::run(&member), monitor.run())
            };
            stop.run_until_cancelled(all).await;
            Ok(())
        })
        .with_metrics(metrics)
        .with_routes(Port::Raft, routes, api::document())
        .with_warnings("transactions", move || warnings.warnings())
}
