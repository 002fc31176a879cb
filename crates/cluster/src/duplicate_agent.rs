//! Detects a second agent with this node's identity, started elsewhere from a copy of the node's directory.
//!
//! Each agent start has a unique boot ID. The agent asks its peers to call this node at the address known to the
//! cluster. If an agent with a different boot ID responds there, this process is the copy or has been replaced by one.

use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use synapsedb_core::ids::NodeId;
use uuid::Uuid;

use crate::component::Component;
use crate::peers;
use crate::runtime::tasks::Shutdown;

/// Requests an agent's boot ID.
const BOOT: &str = "agent.boot";
/// Asks a peer to request the boot ID from the calling node.
const CHECK_DUPLICATE: &str = "agent.twin";
/// The response timeout for the node at the known address.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a peer's entire check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(5);

/// Periodically checks for a second agent with this node's identity.
struct DuplicateDetector {
    peers: peers::Handle,
    node: NodeId,
    boot: Uuid,
}

/// Registers both services, and runs one check before this node sends anything else.
///
/// # Errors
/// Another agent responds as this node. Nothing was changed.
pub async fn new(peers: &peers::Handle, node: NodeId) -> Result<Component<()>> {
    let boot = Uuid::new_v4();
    peers.serve(BOOT, move |_, _| {
        Box::pin(async move { Ok(Bytes::copy_from_slice(boot.as_bytes())) })
    });
    let caller = peers.clone();
    peers.serve(CHECK_DUPLICATE, move |from, boot| {
        let peers = caller.clone();
        Box::pin(async move {
            // An unreachable agent does not count as a duplicate.
            let there = peers.call_within(from, BOOT, Bytes::new(), CALLBACK_TIMEOUT).await.ok();
            let other = there.filter(|there| *there != boot).and_then(|_| peers.address(from));
            Ok(Bytes::from(other.unwrap_or_default()))
        })
    });
    let detector = DuplicateDetector { peers: peers.clone(), node, boot };
    detector.check().await?;
    Ok(Component::new(()).with_task("duplicate agent", |stop| detector.run(stop)))
}

impl DuplicateDetector {
    /// Repeats the check until `stop`.
    ///
    /// # Errors
    /// As [`new`].
    async fn run(self, stop: Shutdown) -> Result<()> {
        loop {
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(INTERVAL) => self.check().await?,
            }
        }
    }

    async fn check(&self) -> Result<()> {
        let question = Bytes::copy_from_slice(self.boot.as_bytes());
        let calls = self.peers.others().into_iter().map(|peer| {
            let question = question.clone();
            async move {
                let answer = self
                    .peers
                    .call_within(peer, CHECK_DUPLICATE, question, CHECK_TIMEOUT)
                    .await
                    .ok()?;
                let address = String::from_utf8_lossy(&answer).into_owned();
                (!address.is_empty()).then_some((peer, address))
            }
        });
        match join_all(calls).await.into_iter().flatten().next() {
            None => Ok(()),
            Some((peer, address)) => bail!(
                "another agent runs as node {} at {address} (reported by node {peer}), so this agent uses a copy of \
                 its directory. Nothing was changed; remove the copy, or add a new node (synapsedb node join)",
                self.node
            ),
        }
    }
}
