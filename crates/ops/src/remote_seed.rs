//! Copies the server and spools of a node on another host over the peer connections.
//!
//! The source agent relays connections to its server only for nodes that the cluster has admitted, and the server still
//! requires the password of the agent's role. A copy therefore needs no additional port or access rule.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::component::Components;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::peers::{self, PeerStream};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::tls;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_pg::Host;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::io::SyncIoBridge;

use crate::config::AgentConfig;

/// The service that leads to the server.
const SERVER: &str = "seed.server";
/// The service that sends the spools, as a tar archive.
const SPOOLS: &str = "seed.spools";

/// Lets nodes that join copy this one: its server, and the spools in `spools`.
pub fn offer(
    peers: &peers::Handle,
    state: watch::Receiver<Arc<ClusterState>>,
    server: synapsedb_pg::Config,
    spools: PathBuf,
) {
    let joining = state.clone();
    peers.serve_stream(SERVER, move |mut stream| {
        let (may, server) = (may_copy(&joining, &stream), server.clone());
        Box::pin(async move {
            if may && let Err(error) = forward_to_server(&mut stream, &server).await {
                tracing::debug!(peer = %stream.peer, "the base backup for a joining node was interrupted: {error}");
            }
        })
    });
    peers.serve_stream(SPOOLS, move |stream| {
        let (may, spools) = (may_copy(&state, &stream), spools.clone());
        Box::pin(async move {
            let peer = stream.peer;
            let io = SyncIoBridge::new(stream.io);
            let packed =
                tokio::task::spawn_blocking(move || if may { pack(&spools, io) } else { Ok(()) });
            if let Ok(Err(error)) = packed.await {
                tracing::warn!(%peer, "the spool transfer to a joining node was interrupted: {error}");
            }
        })
    });
}

/// Whether it is a node that the cluster has admitted and that has no data yet.
fn may_copy(state: &watch::Receiver<Arc<ClusterState>>, stream: &PeerStream) -> bool {
    let state = state.borrow();
    let joins = state.members.get(&stream.peer).is_some_and(|member| {
        member.status == MemberStatus::Joining && member.incarnation == stream.peer_incarnation
    });
    if !joins {
        tracing::warn!(peer = %stream.peer, "rejected a copy request from a node that is not joining");
    }
    joins
}

async fn forward_to_server(
    stream: &mut PeerStream,
    server: &synapsedb_pg::Config,
) -> io::Result<()> {
    match &server.host {
        Host::Tcp(name) => {
            let mut server = TcpStream::connect((name.as_str(), server.port)).await?;
            relay(&mut stream.io, &mut server).await
        }
        Host::Unix(dir) => {
            let socket = dir.join(format!(".s.PGSQL.{}", server.port));
            relay(&mut stream.io, &mut UnixStream::connect(socket).await?).await
        }
    }
}

async fn relay(
    one: &mut (impl AsyncRead + AsyncWrite + Unpin),
    other: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    copy_bidirectional(one, other).await.map(drop)
}

/// Sends what the spools hold now. Their writers go on: a file is sent as long as it was when its turn came, and what
/// is not whole at its end is cut by whoever opens it.
fn pack(spools: &Path, to: impl io::Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    for life in sorted(spools)? {
        let name = PathBuf::from(life.file_name().unwrap_or_default());
        // First the note of what is durable: what follows reaches at least so far.
        let (segments, note): (Vec<_>, Vec<_>) =
            sorted(&life)?.into_iter().partition(|path| path.extension().is_some());
        for path in note.into_iter().chain(segments) {
            let file = File::open(&path)?;
            let mut header = tar::Header::new_gnu();
            header.set_metadata(&file.metadata()?);
            let length = header.size()?;
            let path = name.join(path.file_name().unwrap_or_default());
            archive.append_data(&mut header, path, file.take(length))?;
        }
    }
    archive.into_inner()?.flush()
}

/// What is in a directory, by name.
fn sorted(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// A node of another machine, from the side that copies it. The connections end when it is dropped.
pub struct Source {
    node: NodeId,
    peers: peers::Handle,
    port: u16,
    stop: Shutdown,
    runtime: Runtime,
}

impl Source {
    /// Listens on this machine for who wants to reach the server of `node`. No agent may run under `identity`.
    ///
    /// # Errors
    /// The node's certificate or address cannot be used.
    pub fn open(config: &AgentConfig, identity: &Identity, node: NodeId) -> Result<Self> {
        let runtime = Runtime::new().context("could not start the runtime")?;
        let stop = Shutdown::new();
        let (peers, port) = runtime.block_on(async {
            let tls = tls::load(&config.tls, identity)?;
            let mut components = Components::new(stop.clone());
            let addresses = config.peer_addresses();
            let peers = peers::new(config.peers.clone(), identity.clone(), addresses, &tls)?;
            let peers = components.add(peers);
            tokio::spawn(components.run(Duration::ZERO));
            let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
            let port = listener.local_addr()?.port();
            tokio::spawn(forward_connections(listener, peers.clone(), node, stop.clone()));
            anyhow::Ok((peers, port))
        })?;
        Ok(Self { node, peers, port, stop, runtime })
    }

    /// The port of this machine that leads to the server.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Puts the node's spools into `to`, which must not exist. Not to be called by a task.
    ///
    /// # Errors
    /// The node cannot be reached, refuses, or the disk does.
    pub fn fetch_spools(&self, to: &Path) -> Result<()> {
        let opened = self.runtime.block_on(self.peers.open(self.node, SPOOLS))?;
        let from = {
            let _context = self.runtime.enter();
            SyncIoBridge::new(opened.io)
        };
        fs::create_dir_all(to)?;
        let mut files = 0;
        let mut archive = tar::Archive::new(from);
        for entry in archive.entries()? {
            files += usize::from(entry?.unpack_in(to)?);
        }
        anyhow::ensure!(files > 0, "node {} sent no spools; check its agent log", self.node);
        Ok(())
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Leads each connection to the server of `node`.
async fn forward_connections(
    listener: TcpListener,
    peers: peers::Handle,
    node: NodeId,
    stop: Shutdown,
) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((mut client, _)) = accepted else { continue };
        let peers = peers.clone();
        tokio::spawn(async move {
            match peers.open(node, SERVER).await {
                Ok(mut stream) => {
                    // The copying program says what it has missed.
                    let _ = relay(&mut client, &mut stream.io).await;
                }
                Err(error) => tracing::warn!("could not connect to the source server: {error}"),
            }
        });
    }
}
