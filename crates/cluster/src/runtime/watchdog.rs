//! The supervisor's liveness check: an agent periodically sends a byte on the socket that is its standard input.
//!
//! A stalled agent keeps its clients waiting while they hold locks on the servers, and the kernel continues to pass it
//! new connections. The supervisor therefore kills it, which terminates all of those sessions.
//!
//! An agent that is being replaced may keep running as a relay for its clients. It reports on the same socket that its
//! successor can start.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::net::{SendFlags, send};
use tokio::io::AsyncReadExt as _;

use crate::os::process::Process;
use crate::runtime::tick;

/// The file in a node's directory with the PID of an agent that is stopped only to be replaced.
pub const EXCHANGED: &str = "agent.exchanged";
const MADE_WAY: u8 = b'!';
/// The value of [`WATCHED`] under a supervisor that understands [`MADE_WAY`]. An older supervisor waits for the process
/// to exit.
const WITH_SUCCESSION: &str = "2";
/// Set for an agent that a supervisor monitors.
const WATCHED: &str = "SYNAPSEDB_WATCHED";
/// The interval at which heartbeats are sent and checked.
const PULSE: Duration = Duration::from_millis(200);
/// An agent is considered frozen after this many checks without a heartbeat. Checks are counted, not timed, so that a
/// pause of the whole host is not mistaken for a frozen agent.
const MISSED_MAX: u32 = 50;
/// The same limit for an agent that the kernel reports as stopped, and that is therefore not merely busy.
const MISSED_STOPPED_MAX: u32 = 3;

/// The supervisor's end of the socket.
pub struct Watchdog(tokio::net::UnixStream);

/// Why a running process no longer serves as the node's agent.
pub enum AgentEvent {
    /// The process has stopped sending heartbeats.
    Frozen,
    /// The process is handing its clients over to a new agent.
    HandingOver,
}

impl Watchdog {
    /// Creates the watchdog for the agent that this command starts.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn over(agent: &mut Command) -> std::io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        agent.env(WATCHED, WITH_SUCCESSION).stdin(OwnedFd::from(theirs));
        Ok(Self(tokio::net::UnixStream::from_std(ours)?))
    }

    /// Waits until the agent freezes or starts a handover. Never returns if the agent's version sends no heartbeats.
    pub async fn watch(mut self, agent: Process) -> AgentEvent {
        let (mut missed, mut signs) = (None, [0; 1024]);
        while missed < Some(MISSED_MAX)
            && (missed < Some(MISSED_STOPPED_MAX) || !agent.is_stopped())
        {
            missed = match tokio::time::timeout(PULSE, self.0.read(&mut signs)).await {
                Ok(Ok(count)) if signs[..count].contains(&MADE_WAY) => {
                    return AgentEvent::HandingOver;
                }
                Ok(Ok(1..)) => Some(0),
                // The agent has exited.
                Ok(Ok(0) | Err(_)) => std::future::pending().await,
                Err(_) => missed.map(|missed| missed + 1),
            };
        }
        AgentEvent::Frozen
    }
}

/// Whether this agent, which has been asked to stop, is replaced by another agent immediately.
pub fn is_exchanged(node_dir: &Path) -> bool {
    std::env::var(WATCHED).is_ok_and(|how| how == WITH_SUCCESSION)
        && std::fs::read_to_string(node_dir.join(EXCHANGED))
            .is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
}

/// Requests that the supervisor start the next agent. A supervisor that only adopted this agent detects the handover
/// without this request.
pub fn make_way() {
    let _ = send(std::io::stdin(), &[MADE_WAY], SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
}

/// The agent's side: sends heartbeats as long as its runtime is responsive.
pub async fn pulse() {
    if std::env::var_os(WATCHED).is_none() {
        return;
    }
    loop {
        // An agent outlives its supervisor.
        let _ = send(std::io::stdin(), b".", SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        tick::rest(PULSE).await;
    }
}
