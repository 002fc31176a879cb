//! What every TCP connection of an agent is given.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// So many of the kernel's probes may stay unanswered.
const PROBES_MAX: u32 = 3;
/// The kernel counts these times in whole seconds, and refuses zero.
const PROBE_MIN: Duration = Duration::from_secs(1);

/// When a peer counts as vanished that has ended nothing.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// So long nothing comes before the kernel asks whether the peer is there, 1 s at least.
    pub idle: Duration,
    /// The time between two such probes, 1 s at least.
    pub apart: Duration,
    /// So long the peer may leave bytes unacknowledged.
    pub unacknowledged: Duration,
}

/// Sends small messages at once, and notices a peer that has vanished without a word.
///
/// # Errors
/// The connection has ended already, or the kernel refuses one of the times.
pub fn tune(stream: &impl AsFd, patience: Patience) -> io::Result<()> {
    let Patience { idle, apart, unacknowledged } = patience;
    let (idle, apart) = (idle.max(PROBE_MIN), apart.max(PROBE_MIN));
    let probes = TcpKeepalive::new().with_time(idle).with_interval(apart).with_retries(PROBES_MAX);
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(unacknowledged))
}
