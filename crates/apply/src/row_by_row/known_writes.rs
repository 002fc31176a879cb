//! Collects the writes to a row that conflict resolution must consider.

use synapsedb_core::history::{Digest, KnownWrite};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::policy::Effect;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::queries;
use synapsedb_replica::this_node::origin::parse_origin_name;

use super::{ChangeError, ChangeResult};
use crate::worker::ApplyWorker;

/// What is known of the writes on a row.
pub(super) struct KnownWrites {
    /// The write of the open transaction.
    pub(super) own: KnownWrite,
    /// The others that are in the row here, earliest first: applied, and not set aside.
    pub(super) others: Vec<KnownWrite>,
    /// Those of this node that were remembered then.
    local: Vec<RowVersion>,
}

/// The writes of this node.
fn local(here: NodeId, writes: &[KnownWrite]) -> Vec<RowVersion> {
    let versions = writes.iter().map(|write| write.version);
    versions.filter(|version| version.origin == here).collect()
}

impl KnownWrites {
    /// All that count.
    pub(super) fn all(&self) -> impl Iterator<Item = &KnownWrite> {
        self.others.iter().chain([&self.own])
    }

    /// The latest of the others.
    pub(super) fn latest_other(&self) -> Option<RowVersion> {
        self.others.last().map(|write| write.version)
    }

    /// Whether what a write left is gone, since a truncate had seen it.
    pub(super) fn is_truncated(&self, version: RowVersion) -> bool {
        self.all().any(|write| write.version == version && write.truncated)
    }

    /// Whether a later write had seen that of the open transaction: what is to be looked at again is that one, if any.
    fn is_superseded(&self) -> bool {
        self.others.iter().any(|other| other.as_write().covers(self.own.version))
    }
}

impl ApplyWorker<'_> {
    /// The writes on a row that count now. Of one that is forgotten only its `effect` is known. Nothing if the open
    /// transaction is looked at again in vain.
    pub(super) async fn known_writes(
        &mut self,
        plan: usize,
        row: Digest,
        effect: Effect,
    ) -> ChangeResult<Option<KnownWrites>> {
        let incoming = self.incoming()?;
        let writes = {
            let mut history = self.recent.history();
            history.set_settled(row, incoming, true);
            history.writes(row)
        };
        self.await_those_on_their_way(&writes)?;
        let applied = self.applied_now().await?;
        let local = local(self.recent.node.identity.node, &writes);
        let (mut own, mut others): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|write| write.version == incoming);
        others.retain(|KnownWrite { version, .. }| {
            self.is_before(*version, incoming) || applied.get(version.origin) >= version.lsn
        });
        let is_anew = self.row_by_row.replay.is_recheck();
        if !others.is_empty() || is_anew {
            let aside = self.quarantined_writes(plan, row).await?;
            let is_aside = |version: RowVersion| aside.contains(&(version.origin, version.lsn));
            if is_anew && is_aside(incoming) {
                return Ok(None);
            }
            others.retain(|known| !is_aside(known.version));
        }
        let forgotten =
            || self.row_by_row.replay.is_pruned().then(|| KnownWrite::forgotten(incoming, effect));
        let own = own.pop().or_else(forgotten);
        let own =
            own.ok_or_else(|| ChangeError::row("the write is not in the conflict history"))?;
        let known = KnownWrites { own, others, local };
        Ok((!is_anew || !known.is_superseded()).then_some(known))
    }

    /// Whether a write is here for certain: it is of this node, or came before the open transaction.
    fn is_before(&self, version: RowVersion, incoming: RowVersion) -> bool {
        let is_earlier = version.origin == incoming.origin && version.lsn < incoming.lsn;
        version.origin == self.recent.node.identity.node || is_earlier
    }

    /// Another worker may have noted a write, and found nothing that it had not seen, and not have applied it yet: it
    /// does not look at this one. So the row is looked at again behind it.
    fn await_those_on_their_way(&mut self, writes: &[KnownWrite]) -> ChangeResult<()> {
        let incoming = self.incoming()?;
        let visible = self.recent.node.applied.visible();
        for KnownWrite { version, settled, .. } in writes {
            let is_here = visible.get(version.origin) >= version.lsn;
            if *settled && !is_here && !self.is_before(*version, incoming) && *version != incoming {
                self.row_by_row.awaits.advance(version.origin, version.lsn);
            }
        }
        Ok(())
    }

    /// Waits until every session here sees the local writes that count.
    pub(super) async fn await_visible(&self, known: &KnownWrites) -> ChangeResult<()> {
        let here = self.recent.node.identity.node;
        let local = known.others.iter().filter(|write| write.version.origin == here);
        match local.map(|write| write.version.lsn).max() {
            Some(last) => Ok(self.recent.own_commits.wait_visible(&self.recent.node, last).await?),
            None => Ok(()),
        }
    }

    /// Whether all is still known that was, when a row has been put where none was: from now on nobody else writes
    /// there.
    pub(super) async fn is_still_so(
        &mut self,
        row: Digest,
        known: &KnownWrites,
    ) -> ChangeResult<()> {
        self.await_decoded().await?;
        let now = local(self.recent.node.identity.node, &self.recent.history().writes(row));
        match now == known.local {
            true => Ok(()),
            false => Err(ChangeError::unmet("the row was written concurrently")),
        }
    }

    /// What has been committed here of every origin at this moment: a row that is locked shows all of it.
    pub(super) async fn applied_now(&mut self) -> ChangeResult<VersionVector> {
        let answer = self.query(queries::DURABLE_PROGRESS, &[]).await?;
        let mut applied = VersionVector::new();
        for row in &answer.rows {
            let (Some(name), Some(lsn)) = (&row[0], &row[1]) else { continue };
            let name = std::str::from_utf8(name).unwrap_or_default();
            let lsn: Result<Lsn, _> = std::str::from_utf8(lsn).unwrap_or_default().parse();
            if let (Some((node, _)), Ok(lsn)) = (parse_origin_name(name), lsn) {
                applied.advance(node, lsn);
            }
        }
        Ok(applied)
    }
}
