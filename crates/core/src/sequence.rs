//! Allocates the values of a sequence to the nodes, so that no two nodes return the same value, while the sequence
//! keeps its declared start and increment on every node.
//!
//! The values are divided into *blocks*, which are allocated round-robin: each node has one of every `shares`
//! consecutive blocks. The node that created the sequence has the first block, so a primary that creates and fills a
//! table generates 1, 2, 3. Shares that belong to no member go to the primary, which uses the most values. Consecutive
//! blocks that one node can use form a *run*, within which the sequence advances without intervention.
//!
//! A node that is not the primary stays above the blocks that the primary has started to use. The values that it
//! generates after becoming the primary are therefore above all earlier values.

use std::collections::BTreeSet;

use crate::ids::NodeId;

/// The shares into which the numbers are dealt, by default: as many as a cluster can have nodes.
pub const SHARES: u16 = NodeId::MAX;

/// Numbers of a block, at most.
pub const BLOCK_MAX: i128 = 65_536;

/// Blocks that each share must have, or the sequence is too short to be dealt out.
const ROUNDS_MIN: i128 = 4;

/// Numbers of a block, at least.
const BLOCK_MIN: i128 = 8;

/// How many rounds of blocks a run may span: the members may change meanwhile.
const RUN_ROUNDS_MAX: i64 = 4;

/// A sequence as it was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Definition {
    /// `START`.
    pub start: i64,
    /// `INCREMENT BY`; negative for a descending sequence, never zero.
    pub increment: i64,
    /// `MINVALUE`.
    pub min: i64,
    /// `MAXVALUE`.
    pub max: i64,
    /// `CYCLE`.
    pub cycle: bool,
}

/// The blocks of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    definition: Definition,
    /// Numbers of a block.
    length: i128,
    shares: i64,
    creator: NodeId,
}

/// Who may use which share.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The node that asks.
    pub me: NodeId,
    /// The primary, if it is known.
    pub primary: Option<NodeId>,
    /// All members.
    pub members: BTreeSet<NodeId>,
    /// Whether the node has become the primary since it asked last.
    pub is_new_primary: bool,
}

/// The state of the sequence on the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalState {
    /// The first and last number of the run in which it was left; `None` where the node has made the sequence just now.
    pub run: Option<(i64, i64)>,
    /// The number that it gave last, if it gave one.
    pub given: Option<i64>,
}

/// The sequence values that a node has announced it will use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The node.
    pub node: NodeId,
    /// The last number of its run.
    pub upto: i64,
    /// A user has put the sequence there, such as by `setval()` after a dump was restored: all others go above it.
    pub claimed: bool,
}

/// What is to be done with the sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The number that is given next, if the sequence has to move.
    pub next: Option<i64>,
    /// The run in which it then stands.
    pub run: (i64, i64),
    /// The number from which on it has to be looked at again.
    pub watch: i64,
    /// What the others must know.
    pub tell: Option<Reservation>,
}

impl Layout {
    /// The blocks of a sequence, or `None` if it cannot be dealt out: it cycles, so its numbers come again anyway, or
    /// it is too short.
    pub fn new(definition: Definition, shares: u16, creator: NodeId) -> Option<Self> {
        let Definition { start, increment, min, max, cycle } = definition;
        let end = if increment > 0 { max } else { min };
        let step = i128::from(increment.unsigned_abs()).max(1);
        let numbers = (i128::from(end) - i128::from(start)).abs() / step + 1;
        let length = (numbers / (i128::from(shares) * ROUNDS_MIN)).min(BLOCK_MAX);
        let fits = !cycle && increment != 0 && length >= BLOCK_MIN && (min..=max).contains(&start);
        fits.then_some(Self { definition, length, shares: i64::from(shares), creator })
    }

    /// The place of a node's share in every round.
    pub fn share(&self, node: NodeId) -> i64 {
        // From the end of the round backwards: behind the first blocks there is room that no member of a small
        // cluster has.
        let node = i64::from(node.get());
        let creator = i64::from(self.creator.get());
        match node {
            _ if node == creator => 0,
            _ if node == self.shares => self.shares - creator,
            _ => self.shares - node,
        }
    }

