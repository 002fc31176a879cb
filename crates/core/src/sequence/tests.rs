//! Three simulated nodes that draw values, set the sequence and change the primary.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::ids::NodeId;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn definition(start: i64, increment: i64, max: i64) -> Definition {
    let (min, max) = if increment > 0 { (1, max) } else { (-max, -1) };
    Definition { start, increment, min, max, cycle: false }
}

#[test]
fn cycling_and_short_sequences_have_no_layout() {
    let of = |definition| Layout::new(definition, SHARES, node(1));
    assert!(of(definition(1, 1, 200)).is_none());
    assert!(of(Definition { cycle: true, ..definition(1, 1, i64::MAX) }).is_none());
    assert!(of(definition(1, i64::MAX / 2, i64::MAX)).is_none());
    let small = of(definition(1, 1, 32_767)).unwrap();
    assert_eq!((small.first(1), small.first(64)), (Some(512), Some(32_705)));
}

#[test]
fn every_node_has_a_distinct_share() {
    for creator in 1..=SHARES {
        let layout = Layout::new(definition(1, 1, i64::MAX), SHARES, node(creator)).unwrap();
        let shares: BTreeSet<i64> = (1..=SHARES).map(|number| layout.share(node(number))).collect();
        assert_eq!(shares, (0..i64::from(SHARES)).collect());
        assert_eq!(layout.share(node(creator)), 0);
    }
}

#[test]
fn a_creator_that_is_not_the_primary_starts_at_the_first_value() {
    let mut simulation = Simulation::new(1, i32::MAX.into(), false);
    (simulation.primary, simulation.nodes[0].run) = (Some(2), None);
    simulation.check_all();
    assert_eq!([simulation.draw(1, 1), simulation.draw(1, 1)], [Some(1), Some(2)]);
}

struct Simulation {
    layout: Layout,
    primary: Option<u16>,
    nodes: [LocalState; 3],
    reservations: Vec<Reservation>,
    drawn: BTreeSet<i64>,
    /// The last value of any primary.
    at_endpoint: Option<i64>,
    /// Rows exist with all values up to this one.
    imported: i64,
}

impl Simulation {
    fn new(increment: i64, max: i64, is_distributed: bool) -> Self {
        let layout =
            Layout::new(definition(increment.signum(), increment, max), SHARES, node(1)).unwrap();
        let nodes = [1, 2, 3].map(|number| {
            let block = layout.share(node(number));
            let value = layout.first(block).unwrap();
            let run = (number != 1).then_some((value, layout.last(block)));
            LocalState { run, value, is_called: false, is_distributed }
        });
        let (reservations, drawn) = Default::default();
        let mut simulation = Self {
            layout,
            primary: Some(1),
            nodes,
            reservations,
            drawn,
            at_endpoint: None,
            imported: 0,
        };
        simulation.check_all();
        simulation
    }

