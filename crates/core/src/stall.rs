//! Distinguishes slow work from stalled work.
//!
//! Work reports counters. Only a value that a counter has never reached before is progress, so work that keeps failing
//! and starting over is stalled.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One observation of the work in progress. It is empty if there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Work {
    /// Values that rise while the work advances, by name.
    pub counters: BTreeMap<String, u64>,
    /// Descriptions for the operator.
    pub activities: Vec<String>,
}

/// Tracks the highest value of each counter.
#[derive(Debug, Default)]
pub struct StallDetector {
    highest: BTreeMap<String, u64>,
    advanced_ms: u64,
}

impl Work {
    /// Adds an activity with its counter.
    pub fn add(&mut self, counter: impl Into<String>, value: u64, activity: String) {
        self.counters.insert(counter.into(), value);
        self.activities.push(activity);
    }

    /// Adds the work of a part, such as a node or a database.
    pub fn include(&mut self, part: &str, work: Self) {
        let qualify = |text: String| format!("{part}: {text}");
        self.counters.extend(work.counters.into_iter().map(|(name, value)| (qualify(name), value)));
        self.activities.extend(work.activities.into_iter().map(qualify));
    }

    /// Describes the first few activities, if there are any.
    pub fn summary(&self) -> Option<String> {
        self.activities.chunks(3).next().map(|first| first.join("; "))
    }
}

impl StallDetector {
    /// Returns for how many milliseconds the work has not advanced. `now_ms` counts from the start of the wait.
    pub fn observe(&mut self, now_ms: u64, work: &Work) -> u64 {
        for (name, value) in &work.counters {
            if *value > self.highest.get(name).copied().unwrap_or(0) {
                self.highest.insert(name.clone(), *value);
                self.advanced_ms = now_ms;
            }
        }
        now_ms.saturating_sub(self.advanced_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replay(value: u64) -> Work {
        let mut work = Work::default();
        work.add("replay", value, format!("at {value}"));
        work
    }

    #[test]
    fn repeated_work_is_not_progress() {
        let mut detector = StallDetector::default();
        assert_eq!(detector.observe(10, &Work::default()), 10);
        assert_eq!(detector.observe(20, &replay(5)), 0);
        assert_eq!(detector.observe(30, &Work::default()), 10);
        assert_eq!(detector.observe(40, &replay(1)), 20);
        assert_eq!(detector.observe(50, &replay(5)), 30);
        assert_eq!(detector.observe(1_000_000, &replay(6)), 0);
    }

    #[test]
    fn progress_on_one_node_is_not_a_stall_although_another_node_makes_none() {
        let mut detector = StallDetector::default();
        for value in 1..3 {
            let mut work = Work::default();
            work.include("node 1", replay(value));
            work.include("node 2", replay(9));
            assert_eq!(detector.observe(value * 10, &work), 0);
            assert_eq!(work.summary(), Some(format!("node 1: at {value}; node 2: at 9")));
        }
    }
}
