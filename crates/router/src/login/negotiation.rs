//! Determines a client's address, negotiates encryption, and reads its first request.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::io::AsyncWriteExt as _;

use super::first_packet::{FirstPacket, StartupError, StartupPacket};
use super::{Acceptor, first_packet, proxy_protocol, tls};
use crate::config::Endpoint;
use crate::metrics::RefusalReason;
use crate::session::worker::Worker;
use crate::wire::event_loop::Tcp;
use crate::wire::messages::Failure;
use crate::wire::socket::Socket;

/// A client may request GSSAPI, then TLS, and must then send its actual request.
const FIRST_PACKETS_MAX: usize = 3;

/// A client's first request after encryption has been negotiated.
pub(super) enum InitialRequest {
    Cancel { pid: u32, key: Bytes },
    Session(StartupPacket),
}

/// Determines the client address; `None` if the connection closes or starts with an invalid header.
pub(super) async fn identify(
    worker: &Worker,
    endpoint: Endpoint,
    mut stream: Tcp,
) -> Option<(Tcp, Option<SocketAddr>)> {
    let peer = stream.peer_addr().ok();
    match proxy_protocol::client(&mut stream, peer, &worker.config().proxy_protocol_from).await {
        Ok(from) => Some((stream, from)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            worker.servers.metrics.refused(endpoint, RefusalReason::Malformed);
            tracing::warn!(?peer, "router: connection rejected: {error}");
            None
        }
        Err(_) => None,
    }
}

/// Negotiates encryption and reads the request; `None` if the client was refused (and notified) or disconnected.
pub(super) async fn greet(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    stream: Tcp,
) -> Option<(tls::NegotiatedSocket, InitialRequest)> {
    let worker = &acceptor.worker;
    let (mut client, mut shown) = tls::begin(acceptor, endpoint, stream).await?;
    for _ in 0..FIRST_PACKETS_MAX {
        let packet = first_packet::read(&mut client, worker.config().startup_bytes_max).await;
        match (packet, client) {
            (Ok(FirstPacket::Startup { minor, parameters, .. }), client) => {
                return Some((
                    (client, shown),
                    InitialRequest::Session(StartupPacket::new(minor, parameters)),
                ));
            }
            (Ok(FirstPacket::Cancel { pid, key }), client) => {
                return Some(((client, shown), InitialRequest::Cancel { pid, key }));
            }
            (Ok(FirstPacket::Ssl), Socket::Tcp(stream)) => {
                (client, shown) = encrypt(acceptor, endpoint, stream).await?;
            }
            (Ok(FirstPacket::Gss), Socket::Tcp(mut stream)) => {
                stream.write_all(b"N").await.ok()?;
                client = Socket::Tcp(stream);
            }
            (Ok(FirstPacket::Ssl | FirstPacket::Gss), client) => {
                let error = StartupError::Layout("the connection is already encrypted");
                refuse_startup(worker, endpoint, client, &error).await;
                return None;
            }
            (Err(error), client) => {
                refuse_startup(worker, endpoint, client, &error).await;
                return None;
            }
        }
    }
    let error = StartupError::Layout("too many encryption requests");
    refuse_startup(worker, endpoint, client, &error).await;
    None
}

async fn encrypt(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    mut stream: Tcp,
) -> Option<tls::NegotiatedSocket> {
    if acceptor.admission.tls.is_none() {
        stream.write_all(b"N").await.ok()?;
        return Some((Socket::Tcp(stream), None));
    }
    stream.write_all(b"S").await.ok()?;
    tls::encrypt(acceptor, endpoint, stream).await
}

async fn refuse_startup(worker: &Worker, endpoint: Endpoint, client: Socket, error: &StartupError) {
    // A connection that closes without sending anything is a port probe, and is not counted.
    let Some(sqlstate) = error.sqlstate() else { return };
    let failure = Failure {
        sqlstate,
        message: error.to_string(),
        hint: "This port expects version 3 of the PostgreSQL protocol.".to_owned(),
    };
    worker.servers.metrics.refused(endpoint, RefusalReason::Malformed);
    client.part(&failure.fatal(), worker.farewell()).await;
}
