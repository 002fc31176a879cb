//! The write lease. Routers forward writes to the primary while a majority responds to it, and to the next primary only
//! after that lease has expired. [`synapsedb_core::lease`] defines the rules.
//!
//! **Runs on:** every node grants; the primary takes over and renews. **Invariant:** the routers never forward writes
//! in two epochs concurrently, and a primary accepts no write before it has applied the previous term to its recorded
//! end.
//!
//! **Layers:** `member` ← `databases` ← `gaps` · `term` · `unlogged` ← `takeover` ← `task`

mod databases;
mod gaps;
mod member;
mod takeover;
mod task;
mod term;
mod unlogged;

use std::path::Path;

use synapsedb_cluster::component::Component;

use crate::dependencies::Dependencies;
use crate::failover;
use member::Member;

/// Creates the component.
pub fn new(
    config: failover::Config,
    node_dir: &Path,
    dependencies: Dependencies<'_>,
) -> Component<()> {
    let Dependencies { cluster, failover, .. } = dependencies;
    let member = Member::serve(config, dependencies);
    let (told, gossip, failover) = (member.clone(), cluster.gossip.clone(), failover.clone());
    let unlogged = unlogged::UnloggedTables::new(node_dir);
    Component::new(())
        .with_task("lease", |stop| task::run(member, gossip, failover, unlogged, stop))
        .with_warnings("lease", move || told.held_up.borrow().iter().cloned().collect())
}
