//! This node's state of terms and orphans, shared by the publisher, the streams and the apply workers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use parking_lot::Mutex;
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_core::term::Placement;
use synapsedb_core::version::VersionVector;
use synapsedb_spool::{Frame, Piece, Spool, SpoolId, Spools};
use tokio::sync::{OwnedMutexGuard, watch};

use super::confirmed::ConfirmedPosition;
use super::limit::ApplyLimit;
use super::marker::Marker;
use super::scan::Scan;
use crate::this_node::ThisNode;

/// How often a waiting apply worker polls the conditions that send no notification.
const RECHECK: Duration = Duration::from_millis(50);

type SharedScan = Arc<tokio::sync::Mutex<Scan>>;

/// How an apply worker handles a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The worker applies it.
    Apply,
    /// The transaction is an orphan: the worker advances its position without applying it.
    Skip,
    /// It is not yet known whether the transaction is an orphan.
    Wait,
}

/// Whether this node's own data contains orphans.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OwnState {
    /// The agent has started, and has not yet learned whether a failover took place while it was down.
    #[default]
    Unknown,
    /// The data contains no orphans.
    Clean,
    /// The data contains orphans. The text explains how they are being handled.
    Orphaned(String),
}

/// See the [module](self).
pub struct TermTracker {
    node: Arc<ThisNode>,
    spools: Arc<Spools>,
    confirmed: ConfirmedPosition,
    /// The position up to which a majority has acknowledged this node's own stream.
    replicated: AtomicU64,
    scans: Mutex<BTreeMap<(NodeId, Incarnation), SharedScan>>,
    /// Pauses the apply workers during a revert.
    pub limit: ApplyLimit,
    /// Pauses the apply workers for a cross-shard read. Only transactions whose dependencies are applied count.
    pub snapshot_limit: ApplyLimit,
    /// Whether this node's own data contains orphans.
    pub own: watch::Sender<OwnState>,
    /// The GIDs of users' transactions that were prepared here in a term that has ended.
    pub stranded: watch::Sender<Vec<String>>,
    /// On the primary: up to where it has replayed or discarded each node's acknowledged orphans.
    pub resolved: watch::Sender<VersionVector>,
    /// On the primary: orphans are being replayed or reverted, for which it must be the only writer.
    pub needs_all_shards: watch::Sender<bool>,
}

impl TermTracker {
    pub(crate) fn new(node: Arc<ThisNode>, spools: Arc<Spools>) -> Self {
        Self {
            node,
            spools,
            confirmed: ConfirmedPosition::default(),
            replicated: AtomicU64::new(0),
            scans: Mutex::default(),
            limit: ApplyLimit::default(),
            snapshot_limit: ApplyLimit::default(),
            own: watch::Sender::default(),
            stranded: watch::Sender::default(),
            resolved: watch::Sender::default(),
            needs_all_shards: watch::Sender::default(),
        }
    }

    /// This member may pass writes of `epoch` until `until_ms` on the lease clock; 0 revokes the permit.
    pub fn set_permit(&self, epoch: Epoch, until_ms: u64) {
        self.confirmed.set_permit(epoch, until_ms);
        if self.confirmed.permits(epoch) {
            self.node.taken_over.fetch_max(epoch.0, Ordering::AcqRel);
        }
        self.confirm();
    }

    /// Whether this node is the primary and has completed its takeover. Its lease may have lapsed since.
    pub fn takes_writes(&self) -> bool {
        self.node.is_serving_primary()
    }

    /// Whether this node knows that the primary of an epoch has completed its takeover.
    pub fn is_taken_over(&self, epoch: Epoch) -> bool {
        self.node.taken_over.load(Ordering::Acquire) == epoch.0
    }

    /// The epoch of this member's latest permit.
    pub fn permitted_epoch(&self) -> Epoch {
        Epoch(self.node.taken_over.load(Ordering::Acquire))
    }

    /// Records that a majority has acknowledged this node's own stream up to `lsn`.
    pub fn own_stream_replicated(&self, lsn: Lsn) {
        self.replicated.fetch_max(lsn.0, Ordering::AcqRel);
        self.confirm();
    }

    /// Records a position that another member has confirmed.
    pub fn confirmed_by_peer(&self, term: Epoch, lsn: Lsn) {
        self.confirmed.advance(term, lsn);
    }

