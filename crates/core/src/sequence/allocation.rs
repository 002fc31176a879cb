//! Decides where one node continues a sequence, and what it must announce to the other nodes.

use std::collections::BTreeSet;

use super::layout::Layout;
use crate::ids::NodeId;

/// How many rounds of blocks a run may span: the members may change meanwhile.
const RUN_ROUNDS_MAX: i64 = 4;

/// The first and the last value that a node may generate without intervention.
pub type Run = (i64, i64);

/// The nodes among which the shares are allocated.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The local node.
    pub me: NodeId,
    /// The primary, once it has taken over.
    pub primary: Option<NodeId>,
    /// All members.
    pub members: BTreeSet<NodeId>,
}

/// The state of the sequence on the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalState {
    /// The recorded run; `None` if the node has just created the sequence.
    pub run: Option<Run>,
    /// `last_value`.
    pub value: i64,
    /// `is_called`: whether `value` is the last value rather than the next.
    pub is_called: bool,
    /// Whether a distributed table has used the sequence. Its values must not decrease on any node.
    pub is_distributed: bool,
}

/// The kind of position that a [`Reservation`] marks. A node has at most one of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationKind {
    /// The end of the last run that the node has used.
    Run,
    /// The value to which the sequence was set. It is retained for lagging nodes even after the node has advanced.
    Set,
    /// The last value that the node used in its own blocks before it took over a lower run.
    Suspended,
}

/// A value that a node has announced to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The node.
    pub node: NodeId,
    /// The meaning of `upto`.
    pub kind: ReservationKind,
    /// The value.
    pub upto: i64,
    /// All other nodes must continue above the value, for example after `setval()`.
    pub claimed: bool,
}

/// The actions to take for the sequence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The arguments of `setval()`, if the sequence has to move.
    pub set: Option<(i64, bool)>,
    /// The run to record.
    pub run: Run,
    /// The reservations to announce.
    pub reservations: Vec<Reservation>,
    /// The sequence was set back on the primary, which voids the claims before this value.
    pub voids_before: Option<i64>,
    /// The sequence has passed this end of its run, through `nextval()` or `setval()`.
    pub passed: Option<i64>,
}

/// Everything that a node knows about one sequence.
#[derive(Clone, Copy, Debug)]
pub struct Allocation<'a> {
    /// The sequence's blocks.
    pub layout: Layout,
    /// The nodes.
    pub cluster: &'a Cluster,
    /// The sequence's state on this node.
    pub local: LocalState,
    /// The reservations of all nodes.
    pub reservations: &'a [Reservation],
}