    /// The block in which a number stands.
    pub fn block_of(&self, number: i64) -> i64 {
        let way = i128::from(number) - i128::from(self.definition.start);
        let step = i128::from(self.definition.increment);
        let ordinal = (way * step.signum()).div_euclid(step.abs());
        i64::try_from(ordinal.div_euclid(self.length)).unwrap_or(i64::MAX)
    }

    /// The first number of a block; `None` beyond the end of the sequence.
    pub fn first(&self, block: i64) -> Option<i64> {
        let step = i128::from(self.definition.increment) * self.length;
        let first = i128::from(self.definition.start) + i128::from(block) * step;
        let within = |number: &i64| (self.definition.min..=self.definition.max).contains(number);
        i64::try_from(first).ok().filter(within)
    }

    /// The last number of a block, or of the sequence.
    fn last(&self, block: i64) -> i64 {
        let step = i128::from(self.definition.increment) * self.length;
        let next = i128::from(self.definition.start) + (i128::from(block) + 1) * step;
        let last = next - i128::from(self.definition.increment);
        let (min, max) = (self.definition.min.into(), self.definition.max.into());
        i64::try_from(last.clamp(min, max)).unwrap_or(self.definition.max)
    }

    /// From which number on a run of blocks is about to end.
    fn watch(&self, block: i64, end: i64) -> i64 {
        let margin = if end > block { self.length } else { self.length / 4 };
        let watch = i128::from(self.last(end)) - margin * i128::from(self.definition.increment);
        i64::try_from(watch).unwrap_or(self.definition.start)
    }

    /// Whether a sequence comes to `number` after `other`.
    fn is_past(&self, number: i64, other: i64) -> bool {
        (i128::from(number) - i128::from(other)) * i128::from(self.definition.increment.signum())
            > 0
    }

    fn is_usable(&self, cluster: &Cluster, block: i64) -> bool {
        let is_free = || !cluster.members.iter().any(|node| self.is_owned(*node, block));
        self.is_owned(cluster.me, block) || cluster.primary == Some(cluster.me) && is_free()
    }

    fn is_owned(&self, node: NodeId, block: i64) -> bool {
        self.share(node) == block.rem_euclid(self.shares)
    }

    /// The first block above another that the node may use.
    fn above(&self, cluster: &Cluster, block: i64) -> Option<i64> {
        (1..=self.shares)
            .map(|step| block.saturating_add(step))
            .find(|next| self.is_usable(cluster, *next))
            .filter(|next| self.first(*next).is_some())
    }

    /// The last block of the run that a block belongs to.
    fn run_end(&self, cluster: &Cluster, block: i64) -> i64 {
        let ahead = (1..self.shares * RUN_ROUNDS_MAX).map(|step| block.saturating_add(step));
        let run =
            ahead.take_while(|next| self.is_usable(cluster, *next) && self.first(*next).is_some());
        run.last().unwrap_or(block)
    }
}

