//! Divides the process's limit of open files between clients and the agent's own work.

use rustix::process::{Resource, getrlimit};

use crate::config::Config;
use crate::wire::messages::Failure;

/// A quarter of the limit, within these bounds, is reserved for spools, Raft, peers and the agent's SQL sessions.
const RESERVED_MIN: usize = 256;
const RESERVED_MAX: usize = 4_096;
/// A client's socket, and the server connection that it may hold.
const FILES_PER_CLIENT: usize = 2;
const OVERFLOW_MAX: usize = 256;

/// The maximum numbers of connections of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    /// Clients that have sent a startup packet.
    pub(crate) clients: usize,
    /// Connections that have not sent a startup packet yet.
    pub(super) startups: usize,
    /// Connections beyond `startups`, which must send their startup packet promptly.
    pub(super) overflow: usize,
    /// Cancel requests that are being forwarded.
    pub(super) cancels: usize,
    files: usize,
}

impl Config {
    /// A limit of open files that allows `clients_max` clients.
    pub fn open_files_needed(&self) -> usize {
        let mut limits = (1..=10_000).map(|hundreds| hundreds * 100);
        limits
            .find(|files| Capacity::within(*files, self).clients == self.clients_max)
            .unwrap_or(self.clients_max.saturating_mul(FILES_PER_CLIENT + 1))
    }
}

impl Capacity {
    /// The capacity under the current soft limit, which an operator can change while the agent runs.
    pub(crate) fn of(config: &Config) -> Self {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok());
        Self::within(files.unwrap_or(usize::MAX), config)
    }

    /// Logs a warning if the limit of open files does not allow `router.clients_max` clients.
    pub(crate) fn warn_if_reduced(self, config: &Config) {
        let Self { clients, files, .. } = self;
        if clients < config.clients_max {
            tracing::warn!(
                "router: the limit of {files} open files allows only {clients} clients, but router.clients_max is {}; \
                 raise the hard limit (`ulimit -Hn`, or LimitNOFILE in systemd)",
                config.clients_max
            );
        }
    }

    /// The error for a client beyond [`Self::clients`].
    pub(super) fn exceeded(self, config: &Config) -> Failure {
        let message =
            format!("sorry, too many clients already: this agent allows at most {}", self.clients);
        let limit = match self.clients < config.clients_max {
            true => "the agent's limit of open files",
            false => "router.clients_max",
        };
        Failure::new(
            "53300",
            message,
            &format!("Close sessions that are not in use, or raise {limit}."),
        )
    }

    fn within(files: usize, config: &Config) -> Self {
        let reserved = (files / 4).clamp(RESERVED_MIN, RESERVED_MAX).min(files / 2);
        let startups = config.startups_max.min(files / 8);
        let overflow = (files / 16).clamp(2, OVERFLOW_MAX);
        let cancels = overflow / 2;
        let available = files.saturating_sub(reserved + startups + overflow + cancels);
        let clients = config.clients_max.min(available / FILES_PER_CLIENT);
        Self { clients, startups, overflow, cancels, files }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_limit_bounds_the_clients() {
        let clients = |files| Capacity::within(files, &Config::default()).clients;
        assert_eq!(
            [0, 512, 1_024, 4_096, 6_200, usize::MAX].map(clients),
            [0, 72, 272, 1_216, 2_000, 2_000]
        );
    }
}
