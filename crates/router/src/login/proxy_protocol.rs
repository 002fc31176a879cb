//! HAProxy's PROXY protocol, versions 1 and 2, which provides the address of a client behind a load balancer.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use ppp::{v1, v2};
use tokio::io::AsyncReadExt as _;

use crate::wire::event_loop::Tcp;

/// The longest header of version 1, its line end included.
const TEXT_MAX: usize = 107;
/// The fixed part of a version 2 header, whose last two bytes are the length of the addresses.
const BINARY_HEAD: usize = 16;
/// The limit for the rest of a version 2 header: Unix socket addresses, plus room for load balancer extensions.
const BINARY_MAX: usize = 4_096;

/// The client address of a connection. An optional header from `balancers` is trusted. A header from any other source
/// is left in the stream, where it is an invalid startup packet.
///
/// # Errors
/// The connection broke, or a load balancer sent an invalid header.
pub(super) async fn client(
    stream: &mut Tcp,
    from: Option<SocketAddr>,
    balancers: &[IpNet],
) -> io::Result<Option<SocketAddr>> {
    let Some(peer) = from.filter(|from| is_among(from.ip(), balancers)) else { return Ok(from) };
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Ok(from);
    }
    // A startup packet begins with a length whose first byte is zero, TLS with 0x16.
    let told = match first[0] {
        b'\r' => binary(stream).await?,
        b'P' => text(stream).await?,
        _ => None,
    };
    Ok(Some(told.unwrap_or(peer)))
}

fn is_among(address: IpAddr, networks: &[IpNet]) -> bool {
    let address = address.to_canonical();
    networks.iter().any(|network| network.contains(&address))
}

/// Reads a version 2 header; `None` for the load balancer's own connections, such as health checks.
async fn binary(stream: &mut Tcp) -> io::Result<Option<SocketAddr>> {
    let mut header = vec![0; BINARY_HEAD];
    stream.read_exact(&mut header).await?;
    let length = usize::from(u16::from_be_bytes([header[14], header[15]]));
    if !header.starts_with(v2::PROTOCOL_PREFIX) || length > BINARY_MAX {
        return Err(malformed("invalid version 2 signature, or header too long"));
    }
    header.resize(BINARY_HEAD + length, 0);
    stream.read_exact(&mut header[BINARY_HEAD..]).await?;
    let header = v2::Header::try_from(&header[..]).map_err(malformed)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        (v2::Command::Proxy, v2::Addresses::Unspecified | v2::Addresses::Unix(_))
        | (v2::Command::Local, _) => None,
    })
}

/// Reads a header of version 1, which is a line.
async fn text(stream: &mut Tcp) -> io::Result<Option<SocketAddr>> {
    let mut line = Vec::with_capacity(TEXT_MAX);
    while !line.ends_with(b"\r\n") {
        if line.len() == TEXT_MAX {
            return Err(malformed("missing line terminator"));
        }
        line.push(stream.read_u8().await?);
    }
    Ok(match v1::Header::try_from(&line[..]).map_err(malformed)?.addresses {
        v1::Addresses::Tcp4(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Tcp6(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Unknown => None,
    })
}

fn malformed(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid PROXY header: {why}"))
}
