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
use synapsedb_cluster::{gossip, peers, raft};
use synapsedb_core::ids::NodeId;
use synapsedb_replication as replication;
use synapsedb_router as router;

use crate::failover;
use member::Member;

/// Makes the component.
pub fn new(
    config: failover::Config,
    me: NodeId,
    (peers, gossip, raft): (&peers::Handle, &gossip::Handle, &raft::Handle),
    (replication, failover, router): (&replication::Handle, &failover::Handle, &router::Handle),
) -> Component<()> {
    let member = Member::serve(config, me, (peers, raft), (replication, router));
    let (told, gossip, failover) = (member.clone(), gossip.clone(), failover.clone());
    Component::new(())
        .runs("lease", |stop| task::run(member, gossip, failover, stop))
        .warns("lease", move || told.held_up.borrow().iter().cloned().collect())
}
