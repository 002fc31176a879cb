//! The queue of retry requests for the apply workers.
//!
//! A quarantined change is retried by the apply worker of its origin between two transactions, because only one session
//! can write under a replication origin. Any apply worker can repeat the conflict resolution of a row.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::RowVersion;
use tokio::sync::{Notify, oneshot};

/// The SQLSTATE of a change that waits only for another node's response.
pub const UNANSWERED: &str = "SY002";

/// The change that an apply worker is requested to retry.
pub enum RetryTarget {
    /// The change with this number in `synapsedb.quarantine`.
    Quarantined(i64),
    /// A change of a table with a non-default policy.
    Resolution(RepeatedResolution),
}

/// A change for whose rows conflict resolution is repeated.
pub struct RepeatedResolution {
    /// The change's transaction.
    pub version: RowVersion,
    /// The relation of the change as its stream describes it.
    pub relation: Bytes,
    /// The change.
    pub change: Bytes,
}

/// A request to retry a change.
pub struct Retry {
    /// The origin of the change.
    pub origin: NodeId,
    /// The change to retry.
    pub asked: RetryTarget,
    /// Receives the result: success, or the reason for the failure.
    pub answer: oneshot::Sender<Result<(), String>>,
}

/// The retries that wait for an apply worker.
#[derive(Default)]
pub struct Retries {
    /// By the origin whose apply worker must run them; `None` if any worker can.
    waiting: Mutex<BTreeMap<Option<NodeId>, VecDeque<Retry>>>,
    asked: Notify,
    /// Whether the conflict history of the quarantined changes was pruned because it exceeded its limit.
    too_much: AtomicBool,
}

impl Retries {
    /// Records whether the history of the quarantined changes exceeds its limit. Returns whether that has changed.
    pub fn note_too_much(&self, too_much: bool) -> bool {
        !self.too_much.swap(too_much, Ordering::Relaxed) && too_much
    }

    /// Whether the history of the quarantined changes has exceeded its limit.
    pub fn is_too_much(&self) -> bool {
        self.too_much.load(Ordering::Relaxed)
    }

    /// Queues a retry for the apply worker of `origin`, or for any worker if the origin is this node, `here`.
    pub fn ask(
        &self,
        here: NodeId,
        origin: NodeId,
        asked: RetryTarget,
    ) -> oneshot::Receiver<Result<(), String>> {
        let (answer, answered) = oneshot::channel();
        let lane = (origin != here).then_some(origin);
        let retry = Retry { origin, asked, answer };
        self.waiting.lock().entry(lane).or_default().push_back(retry);
        self.asked.notify_waiters();
        answered
    }

    /// Removes the oldest queued retry of a quarantined change. Returns false if an apply worker has taken it.
    pub fn withdraw(&self, id: i64) -> bool {
        let is_wanted =
            |retry: &Retry| matches!(retry.asked, RetryTarget::Quarantined(other) if other == id);
        self.waiting.lock().values_mut().any(|queue| {
            queue.iter().position(is_wanted).and_then(|index| queue.remove(index)).is_some()
        })
    }

    /// The next retry for an apply worker.
    pub fn take(&self, origin: NodeId) -> Option<Retry> {
        let mut waiting = self.waiting.lock();
        [Some(origin), None].iter().find_map(|lane| {
            loop {
                let retry = waiting.get_mut(lane)?.pop_front()?;
                // The requester may have stopped waiting, and then repeats its request.
                if !retry.answer.is_closed() {
                    return Some(retry);
                }
            }
        })
    }

    /// Whether an apply worker has a retry queued.
    pub fn has_any(&self, origin: NodeId) -> bool {
        let waiting = self.waiting.lock();
        let any = |lane: Option<NodeId>| waiting.get(&lane).is_some_and(|of| !of.is_empty());
        any(Some(origin)) || any(None)
    }

    /// Waits until the apply worker of `origin` has a retry queued. Cancel safe.
    pub async fn wait(&self, origin: NodeId) {
        loop {
            let mut asked = std::pin::pin!(self.asked.notified());
            asked.as_mut().enable();
            if self.has_any(origin) {
                return;
            }
            asked.await;
        }
    }
}
