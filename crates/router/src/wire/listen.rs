//! Opens an endpoint's listening socket, which all agents of one host share.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context as _, Result};
use socket2::{Domain, Protocol, Socket, Type};
use synapsedb_cluster::os::tcp;

use crate::config::Endpoint;

/// The length of the listen queue.
const BACKLOG: i32 = 1024;

/// Binds an endpoint with SO_REUSEPORT, so that each agent of a machine listens on the same address.
///
/// # Errors
/// The address cannot be bound. The error names the endpoint, the address and the remedy.
pub(crate) fn bind(address: SocketAddr, endpoint: Endpoint) -> Result<TcpListener> {
    listen(address).with_context(|| {
        let name = endpoint.name();
        format!(
            "router: the {name} endpoint cannot listen on {address}: the port is in use by another program, or the \
             address does not belong to this host; free the port or set router.{name}_listen (`ss -ltnp sport = \
             :{port}` shows which process uses it)",
            port = address.port()
        )
    })
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// The listeners of one worker.
pub(crate) struct Listeners {
    pub(crate) read: TcpListener,
    pub(crate) write: TcpListener,
    pub(crate) split: Option<TcpListener>,
}

/// Binds the endpoints.
///
/// # Errors
/// As [`bind`].
pub(crate) fn all(
    read: SocketAddr,
    write: SocketAddr,
    split: Option<SocketAddr>,
) -> Result<Listeners> {
    let split = split.map(|address| bind(address, Endpoint::Split)).transpose()?;
    Ok(Listeners { read: bind(read, Endpoint::Read)?, write: bind(write, Endpoint::Write)?, split })
}

/// Sends small messages without delay, and enables the detection of lost peers.
pub(crate) fn tune(stream: &impl AsFd, keepalive_ms: u64) -> io::Result<()> {
    let idle = Duration::from_millis(keepalive_ms);
    // Data that is unacknowledged for this long counts like unanswered keepalive probes.
    tcp::tune(stream, tcp::Timeouts { idle, probe_interval: idle / 3, unacknowledged: idle * 2 })
}
