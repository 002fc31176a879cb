//! Finds members that have moved away from their registered address.
//!
//! A member registers its new address through Raft, which must reach it first. The member therefore announces its
//! configured address to its peers until that is registered. If the peers have moved too, its configuration has their
//! new addresses. Another address is used only if the member authenticates there, and does not respond at the current
//! one, so a copy of a running node cannot take its place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use tokio::sync::watch;

use crate::peers::{self, PeerAddress};
use crate::runtime::tick;

/// The service that receives the caller's new address. An older agent returns an error.
const ANNOUNCE: &str = "members.address";
/// The interval between searches, and the timeout of an announcement.
const INTERVAL: Duration = Duration::from_secs(1);

/// The addresses that replace registered ones.
pub(crate) struct Relocations {
    peers: peers::Handle,
    /// The announcements since the last search.
    announced: Mutex<BTreeMap<NodeId, String>>,
    found: Mutex<BTreeMap<NodeId, Relocation>>,
}

struct Relocation {
    registered: String,
    actual: String,
}

impl Relocations {
    /// Accepts announcements from now on.
    pub(crate) fn serve(peers: &peers::Handle) -> Arc<Self> {
        let this = Arc::new(Self {
            peers: peers.clone(),
            announced: Mutex::default(),
            found: Mutex::default(),
        });
        peers.serve_json(ANNOUNCE, &this, |this, from, address: String| {
            this.announced.lock().insert(from, address);
            std::future::ready(Ok(()))
        });
        this
    }

    /// Replaces the registered addresses of the members that have moved. A new registration ends a relocation.
    pub(crate) fn apply(&self, addresses: &mut BTreeMap<NodeId, String>) {
        let mut found = self.found.lock();
        found.retain(|node, relocation| addresses.get(node) == Some(&relocation.registered));
        addresses.extend(found.iter().map(|(node, relocation)| (*node, relocation.actual.clone())));
    }

    /// Announces this node and searches for the others, until the future is dropped.
    pub(crate) async fn run(
        self: Arc<Self>,
        me: NodeId,
        configured: Vec<PeerAddress>,
        states: watch::Receiver<Arc<ClusterState>>,
    ) {
        let configured: BTreeMap<_, _> =
            configured.into_iter().map(|peer| (peer.node, peer.address)).collect();
        loop {
            let state = states.borrow().clone();
            let registered = state.members.get(&me).map(|member| &member.addresses.peers);
            let moved_to = configured.get(&me).filter(|own| registered != Some(*own));
            let mut searches = Vec::new();
            for node in self.peers.others() {
                // After a restore, only the configured addresses are known.
                let (member, seed) = (state.members.get(&node), configured.get(&node));
                if let Some(known) = member.map(|member| &member.addresses.peers).or(seed) {
                    searches.push(self.search(node, known, seed, moved_to));
                }
            }
            join_all(searches).await;
            tick::rest(INTERVAL).await;
        }
    }

    async fn search(
        &self,
        node: NodeId,
        registered: &str,
        configured: Option<&String>,
        moved_to: Option<&String>,
    ) {
        let Some(current) = self.peers.address(node) else { return };
        if let Some(own) = moved_to {
            // If the announcement fails, the next search repeats it.
            let _ = self.peers.call_json::<()>(node, ANNOUNCE, own, INTERVAL).await;
        }
        let mut candidates = BTreeSet::from([registered.to_owned()]);
        candidates.extend(configured.cloned());
        candidates.extend(self.announced.lock().remove(&node));
        candidates.remove(&current);
        if candidates.is_empty() || self.peers.responds(node).await {
            return;
        }
        for actual in candidates {
            if self.peers.responds_at(node, &actual).await
                && !self.peers.responds_at(node, &current).await
            {
                tracing::info!("node {node} has moved from {current} to {actual}");
                self.found
                    .lock()
                    .insert(node, Relocation { registered: registered.to_owned(), actual });
                return;
            }
        }
    }
}
