//! How the supervisor knows that an agent runs: the agent sends a byte again and again, on a socket that it has as its
//! standard input.
//!
//! An agent that stands still keeps its clients waiting, with their locks on the servers, and the kernel goes on giving
//! it new ones. So it is killed, which ends all their sessions.

use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use rustix::net::{SendFlags, send};

use crate::beat;
use crate::process::Process;

/// Set for an agent that is watched.
const WATCHED: &str = "SYNAPSEDB_WATCHED";
/// The time between two signs of life, and between two looks for one.
const PULSE: Duration = Duration::from_millis(200);
/// After so many looks in vain an agent is frozen. They are counted and not timed: a machine that has stood still as a
/// whole has no frozen agent.
const MISSED_MAX: u32 = 50;
/// The same for one that the kernel shows as stopped, which is not merely busy.
const MISSED_STOPPED_MAX: u32 = 3;

/// The supervisor's end.
pub(crate) struct Watchdog(UnixStream);

impl Watchdog {
    /// For the agent that this command starts.
    ///
    /// # Errors
    /// There is no socket to be had.
    pub(crate) fn over(agent: &mut Command) -> std::io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        agent.env(WATCHED, "1").stdin(OwnedFd::from(theirs));
        Ok(Self(ours))
    }

    /// Returns when the agent is frozen; never for one of a version that sends nothing.
    pub(crate) async fn frozen(mut self, agent: Process) {
        let mut missed = None;
        while missed < Some(MISSED_MAX)
            && (missed < Some(MISSED_STOPPED_MAX) || !agent.is_stopped())
        {
            tokio::time::sleep(PULSE).await;
            missed = match self.0.read(&mut [0; 1024]) {
                Ok(1..) => Some(0),
                Ok(0) | Err(_) => missed.map(|missed| missed + 1),
            };
        }
    }
}

/// The agent's end: sends signs of life for as long as its runtime works.
pub(crate) async fn pulse() {
    if std::env::var_os(WATCHED).is_none() {
        return;
    }
    loop {
        // An agent outlives its supervisor.
        let _ = send(std::io::stdin(), b".", SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        beat::rest(PULSE).await;
    }
}