/// Where the sequence goes on, so that it gives only numbers that nobody else gives.
pub fn plan(
    layout: &Layout,
    cluster: &Cluster,
    reality: &LocalState,
    taken: &[Reservation],
) -> Plan {
    let begun = || (layout.definition.start, layout.last(layout.run_end(cluster, 0)));
    let (from, until) = reality.run.unwrap_or_else(begun);
    let (first, last) = (layout.block_of(from), layout.block_of(until));
    let here = reality.given.map_or(first, |given| layout.block_of(given));
    // A user has put it there, or it has run past its end while nobody looked.
    let was_put = !(first..=last).contains(&here);
    let others = taken.iter().filter(|other| {
        let counts = other.claimed || cluster.is_new_primary || cluster.primary == Some(other.node);
        other.node != cluster.me && counts
    });
    let top = others.map(|other| layout.block_of(other.upto)).max();
    let end = layout.run_end(cluster, here);
    // Above the others, who have come so far; or on, before its own run ends.
    let (moved, is_used) = match (top, reality.given) {
        (Some(top), _) if !was_put && top >= here => (layout.above(cluster, top), false),
        (_, Some(given)) if layout.is_past(given, layout.watch(here, end)) => {
            (layout.above(cluster, top.map_or(end, |top| top.max(end))), true)
        }
        (_, given) => (None, given.is_some()),
    };
    let here = moved.unwrap_or(here);
    let end = layout.run_end(cluster, here);
    let run = (layout.first(here).unwrap_or(layout.definition.start), layout.last(end));
    // That the creator begins with these everybody knows, until a user has put the sequence elsewhere.
    let is_known = cluster.me == layout.creator
        && (0..layout.shares).contains(&end)
        && !taken.iter().any(|other| other.claimed);
    let stays_claimed =
        |own: &Reservation| own.node == cluster.me && own.upto == run.1 && own.claimed;
    let claimed = was_put || taken.iter().any(stays_claimed);
    let tell = Reservation { node: cluster.me, upto: run.1, claimed };
    // The next primary may use what nobody owns, too.
    let is_lent = (here..=end).any(|block| !layout.is_owned(cluster.me, block));
    let tells = (was_put || (is_used || is_lent) && !is_known) && !taken.contains(&tell);
    Plan {
        next: moved.and_then(|block| layout.first(block)),
        run,
        watch: layout.watch(here, end),
        tell: tells.then_some(tell),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn definition(start: i64, increment: i64, max: i64) -> Definition {
        let (min, max) = if increment > 0 { (1, max) } else { (-max, -1) };
        Definition { start, increment, min, max, cycle: false }
    }

    fn layout(increment: i64) -> Layout {
        let start = if increment > 0 { 1 } else { -1 };
        Layout::new(definition(start, increment, i64::MAX), SHARES, node(1)).unwrap()
    }

    fn cluster(me: u16, primary: u16, is_new_primary: bool) -> Cluster {
        let members = [1, 2, 3].map(node).into();
        Cluster { me: node(me), primary: Some(node(primary)), members, is_new_primary }
    }

    #[test]
    fn who_writes_alone_counts_on() {
        let (layout, run) = (layout(1), (1, 13 * 65_536));
        let fresh = LocalState { run: None, given: Some(70_000) };
        let plan = plan(&layout, &cluster(1, 1, false), &fresh, &[]);
        assert_eq!((plan.next, plan.run, plan.tell), (None, (65_537, run.1), None));
        assert_eq!(plan.watch, 12 * 65_536);
    }

    #[test]
    fn a_dump_that_was_restored_moves_the_others() {
        let layout = layout(1);
        let put = LocalState { run: Some((1, 13 * 65_536)), given: Some(5_000_000) };
        let told = plan(&layout, &cluster(1, 1, false), &put, &[]).tell.unwrap();
        assert!(told.claimed && told.upto >= 5_000_000);
        let second = LocalState { run: Some((14 * 65_536 + 1, 15 * 65_536)), given: None };
        let moved = plan(&layout, &cluster(2, 1, false), &second, &[told]);
        assert!(moved.next.unwrap() > told.upto);
        assert_eq!(moved.tell, None);
    }

    #[test]
    fn what_cannot_be_dealt_out_is_left_alone() {
        let of = |definition| Layout::new(definition, SHARES, node(1));
        assert!(of(definition(1, 1, 200)).is_none());
        assert!(of(Definition { cycle: true, ..definition(1, 1, i64::MAX) }).is_none());
        assert!(of(definition(1, i64::MAX / 2, i64::MAX)).is_none());
        let small = of(definition(1, 1, 32_767)).unwrap();
        assert_eq!((small.first(1), small.first(64)), (Some(512), Some(32_705)));
    }

    #[test]
    fn every_node_has_a_share_of_its_own() {
        for creator in 1..=SHARES {
            let layout = Layout::new(definition(1, 1, i64::MAX), SHARES, node(creator)).unwrap();
            let shares: BTreeSet<i64> =
                (1..=SHARES).map(|number| layout.share(node(number))).collect();
            assert_eq!(shares, (0..i64::from(SHARES)).collect());
            assert_eq!(layout.share(node(creator)), 0);
        }
    }

    /// PostgreSQL's sequences on three nodes, with agents that look at them now and then.
    struct Simulation {
        layout: Layout,
        primary: u16,
        nodes: BTreeMap<u16, (LocalState, i64)>,
        taken: BTreeMap<NodeId, Reservation>,
        given: BTreeMap<i64, u16>,
    }

    impl Simulation {
        fn new(increment: i64) -> Self {
            let layout = layout(increment);
            let stands = |number: u16| {
                let first = layout.first(layout.share(node(number))).unwrap();
                let last = layout.last(layout.share(node(number)));
                let run = (number != 1).then_some((first, last));
                (number, (LocalState { run, given: None }, first))
            };
            let nodes = [1, 2, 3].map(stands).into();
            Self { layout, primary: 1, nodes, taken: BTreeMap::new(), given: BTreeMap::new() }
        }

        fn draw(&mut self, number: u16, count: u32) {
            let (reality, next) = self.nodes.get_mut(&number).unwrap();
            for _ in 0..count {
                let before = self.given.insert(*next, number);
                assert_eq!(before, None, "{next} was given by node {before:?} and by {number}");
                reality.given = Some(*next);
                *next += self.layout.definition.increment;
            }
        }

        fn look(&mut self, number: u16, is_new_primary: bool) {
            let (reality, next) = self.nodes.get_mut(&number).unwrap();
            let taken: Vec<Reservation> = self.taken.values().copied().collect();
            let cluster = cluster(number, self.primary, is_new_primary);
            let plan = plan(&self.layout, &cluster, reality, &taken);
            if let Some(first) = plan.next {
                (reality.given, *next) = (None, first);
            }
            reality.run = Some(plan.run);
            self.taken.extend(plan.tell.map(|tell| (tell.node, tell)));
        }

        fn put(&mut self, number: u16, value: i64) {
            let (reality, next) = self.nodes.get_mut(&number).unwrap();
            reality.given = Some(value);
            *next = value + self.layout.definition.increment;
            // What a user has put below is his own affair.
            self.given.clear();
            (0..3).for_each(|_| (1..=3).for_each(|number| self.look(number, false)));
        }
    }

    #[derive(Clone, Debug)]
    enum Event {
        Draw(u16, u32),
        Look(u16),
        Primary(u16),
        Put(u16, i64),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let event = prop_oneof![
            6 => (1u16..=3, 1u32..16_000).prop_map(|(node, count)| Event::Draw(node, count)),
            2 => (1u16..=3).prop_map(Event::Look),
            1 => (1u16..=3).prop_map(Event::Primary),
            1 => (1u16..=3, 1i64..4_000_000).prop_map(|(node, value)| Event::Put(node, value)),
        ];
        proptest::collection::vec(event, 1..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]
        #[test]
        fn no_number_is_given_twice(events in events(), increment in prop_oneof![Just(1i64), Just(50), Just(-3)]) {
            let mut simulation = Simulation::new(increment);
            for event in events {
                match event {
                    Event::Draw(node, count) => {
                        simulation.draw(node, count);
                        simulation.look(node, false);
                    }
                    Event::Look(node) => simulation.look(node, false),
                    Event::Primary(node) => {
                        let is_new = simulation.primary != node;
                        simulation.primary = node;
                        simulation.look(node, is_new);
                        let highest = simulation.given.keys().copied().max_by_key(|given| given * increment.signum());
                        let next = simulation.nodes[&node].1;
                        let above = highest.is_none_or(|highest| (next - highest) * increment.signum() > 0);
                        prop_assert!(!is_new || above, "{next} comes after {highest:?}");
                        (1..=3).for_each(|other| simulation.look(other, false));
                    }
                    Event::Put(node, value) => simulation.put(node, value * increment),
                }
            }
        }
    }
}
