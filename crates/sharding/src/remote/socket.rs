//! The Unix socket of a ticket, at one of the addresses that `synapsedb.call_agent()` tries.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tokio::net::{UnixListener, UnixStream};
use uuid::Uuid;

const NAME: &str = ".s.PGSQL.1";

pub(super) struct Socket {
    listener: UnixListener,
    /// `None` for an abstract socket.
    dir: Option<PathBuf>,
}

impl Socket {
    /// Binds the socket under `pg_stat_tmp`, which backups omit, because a server in another container shares only its
    /// data directory with the agent. Uses an abstract socket unless the agent's user owns that directory.
    pub(super) fn bind(ticket: Uuid, data_dir: Option<&Path>) -> Result<Self> {
        let is_own = |dir: &&Path| {
            dir.metadata().is_ok_and(|dir| dir.uid() == rustix::process::geteuid().as_raw())
        };
        let Some(data_dir) = data_dir.filter(is_own) else {
            return Ok(Self {
                listener: UnixListener::bind(format!("\0synapsedb-{ticket}/{NAME}"))?,
                dir: None,
            });
        };
        let dir = data_dir.join(format!("pg_stat_tmp/synapsedb-{ticket}"));
        fs::create_dir(&dir)?;
        // The full path can exceed the limit for socket addresses.
        let opened = File::open(&dir)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{NAME}", opened.as_raw_fd()))?;
        Ok(Self { listener, dir: Some(dir) })
    }

    /// Accepts a connection from the server. On an abstract socket, which any process can reach,
    /// the peer must be `pid`.
    pub(super) async fn accept(&self, pid: i32) -> Result<UnixStream> {
        loop {
            let (stream, peer) = self.accept_any().await?;
            if peer.is_none_or(|peer| peer == pid) {
                return Ok(stream);
            }
        }
    }

    /// Accepts any connection. Also returns the peer's process ID, unless only the server can reach the socket.
    pub(super) async fn accept_any(&self) -> Result<(UnixStream, Option<i32>)> {
        let (stream, _) = self.listener.accept().await?;
        let pid = stream.peer_cred()?.pid().unwrap_or_default();
        Ok((stream, self.dir.is_none().then_some(pid)))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        drop(self.dir.as_ref().map(fs::remove_dir_all));
    }
}
