//! The error for a failed attempt to connect to a server.

use std::io;

use bytes::Bytes;
use rustix::io::Errno;

use crate::wire::messages::{HEADER_BYTES, error_field};

/// Why a node's server cannot be used now.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("could not connect to {address}: {why}")]
    Unreachable { address: String, why: String },
    /// A local resource is exhausted, which implies nothing about the server.
    #[error("this agent has insufficient resources to connect to {address}: {why}")]
    Exhausted { address: String, why: String },
    #[error("{address} rejected the connection: {text}")]
    Refused { address: String, text: String, sqlstate: String, raw: Bytes },
    /// The server refuses a session's settings. It `may_lag` behind the node that has accepted them.
    #[error("{why}")]
    Settings { why: String, may_lag: bool },
}

impl ConnectError {
    /// The error for a failed connection attempt.
    pub(crate) fn connecting(address: &str, error: &io::Error) -> Self {
        let (address, why) = (address.to_owned(), error.to_string());
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => {
                Self::Exhausted { address, why }
            }
            _ => Self::Unreachable { address, why },
        }
    }

    /// Whether another node, or the same node a little later, may succeed.
    pub(crate) fn is_passing(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Exhausted { .. } => true,
            Self::Settings { may_lag, .. } => *may_lag,
            // The server is starting, stopping or full.
            Self::Refused { sqlstate, .. } => sqlstate == "57P03" || self.is_too_many(),
        }
    }

    pub(crate) fn is_wrong_password(&self) -> bool {
        matches!(self, Self::Refused { sqlstate, .. } if sqlstate == "28P01")
    }

    /// Whether the limit is `max_connections`. The message can be translated, but the reporting function is not.
    pub(crate) fn is_server_full(&self) -> bool {
        let Self::Refused { raw, .. } = self else { return false };
        let routine = raw.get(HEADER_BYTES..).and_then(|body| error_field(body, b'R'));
        self.is_too_many() && matches!(routine, Some("InitProcess" | "InitPostgres"))
    }

    /// Whether a connection limit of the server, the role or the database has been reached.
    pub(crate) fn is_too_many(&self) -> bool {
        matches!(self, Self::Refused { sqlstate, .. } if sqlstate == "53300")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_resource_exhaustion_is_not_attributed_to_the_server() {
        let connecting = |errno: Errno| ConnectError::connecting("db:5432", &errno.into());
        for own in [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM] {
            let error = connecting(own);
            assert!(
                matches!(error, ConnectError::Exhausted { .. }) && error.is_passing(),
                "{error}"
            );
        }
        for theirs in [Errno::CONNREFUSED, Errno::TIMEDOUT, Errno::HOSTUNREACH, Errno::NOENT] {
            assert!(matches!(connecting(theirs), ConnectError::Unreachable { .. }), "{theirs}");
        }
    }
}
