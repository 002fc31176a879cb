//! Pools the streams to sessions on other nodes.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use synapsedb_cluster::peers::messages::{read_json, write_json};
use synapsedb_core::ids::NodeId;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader};
use tokio::time::timeout;

use super::protocol::{Command, Failure, Response, SERVICE};
use super::session;
use crate::agent::{ATTEMPT, Agent};

/// How many unused links to one node are kept.
const IDLE_LINKS_MAX: usize = 4;

trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// A session on one node. Dropping it ends the session.
pub(super) struct Link {
    agent: Arc<Agent>,
    node: NodeId,
    io: BufReader<Box<dyn Stream>>,
    /// Whether the last command has not ended.
    pub(super) is_busy: bool,
}

pub(super) struct Pool {
    pub(super) agent: Arc<Agent>,
    idle: Mutex<Vec<(Instant, Link)>>,
}

impl Pool {
    /// Creates the pool, and starts serving the links of other nodes.
    pub(super) fn new(agent: &Arc<Agent>) -> Arc<Self> {
        let serving = agent.clone();
        agent.cluster.peers.serve_stream(SERVICE, move |stream| {
            Box::pin(session::serve(serving.clone(), stream.io))
        });
        Arc::new(Self { agent: agent.clone(), idle: Mutex::default() })
    }

    pub(super) async fn take(&self, node: NodeId, role: &str) -> Result<Link, Failure> {
        let start = Command::Start(role.to_owned());
        while let Some(mut link) = self.take_idle(node) {
            if link.call(&start).await.is_ok() {
                return Ok(link);
            }
        }
        let io: Box<dyn Stream> = if node == self.agent.node {
            let (near, far) = tokio::io::duplex(64 << 10);
            tokio::spawn(session::serve(self.agent.clone(), far));
            Box::new(near)
        } else {
            Box::new(
                self.agent.cluster.peers.open(node, SERVICE).await.map_err(Failure::transient)?.io,
            )
        };
        let mut link =
            Link { agent: self.agent.clone(), node, io: BufReader::new(io), is_busy: false };
        link.call(&start).await?;
        Ok(link)
    }

    pub(super) async fn give_back(&self, mut link: Link) {
        if !link.is_busy && link.call(&Command::End).await.is_ok() {
            let mut idle = self.idle.lock();
            if idle.iter().filter(|(_, other)| other.node == link.node).count() < IDLE_LINKS_MAX {
                idle.push((Instant::now(), link));
            }
        }
    }

    fn take_idle(&self, node: NodeId) -> Option<Link> {
        let mut idle = self.idle.lock();
        idle.retain(|(since, _)| since.elapsed() < session::IDLE_MAX);
        let place = idle.iter().rposition(|(_, link)| link.node == node)?;
        Some(idle.remove(place).1)
    }
}

impl Link {
    pub(super) async fn call(&mut self, command: &Command) -> Result<(), Failure> {
        self.send(command).await?;
        self.next_rows().await.map(drop)
    }

    /// Sends a command, after discarding the remaining rows and any error of the previous command.
    pub(super) async fn send(&mut self, command: &Command) -> Result<(), Failure> {
        while self.is_busy {
            if let Err(failure) = self.next_rows().await
                && self.is_busy
            {
                return Err(failure);
            }
        }
        self.is_busy = true;
        write_json(&mut self.io, command).await.map_err(Failure::transient)
    }

    /// Whether a response starts before the deadline, or the node has failed.
    pub(super) async fn responds_by(&mut self, deadline: Instant) -> bool {
        let Some(rest) = deadline.checked_duration_since(Instant::now()) else { return false };
        timeout(rest, self.io.fill_buf()).await.is_ok() || !self.agent.is_running(self.node)
    }

    /// Returns the next rows, or `None` at the end of the command. Waits for as long as the node is running.
    pub(super) async fn next_rows(&mut self) -> Result<Option<Vec<String>>, Failure> {
        let response = {
            let mut read = std::pin::pin!(read_json(&mut self.io, u32::MAX));
            loop {
                match timeout(ATTEMPT, &mut read).await {
                    Ok(response) => break response.ok(),
                    Err(_) if !self.agent.is_running(self.node) => break None,
                    Err(_) => {}
                }
            }
        };
        self.is_busy = matches!(response, Some(Response::Rows(_)) | None);
        match response {
            Some(Response::Rows(rows)) => Ok(Some(rows)),
            Some(Response::Done) => Ok(None),
            Some(Response::Failed(failure)) => Err(failure),
            None => {
                // A message may have been read in part.
                self.io = BufReader::new(Box::new(tokio::io::empty()));
                Err(Failure::transient(format_args!("node {} does not respond", self.node)))
            }
        }
    }
}
