//! Socket options for all TCP connections of an agent.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// The number of TCP keepalive probes that may go unanswered.
const PROBES_MAX: u32 = 3;
/// The kernel counts these times in whole seconds, and refuses zero.
const PROBE_MIN: Duration = Duration::from_secs(1);

/// The timeouts after which a peer that has not closed the connection is considered lost.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The idle time before the first keepalive probe; at least 1 s.
    pub idle: Duration,
    /// The interval between keepalive probes; at least 1 s.
    pub probe_interval: Duration,
    /// How long sent data may remain unacknowledged.
    pub unacknowledged: Duration,
}

/// Sets `TCP_NODELAY`, and the timeouts that detect a peer that disappears without closing the connection.
///
/// # Errors
/// The connection is already closed, or the kernel rejects a timeout.
pub fn tune(stream: &impl AsFd, timeouts: Timeouts) -> io::Result<()> {
    let Timeouts { idle, probe_interval, unacknowledged } = timeouts;
    let (idle, probe_interval) = (idle.max(PROBE_MIN), probe_interval.max(PROBE_MIN));
    let probes =
        TcpKeepalive::new().with_time(idle).with_interval(probe_interval).with_retries(PROBES_MAX);
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(unacknowledged))
}
