//! Detects a Raft log that was restored from an older copy, and has therefore lost entries and votes that other nodes
//! rely on. Before Raft starts, the log is compared with the last index that this node acknowledged to the leader.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use uuid::Uuid;

use super::Shared;
use crate::peers;

const SERVICE: &str = "raft.acknowledged";
/// The timeout for a peer's response. A leader normally responds quickly.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns to a member the index of the last entry that it has acknowledged to this leader. Returns nothing if this
/// node is not the leader, or if the node ID is registered with another identity, which is refused separately.
pub(super) fn serve(shared: &Arc<Shared>) {
    let peers = shared.peers.clone();
    let shared = Arc::downgrade(shared);
    peers.serve(SERVICE, move |from, uuid| {
        let shared = shared.upgrade();
        Box::pin(async move {
            let shared = shared.ok_or("Raft has stopped")?;
            let known = shared.state.borrow().members.get(&from).map(|known| known.uuid.clone());
            if known.is_some_and(|known| known.as_bytes() != uuid) {
                return Ok(Bytes::new());
            }
            let metrics = shared.raft.metrics();
            let metrics = metrics.borrow();
            let of = |log: &std::collections::BTreeMap<u64, Option<openraft::LogId<u64>>>| {
                log.get(&u64::from(from.get())).copied().flatten()
            };
            let matched = metrics.replication.as_ref().and_then(of);
            Ok(matched
                .map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.index.to_be_bytes())))
        })
    });
}

/// Queries the peers before Raft starts. After a cold start of the cluster no peer responds, but an election follows,
/// which an outdated log cannot win.
///
/// # Errors
/// The log ends before the last entry that this node has acknowledged.
pub(super) async fn check(
    peers: &peers::Handle,
    uuid: Uuid,
    last_index: Option<u64>,
) -> Result<()> {
    let (others, uuid) = (peers.others(), Bytes::from(uuid.to_string()));
    let calls = others.iter().map(|node| peers.call_within(*node, SERVICE, uuid.clone(), TIMEOUT));
    for answer in join_all(calls).await.into_iter().flatten() {
        let Some(index) = answer.first_chunk::<8>().map(|index| u64::from_be_bytes(*index)) else {
            continue;
        };
        let ours = last_index.unwrap_or(0);
        ensure!(
            index <= ours,
            "the Raft log of this node ends at index {ours}, but the node had acknowledged entries up to {index}: it \
             was restored from an older copy, and its server may be outdated too. Nothing was changed; restore the \
             newer directory, or reseed this node (synapsedb node reseed)"
        );
    }
    Ok(())
}
