//! Cancel requests. Each arrives on its own connection, at whichever agent and worker the kernel selects.

use std::rc::Rc;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use synapsedb_cluster::peers;
use synapsedb_core::state::MemberStatus;

use crate::route::cluster::Cluster;
use crate::servers::Servers;
use crate::servers::cancel_key::CancelKey;
use crate::servers::dial::Address;
use crate::servers::workers::Workers;
use crate::session::pid;
use crate::session::worker::Worker;

/// The service under which an agent takes cancel requests for its sessions from its peers.
pub(crate) const SERVICE: &str = "router.cancel";

/// Forwards a cancel request to the owner of the session. As in PostgreSQL, the result is not reported.
pub(crate) async fn pass_on(worker: &Rc<Worker>, pid: u32, key: Bytes) {
    let (servers, cluster) = (&worker.servers, &worker.routes.cluster);
    servers.metrics.cancels.inc();
    match pid::owner(pid) {
        Some(owner) if owner.slot == cluster.own.slot() => {
            servers.workers.cancel(owner.worker, pid, key).await;
        }
        Some(owner) => {
            let Some(peers) = &cluster.peers else { return };
            let members: Vec<_> = cluster.state.borrow().present().map(|(node, _)| node).collect();
            let node = members.into_iter().find(|node| node.slot() == owner.slot);
            let Some(node) = node else { return };
            let mut body = Vec::with_capacity(4 + key.len());
            body.put_u32(pid);
            body.put_slice(&key);
            if let Err(error) = peers.call(node, SERVICE, body.into()).await {
                tracing::debug!(%node, "could not forward a cancel request: {error}");
            }
        }
        None => {
            let data = Bytes::from([&pid.to_be_bytes()[..], &key[..]].concat());
            // During a global commit the backend is idle, and the session's agent must act instead.
            servers.workers.cancel_commit(data.clone()).await;
            servers.events.spawn(every_peer(Arc::clone(cluster), data.clone()));
            every_server(servers, cluster, data).await;
        }
    }
}

/// Forwards the cancel request of a session with a dedicated connection to all other agents.
async fn every_peer(cluster: Arc<Cluster>, data: Bytes) {
    let Some(peers) = &cluster.peers else { return };
    let nodes: Vec<_> = cluster.state.borrow().active_nodes().collect();
    let others = nodes.into_iter().filter(|node| *node != cluster.own);
    futures_util::future::join_all(others.map(|node| peers.call(node, SERVICE, data.clone())))
        .await;
}

/// Sends a cancel request to every server. A session with a dedicated connection has its backend's process ID and key,
/// which match only that backend.
async fn every_server(servers: &Servers, cluster: &Cluster, data: Bytes) {
    let addresses: Vec<Address> = {
        let state = cluster.state.borrow();
        let active =
            state.members.iter().filter(|(_, member)| member.status == MemberStatus::Active);
        let active = active.filter(|(_, member)| !member.addresses.postgres.is_empty());
        let address = |(&node, member): (_, &synapsedb_core::state::Member)| Address {
            node,
            tcp: member.addresses.postgres.clone(),
            unix: None,
        };
        active.map(address).collect()
    };
    let cancels = addresses.into_iter().map(|address| {
        let key = CancelKey::new(Rc::new(address), data.clone());
        async move {
            if let Err(error) = key.send(servers).await {
                tracing::debug!("could not send a cancel request to {}: {error}", key.address.tcp);
            }
        }
    });
    futures_util::future::join_all(cancels).await;
}

/// Serves the cancel requests for this agent's sessions that its peers have received.
pub(crate) fn serve(workers: &Arc<Workers>, peers: &peers::Handle) {
    let workers = Arc::downgrade(workers);
    peers.serve(SERVICE, move |_, body| {
        let workers = workers.clone();
        Box::pin(async move {
            let (pid, key) = body.split_first_chunk().ok_or("incomplete cancel request")?;
            let (pid, key) = (u32::from_be_bytes(*pid), Bytes::copy_from_slice(key));
            match (workers.upgrade(), pid::owner(pid)) {
                (Some(workers), Some(owner)) => workers.cancel(owner.worker, pid, key).await,
                (Some(workers), None) => workers.cancel_commit(body).await,
                (None, _) => {}
            }
            Ok(Bytes::new())
        })
    });
}
