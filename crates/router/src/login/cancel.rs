//! Cancel requests. Each arrives on its own connection, at whichever agent and worker the kernel selects.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::peers;
use tokio::time::timeout;

use crate::route::cluster::Cluster;
use crate::servers::workers::Workers;
use crate::session::pid;
use crate::session::worker::Worker;

/// The service under which an agent takes cancel requests for its sessions from its peers.
pub(crate) const SERVICE: &str = "router.cancel";
/// The response of the agent that has the session with a server's key.
const FOUND: &[u8] = b"found";
/// How long a cancel request with such a key waits for the other agents.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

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
            if !servers.workers.cancel_dedicated(data.clone()).await {
                _ = timeout(PEER_TIMEOUT, every_peer(cluster, data)).await;
            }
        }
    }
}

/// Offers a cancel request with a server's key to all other agents, until one of them has the session.
async fn every_peer(cluster: &Cluster, data: Bytes) {
    let Some(peers) = &cluster.peers else { return };
    let nodes: Vec<_> = cluster.state.borrow().present().map(|(node, _)| node).collect();
    let others = nodes.into_iter().filter(|node| *node != cluster.own);
    let calls = FuturesUnordered::from_iter(others.map(|it| peers.call(it, SERVICE, data.clone())));
    calls.any(async |response| response.is_ok_and(|body| body == FOUND)).await;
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
                (Some(workers), None) => {
                    if workers.cancel_dedicated(body).await {
                        return Ok(Bytes::from_static(FOUND));
                    }
                }
                (None, _) => {}
            }
            Ok(Bytes::new())
        })
    });
}
