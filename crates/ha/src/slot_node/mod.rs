//! Keeps [`ClusterState::slot_node`](synapsedb_core::state::ClusterState::slot_node) in line with the slots that exist.
//! A router claims the primary before it creates a slot. This loop covers slots that were created in another way.
//!
//! **Runs on:** the slot node, or the primary if there is none. **Invariant:** only the slot node itself releases its
//! role, so the slots of a node that is down are never mistaken for missing ones.

use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::component::Component;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::state::{Command, Level};

use crate::dependencies::Dependencies;

const INTERVAL: Duration = Duration::from_secs(5);
/// The role is released after this many checks without a slot. The next check detects a slot created meanwhile.
const UNUSED_CHECKS: u32 = 3;

/// Creates the component.
pub fn new(dependencies: Dependencies<'_>) -> Component<()> {
    let Dependencies { cluster, replication, .. } = dependencies;
    let (node, raft, replication) =
        (cluster.identity.node, cluster.raft.clone(), replication.clone());
    Component::new(()).with_task("slot node", async move |stop| {
        let mut unused = 0;
        while stop.run_until_cancelled(tick::rest(INTERVAL)).await.is_some() {
            let state = raft.state();
            let is_holder = state.slot_node == Some(node);
            let may_claim = state.slot_node.is_none()
                && state.level >= Level::TERMS
                && (state.primary == Some(node) || unused >= UNUSED_CHECKS);
            if !is_holder && !may_claim {
                unused = 0;
                continue;
            }
            let check = async {
                let client = replication.shared_sql().await?;
                let is_used =
                    !client.query_again(include_str!("in_use.sql"), &[]).await?.is_empty();
                unused = if is_holder && !is_used { unused + 1 } else { 0 };
                if may_claim && is_used {
                    raft.propose(Command::ClaimSlots { node }).await?;
                } else if unused >= UNUSED_CHECKS {
                    raft.propose(Command::ReleaseSlots { node }).await?;
                }
                Result::<()>::Ok(())
            };
            if let Some(Err(error)) = stop.run_until_cancelled(check).await {
                tracing::debug!("could not check the replication slots of clients: {error:#}");
            }
        }
        Ok(())
    })
}
