//! Where a server or a proxy of the fixture runs.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{HostCluster, address, in_network};
use crate::postgres::as_user;

/// This machine, or one of the simulated hosts.
#[derive(Clone, Copy)]
pub(crate) enum Location<'a> {
    Local,
    Host(&'a HostCluster, u8),
}

impl Location<'_> {
    /// A command that runs here as an unprivileged user.
    pub(crate) fn command(self, program: &Path) -> Command {
        let local = as_user(program);
        let Self::Host(hosts, host) = self else { return local };
        let mut command = hosts.program_command(host, Path::new(local.get_program()));
        command.args(local.get_args()).current_dir("/");
        command
    }

    /// The address at which other servers connect.
    pub(crate) fn address(self) -> String {
        match self {
            Self::Local => "127.0.0.1".to_owned(),
            Self::Host(_, host) => address(host),
        }
    }

    /// The network namespace, if not that of this process.
    pub(crate) fn network(self) -> Option<PathBuf> {
        match self {
            Self::Local => None,
            Self::Host(hosts, host) => Some(hosts.network(host)),
        }
    }

    /// A directory for temporary data.
    pub(crate) fn disk(self) -> PathBuf {
        match self {
            Self::Local => std::env::temp_dir(),
            Self::Host(hosts, host) => hosts.mount_point(host),
        }
    }

    pub(crate) fn free_port(self) -> Result<u16> {
        let bind = |address: &str| anyhow::Ok(TcpListener::bind(address)?.local_addr()?.port());
        match self.network() {
            None => bind("127.0.0.1:0"),
            Some(network) => in_network(&network, || bind("0.0.0.0:0")),
        }
    }
}
