//! Passes client connections from an agent to its replacement over a Unix socket.
//!
//! Each connection is sent as a file descriptor with a [`Ticket`]. TLS state cannot leave its process, so the old agent
//! relays the traffic of TLS clients until they disconnect, and the new agent receives the other end of the relay.

use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, sockopt,
};
use rustls::server::ResolvesServerCertUsingSni;
use rustls::{ServerConfig, ServerConnection};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsStream};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::socket::Socket;
use crate::config::Endpoint;

/// How long either agent waits for the other.
const PATIENCE: Duration = Duration::from_secs(10);

/// The data sent with a connection. Agents of adjacent versions exchange tickets, so a new field needs a default.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) endpoint: Endpoint,
    /// Cancel requests are routed to this worker.
    pub(crate) worker: u16,
    /// `None` for a client that has only just connected.
    pub(crate) session: Option<serde_json::Value>,
}

/// Collects the clients that the workers of an agent hand over.
#[derive(Default)]
pub(crate) struct Handover {
    /// The handover has started.
    pub(crate) begun: CancellationToken,
    clients: Mutex<Clients>,
}

/// Clients that wait for the next agent.
#[derive(Default)]
pub struct Clients {
    sessions: Vec<(Ticket, OwnedFd, Option<ServerConnection>)>,
    /// The listening sockets stay open, so that no connection is refused during the handover.
    listeners: Vec<(Endpoint, TcpListener)>,
}

impl Handover {
    pub(crate) fn leave_session(&self, ticket: Ticket, socket: Socket) -> io::Result<()> {
        let (descriptor, tls) = match socket {
            Socket::Tcp(stream) => (stream.as_fd().try_clone_to_owned()?, None),
            Socket::Unix(stream) => (stream.as_fd().try_clone_to_owned()?, None),
            Socket::Tls(stream) => {
                let TlsStream::Server(stream) = *stream else {
                    return Err(io::ErrorKind::InvalidInput.into());
                };
                let (stream, tls) = stream.into_inner();
                (stream.as_fd().try_clone_to_owned()?, Some(tls))
            }
        };
        self.clients.lock().sessions.push((ticket, descriptor, tls));
        Ok(())
    }

    pub(crate) fn leave_listener(
        &self,
        endpoint: Endpoint,
        listener: &impl AsFd,
    ) -> io::Result<()> {
        self.clients
            .lock()
            .listeners
            .push((endpoint, listener.as_fd().try_clone_to_owned()?.into()));
        Ok(())
    }

    pub(crate) fn take(&self) -> Clients {
        std::mem::take(&mut self.clients.lock())
    }
}

impl Clients {
    /// Waits for the node's next agent, which `make_way` allows to start, and passes the clients to it. Returns the
    /// relays. Blocks, and must be called within a runtime.
    ///
    /// # Errors
    /// No agent connects in time, or it exits. The connections that it has not received are closed.
    pub fn pass_on(self, node: Uuid, make_way: impl FnOnce()) -> Result<JoinSet<io::Result<()>>> {
        let door = UnixListener::bind_addr(&address(node)?)?;
        sockopt::set_socket_timeout(&door, sockopt::Timeout::Recv, Some(PATIENCE))?;
        make_way();
        let next = trusted(
            door.accept().with_context(|| format!("no new agent started within {PATIENCE:?}"))?.0,
        )?;
        // This configuration is only used to create TLS streams, whose state is replaced immediately.
        let unused =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        let (acceptor, mut relays) = (TlsAcceptor::from(Arc::new(unused)), JoinSet::new());
        for (ticket, client, tls) in self.sessions {
            let Some(tls) = tls else {
                send(&next, &ticket, client.as_fd())?;
                continue;
            };
            let (ours, theirs) = tokio::net::UnixStream::pair()?;
            send(&next, &ticket, theirs.as_fd())?;
            let client = tokio::net::TcpStream::from_std(client.into())?;
            relays.spawn(relay(acceptor.accept_with(client, |fresh| *fresh = tls), ours));
        }
        for (endpoint, listener) in self.listeners {
            while let Ok((client, _)) = listener.accept() {
                client.set_nonblocking(true)?;
                send(&next, &Ticket { endpoint, worker: 0, session: None }, client.as_fd())?;
            }
        }
        Ok(relays)
    }
}

/// Relays until the agent ends the session, which it also does when the client disconnects.
async fn relay(
    client: tokio_rustls::Accept<tokio::net::TcpStream>,
    mut agent: tokio::net::UnixStream,
) -> io::Result<()> {
    let (mut requests, mut to_client) = tokio::io::split(client.await?);
    let (mut answers, mut to_agent) = agent.split();
    let up = async {
        let _ = tokio::io::copy(&mut requests, &mut to_agent).await;
        let _ = to_agent.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        down = tokio::io::copy(&mut answers, &mut to_client) => down?,
        never = up => never,
    };
    to_client.shutdown().await
}

/// Receives the clients of the node's former agent, if one is waiting. Blocks.
pub(crate) fn receive(node: Uuid, mut take: impl FnMut(Ticket, OwnedFd)) -> Result<()> {
    let Ok(former) = UnixStream::connect_addr(&address(node)?) else { return Ok(()) };
    let mut former = trusted(former)?;
    loop {
        let (mut length, mut space) =
            ([0; size_of::<usize>()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let told = rustix::io::retry_on_intr(|| {
            recvmsg(
                &former,
                &mut [IoSliceMut::new(&mut length)],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )
        })?;
        if told.bytes == 0 {
            return Ok(());
        }
        let mut ticket = vec![0; usize::from_be_bytes(length)];
        former.read_exact(&mut ticket)?;
        if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next()
            && let Some(client) = descriptors.next()
        {
            take(serde_json::from_slice(&ticket)?, client);
        }
    }
}

fn send(mut to: &UnixStream, ticket: &Ticket, client: BorrowedFd<'_>) -> io::Result<()> {
    let (ticket, descriptors) = (serde_json::to_vec(ticket)?, [client]);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let length = ticket.len().to_be_bytes();
    rustix::io::retry_on_intr(|| {
        sendmsg(to, &[IoSlice::new(&length)], &mut control, SendFlags::NOSIGNAL)
    })?;
    to.write_all(&ticket)
}

/// An abstract address, because the path of a node's directory may be too long for a socket.
fn address(node: Uuid) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("synapsedb-handover-{node}"))
}

/// Verifies that the peer process belongs to the same user, and sets the timeouts. Any local process can connect to an
/// abstract address, and a ticket is equivalent to a password.
fn trusted(other: UnixStream) -> Result<UnixStream> {
    let user = sockopt::socket_peercred(&other)?.uid;
    anyhow::ensure!(
        user == rustix::process::geteuid(),
        "the peer process belongs to another user (UID {})",
        user.as_raw()
    );
    other.set_read_timeout(Some(PATIENCE))?;
    other.set_write_timeout(Some(PATIENCE))?;
    Ok(other)
}
