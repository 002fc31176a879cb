//! Collects the writes to a row that conflict resolution must consider.

use synapsedb_core::history::{Digest, KnownWrite};
use synapsedb_core::ids::NodeId;
use synapsedb_core::policy::Effect;
use synapsedb_core::version::RowVersion;

use super::PolicyResolver;
use crate::failure::{ChangeError, ChangeResult};
use crate::row_by_row::quarantine::quarantined_writes;
use crate::row_by_row::replay::Replay;
use crate::row_by_row::target::Target;

/// The known writes to a row.
pub(super) struct KnownWrites {
    /// The write of the open transaction.
    pub(crate) own: KnownWrite,
    /// The other writes that are applied and not quarantined, earliest first.
    pub(super) others: Vec<KnownWrite>,
    /// The local writes that the conflict history had at the time.
    local: Vec<RowVersion>,
}

/// The writes of this node.
fn local(here: NodeId, writes: &[KnownWrite]) -> Vec<RowVersion> {
    let versions = writes.iter().map(|write| write.version);
    versions.filter(|version| version.origin == here).collect()
}

impl KnownWrites {
    pub(crate) fn all(&self) -> impl Iterator<Item = &KnownWrite> {
        self.others.iter().chain([&self.own])
    }

    pub(super) fn latest_other(&self) -> Option<RowVersion> {
        self.others.last().map(|write| write.version)
    }

    /// Whether a `TRUNCATE` has removed the result of a write.
    pub(super) fn is_truncated(&self, version: RowVersion) -> bool {
        self.all().any(|write| write.version == version && write.truncated)
    }

    /// Whether a later write had seen the open transaction. Only that later write can need a recheck.
    fn is_superseded(&self) -> bool {
        self.others.iter().any(|other| other.as_write().covers(self.own.version))
    }
}

impl PolicyResolver {
    /// The writes to a row that are in effect. If the open transaction was pruned from the history, only its `effect`
    /// is known. `None` if a recheck is unnecessary.
    pub(super) async fn known_writes(
        &mut self,
        target: &mut Target<'_>,
        row: Digest,
        effect: Effect,
    ) -> ChangeResult<Option<KnownWrites>> {
        let incoming = target.incoming();
        let writes = {
            let mut history = target.recent.history();
            history.set_settled(row, incoming, true);
            history.writes(row)
        };
        self.record_pending_writes(target, &writes);
        let applied = target.applied_now().await?;
        let local = local(target.recent.node.identity.node, &writes);
        let (mut own, mut others): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|write| write.version == incoming);
        others.retain(|KnownWrite { version, .. }| {
            is_before(target, *version, incoming) || applied.get(version.origin) >= version.lsn
        });
        let is_recheck = matches!(target.replay, Replay::Recheck(_));
        if !others.is_empty() || is_recheck {
            let quarantined = quarantined_writes(target, row).await?;
            let is_quarantined =
                |version: RowVersion| quarantined.contains(&(version.origin, version.lsn));
            if is_recheck && is_quarantined(incoming) {
                return Ok(None);
            }
            others.retain(|known| !is_quarantined(known.version));
        }
        let pruned = || target.replay.is_pruned().then(|| KnownWrite::forgotten(incoming, effect));
        let own = own.pop().or_else(pruned);
        let own =
            own.ok_or_else(|| ChangeError::row("the write is not in the conflict history"))?;
        let known = KnownWrites { own, others, local };
        Ok((!is_recheck || !known.is_superseded()).then_some(known))
    }

    /// Records the writes that another worker has found free of conflicts, but may not have committed yet. That worker
    /// will not notice the open transaction, so the row is rechecked after the worker's commit.
    fn record_pending_writes(&mut self, target: &Target<'_>, writes: &[KnownWrite]) {
        let incoming = target.incoming();
        let visible = target.recent.node.applied.visible();
        for KnownWrite { version, settled, .. } in writes {
            let is_here = visible.get(version.origin) >= version.lsn;
            if *settled
                && !is_here
                && !is_before(target, *version, incoming)
                && *version != incoming
            {
                self.awaits.advance(version.origin, version.lsn);
            }
        }
    }
}

/// Waits until the known local writes are visible to every session.
pub(super) async fn await_visible(target: &Target<'_>, known: &KnownWrites) -> ChangeResult<()> {
    let here = target.recent.node.identity.node;
    let local = known.others.iter().filter(|write| write.version.origin == here);
    match local.map(|write| write.version.lsn).max() {
        Some(last) => Ok(target.recent.own_commits.wait_visible(&target.recent.node, last).await?),
        None => Ok(()),
    }
}

/// Fails if a local session wrote the row before this worker inserted it. After the insert, the row is locked.
pub(super) async fn ensure_no_new_writes(
    target: &mut Target<'_>,
    row: Digest,
    known: &KnownWrites,
) -> ChangeResult<()> {
    target.await_decoded().await?;
    let now = local(target.recent.node.identity.node, &target.recent.history().writes(row));
    match now == known.local {
        true => Ok(()),
        false => Err(ChangeError::unmet("the row was written concurrently")),
    }
}

/// Whether a write is certainly applied: it is local, or precedes the open transaction in its stream.
fn is_before(target: &Target<'_>, version: RowVersion, incoming: RowVersion) -> bool {
    let is_earlier = version.origin == incoming.origin && version.lsn < incoming.lsn;
    version.origin == target.recent.node.identity.node || is_earlier
}
