//! Reports a failure of this node's server through gossip, and describes the node's faults.

use synapsedb_cluster::gossip::{self, Fault, View};
use synapsedb_cluster::postgres::{Health, State};
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::api::Status;

/// Reports through gossip whether the local server is down. Never returns.
pub(super) async fn watch_server(mut health: watch::Receiver<Health>, gossip: gossip::Handle) {
    while health.changed().await.is_ok() {
        match health.borrow_and_update().state {
            State::Down { .. } => gossip.report(Fault::Server, true),
            State::Ready => gossip.report(Fault::Server, false),
            State::Starting => {}
        }
    }
    std::future::pending::<()>().await;
}

/// The `/ready` warnings about the node's fault. A server fault is omitted, because `/ready` reports it anyway.
pub(super) fn warnings(view: &View, me: NodeId, status: &Status) -> Vec<String> {
    let fault = view.members.get(&me).and_then(|own| own.facts.as_ref()?.fault);
    let fault = fault.filter(|fault| *fault != Fault::Server);
    fault
        .iter()
        .map(|fault| format!("{}: its clients are routed to other nodes", fault.description()))
        .chain(status.slow_disk.then(|| slow_disk_warning(me, status)))
        .collect()
}

fn slow_disk_warning(me: NodeId, status: &Status) -> String {
    let hint = match status.switchover_cooldown_ms.div_ceil(60_000) {
        _ if status.primary != Some(me.get()) => String::new(),
        0 => ", and `synapsedb history` if no automatic switchover follows".to_owned(),
        minutes => format!(
            ", or run `synapsedb switchover`: automatic switchovers are suspended for {minutes} min \
             (failover.switchover_cooldown_ms)"
        ),
    };
    format!(
        "its disk is slow: a sync takes {} ms, over ten times as long as on most nodes. Check its storage{hint}",
        status.disk_sync_ms
    )
}
