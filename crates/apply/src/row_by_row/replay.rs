//! Tracks whether the open transaction is a *replay*: a transaction that is opened again, after later transactions of
//! its origin were applied, to retry a quarantined change or to repeat conflict resolution for a change.

use synapsedb_core::ids::NodeId;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent;

use crate::failure::{ChangeError, ChangeResult};
use crate::pipeline::Pipeline;
use crate::source::Source;

/// The kind of replay, with the origin of its transaction, which can differ from the origin of the apply worker.
#[derive(Clone, Copy, Default)]
pub(super) enum Replay {
    #[default]
    None,
    /// The retry of a quarantined change.
    Retry(NodeId),
    /// A retry whose concurrent writes may have been pruned from the conflict history.
    PrunedRetry(NodeId),
    /// Conflict resolution is repeated for a change that was already applied.
    Recheck(NodeId),
}

impl Replay {
    pub(super) fn is_active(self) -> bool {
        !matches!(self, Self::None)
    }

    /// The origin of the open transaction.
    pub(super) fn origin(self, source: &Source) -> NodeId {
        match self {
            Self::None => source.origin,
            Self::Retry(origin) | Self::PrunedRetry(origin) | Self::Recheck(origin) => origin,
        }
    }

    pub(super) fn is_pruned(self) -> bool {
        matches!(self, Self::PrunedRetry(_))
    }

    /// Whether this is a replay whose concurrent writes are all still in the conflict history.
    pub(super) fn has_history(self) -> bool {
        matches!(self, Self::Retry(_) | Self::Recheck(_))
    }
}

/// The version of every row that the open transaction writes.
pub(super) fn incoming_version(
    pipeline: &Pipeline<'_>,
    replay: Replay,
) -> ChangeResult<RowVersion> {
    let header =
        pipeline.input.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
    Ok(recent::version(replay.origin(pipeline.source), header))
}
