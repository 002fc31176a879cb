//! Reads a client's first packet, subject to limits.

use bytes::BytesMut;
use synapsedb_pg::wire::startup as wire;
pub(crate) use synapsedb_pg::wire::startup::FirstPacket;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::config::CONSOLE_DATABASE;
use crate::session::startup_settings::{self, StartupSettings};

/// The length and the code; no first packet is shorter.
const SHORTEST: usize = 8;
/// The newest supported minor protocol version, regardless of the servers' versions. Version 3.2 only allows cancel
/// keys of 4 to 256 bytes; the router's have 4.
const MINOR_MAX: u16 = 2;
/// PostgreSQL truncates the role name and the database name to this length (`NAMEDATALEN - 1`).
const NAME_BYTES_MAX: usize = 63;

/// Why a first packet is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartupError {
    /// The client closed the connection without sending anything, as port probes do.
    #[error("the client closed the connection before it sent a packet")]
    Closed,
    /// The connection broke within the packet.
    #[error("could not read the startup packet: {0}")]
    Broken(std::io::Error),
    /// The length is invalid for a first packet.
    #[error(
        "invalid length of startup packet: {length} bytes; at least 8 and at most {max} are accepted"
    )]
    Length {
        /// The length that the client sent.
        length: u32,
        /// `startup_bytes_max`.
        max: usize,
    },
    /// The code is neither a request that PostgreSQL knows nor protocol 3.
    #[error("unsupported frontend protocol {major}.{minor}: this endpoint supports 3.x")]
    Protocol {
        /// Major version.
        major: u16,
        /// Minor version.
        minor: u16,
    },
    /// The body is malformed.
    #[error("invalid startup packet layout: {0}")]
    Layout(&'static str),
}

impl StartupError {
    /// The SQLSTATE to report; `None` if the client has disconnected.
    pub(crate) fn sqlstate(&self) -> Option<&'static str> {
        match self {
            Self::Closed | Self::Broken(_) => None,
            Self::Protocol { .. } => Some("0A000"),
            Self::Length { .. } | Self::Layout(_) => Some("08P01"),
        }
    }
}

