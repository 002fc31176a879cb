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
use serde::{Deserialize, Serialize};
use synapsedb_cluster::component::Components;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files;
use synapsedb_cluster::peers::{self, PeerStream};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::wait::REPORT_INTERVAL;
use synapsedb_cluster::{postgres, tls};
use synapsedb_core::guard::CommitFingerprint;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Level, MemberStatus};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::Host;
use synapsedb_replication::seed;
use synapsedb_spool::SpoolId;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::io::SyncIoBridge;

use crate::client::progress::Progress;
use crate::config::{AgentConfig, Inheritance};
use crate::omitted_shards;

/// The service that relays connections to the server.
const SERVER: &str = "seed.server";
/// The service that sends the spools, as a tar archive.
const SPOOLS: &str = "seed.spools";

/// The service that sends the [`SourceDetails`] to a node that joins or is reseeded.
const DETAILS: &str = "seed.details";
/// The service that receives the current activity of a copy, every [`REPORT_INTERVAL`].
pub(crate) const ACTIVITY: &str = "seed.activity";

/// The information that a copy needs from its source in addition to the server and the spools.
#[derive(Serialize, Deserialize)]
pub(crate) struct SourceDetails {
    /// The password of the agent's role.
    pub(crate) password: String,
    last_commit: Option<(Lsn, Option<(Timestamp, u32)>)>,
}

impl SourceDetails {
    /// Reads the details from the source's files. `earlier` is the incarnation that the copy replaces.
    pub(crate) fn read(
        source: &AgentConfig,
        earlier: Option<(NodeId, Incarnation)>,
    ) -> Result<Self> {
        let last = earlier.and_then(|(origin, incarnation)| {
            let (spools, id) = (
                &source.replication.spool_dir,
                SpoolId { cluster: source.cluster.id, origin, incarnation },
            );
            let scratch = spools.with_extension(format!("last-{origin}"));
            files::remove(&scratch).ok()?;
            seed::last_received(spools, &scratch, id, source.replication.spool)
        });
        let password = postgres::target(&source.postgres)?.password.unwrap_or_default();
        Ok(Self { password, last_commit: last.map(|last| (last.commit_lsn, last.content)) })
    }

    /// The last transaction that the source has received from the earlier incarnation.
    pub(crate) fn last_commit(&self) -> Option<CommitFingerprint> {
        self.last_commit.map(|(commit_lsn, content)| CommitFingerprint { commit_lsn, content })
    }
}

/// Lets joining nodes copy this node's server and spools.
pub fn offer(cluster: &ClusterHandles, server: synapsedb_pg::Config, config: &AgentConfig) {
    let (peers, state) = (&cluster.peers, cluster.raft.watch());
    let (joining, config, spools) =
        (state.clone(), config.clone(), config.replication.spool_dir.clone());
    peers.serve_stream(DETAILS, move |mut stream| {
        let (may, config) = (may_copy(&joining, &stream), config.clone());
        Box::pin(async move {
            if may && let Err(error) = send_details(&mut stream, config).await {
                tracing::warn!(peer = %stream.peer, "could not respond to a joining node: {error:#}");
            }
        })
    });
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

/// Whether the peer is a node that the cluster has admitted and that has no data yet.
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

async fn send_details(stream: &mut PeerStream, config: AgentConfig) -> Result<()> {
    let earlier = Some((stream.peer, stream.receive_json().await?));
    let details =
        tokio::task::spawn_blocking(move || SourceDetails::read(&config, earlier)).await??;
    stream.send_json(&details).await
}

async fn forward_to_server(stream: &mut PeerStream, server: &synapsedb_pg::Config) -> Result<()> {
    let omitted = omitted_shards::relations(server).await?;
    if !omitted.is_empty() || server.tls.mode >= synapsedb_pg::tls::SslMode::Require {
        return Ok(synapsedb_pg::relay::forward(&mut stream.io, server, &omitted).await?);
    }
    match &server.host {
        Host::Tcp(name) => {
            let mut server = TcpStream::connect((name.as_str(), server.port)).await?;
            Ok(relay(&mut stream.io, &mut server).await?)
        }
        Host::Unix(dir) => {
            let socket = dir.join(format!(".s.PGSQL.{}", server.port));
            Ok(relay(&mut stream.io, &mut UnixStream::connect(socket).await?).await?)
        }
    }
}

async fn relay(
    one: &mut (impl AsyncRead + AsyncWrite + Unpin),
    other: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    copy_bidirectional(one, other).await.map(drop)
}

/// Sends the current contents of the spools while their writers continue. Each file is sent with the length that it has
/// when it is reached, and an incomplete end is truncated when the spool is opened.
fn pack(spools: &Path, to: impl io::Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    pack_directory(&mut archive, spools, Path::new(""))?;
    archive.into_inner()?.flush()
}

fn pack_directory(
    archive: &mut tar::Builder<impl io::Write>,
    dir: &Path,
    name: &Path,
) -> io::Result<()> {
    // Send the durable position first, so that the segments that follow reach at least that far.
    let (segments, others): (Vec<_>, Vec<_>) =
        sorted(dir)?.into_iter().partition(|path| path.extension().is_some());
    for path in others.into_iter().chain(segments) {
        let name = name.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            pack_directory(archive, &path, &name)?;
            continue;
        }
        let file = File::open(&path)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&file.metadata()?);
        let length = header.size()?;
        archive.append_data(&mut header, name, file.take(length))?;
    }
    Ok(())
}