    fn step(&mut self, number: u16, decide: impl FnOnce(Allocation<'_>) -> Plan) {
        let cluster = &Cluster {
            me: node(number),
            primary: self.primary.map(node),
            members: [1, 2, 3].map(node).into(),
        };
        let local = &mut self.nodes[usize::from(number) - 1];
        let plan = decide(Allocation {
            layout: self.layout,
            cluster,
            local: *local,
            reservations: &self.reservations,
        });
        (local.value, local.is_called) = plan.set.unwrap_or((local.value, local.is_called));
        local.run = Some(plan.run);
        for new in plan.reservations {
            self.reservations.retain(|known| (known.node, known.kind) != (new.node, new.kind));
            self.reservations.push(new);
        }
    }

    fn check_all(&mut self) {
        for number in [1, 2, 3].repeat(4) {
            self.step(number, |allocation| allocation.plan(false));
        }
    }

    /// Returns the last value, unless the sequence is exhausted on the node.
    fn draw(&mut self, number: u16, count: u32) -> Option<i64> {
        let local = &mut self.nodes[usize::from(number) - 1];
        for _ in 0..count {
            let value = if local.is_called { self.layout.after(local.value)? } else { local.value };
            (local.value, local.is_called) = (value, true);
            assert!(
                self.drawn.insert(value) && self.layout.is_past(value, self.imported),
                "{value} is a duplicate"
            );
            if self.primary == Some(number) && !local.is_distributed {
                assert!(
                    self.at_endpoint
                        .replace(value)
                        .is_none_or(|last| self.layout.is_past(value, last)),
                    "fell to {value}"
                );
            }
        }
        let last = local.value;
        self.check_all();
        Some(last)
    }

    fn import(&mut self, number: u16, upto: i64, is_called: bool) {
        let local = &mut self.nodes[usize::from(number) - 1];
        (local.value, local.is_called) =
            (if is_called { upto } else { self.layout.after(upto).unwrap() }, is_called);
        self.imported = upto;
    }

    fn switch_over(&mut self, to: u16) {
        let Some(from) = self.primary.take_if(|from| *from != to) else { return };
        self.check_all();
        let mut run = None;
        self.step(from, |allocation| {
            let (rest, plan) =
                allocation.hand_over().filter(|_| allocation.is_handed_over()).unzip();
            run = rest;
            plan.unwrap_or_else(|| allocation.plan(false))
        });
        self.primary = Some(to);
        // The other nodes can learn of the new primary before they receive its reservations.
        for other in (1..=3).filter(|other| *other != to) {
            self.step(other, |allocation| allocation.plan(false));
        }
        self.step(to, |allocation| {
            run.and_then(|run| allocation.take_over(run)).unwrap_or_else(|| allocation.plan(true))
        });
        self.check_all();
    }
}

#[test]
fn switchovers_skip_no_value_of_a_smallserial() {
    let mut simulation = Simulation::new(1, 32_767, false);
    for round in 1..=200 {
        let primary = round % 3 + 1;
        simulation.switch_over(primary);
        assert_eq!(simulation.draw(primary, 1), Some(round.into()));
        assert!(simulation.draw(primary % 3 + 1, 1).unwrap() < 10_000);
    }
}

#[test]
fn values_of_a_distributed_table_rise_on_each_node() {
    let (mut simulation, mut last) = (Simulation::new(1, 32_767, true), [0; 3]);
    for round in 1..=200 {
        simulation.switch_over(round % 3 + 1);
        for (number, last) in (1..).zip(&mut last) {
            let value = simulation.draw(number, 3).unwrap();
            assert!(value > std::mem::replace(last, value));
        }
    }
}

#[test]
fn a_node_without_a_block_above_an_imported_value_has_no_values_until_a_switchover() {
    let mut simulation = Simulation::new(1, 32_767, false);
    simulation.import(1, 32_500, true);
    simulation.check_all();
    assert_eq!(simulation.draw(2, 1), None);
    simulation.switch_over(2);
    assert_eq!(simulation.draw(2, 1), Some(32_501));
}

#[test]
fn the_last_values_of_a_long_sequence_survive_a_switchover_but_not_a_failover() {
    let mut simulation = Simulation::new(1, i32::MAX.into(), false);
    // This is in the last block before those of the other nodes.
    simulation.import(1, i64::from(i32::MAX) - 3 * 65_536 - 10_000, true);
    simulation.check_all();
    simulation.draw(1, 1);
    let last = simulation.draw(1, 1).unwrap();
    for (step, node) in (1..).zip([2, 1]) {
        simulation.switch_over(node);
        assert_eq!(simulation.draw(node, 1), Some(last + step));
    }
    simulation.primary = Some(3);
    simulation.step(3, |allocation| allocation.plan(true));
    assert_eq!(simulation.draw(3, 1), None);
}

#[test]
fn failovers_exhaust_a_short_sequence_without_repeating_a_value() {
    let mut simulation = Simulation::new(1, 32_767, false);
    let is_exhausted = (1..20).any(|round| {
        let primary = round % 3 + 1;
        simulation.primary = Some(primary);
        simulation.step(primary, |allocation| allocation.plan(true));
        simulation.check_all();
        simulation.draw(primary, 50).is_none()
    });
    assert!(is_exhausted);
}

#[test]
fn a_node_stops_at_its_last_block_instead_of_entering_used_blocks() {
    let mut simulation = Simulation::new(1, 32_767, true);
    for number in [2, 3, 1] {
        while simulation.draw(number, 20).is_some() {}
    }
}

#[test]
fn a_new_primary_continues_above_all_values_that_fit_into_the_wal() {
    for (increment, max) in [(1, i64::from(i32::MAX)), (-50, i64::MAX)] {
        for is_distributed in [false, true] {
            let mut simulation = Simulation::new(increment, max, is_distributed);
            let drawn = values_max(1, 10_000_000);
            let used = i64::try_from(drawn + 14 * 65_536).unwrap() * increment;
            (simulation.primary, simulation.imported) = (Some(2), used);
            simulation.step(2, |allocation| {
                assert_eq!(allocation.last_possible(u64::MAX), None);
                allocation.plan_after_failure(allocation.last_possible(drawn).unwrap())
            });
            assert!((simulation.draw(2, 1).unwrap() - used) / increment < 2 * 16 * 65_536);
        }
    }
}

#[test]
fn values_remain_unique_when_the_type_is_widened() {
    let mut simulation = Simulation::new(1, 32_767, false);
    simulation.draw(2, 5);
    simulation.layout = Simulation::new(1, i64::MAX, false).layout;
    simulation.check_all();
    for number in 1..=3 {
        simulation.draw(number, 10_000).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn values_are_unique_and_rise_at_the_endpoint(
        events in proptest::collection::vec((0..10, 1u16..=3, 1u32..=100), 1..60),
        increment in prop_oneof![Just(1i64), Just(50), Just(-3)],
        is_short: bool,
        is_distributed: bool,
    ) {
        let (max, scale) = if is_short { (32_767 * increment.abs(), 1) } else { (i64::MAX, 160) };
        let mut simulation = Simulation::new(increment, max, is_distributed);
        for (kind, number, count) in events {
            match kind {
                0 if !is_short => {
                    let highest = simulation.drawn.iter().chain([&simulation.imported]).map(|value| value.abs()).max();
                    let upto = (highest.unwrap() / increment.abs() + i64::from(count) * 30_000) * increment;
                    simulation.import(number, upto + increment.signum(), count % 2 == 0);
                    simulation.switch_over(simulation.primary.unwrap() % 3 + 1);
                }
                0..=3 => simulation.switch_over(number),
                _ => prop_assert!(simulation.draw(number, count * scale).is_some()),
            }
        }
    }
}
