//! Reports to every other agent which sessions this node's router has open on its server, and which it has closed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_router::{Backend, Backends};

pub(super) const SERVICE: &str = "abandoned.report";
/// Changes within this time after a report are batched into the next report.
const APART: Duration = Duration::from_millis(20);
/// The interval at which reports are repeated, because a restarted agent has lost its state.
const REPEATED_AFTER: Duration = Duration::from_secs(2);
const RETRIED_AFTER: Duration = Duration::from_millis(250);
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// The maximum number of closed sessions that are retained for an unresponsive agent.
const CLOSED_MAX: usize = 10_000;

/// Sessions, each by process id and age in milliseconds.
#[derive(Deserialize, Serialize)]
pub(super) struct Report {
    pub(super) open: Vec<(u32, u64)>,
    /// Closed sessions are listed explicitly, because a delayed report also lacks sessions that are in use.
    pub(super) closed: Vec<(u32, u64)>,
}

/// Sends the reports to all other nodes. An unresponsive node does not delay the other reports. Never returns.
pub(super) async fn run(peers: &peers::Handle, backends: &Backends) {
    let (mut changes, mut nodes, mut loops) =
        (backends.watch(), BTreeSet::new(), FuturesUnordered::new());
    loop {
        let new = peers.others().into_iter().filter(|node| nodes.insert(*node));
        loops.extend(new.map(|node| keep_told(peers, backends, node)));
        tokio::select! {
            _ = changes.changed() => {}
            Some(()) = loops.next() => {}
        }
    }
}

async fn keep_told(peers: &peers::Handle, backends: &Backends, node: NodeId) {
    let mut changes = backends.watch();
    let there = |all: &BTreeSet<Backend>| -> BTreeSet<_> {
        all.iter().filter(|backend| backend.node == node).copied().collect()
    };
    let named = |backend: &Backend| (backend.pid, backend.opened.elapsed().as_millis() as u64);
    // The sessions that the node may consider open.
    let mut told = BTreeSet::new();
    loop {
        let open = there(&changes.borrow());
        let closed: Vec<_> = told.difference(&open).take(CLOSED_MAX).copied().collect();
        let report = Report {
            open: open.iter().map(named).collect(),
            closed: closed.iter().map(named).collect(),
        };
        let is_due = !(open.is_empty() && closed.is_empty()) && peers.others().contains(&node);
        told = open;
        if is_due && peers.call_json::<()>(node, SERVICE, &report, ANSWERED_WITHIN).await.is_err() {
            told.extend(closed);
            tick::rest(RETRIED_AFTER).await;
            continue;
        }
        tick::rest(APART).await;
        tokio::select! {
            _ = changes.wait_for(|all| there(all) != told) => {}
            () = tick::rest(REPEATED_AFTER), if !told.is_empty() => {}
        }
    }
}
