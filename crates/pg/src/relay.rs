//! Connects a client on a secure channel, such as `pg_basebackup` on a joining node, to a server that requires TLS.
//! The client lacks the server's host name and CA, so the relay performs the handshake and applies `sslmode`.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, split};

use crate::backup_filter::{self, Relations};
use crate::config::Config;
use crate::transport;
use crate::wire::backend::AUTHENTICATION;
use crate::wire::startup::authentication_sasl;

/// PostgreSQL's limit for a startup packet.
const PACKET_BYTES_MAX: u32 = 10_000;
/// The length of SSLRequest and GSSENCRequest. All other first packets are longer.
const ENCRYPTION_REQUEST_BYTES: usize = 8;
/// The code of AuthenticationSASL.
const SASL: [u8; 4] = 10_u32.to_be_bytes();

/// Forwards one session until it ends. The client authenticates with its own credentials. A base backup lacks the
/// contents of the `omitted` relations.
///
/// # Errors
/// The server is unreachable or fails verification, or a connection breaks.
pub async fn forward(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    config: &Config,
    omitted: &Relations,
) -> io::Result<()> {
    let mut startup = read_packet(client).await?;
    while startup.len() == ENCRYPTION_REQUEST_BYTES {
        client.write_all(b"N").await?;
        client.flush().await?;
        startup = read_packet(client).await?;
    }
    let mut server =
        transport::in_time(config, transport::open(config)).await.map_err(io::Error::other)?;
    server.write_all(&startup).await?;
    server.flush().await?;
    let (tag, packet) = (server.read_u8().await?, read_packet(&mut server).await?);
    let mut response = BytesMut::new();
    if tag == AUTHENTICATION && packet[4..].starts_with(&SASL) {
        // libpq rejects an offer of channel binding on a connection that it has not encrypted.
        authentication_sasl(&mut response, &["SCRAM-SHA-256"]);
    } else {
        response.extend([tag].into_iter().chain(packet));
    }
    client.write_all(&response).await?;
    client.flush().await?;
    let ((mut requests, to_client), (responses, mut to_server)) = (split(client), split(server));
    tokio::select! {
        sent = copy(&mut requests, &mut to_server) => sent.map(drop),
        received = backup_filter::forward(responses, to_client, omitted) => received,
    }
}

/// Reads a packet, including its length word.
async fn read_packet(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    if !(4..=PACKET_BYTES_MAX).contains(&length) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid packet length {length}"),
        ));
    }
    let mut packet = length.to_be_bytes().to_vec();
    packet.resize(length as usize, 0);
    from.read_exact(&mut packet[4..]).await?;
    Ok(packet)
}
