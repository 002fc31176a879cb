//! Checks the sequences against the reservations of all nodes, and executes the resulting plans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::sequence::{Allocation, Cluster, Plan, Reservation, Run, values_max};
use synapsedb_core::state::MemberStatus;
use synapsedb_replica::this_node::ThisNode;

use super::overruns::Overruns;
use super::server::{self, Mark, MarkKey, Name, Scan, Sequence, Server};

/// A sequence that advances by this many values between two full checks is busy.
const BUSY_VALUES: u64 = 2048;
/// How many sequences are checked at the short interval.
const BUSY_MAX: usize = 32;
/// How many plans one transaction executes. Each is a subtransaction, and a backend caches the IDs of 64.
const BATCH_MAX: usize = 50;
/// The primary records a complete check after this much WAL. A failover skips a third as many values.
const RECORDED_AFTER_BYTES: u64 = 256 << 10;

/// How much of its work a check completes.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    All,
    /// Stops when this epoch ends, because the next primary's writes wait for the allocator.
    WithinEpoch(Epoch),
    /// After this time, steps that neither move nor claim are left to the next check.
    Until(Instant),
}

/// The steps of a check.
#[derive(Default)]
pub(super) struct Steps {
    /// The sequences that needed a step.
    pub(super) changed: Vec<u32>,
    /// Whether a necessary step has failed or was interrupted.
    is_incomplete: bool,
    has_announced: bool,
}

/// The members and their reservations at one point in time.
pub(super) struct ClusterView {
    node: Arc<ThisNode>,
    cluster: Cluster,
    reservations: BTreeMap<Name, Vec<Reservation>>,
}

impl ClusterView {
    /// `None` if the sequence is not divided among the nodes.
    pub(super) fn allocation(&self, sequence: &Sequence) -> Option<Allocation<'_>> {
        let reservations = self.reservations.get(&sequence.name).map_or(&[][..], Vec::as_slice);
        Some(Allocation {
            layout: sequence.layout(&self.node)?,
            cluster: &self.cluster,
            local: sequence.local(),
            reservations,
        })
    }
}

/// The result of a check.
#[derive(Default)]
pub(super) struct Outcome {
    /// The time that reading the sequences took.
    pub(super) scan_time: Duration,
    /// The sequences that advance quickly.
    pub(super) busy: Vec<u32>,
    pub(super) has_work: bool,
    /// The server's WAL position before the check.
    pub(super) wal: Lsn,
}

/// The state that lasts from one check to the next.
pub(super) struct Allocator {
    pub(super) node: Arc<ThisNode>,
    pub(super) overruns: Arc<Overruns>,
    server: Option<Arc<Server>>,
    /// The last epoch in which this node maintained the sequences as the primary.
    pub(super) primary_in: Option<Epoch>,
    /// The sequences that this new primary has not yet moved above the values of the other nodes.
    pub(super) unmoved: BTreeSet<u32>,
    /// The WAL that the failed predecessor of this primary has replicated after its last complete check.
    pub(super) unchecked_bytes: Option<u64>,
    /// The epoch and the WAL position of the last check that this node has recorded.
    recorded: Option<(Epoch, Lsn)>,
    /// Reservations that were received directly, each with the replicated row that it overrides.
    pub(super) received: BTreeMap<MarkKey, (Mark, Option<Mark>)>,
    /// The value of each sequence at the last full check, and a WAL position before it.
    positions: BTreeMap<u32, (i64, Lsn)>,
}

impl Allocator {
    pub(super) fn new(node: Arc<ThisNode>, overruns: Arc<Overruns>) -> Self {
        let (server, primary_in, unmoved, unchecked_bytes, recorded, received, positions) =
            Default::default();
        Self {
            node,
            overruns,
            server,
            primary_in,
            unmoved,
            unchecked_bytes,
            recorded,
            received,
            positions,
        }
    }

    pub(super) async fn server(&mut self) -> Result<Arc<Server>> {
        Server::reuse(&mut self.server, &self.node).await
    }

    pub(super) async fn view(&mut self, primary: Option<NodeId>) -> Result<ClusterView> {
        self.view_of(primary, None).await
    }

