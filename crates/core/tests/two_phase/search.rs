//! Depth-first search over all interleavings, with a 64-bit fingerprint for each visited state.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hash, Hasher};

use crate::invariants::{check_progress, check_safety};
use crate::model::Model;
use crate::scenario::Scenario;
use crate::world::{Action, Violation, World};

/// A search that exceeds this limit fails, instead of exhausting time or memory.
const STATES_MAX: usize = 2_000_000;

#[derive(Debug)]
pub struct Counterexample {
    pub violation: Violation,
    pub trace: Vec<Action>,
}

struct Search {
    model: Model,
    visited: HashSet<u64, BuildHasherDefault<Fingerprint>>,
    path: Vec<u64>,
    trace: Vec<Action>,
}

/// A hasher that is much faster than the default on many small fields.
#[derive(Default)]
struct Fingerprint(u64);

/// Runs a script, and then explores every continuation. Returns the state after the script. Every scripted action must
/// have an effect, unless a rule is bypassed.
pub fn explore(scenario: Scenario, script: &[Action]) -> Result<World, Counterexample> {
    let model = Model::new(scenario);
    let mut search = Search { model, visited: HashSet::default(), path: vec![], trace: vec![] };
    let result = search.follow(script).and_then(|world| search.visit(&world).map(|()| world));
    println!("{} states", search.visited.len());
    result.map_err(|violation| Counterexample { violation, trace: search.trace })
}

impl Search {
    fn follow(&mut self, script: &[Action]) -> Result<World, Violation> {
        let mut world = self.model.initial();
        for &action in script {
            self.trace.push(action);
            let before = world;
            if self.model.actions(&world).contains(&action) {
                self.model.perform(&mut world, action)?;
            }
            let is_bypassing = self.model.scenario.bypassed.is_some();
            assert!(world != before || is_bypassing, "no effect at the end of {:?}", self.trace);
            check_safety(&self.model, &world)?;
        }
        Ok(world)
    }

    fn visit(&mut self, world: &World) -> Result<(), Violation> {
        let mut hasher = Fingerprint::default();
        world.hash(&mut hasher);
        let fingerprint = hasher.finish();
        if !self.visited.insert(fingerprint) {
            return if self.path.contains(&fingerprint) {
                Err(Violation::Livelock)
            } else {
                Ok(())
            };
        }
        assert!(self.visited.len() <= STATES_MAX, "the scenario has too many states");
        check_safety(&self.model, world)?;
        self.path.push(fingerprint);
        let (timeouts, others): (Vec<_>, Vec<_>) =
            self.model.actions(world).into_iter().partition(|action| {
                matches!(action, Action::TimeOutBranch(..) | Action::TimeOutCoordinator(_))
            });
        let mut will_progress = false;
        for action in others {
            will_progress |= self.take(world, action)? && self.model.is_certain(world, action);
        }
        let cost = u8::from(will_progress);
        if let Some(early_timeouts) = world.early_timeouts.checked_sub(cost) {
            for action in timeouts {
                will_progress |= self.take(&World { early_timeouts, ..*world }, action)?;
            }
        }
        if !will_progress {
            check_progress(&self.model, world)?;
        }
        self.path.pop();
        Ok(())
    }

    /// Explores the result of an action, and returns whether the action had an effect.
    fn take(&mut self, world: &World, action: Action) -> Result<bool, Violation> {
        self.trace.push(action);
        let mut next = *world;
        self.model.perform(&mut next, action)?;
        let has_changed = next != *world;
        if has_changed {
            self.visit(&next)?;
        }
        self.trace.pop();
        Ok(has_changed)
    }
}

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u8(*byte));
    }

    fn write_u8(&mut self, value: u8) {
        self.write_u64(value.into());
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }

    fn write_u64(&mut self, value: u64) {
        let mixed = (self.0 ^ value).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
