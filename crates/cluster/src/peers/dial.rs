//! Connects to a peer: TCP connection, TLS handshake and greeting, all subject to timeouts.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use synapsedb_core::ids::NodeId;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsStream;

use super::hello::{self, Hello, HelloResponse};
use super::{Config, PeerStream, Shared};
use crate::os::tcp;
use crate::tls::Refusal;

/// Connects to `node` at `address` with this greeting.
pub(super) async fn dial(
    shared: &Shared,
    node: NodeId,
    address: &str,
    hello: &Hello,
) -> Result<PeerStream> {
    let tcp =
        timeout(shared.config.connect_timeout(), TcpStream::connect(address)).await.map_err(
            |_| anyhow!("connection timed out after {} ms", shared.config.connect_timeout_ms),
        )??;
    tune(&tcp, &shared.config)?;
    timeout(shared.config.handshake_timeout(), greet(shared, node, tcp, address, hello))
        .await
        .map_err(|_| {
            anyhow!("handshake timed out after {} ms", shared.config.handshake_timeout_ms)
        })?
}

async fn greet(
    shared: &Shared,
    node: NodeId,
    tcp: TcpStream,
    address: &str,
    hello: &Hello,
) -> Result<PeerStream> {
    let name = shared.tls.server_name(node);
    let stream = shared.tls.connector().connect(name, tcp).await.map_err(|error| {
        let reason = Refusal::of_io(&error);
        if reason != Refusal::ByPeer {
            shared.metrics.refuse(reason, address, &error.to_string());
        }
        anyhow!("the TLS handshake failed ({reason}): {error}")
    })?;
    let mut io = TlsStream::Client(stream);
    // A TLS 1.3 server verifies the client certificate only after the client has finished its handshake, so a rejection
    // arrives here as an alert.
    let refused = |error: std::io::Error| anyhow!("the peer refused this node: {error}");
    hello::send(&mut io, hello).await.map_err(refused)?;
    let answer = hello::receive::<HelloResponse>(&mut io).await.map_err(refused)?;
    let theirs = match answer {
        Some(HelloResponse::Welcome(hello)) => hello,
        Some(HelloResponse::Refused { reason, message }) => {
            bail!("the peer refused this node ({reason}): {message}");
        }
        None => {
            shared.metrics.refuse(Refusal::BadHello, address, "invalid greeting from the peer");
            bail!("invalid greeting from the peer");
        }
    };
    shared.check_hello(node, &theirs).map_err(|(reason, message)| {
        shared.metrics.refuse(reason, address, &message);
        anyhow!(message)
    })?;
    Ok(PeerStream { peer: node, peer_incarnation: theirs.incarnation, io })
}

/// Sets the socket options that send small messages immediately and detect a lost peer.
pub(super) fn tune(stream: &TcpStream, config: &Config) -> std::io::Result<()> {
    let idle = Duration::from_millis(config.keepalive_ms);
    let unacknowledged = Duration::from_millis(config.unacknowledged_max_ms);
    tcp::tune(stream, tcp::Timeouts { idle, probe_interval: idle, unacknowledged })
}
