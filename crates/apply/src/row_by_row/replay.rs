//! Tracks whether the open transaction is a *replay*: a transaction that is opened again, after later transactions of
//! its origin were applied, to retry a quarantined change or to repeat conflict resolution for a change.

use synapsedb_core::ids::NodeId;

/// The replay in progress, if any.
#[derive(Default)]
pub(super) struct ReplayState(Option<Replay>);

#[derive(Clone, Copy)]
struct Replay {
    /// The origin of the transaction, which can differ from the origin of the apply worker.
    origin: NodeId,
    /// Whether the conflict history may have been pruned of writes that are concurrent with the change.
    is_pruned: bool,
    /// Whether conflict resolution is repeated for a change that was already applied.
    is_recheck: bool,
}

impl ReplayState {
    /// Starts the retry of a quarantined change.
    pub(super) fn begin_retry(&mut self, origin: NodeId, is_pruned: bool) {
        self.0 = Some(Replay { origin, is_pruned, is_recheck: false });
    }

    /// Starts to repeat conflict resolution for a change that is still in the conflict history.
    pub(super) fn begin_recheck(&mut self, origin: NodeId) {
        self.0 = Some(Replay { origin, is_pruned: false, is_recheck: true });
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }

    /// Whether the open transaction is a replay.
    pub(super) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// The origin of the replayed transaction.
    pub(super) fn origin(&self) -> Option<NodeId> {
        self.0.map(|replay| replay.origin)
    }

    /// Whether this is a replay that repeats conflict resolution.
    pub(super) fn is_recheck(&self) -> bool {
        self.0.is_some_and(|replay| replay.is_recheck)
    }

    /// Whether this is a replay whose concurrent writes may have been pruned from the conflict history.
    pub(super) fn is_pruned(&self) -> bool {
        self.0.is_some_and(|replay| replay.is_pruned)
    }

    /// Whether this is a replay whose concurrent writes are all still in the conflict history.
    pub(super) fn has_history(&self) -> bool {
        self.0.is_some_and(|replay| !replay.is_pruned)
    }
}