    /// The position up to which a term's transactions are known to lie within it.
    pub(crate) fn confirmed(&self, term: Epoch) -> Lsn {
        self.confirm();
        self.confirmed.of(term)
    }

    /// Follows the confirmed position of each term.
    pub fn watch_confirmed(&self) -> watch::Receiver<BTreeMap<Epoch, Lsn>> {
        self.confirmed.watch()
    }

    /// Whether `member` and the primary are a majority, so that the member confirms whatever it receives.
    pub fn confirms_alone(state: &ClusterState, member: NodeId) -> bool {
        state.active(member).is_some() && state.active_nodes().count() <= 3
    }

    /// Confirms the position that a majority is known to have received in each open term.
    fn confirm(&self) {
        let (state, here) = (self.node.raft.state(), self.node.identity.node);
        for term in state.terms.open() {
            if term.node == here {
                self.confirmed.majority_has(term, Lsn(self.replicated.load(Ordering::Acquire)));
            } else if Self::confirms_alone(&state, here)
                && let Some((incarnation, spool)) = self.spools.get(term.node)
                && incarnation == term.incarnation
            {
                let received = *spool.tail_watch().borrow();
                self.confirmed.majority_has(term, received);
            }
        }
    }

    /// The term with which a complete transaction is stamped. The stamp is its last message.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn stamp(spool: &Spool, lsn: Lsn, last: Option<&Frame>) -> Result<Option<Epoch>> {
        let stamp = |frame: &Frame| frame.message_slices().last().and_then(Marker::decode);
        let marker = match last {
            Some(frame) => stamp(frame),
            None => stamp(&last_frame(spool, lsn).await?),
        };
        Ok(match marker {
            Some(Marker::Stamp(term, _) | Marker::PreparedStamp(term, _)) => Some(term),
            Some(Marker::Endpoint | Marker::Reverted | Marker::Closed(_)) | None => None,
        })
    }

    /// Whether a complete transaction went through an endpoint.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn is_from_endpoint(spool: &Spool, lsn: Lsn) -> Result<bool> {
        let marker = last_frame(spool, lsn).await?.message_slices().last().and_then(Marker::decode);
        Ok(matches!(marker, Some(Marker::Stamp(..) | Marker::PreparedStamp(..) | Marker::Endpoint)))
    }

    /// Decides on the next transaction of another node.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn verdict(&self, spool: &Spool, lsn: Lsn, stamp: Option<Epoch>) -> Result<Verdict> {
        let verdict = self.decide(spool, lsn, stamp).await?;
        let may_start = verdict != Verdict::Wait && self.limit.try_start(spool.id().origin, lsn);
        Ok(if may_start { verdict } else { Verdict::Wait })
    }

    /// Like [`Self::verdict`], whether or not the apply workers are paused.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn decide(&self, spool: &Spool, lsn: Lsn, stamp: Option<Epoch>) -> Result<Verdict> {
        let state = self.node.raft.state();
        let place = |term: Epoch| state.terms.place(term, lsn, self.confirmed.of(term));
        if stamp.map(place) == Some(Placement::Undecided) {
            self.confirm();
        }
        Ok(match stamp.map(place) {
            Some(Placement::Undecided) => Verdict::Wait,
            Some(Placement::Beyond) | None if self.is_orphan(spool, lsn).await? => Verdict::Skip,
            Some(Placement::Within | Placement::Beyond) | None => Verdict::Apply,
        })
    }

    /// Returns when a verdict of [`Verdict::Wait`] may have changed. Changes count from this call on.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let (mut confirmed, mut state) = (self.confirmed.watch(), self.node.raft.watch());
        state.mark_unchanged();
        async move {
            tokio::select! {
                Ok(()) = confirmed.changed() => {}
                Ok(()) = state.changed() => {}
                () = tokio::time::sleep(RECHECK) => {}
            }
        }
    }

    /// Whether a transaction is an orphan of a term that has ended.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub(crate) async fn is_orphan(&self, spool: &Spool, lsn: Lsn) -> Result<bool> {
        if self.ends(spool.id()).values().all(|end| lsn <= *end) {
            return Ok(false);
        }
        Ok(self.scan(spool, lsn).await?.orphans().contains_key(&lsn))
    }

    /// Whether `origin` contained orphans when its stream ended at `through`, so that a transaction that ran there may
    /// have read them. This node must have applied or published the stream up to that position.
    ///
    /// # Errors
    /// The spool is not open or cannot be read.
    pub async fn has_unreverted_orphans(&self, origin: NodeId, through: Lsn) -> Result<bool> {
        let Some((_, spool)) = self.spools.get(origin) else {
            bail!("the spool of node {origin} is not open");
        };
        if self.ends(spool.id()).values().all(|end| through <= *end) {
            return Ok(false);
        }
        Ok(self.scan(&spool, through).await?.had_unreverted_at(through))
    }

    /// The orphans of a spool whose changes this node does not contain: it never applied them, or has reverted them.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub(crate) async fn absent_orphans(&self, spool: &Spool) -> Result<BTreeSet<Lsn>> {
        let (scan, id, own) =
            (self.scan(spool, Lsn(u64::MAX)).await?, spool.id(), &self.node.identity);
        Ok(match (id.origin, id.incarnation) == (own.node, own.incarnation) {
            true => scan.reverted().collect(),
            false => scan.orphans().keys().copied().collect(),
        })
    }

    /// The orphans of a spool, at least up to `through`.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn scan(&self, spool: &Spool, through: Lsn) -> Result<OwnedMutexGuard<Scan>> {
        let id = spool.id();
        let shared = {
            let mut scans = self.scans.lock();
            scans.entry((id.origin, id.incarnation)).or_default().clone()
        };
        let mut scan = shared.lock_owned().await;
        scan.set_ends(self.ends(id));
        scan.advance(spool, through).await?;
        Ok(scan)
    }

    /// Whether this node's own commit may be acknowledged once a quorum has it. An orphan waits for the revert, which
    /// terminates its session.
    pub fn may_release(&self, term: Epoch, lsn: Lsn) -> bool {
        let (confirmed, own) = (self.confirmed(term), &self.node.identity);
        match self.node.raft.state().terms.place(term, lsn, confirmed) {
            Placement::Within => true,
            Placement::Undecided => false,
            Placement::Beyond => {
                let scan = self.scans.lock().get(&(own.node, own.incarnation)).cloned();
                scan.is_some_and(|scan| scan.try_lock().is_ok_and(|it| it.has_cleared(term, lsn)))
            }
        }
    }

    /// Whether the spools must be kept complete, because orphans may still have to be replayed or reverted.
    pub fn retains_spools(&self) -> bool {
        let (state, own) = (self.node.raft.state(), &self.node.identity);
        let scans = self.scans.lock();
        state.terms.ended().any(|term| {
            let is_own = (term.node, term.incarnation) == (own.node, own.incarnation);
            match scans.get(&(term.node, term.incarnation)).map(|scan| scan.try_lock()) {
                None => is_own,
                Some(Err(_)) => true,
                Some(Ok(scan)) => {
                    !scan.orphans().is_empty() || is_own && scan.finished_at(term.id).is_none()
                }
            }
        })
    }

    /// Why this node must not serve clients, if its data contains orphans.
    pub fn own_orphans(&self) -> Option<String> {
        match &*self.own.borrow() {
            OwnState::Unknown | OwnState::Clean => None,
            OwnState::Orphaned(reason) => Some(reason.clone()),
        }
    }

    /// Whether this node has been checked for orphans since the agent started.
    pub fn is_checked(&self) -> bool {
        *self.own.borrow() != OwnState::Unknown
    }

    fn ends(&self, id: SpoolId) -> BTreeMap<Epoch, Lsn> {
        let state = self.node.raft.state();
        let ended = state.terms.ended();
        let own = ended.filter(|term| (term.node, term.incarnation) == (id.origin, id.incarnation));
        own.filter_map(|term| Some((term.id, term.end?))).collect()
    }
}

/// The last frame of a complete transaction.
async fn last_frame(spool: &Spool, lsn: Lsn) -> Result<Frame> {
    let mut reader = spool.reader_from(lsn)?;
    while let Some(piece) = reader.try_next_piece()? {
        match piece {
            Piece::Frame(frame) if frame.commit_lsn().is_some_and(|first| first != lsn) => break,
            Piece::Frame(frame) if frame.is_last() => return Ok(frame),
            Piece::Frame(_) | Piece::Large(_) => tokio::task::consume_budget().await,
        }
    }
    bail!("the spool of node {} does not have transaction {lsn}", spool.id().origin)
}
