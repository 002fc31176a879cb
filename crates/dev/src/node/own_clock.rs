//! A node with a clock of its own.

use anyhow::Result;

use super::Node;
use crate::clock::{self, Clock};

impl Node {
    /// Whether this machine allows [`Node::own_clock`].
    ///
    /// # Errors
    /// The missing prerequisite, which a skipped test reports.
    pub fn can_have_own_clock() -> Result<(), String> {
        clock::library().map(drop).map_err(|error| format!("{error:#}"))
    }

    /// Gives the node, before it is started, a clock of its own that is `ahead_ms` milliseconds ahead of the others'
    /// (or behind, if negative).
    ///
    /// # Panics
    /// When this machine does not allow it, see [`Node::can_have_own_clock`], or the node has been started.
    pub fn own_clock(&self, ahead_ms: i64) {
        assert!(self.agent_pid().is_none(), "node {} has been started", self.number);
        match Clock::make(&self.folder) {
            Ok(clock) => {
                self.configure("postgres.bin_dir", clock.programs().display().to_string());
                *self.clock.lock() = Some(clock);
            }
            Err(error) => panic!("node {} gets no clock of its own: {error:#}", self.number),
        }
        self.set_clock(ahead_ms);
    }

    /// Sets the node's own clock immediately, whether or not the node runs.
    ///
    /// # Panics
    /// When the node does not have its own clock, or the file cannot be written.
    pub fn set_clock(&self, ahead_ms: i64) {
        self.change_clock(|clock| clock.set(ahead_ms));
    }

    /// Stops the node's own clock at a Unix time in seconds, until it is set again.
    ///
    /// # Panics
    /// When the node does not have its own clock, or the file cannot be written.
    pub fn stop_clock(&self, unix_s: u64) {
        self.change_clock(|clock| clock.stop_at(unix_s));
    }

    fn change_clock(&self, change: impl FnOnce(&Clock) -> Result<()>) {
        let clock = self.clock.lock();
        let Some(clock) = clock.as_ref() else {
            panic!("node {} has no clock of its own", self.number)
        };
        if let Err(error) = change(clock) {
            panic!("the clock of node {} was not set: {error:#}", self.number);
        }
    }

    /// How far the node's clock is ahead, if the node has its own clock.
    pub fn clock_ahead_ms(&self) -> Option<i64> {
        let clock = self.clock.lock();
        clock.as_ref().map(Clock::ahead_ms)
    }
}
