//! Keeps the member addresses of `peers` and `gossip` up to date. Addresses come from the cluster state, and from the
//! configuration for nodes that the cluster does not know yet. Also passes the network delay to `gossip`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, MemberStatus};
use tokio::sync::watch;

use crate::component::Component;
use crate::peers::PeerAddress;
use crate::relocation::Relocations;
use crate::runtime::tasks::Shutdown;
use crate::runtime::tick;
use crate::{gossip, peers, raft};

/// The interval at which relocations and the network delay are passed on.
const INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the members of the cluster.
struct Task {
    me: NodeId,
    /// The addresses from the configuration.
    seeds: Vec<PeerAddress>,
    state: watch::Receiver<Arc<ClusterState>>,
    peers: peers::Handle,
    gossip: gossip::Handle,
    relocations: Arc<Relocations>,
}

/// Creates the component that updates `peers` and `gossip`. `seeds` are the addresses from the configuration.
pub fn new(
    me: NodeId,
    seeds: Vec<PeerAddress>,
    peers: &peers::Handle,
    gossip: &gossip::Handle,
    raft: &raft::Handle,
) -> Component<()> {
    let (peers, gossip) = (peers.clone(), gossip.clone());
    let relocations = Relocations::serve(&peers);
    let searching = relocations.clone().run(me, seeds.clone(), raft.watch());
    let task = Task { me, seeds, state: raft.watch(), peers, gossip, relocations };
    Component::new(())
        .with_task("members", |stop| task.run(stop))
        .with_loop("relocation", searching)
}

impl Task {
    /// Tracks membership changes until `stop`.
    ///
    /// # Errors
    /// The cluster state is unavailable because Raft has stopped.
    async fn run(mut self, stop: Shutdown) -> Result<()> {
        let mut before: BTreeMap<NodeId, String> = BTreeMap::new();
        let mut departed: BTreeMap<NodeId, (String, Instant)> = BTreeMap::new();
        loop {
            let state = self.state.borrow_and_update().clone();
            let removed = |node: &NodeId| {
                state.members.get(node).is_some_and(|member| member.status == MemberStatus::Removed)
            };
            if removed(&self.me) {
                // Replication releases the server and then stops the agent.
                stop.cancelled().await;
                return Ok(());
            }
            let mut now = book(&self.seeds, &state);
            self.relocations.apply(&mut now);
            let mut shown = now.clone();
            for (node, address) in before.into_iter().filter(|(node, _)| removed(node)) {
                departed.insert(node, (address, Instant::now()));
            }
            departed.retain(|_, (_, since)| since.elapsed() < raft::FAREWELL);
            shown.extend(departed.iter().map(|(node, (address, _))| (*node, address.clone())));
            self.peers.require(state.level);
            self.peers.set_members(&shown);
            self.gossip.set_members(&shown);
            self.gossip.set_network_delay(self.peers.network_delay());
            before = now;
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = self.state.changed() => changed.context(
                    "could not watch the cluster state: Raft has stopped"
                )?,
                () = tick::rest(INTERVAL) => {}
            }
        }
    }
}

/// Returns the address of every member.
fn book(seeds: &[PeerAddress], state: &ClusterState) -> BTreeMap<NodeId, String> {
    let unknown = seeds.iter().filter(|seed| !state.members.contains_key(&seed.node));
    let mut book: BTreeMap<_, _> = unknown.map(|seed| (seed.node, seed.address.clone())).collect();
    book.extend(state.present().map(|(node, member)| (node, member.addresses.peers.clone())));
    book
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::Incarnation;
    use synapsedb_core::state::{Addresses, Command};

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    #[test]
    fn addresses_in_the_cluster_state_override_configured_addresses() {
        let seed =
            |number: u16| PeerAddress { node: node(number), address: format!("seed{number}:1") };
        let seeds = [seed(1), seed(2), seed(3)];
        let mut state = ClusterState::default();
        assert_eq!(book(&seeds, &state).len(), 3);
        for number in [2, 3, 4] {
            let addresses = Addresses { peers: format!("known{number}:1"), ..Addresses::default() };
            state.apply(&Command::AdmitMember {
                node: node(number),
                uuid: number.to_string(),
                incarnation: Incarnation::FIRST,
                addresses,
            });
        }
        state.apply(&Command::RegisterMember {
            node: node(4),
            uuid: "4".to_owned(),
            incarnation: Incarnation::FIRST,
            addresses: Addresses { peers: "known4:1".to_owned(), ..Addresses::default() },
            system_identifier: String::new(),
            postgres_version: 0,
        });
        state.apply(&Command::RemoveMember { node: node(3) });
        let book: Vec<_> = book(&seeds, &state).into_values().collect();
        assert_eq!(book, ["seed1:1", "known2:1", "known4:1"]);
    }
}