/// The entries of a directory, sorted by name.
fn sorted(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// The copying side's connection to a source node on another host. The connections close when it is dropped.
pub struct Source {
    node: NodeId,
    peers: peers::Handle,
    port: u16,
    stop: Shutdown,
    runtime: Runtime,
}

impl Source {
    /// Listens on a local port for connections to the server of `node`. No agent may run under `identity`.
    ///
    /// # Errors
    /// The node's certificate or address cannot be used.
    pub fn open(config: &AgentConfig, identity: &Identity, node: NodeId) -> Result<Self> {
        let runtime = Runtime::new().context("could not start the runtime")?;
        let stop = Shutdown::new();
        let (peers, port) = runtime.block_on(async {
            let tls = tls::renew_and_load(&config.tls, identity, &config.ca_dir())?;
            let mut components = Components::new(stop.clone());
            let addresses = config.peer_addresses();
            // No peer connects to this process, and a stand-in voter may have the node's port.
            let unreachable =
                peers::Config { listen: "127.0.0.1:0".to_owned(), ..config.peers.clone() };
            let peers = peers::new(unreachable, identity.clone(), addresses, &tls)?;
            let peers = components.add(peers);
            tokio::spawn(components.run(Duration::ZERO));
            let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
            let port = listener.local_addr()?.port();
            tokio::spawn(forward_connections(listener, peers.clone(), node, stop.clone()));
            anyhow::Ok((peers, port))
        })?;
        Ok(Self { node, peers, port, stop, runtime })
    }

    /// The local port that is forwarded to the server.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Fetches the node's configuration, unless its agent is too old to provide it. Not to be called by a task.
    ///
    /// # Errors
    /// The node cannot be reached, or does not know this node as a member yet.
    pub fn inheritance(&self) -> Result<Option<Inheritance>> {
        let call =
            self.peers.call_json(self.node, Inheritance::SERVICE, &(), Duration::from_secs(10));
        match self.runtime.block_on(call) {
            Err(_) if self.peers.level_of(self.node).is_some_and(|level| level < Level::TERMS) => {
                Ok(None)
            }
            fetched => fetched.map(Some),
        }
    }

    /// Returns a `progress` whose current activity is also reported to the node, until it is dropped.
    pub(crate) fn share_progress<'a>(&self, progress: &'a mut dyn Progress) -> SharedProgress<'a> {
        let (activity, current) = watch::channel("Starting the copy".to_owned());
        let (peers, node) = (self.peers.clone(), self.node);
        self.runtime.spawn(async move {
            while current.has_changed().is_ok() {
                let text = current.borrow().clone();
                // The copy does not depend on its reports, and an earlier release rejects them.
                let _: Result<()> = peers.call_json(node, ACTIVITY, &text, REPORT_INTERVAL).await;
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        });
        SharedProgress { progress, activity }
    }

    pub(crate) fn details(&self, earlier: Incarnation) -> Result<SourceDetails> {
        self.runtime.block_on(async {
            let mut stream = self.peers.open(self.node, DETAILS).await?;
            stream.send_json(&earlier).await?;
            stream.receive_json().await
        })
    }

    /// Puts the node's spools into `to`, which must not exist. Not to be called by a task.
    ///
    /// # Errors
    /// The node is unreachable or refuses the request, or a write fails.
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

/// See [`Source::share_progress`].
pub(crate) struct SharedProgress<'a> {
    progress: &'a mut dyn Progress,
    activity: watch::Sender<String>,
}

impl Progress for SharedProgress<'_> {
    fn report(&mut self, activity: &str) {
        self.activity.send_replace(activity.to_owned());
        self.progress.report(activity);
    }

    fn warn(&mut self, message: &str) {
        self.progress.warn(message);
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Forwards each connection to the server of `node`.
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
                    // The copying program reports any failure itself.
                    let _ = relay(&mut client, &mut stream.io).await;
                }
                Err(error) => tracing::warn!("could not connect to the source server: {error}"),
            }
        });
    }
}
