//! Visits every reachable state of a model.

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

/// The successors of one state.
pub(super) struct Steps<S> {
    state: S,
    next: Vec<S>,
    violations: BTreeSet<&'static str>,
}

impl<S: Copy + Eq> Steps<S> {
    /// Adds an event that can occur if `is_enabled`.
    pub(super) fn when(&mut self, is_enabled: bool, event: impl FnOnce(&mut S)) {
        let mut next = self.state;
        if is_enabled {
            event(&mut next);
        }
        self.next.extend((next != self.state).then_some(next));
    }

    pub(super) fn forbid(&mut self, is_violated: bool, name: &'static str) {
        self.violations.extend(is_violated.then_some(name));
    }

    /// Requires that one of the events so far can occur, unless the history `is_complete`.
    pub(super) fn require_progress(&mut self, is_complete: bool) {
        self.forbid(!is_complete && self.next.is_empty(), "deadlock");
    }
}

/// The names of the violated invariants.
pub(super) fn violations<S: Copy + Default + Eq + Hash>(
    model: impl Fn(S, &mut Steps<S>),
) -> Vec<&'static str> {
    let (mut seen, mut open) = (HashSet::new(), vec![S::default()]);
    let mut steps = Steps { state: S::default(), next: Vec::new(), violations: BTreeSet::new() };
    while let Some(state) = open.pop() {
        steps.state = state;
        model(state, &mut steps);
        open.extend(steps.next.drain(..).filter(|next| seen.insert(*next)));
    }
    steps.violations.into_iter().collect()
}
