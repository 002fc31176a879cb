//! Chooses the voters that a coordinator polls first. The choice affects only the cost and the latency of a commit.
//!
//! A *survey* is a transaction that polls all voters. Those that accept it before its origin has committed it are
//! *prompt*, and take turns until the next survey. A distant, lagging or lost node therefore delays few commits.

use crate::ids::NodeId;

/// The longest time between two surveys.
const SURVEY_INTERVAL_MS: u64 = 1000;
/// Votes count as delayed after this many times their usual duration, within the following limits.
const DELAY_FACTOR: u64 = 4;
const DELAY_MS_MIN: u64 = 10;
const DELAY_MS_MAX: u64 = 250;

/// The state that the coordinators of one node share.
#[derive(Clone, Debug, Default)]
pub struct VoterRotation {
    prompt: Vec<NodeId>,
    next_survey_ms: u64,
    /// The moving average of the time to collect the votes.
    usual_us: u64,
}

impl VoterRotation {
    /// The preferred voters of the next transaction; none if a survey is due. The clock must be monotonic.
    pub fn preferred(&mut self, now_ms: u64) -> Vec<NodeId> {
        if now_ms >= self.next_survey_ms || self.prompt.is_empty() {
            self.next_survey_ms = now_ms + SURVEY_INTERVAL_MS;
            return Vec::new();
        }
        self.prompt.rotate_left(1);
        self.prompt.clone()
    }

    /// The time after which votes are requested from the remaining voters.
    pub fn delay_ms(&self) -> u64 {
        (self.usual_us * DELAY_FACTOR / 1000).clamp(DELAY_MS_MIN, DELAY_MS_MAX)
    }

    /// The usual time to obtain a quorum.
    pub fn usual_us(&self) -> u64 {
        self.usual_us
    }

    /// Records how long a transaction took to obtain its quorum.
    pub fn record_duration(&mut self, duration_us: u64) {
        self.usual_us = (7 * self.usual_us + duration_us.min(DELAY_MS_MAX * 1000)) / 8;
    }

    /// Records the result of a survey.
    pub fn record_survey(&mut self, prompt: Vec<NodeId>) {
        self.prompt = prompt;
    }
}