impl Allocation<'_> {
    /// The next step that keeps this node's values apart from those of the others. A node that `is_new_primary`
    /// continues above all values that other nodes have used.
    pub fn plan(&self, is_new_primary: bool) -> Plan {
        self.plan_above(self.floor(is_new_primary), is_new_primary)
    }

    /// The next step of a new primary whose failed predecessor may have used all values up to `last`.
    pub fn plan_after_failure(&self, last: i64) -> Plan {
        let floor = self.floor(true).filter(|floor| self.layout.is_past(*floor, last));
        self.plan_above(floor.or(Some(last)), true)
    }

    /// Whether a switchover hands this sequence over.
    pub fn is_handed_over(&self) -> bool {
        (self.layout.is_short() || self.layout.is_in_last_round(self.run().1))
            && !self.local.is_distributed
    }

    /// Whether each node keeps its run when the primary changes.
    pub fn ignores_primary(&self) -> bool {
        self.local.is_distributed && self.layout.is_short()
    }

    /// Releases the rest of the former primary's run. Returns that rest, and the plan that moves this node out of it.
    pub fn hand_over(&self) -> Option<(Run, Plan)> {
        let (layout, (low, high)) = (&self.layout, self.run());
        let next = layout
            .after(self.used())
            .filter(|next| !layout.is_past(*next, high) && !layout.is_past(low, *next))?;
        let resumed = self.own(ReservationKind::Suspended).and_then(|own| layout.after(own.upto));
        let resumed = resumed.filter(|resumed| {
            layout.is_past(*resumed, high)
                && layout.is_owned(self.cluster.me, layout.block_of(*resumed))
        });
        let plan = resumed
            .or_else(|| self.above([high]))
            .map_or_else(|| self.exhaust(), |own| self.move_to(own));
        let mut reservations = vec![self.reservation(ReservationKind::Run, self.used(), false)];
        if plan == self.exhaust() {
            // This node must not return to one of its own blocks within the run.
            let suspended = self.own(ReservationKind::Suspended).map(|own| own.upto);
            let upto = suspended.filter(|upto| layout.is_past(*upto, high)).unwrap_or(high);
            reservations.push(self.reservation(ReservationKind::Suspended, upto, false));
        }
        Some(((next, high), Plan { reservations, ..plan }))
    }

    /// Continues the run that the former primary has handed over, unless the sequence was set higher meanwhile.
    pub fn take_over(&self, run: Run) -> Option<Plan> {
        let is_ahead = |known: &Reservation| !self.layout.is_past(run.0, known.upto);
        if self
            .reservations
            .iter()
            .chain(&self.plan(false).reservations)
            .any(|known| known.claimed && is_ahead(known))
        {
            return None;
        }
        let mut reservations = vec![self.reservation(ReservationKind::Run, run.1, false)];
        let has_used = self.local.is_called || self.own(ReservationKind::Run).is_some_and(is_ahead);
        if has_used && !self.is_exhausted() {
            reservations.push(self.reservation(ReservationKind::Suspended, self.used(), false));
        }
        Some(Plan { set: Some((run.0, false)), run, reservations, ..Plan::default() })
    }

    /// The range in which the sequence may be when `plan` moves it, because clients keep calling `nextval()` meanwhile.
    pub fn expected(&self, plan: &Plan) -> Run {
        let (value, high) = (self.local.value, self.run().1);
        match plan.set {
            Some((next, _)) if self.layout.is_past(next, high) => (value, high),
            Some((next, _)) if self.layout.is_past(next, value) => {
                (value, self.layout.before(next))
            }
            _ => (value, value),
        }
    }

    /// The reservations of the other nodes.
    pub fn others(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.iter().filter(|other| other.node != self.cluster.me)
    }

    fn plan_above(&self, floor: Option<i64>, is_new_primary: bool) -> Plan {
        let (layout, LocalState { value, is_called, .. }) = (&self.layout, self.local);
        if self.is_exhausted() {
            let used = self.own(ReservationKind::Run).map(|own| own.upto);
            let next = floor.and_then(|_| self.above(floor.into_iter().chain(used)));
            return next.map_or_else(
                || Plan { run: (value, value), ..Plan::default() },
                |next| self.move_to(next),
            );
        }
        let (low, mut high) = self.run();
        let is_reset = !is_called && value != low && !self.is_primary();
        if is_reset || !(low.min(high)..=low.max(high)).contains(&value) {
            return Plan {
                voids_before: (self.is_primary() && layout.is_past(low, value)).then_some(low),
                passed: (is_called && layout.is_past(value, high)).then_some(high),
                ..self.claim()
            };
        }
        if layout.last(layout.block_of(high)) != high {
            return self.adopt_layout();
        }
        if floor.is_some_and(|floor| layout.is_past(floor, self.used())) {
            match self.above(floor) {
                Some(next) if is_called && !self.is_primary() => {
                    return Plan { reservations: self.announce(high), ..self.move_to(next) };
                }
                Some(next) => return self.move_to(next),
                None if is_new_primary || self.others().any(|other| self.is_claimed_by(other)) => {
                    return self.exhaust();
                }
                None => return self.keep((low, high), is_called),
            }
        }
        if layout.block_of(value) == layout.block_of(high) {
            high = self.run_from(value).1;
        }
        if is_called && layout.is_past(value, layout.watch((low, high))) {
            if let Some(next) = self.above([high]) {
                return Plan { set: Some((next, false)), ..self.keep(self.run_from(next), true) };
            }
            // The server would continue into values that another node has used.
            if self.others().any(|other| layout.is_past(other.upto, high)) {
                return Plan { reservations: self.announce(high), ..self.exhaust() };
            }
        }
        self.keep((low, high), is_called)
    }

    /// Keeps the value to which a user has set the sequence, and makes the other nodes continue above that value.
    fn claim(&self) -> Plan {
        let run = self.run_from(self.local.value);
        let reservations = vec![
            self.reservation(ReservationKind::Run, run.1, true),
            self.reservation(ReservationKind::Set, self.used(), true),
        ];
        Plan { run, reservations, ..Plan::default() }
    }

    /// Adapts the run to the new blocks after `ALTER SEQUENCE` has changed them.
    fn adopt_layout(&self) -> Plan {
        let LocalState { value, is_called, .. } = self.local;
        if self.is_usable(self.layout.block_of(value)) {
            self.keep(self.run_from(value), is_called)
        } else if is_called || self.is_primary() || self.own(ReservationKind::Run).is_some() {
            self.claim()
        } else {
            self.above([value]).map_or_else(|| self.exhaust(), |next| self.move_to(next))
        }
    }

    fn keep(&self, run: Run, is_used: bool) -> Plan {
        // All nodes know where the creator starts.
        let is_implied = self.cluster.me == self.layout.creator
            && (0..self.layout.shares).contains(&self.layout.block_of(run.1))
            && self
                .reservations
                .iter()
                .all(|known| known.node != self.cluster.me && !known.claimed);
        let is_due = (is_used || self.is_primary()) && !is_implied;
        Plan {
            run,
            reservations: if is_due { self.announce(run.1) } else { Vec::new() },
            ..Plan::default()
        }
    }

    fn move_to(&self, next: i64) -> Plan {
        Plan { set: Some((next, false)), ..self.keep(self.run_from(next), false) }
    }

    /// Moves the sequence to its end, so that `nextval()` fails when no value is left for this node.
    fn exhaust(&self) -> Plan {
        let end = self.layout.end();
        Plan { set: Some((end, true)), run: (end, end), ..Plan::default() }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        let end = self.layout.end();
        self.local.is_called && (self.local.value, self.local.run) == (end, Some((end, end)))
    }

    fn announce(&self, upto: i64) -> Vec<Reservation> {
        let is_new = self.own(ReservationKind::Run).is_none_or(|own| own.upto != upto);
        Vec::from_iter(is_new.then(|| self.reservation(ReservationKind::Run, upto, false)))
    }

    fn reservation(&self, kind: ReservationKind, upto: i64, claimed: bool) -> Reservation {
        Reservation { node: self.cluster.me, kind, upto, claimed }
    }

    fn own(&self, kind: ReservationKind) -> Option<&Reservation> {
        self.reservations.iter().find(|own| (own.node, own.kind) == (self.cluster.me, kind))
    }

    fn is_primary(&self) -> bool {
        self.cluster.primary == Some(self.cluster.me)
    }

    fn is_claimed_by(&self, other: &Reservation) -> bool {
        other.claimed && self.layout.is_past(other.upto, self.used())
    }

    /// The value that precedes the next value to be generated.
    pub(super) fn used(&self) -> i64 {
        if self.local.is_called { self.local.value } else { self.layout.before(self.local.value) }
    }

    fn run(&self) -> Run {
        self.local.run.unwrap_or_else(|| self.run_from(self.layout.definition.start))
    }

    /// The value above which this node must continue.
    fn floor(&self, is_new_primary: bool) -> Option<i64> {
        // A client that creates and fills a table on another node than the primary expects 1, 2, 3.
        let keeps_first_block =
            self.cluster.me == self.layout.creator && self.layout.block_of(self.run().1) == 0;
        let binding = self.others().filter(|other| {
            // A run in the primary's own block may predate a handover whose result has not been replicated yet.
            let may_be_suspended = self.layout.is_short()
                && self.layout.is_owned(other.node, self.layout.block_of(other.upto));
            let leads = is_new_primary
                || self.cluster.primary == Some(other.node)
                    && !may_be_suspended
                    && !keeps_first_block;
            other.claimed || leads && other.kind == ReservationKind::Run && !self.ignores_primary()
        });
        binding.map(|other| other.upto).reduce(|a, b| if self.layout.is_past(a, b) { a } else { b })
    }

    fn is_usable(&self, block: i64) -> bool {
        let is_below = |known: &Reservation| self.layout.block_of(known.upto) < block;
        if self.layout.is_owned(self.cluster.me, block) {
            return self.own(ReservationKind::Suspended).is_none_or(is_below);
        }
        self.is_primary()
            && !self.cluster.members.iter().any(|node| self.layout.is_owned(*node, block))
            && (!self.ignores_primary() || self.others().all(is_below))
    }

    /// The start of the first usable block above the blocks of all `values`.
    fn above(&self, values: impl IntoIterator<Item = i64>) -> Option<i64> {
        let block = values.into_iter().map(|value| self.layout.block_of(value)).max()?;
        let mut blocks = (block.checked_add(1)?..i64::MAX)
            .map_while(|next| Some((next, self.layout.first(next)?)));
        blocks.find(|(next, _)| self.is_usable(*next)).map(|(_, first)| first)
    }

    /// The rest of the block of `value`, and the usable blocks that directly follow it.
    fn run_from(&self, value: i64) -> Run {
        let block = self.layout.block_of(value);
        let ahead = (1..self.layout.shares * RUN_ROUNDS_MAX).map(|step| block.saturating_add(step));
        let usable =
            ahead.take_while(|next| self.is_usable(*next) && self.layout.first(*next).is_some());
        (value, self.layout.last(usable.last().unwrap_or(block)))
    }
}
