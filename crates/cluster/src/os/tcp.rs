//! Socket options for all TCP connections of an agent.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// So many of the kernel's probes may stay unanswered.
const PROBES_MAX: u32 = 3;
/// The kernel counts these times in whole seconds, and refuses zero.
const PROBE_MIN: Duration = Duration::from_secs(1);

/// The timeouts after which a peer that has not closed the connection is considered lost.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// So long nothing comes before the kernel asks whether the peer is there, 1 s at least.
    pub idle: Duration,
    /// The time between two such probes, 1 s at least.
    pub probe_interval: Duration,
    /// So long the peer may leave bytes unacknowledged.
    pub unacknowledged: Duration,
}

/// Sends small messages at once, and notices a peer that has vanished without a word.
///
/// # Errors
/// The connection has ended already, or the kernel refuses one of the times.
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