    /// A view that may lack the reservations of all sequences except `only`.
    async fn view_of(
        &mut self,
        primary: Option<NodeId>,
        only: Option<&Name>,
    ) -> Result<ClusterView> {
        let (mut marks, state) = (self.server().await?.marks(only).await?, self.node.raft.state());
        self.received.retain(|key, (_, overridden)| {
            only.is_some_and(|name| *name != key.name) || marks.get(key) == overridden.as_ref()
        });
        marks.extend(self.received.iter().map(|(key, (mark, _))| (key.clone(), *mark)));
        let mut reservations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, mark) in marks {
            let Some(mut reservation) = key.reservation(mark) else { continue };
            // The primary uses the share of a removed node, and must continue above that node's values.
            reservation.claimed |= state
                .members
                .get(&reservation.node)
                .is_some_and(|member| member.status == MemberStatus::Removed);
            reservations.entry(key.name).or_default().push(reservation);
        }
        let members = state.present().map(|(member, _)| member).collect();
        let cluster = Cluster { me: self.node.identity.node, primary, members };
        Ok(ClusterView { node: self.node.clone(), cluster, reservations })
    }

    /// Checks all sequences.
    pub(super) async fn check_all(&mut self, primary: Option<NodeId>) -> Result<Outcome> {
        let (server, epoch) = (self.server().await?, self.node.raft.state().epoch);
        let wal = server.wal_position().await?;
        let is_recent = |(recorded_in, at): (Epoch, Lsn)| {
            recorded_in == epoch && at <= wal && wal.bytes_since(at) < RECORDED_AFTER_BYTES
        };
        let is_due = primary == Some(self.node.identity.node)
            && self.primary_in == Some(epoch)
            && !self.recorded.is_some_and(is_recent);
        let is_visible = is_due && !server.has_uncommitted_sequences().await?;
        let started = Instant::now();
        let Scan { sequences, locked } = server.scan(None).await?;
        let scan_time = started.elapsed();
        let steps = self.check(&sequences, primary, Extent::WithinEpoch(epoch)).await?;
        if is_visible && locked.is_empty() && !steps.is_incomplete {
            self.record_check(epoch, wal).await?;
        }
        self.check_undivided(&sequences, primary).await?;
        let is_busy = |sequence: &&Sequence| {
            let earlier = self.positions.get(&sequence.oid);
            sequence.is_called
                && earlier.is_some_and(|(value, _)| sequence.steps_from(*value) >= BUSY_VALUES)
        };
        let busy =
            sequences.iter().filter(is_busy).map(|sequence| sequence.oid).take(BUSY_MAX).collect();
        self.positions =
            sequences.iter().map(|sequence| (sequence.oid, (sequence.value, wal))).collect();
        self.overruns.retain(|oid| self.positions.contains_key(&oid) || locked.contains(&oid));
        let has_work = !steps.changed.is_empty() || steps.is_incomplete || !locked.is_empty();
        Ok(Outcome { scan_time, busy, has_work, wal })
    }

    /// Tells the next primary that all sequences were within their runs after this position.
    pub(super) async fn record_check(&mut self, epoch: Epoch, wal: Lsn) -> Result<()> {
        if self.server().await?.record_check(epoch, wal).await? {
            self.recorded = Some((epoch, wal));
        }
        Ok(())
    }

    /// The last value that the failed primary can have used, if the sequence can afford to continue above it.
    pub(super) fn last_possible(&self, sequence: &Sequence, of: &Allocation<'_>) -> Option<i64> {
        of.last_possible(values_max(sequence.cache, self.unchecked_bytes?))
    }

    /// Takes one step for the `selected` sequences, or for all. Returns those that must be checked again, and adds
    /// the runs of the others to `reserved`.
    pub(super) async fn announce(
        &mut self,
        selected: Option<&[u32]>,
        primary: Option<NodeId>,
        reserved: &mut BTreeMap<u32, Run>,
    ) -> Result<Vec<u32>> {
        let server = self.server().await?;
        let mut scan = server.scan(selected).await?;
        // The router's OIDs are outdated if a sequence has been replaced.
        if selected.is_some_and(|oids| scan.sequences.len() + scan.locked.len() < oids.len()) {
            scan = server.scan(None).await?;
        }
        let changed = self.check(&scan.sequences, primary, Extent::All).await?.changed;
        let is_recorded = self.check_undivided(&scan.sequences, primary).await?;
        ensure!(is_recorded, "could not record the position of a sequence");
        let settled = scan.sequences.iter().filter(|sequence| !changed.contains(&sequence.oid));
        reserved.extend(settled.filter_map(|it| Some((it.oid, it.free_run(&self.node)?))));
        // Other transactions can lock unrelated sequences for a long time.
        scan.locked.retain(|oid| selected.is_some_and(|oids| oids.contains(oid)));
        Ok([changed, scan.locked].concat())
    }

    /// Records the positions of the undivided sequences on the primary, and follows them elsewhere.
    /// Returns false if the server has rejected the record.
    async fn check_undivided(
        &mut self,
        sequences: &[Sequence],
        primary: Option<NodeId>,
    ) -> Result<bool> {
        let server = self.server().await?;
        let undivided: Vec<_> =
            sequences.iter().filter(|sequence| sequence.layout(&self.node).is_none()).collect();
        match primary.filter(|_| !undivided.is_empty()) {
            Some(node) if node == self.node.identity.node => {
                server.record_undivided(&undivided).await
            }
            Some(_) => server.follow_undivided(&undivided).await.map(|()| true),
            None => Ok(true),
        }
    }

    /// Takes one step for each sequence.
    pub(super) async fn check(
        &mut self,
        sequences: &[Sequence],
        primary: Option<NodeId>,
        extent: Extent,
    ) -> Result<Steps> {
        // A restore sets each sequence separately, and must not read all reservations each time.
        let only = if let [sequence] = sequences { Some(&sequence.name) } else { None };
        let (server, view) = (self.server().await?, self.view_of(primary, only).await?);
        if primary != Some(self.node.identity.node) {
            self.unmoved.clear();
        }
        let mut steps = Steps::default();
        for batch in sequences.chunks(BATCH_MAX) {
            if matches!(extent, Extent::WithinEpoch(epoch) if epoch != self.node.raft.state().epoch)
            {
                steps.is_incomplete = true;
                break;
            }
            let is_late = matches!(extent, Extent::Until(deadline) if Instant::now() >= deadline);
            self.check_batch(&server, &view, batch, is_late, &mut steps).await?;
        }
        if steps.has_announced {
            server.flush().await?;
        }
        Ok(steps)
    }

    async fn check_batch(
        &mut self,
        server: &Server,
        view: &ClusterView,
        sequences: &[Sequence],
        is_late: bool,
        steps: &mut Steps,
    ) -> Result<()> {
        let is_claim = |plan: &Plan| plan.reservations.iter().any(|own| own.claimed);
        let (mut planned, mut due) = (Vec::new(), Vec::new());
        for sequence in sequences {
            let Some(allocation) = view.allocation(sequence) else { continue };
            self.overruns.review(sequence, &allocation);
            let plan = self.plan(sequence, &allocation);
            let is_due = (!is_late || plan.set.is_some() || is_claim(&plan))
                && sequence.is_changed_by(&plan);
            due.extend(is_due.then(|| server::encode(sequence, &allocation, &plan)));
            planned.push((sequence, allocation, plan, is_due));
        }
        let executed = server.execute_all(&due).await?;
        for (sequence, allocation, plan, is_due) in planned {
            if is_due {
                steps.changed.push(sequence.oid);
                if !executed.contains(&sequence.oid) {
                    steps.is_incomplete = true;
                    continue;
                }
                steps.has_announced |= !plan.reservations.is_empty();
            }
            if !is_claim(&plan) {
                self.unmoved.remove(&sequence.oid);
            }
            let Some(end) = plan.passed else { continue };
            let wal = server.wal_position().await?;
            // With less WAL, only setval() can have advanced the sequence.
            if self.positions.get(&sequence.oid).is_none_or(|(_, before)| {
                sequence.steps_from(end) <= values_max(sequence.cache, wal.bytes_since(*before))
            }) {
                self.overruns.record(&self.node, sequence, &allocation, end);
            }
        }
        Ok(())
    }

    fn plan(&self, sequence: &Sequence, allocation: &Allocation<'_>) -> Plan {
        let is_unmoved = self.unmoved.contains(&sequence.oid);
        match self.last_possible(sequence, allocation).filter(|_| is_unmoved) {
            Some(last) => allocation.plan_after_failure(last),
            None => allocation.plan(is_unmoved),
        }
    }
}
