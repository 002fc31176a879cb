//! Lets the routers pass writes to the primary for as long as a majority answers it, and to the next one no sooner than
//! that has ended. [`synapsedb_core::lease`] has the rules.
//!
//! **Runs on:** every node grants; the primary takes over and renews. **Invariant:** the routers never pass writes to
//! two nodes at once, and a primary takes no write before it has applied the previous term to its recorded end.
//!
//! **Layers:** `member` ← `term` ← `takeover` ← `task`

mod member;
mod takeover;
mod task;
mod term;

use synapsedb_cluster::component::Component;

use crate::dependencies::Dependencies;
use crate::failover;
use member::Member;

/// Makes the component.
pub fn new(config: failover::Config, dependencies: Dependencies<'_>) -> Component<()> {
    let Dependencies { cluster, failover, .. } = dependencies;
    let member = Member::serve(config, dependencies);
    let (told, gossip, failover) = (member.clone(), cluster.gossip.clone(), failover.clone());
    Component::new(())
        .runs("lease", |stop| task::run(member, gossip, failover, stop))
        .warns("lease", move || told.held_up.borrow().iter().cloned().collect())
}
