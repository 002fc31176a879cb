//! The router's side of a transaction's lock sessions: calls their nodes, and renews the sessions while it is open.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use synapsedb_cluster::lock_service::{LockError, LockRequest, LockSessions, RemoteLocks};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::ids::NodeId;
use tokio::time::sleep;

use super::protocol::{LOCK, LockCall, LockProgress};
use super::{TwoPhase, lock_sessions};
use crate::replay::TRANSIT_MAX;

/// How often a session is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The implementation of [`RemoteLocks`].
pub(super) struct Locks(Arc<Shared>);

struct Shared {
    two_phase: Arc<TwoPhase>,
    id: String,
    client: (NodeId, u32),
    nodes: Mutex<BTreeSet<NodeId>>,
    lost_node: Mutex<Option<NodeId>>,
    released: Shutdown,
}

impl Locks {
    pub(super) fn new(two_phase: Arc<TwoPhase>, id: String, client: (NodeId, u32)) -> Self {
        let (nodes, lost_node, released) = Default::default();
        Self(Arc::new(Shared { two_phase, id, client, nodes, lost_node, released }))
    }
}

impl RemoteLocks for Locks {
    fn lock(
        &self,
        node: NodeId,
        request: LockRequest,
        cancel: Shutdown,
    ) -> BoxFuture<'static, Result<Vec<usize>, LockError>> {
        let (shared, is_first) = (self.0.clone(), self.0.nodes.lock().insert(node));
        let start = LockCall::Start { client: shared.client, is_first, request };
        let task = self.0.two_phase.spawn(async move {
            let result = shared.complete(node, start, &cancel).await;
            if is_first {
                let renewal = shared.clone().renew(node);
                shared.two_phase.spawn(shared.released.clone().run_until_cancelled_owned(renewal));
            }
            result
        });
        let stopping = || Err(LockError::Unavailable("the router's agent is stopping".to_owned()));
        Box::pin(async move { task.await.ok().flatten().unwrap_or_else(stopping) })
    }

    fn lost_node(&self) -> Option<NodeId> {
        *self.0.lost_node.lock()
    }

    fn sessions(&self) -> LockSessions {
        LockSessions { id: self.0.id.clone(), nodes: self.0.nodes.lock().clone() }
    }

    fn release(&self) -> BoxFuture<'static, ()> {
        let (shared, nodes) = (self.0.clone(), std::mem::take(&mut *self.0.nodes.lock()));
        shared.released.cancel();
        let task = (!nodes.is_empty()).then(|| {
            self.0.two_phase.spawn(async move {
                join_all(nodes.into_iter().map(|node| shared.call(node, LockCall::Release))).await
            })
        });
        Box::pin(async move { drop(join_all(task).await) })
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        drop(self.release());
    }
}

impl Shared {
    async fn call(&self, node: NodeId, call: LockCall) -> anyhow::Result<LockProgress> {
        let here = &self.two_phase.recent.node;
        if node == here.identity.node {
            return Ok(lock_sessions::call(&self.two_phase, self.id.clone(), call).await);
        }
        here.peers.call_json(node, LOCK, &(&self.id, call), TRANSIT_MAX).await
    }

    /// Starts a request, and polls its result.
    async fn complete(
        &self,
        node: NodeId,
        start: LockCall,
        cancel: &Shutdown,
    ) -> Result<Vec<usize>, LockError> {
        // A cancellation must not overtake the request.
        let mut progress = self.call(node, start).await;
        let reason = loop {
            progress = match progress {
                Ok(LockProgress::Done(result)) => return result,
                Ok(LockProgress::Lost(reason)) => break reason,
                Err(error) => break format!("{error:#}"),
                Ok(LockProgress::Pending) => {
                    match cancel.run_until_cancelled(self.call(node, LockCall::Poll)).await {
                        Some(progress) => progress,
                        None => self.call(node, LockCall::Cancel).await,
                    }
                }
            };
        };
        *self.lost_node.lock() = Some(node);
        Err(LockError::Unavailable(reason))
    }

    /// Renews the session on a node until it is lost. A failed call alone is harmless: the next
    /// call determines whether the session has expired.
    async fn renew(self: Arc<Self>, node: NodeId) {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            if let Ok(LockProgress::Lost(_)) = self.call(node, LockCall::Poll).await {
                *self.lost_node.lock() = Some(node);
                return;
            }
        }
    }
}