/// Reads one first packet of at most `bytes_max` bytes, and not a byte more.
///
/// Plaintext that follows an encryption request must never be treated as part of the encrypted session.
///
/// # Errors
/// [`StartupError`]; no response has been sent.
pub(crate) async fn read(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> Result<FirstPacket, StartupError> {
    let mut prefix = [0_u8; 4];
    let first = from.read(&mut prefix).await.map_err(StartupError::Broken)?;
    if first == 0 {
        return Err(StartupError::Closed);
    }
    from.read_exact(&mut prefix[first..]).await.map_err(StartupError::Broken)?;
    let length = u32::from_be_bytes(prefix);
    let total = usize::try_from(length).unwrap_or(usize::MAX);
    if total < SHORTEST || total > bytes_max.max(SHORTEST) {
        return Err(StartupError::Length { length, max: bytes_max });
    }
    let mut raw = BytesMut::zeroed(total);
    raw[..4].copy_from_slice(&prefix);
    from.read_exact(&mut raw[4..]).await.map_err(StartupError::Broken)?;
    match FirstPacket::take(&mut raw) {
        Ok(Some(packet)) => Ok(packet),
        Ok(None) => Err(StartupError::Layout("the packet is incomplete")),
        Err(wire::StartupError::Length { length }) => {
            Err(StartupError::Length { length, max: wire::PACKET_BYTES_MAX })
        }
        Err(wire::StartupError::Version { major, minor }) => {
            Err(StartupError::Protocol { major, minor })
        }
        Err(wire::StartupError::Malformed(what)) => Err(StartupError::Layout(what)),
    }
}

/// A client's startup packet.
pub(crate) struct StartupPacket {
    minor: u16,
    /// The parameters, without protocol options (`_pq_.`).
    pub(crate) parameters: Vec<(String, String)>,
    /// The protocol options that the client requested.
    protocol_options: Vec<String>,
    /// The router's own settings, which are removed from the parameters.
    pub(crate) settings: StartupSettings,
}

impl StartupPacket {
    pub(crate) fn new(minor: u16, parameters: Vec<(String, String)>) -> Self {
        let (options, mut parameters): (Vec<_>, Vec<_>) =
            parameters.into_iter().partition(|(name, _)| name.starts_with("_pq_."));
        let protocol_options = options.into_iter().map(|(name, _)| name).collect();
        let settings = startup_settings::take(&mut parameters);
        // PostgreSQL uses the last occurrence, and the router must check the same value.
        for key in ["user", "database", "replication"] {
            let mut remaining = parameters.iter().filter(|(name, _)| name == key).count();
            parameters.retain(|(name, _)| {
                remaining -= usize::from(name == key);
                name != key || remaining == 0
            });
        }
        for (name, value) in &mut parameters {
            while value.len() > NAME_BYTES_MAX && matches!(name.as_str(), "user" | "database") {
                value.pop();
            }
        }
        Self { minor, parameters, protocol_options, settings }
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.parameters.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// The first response to a client that requests unsupported protocol features. As in PostgreSQL 18, it contains the
    /// version that will be used, which is never newer than the requested one.
    pub(crate) fn negotiation(&self) -> BytesMut {
        let mut out = BytesMut::new();
        if self.minor > MINOR_MAX || !self.protocol_options.is_empty() {
            let unknown: Vec<&str> = self.protocol_options.iter().map(String::as_str).collect();
            wire::negotiate_protocol_version(&mut out, self.minor.min(MINOR_MAX), &unknown);
        }
        out
    }

    /// Whether the packet requests a replication session.
    pub(crate) fn replicates(&self) -> bool {
        // PostgreSQL accepts any unique prefix of a Boolean value, in any case.
        let value = self.parameter("replication").unwrap_or("off").to_ascii_lowercase();
        !["false", "off", "no", "0"].iter().any(|word| word.starts_with(&value))
    }

    /// Whether the packet requests physical replication, which connects to no database.
    pub(crate) fn is_physical_replication(&self) -> bool {
        self.replicates()
            && self.parameter("replication") != Some("database")
            && self.database() != CONSOLE_DATABASE
    }

    /// The role; empty if the packet names none.
    pub(crate) fn user(&self) -> &str {
        self.parameter("user").unwrap_or_default()
    }

    pub(crate) fn database(&self) -> &str {
        self.parameter("database").unwrap_or(self.user())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::{BufMut as _, Bytes};

    use super::*;
    use crate::wire::messages::cancel_request;

    fn packet(code: u32, body: &[u8]) -> Vec<u8> {
        let mut raw = Vec::new();
        raw.put_u32(u32::try_from(body.len() + 8).unwrap());
        raw.put_u32(code);
        raw.extend(body);
        raw
    }

    async fn read_all(bytes: &[u8]) -> Result<FirstPacket, StartupError> {
        let mut from = bytes;
        read(&mut from, 100).await
    }

    #[tokio::test]
    async fn bytes_after_the_first_packet_are_not_consumed() {
        let mut bytes = packet(wire::SSL_CODE, b"");
        bytes.extend(b"injected");
        let mut from = bytes.as_slice();
        assert_eq!(read(&mut from, 100).await.unwrap(), FirstPacket::Ssl);
        assert_eq!(from, b"injected");
    }

    #[tokio::test]
    async fn invalid_first_packets_are_rejected_with_their_sqlstate() {
        for (bytes, sqlstate) in [
            (b"".to_vec(), None),
            (b"\0\0".to_vec(), None),
            (b"GET / HTTP/1.1\r\n".to_vec(), Some("08P01")),
            (vec![0, 0, 0, 7, 0, 0, 0], Some("08P01")),
            (vec![0, 0, 0, 101, 0, 3, 0, 0], Some("08P01")),
            (packet(131_072, b"user\0ada\0\0"), Some("0A000")),
            (packet(196_608, b""), Some("08P01")),
            (packet(196_608, b"user\0ada\0"), Some("08P01")),
            (packet(196_608, b"user\0ada"), Some("08P01")),
            (packet(196_608, b"user\0ada\0\0more"), Some("08P01")),
            (packet(wire::SSL_CODE, b"x"), Some("08P01")),
            (packet(wire::CANCEL_CODE, &[0, 0, 0, 9, 1]), Some("08P01")),
        ] {
            let refused = read_all(&bytes).await.unwrap_err();
            assert_eq!(refused.sqlstate(), sqlstate, "{bytes:?}: {refused}");
        }
    }

    #[tokio::test]
    async fn cancel_requests_round_trip() {
        let request = cancel_request(&[0, 0, 0, 7, 1, 2, 3, 4]);
        let expected = FirstPacket::Cancel { pid: 7, key: Bytes::from_static(&[1, 2, 3, 4]) };
        assert_eq!(read_all(&request).await.unwrap(), expected);
    }
}
