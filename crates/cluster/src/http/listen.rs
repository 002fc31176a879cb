//! A listener that limits the number of connections and closes idle ones.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep_until};

use super::Port;
use super::encryption::Transport;
use crate::tls;

/// The number of connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 128;
/// The delay after a failed accept (usually no free file descriptor), which avoids a busy loop.
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// Binds the port of a component.
///
/// # Errors
/// The address cannot be bound. The error contains the component, the address and a hint.
pub(super) fn bind(port: Port, address: SocketAddr) -> Result<TcpListener> {
    listen(address, port == Port::Stats).with_context(|| {
        let (name, number) = (port.name(), address.port());
        format!(
            "http: could not bind the {name} port to {address}: the port is taken by another program, or the address \
             does not belong to this host; free the port or set http.{name} (`ss -ltnp sport = :{number}` shows which \
             process uses it)"
        )
    })
}

/// A shared port may be bound by all agents of a machine that run as the same user.
fn listen(address: SocketAddr, shared: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if shared {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// A listener that accepts only while fewer than `connections_max` connections are open.
pub(super) struct LimitedListener {
    listener: TcpListener,
    tls: Option<tls::Handle>,
    places: Arc<Semaphore>,
    idle: Duration,
}

impl LimitedListener {
    pub(super) fn new(
        listener: TcpListener,
        tls: Option<tls::Handle>,
        connections_max: usize,
        idle: Duration,
    ) -> Self {
        let places = connections_max.clamp(1, Semaphore::MAX_PERMITS);
        Self { listener, tls, places: Arc::new(Semaphore::new(places)), idle }
    }
}

impl axum::serve::Listener for LimitedListener {
    type Io = IdleTimeoutStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (IdleTimeoutStream, SocketAddr) {
        let place = loop {
            match Arc::clone(&self.places).acquire_owned().await {
                Ok(place) => break place,
                // The semaphore is never closed.
                Err(_) => std::future::pending().await,
            }
        };
        loop {
            match self.listener.accept().await {
                Ok((stream, from)) => {
                    let idle = self.idle;
                    let deadline = Box::pin(sleep_until(Instant::now() + idle));
                    let encrypted = Arc::default();
                    let acceptor = self.tls.as_ref().map(tls::Handle::http_acceptor);
                    let stream = Transport::new(stream, acceptor, Arc::clone(&encrypted));
                    return (
                        IdleTimeoutStream { stream, encrypted, deadline, idle, _place: place },
                        from,
                    );
                }
                Err(error) => {
                    tracing::warn!("http: could not accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_REST).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that fails if no response is written to it within the idle timeout.
///
/// Only responses reset the timeout, so a client that sends its headers slowly holds a slot no longer than an idle one.
pub(super) struct IdleTimeoutStream {
    stream: Transport,
    /// Whether the client uses TLS; valid once a request has been read.
    pub(super) encrypted: Arc<AtomicBool>,
    deadline: Pin<Box<Sleep>>,
    idle: Duration,
    _place: OwnedSemaphorePermit,
}

impl IdleTimeoutStream {
    fn check<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match polled {
            Poll::Ready(ready) => Poll::Ready(ready),
            Poll::Pending => self
                .deadline
                .as_mut()
                .poll(cx)
                .map(|()| Err(io::Error::new(io::ErrorKind::TimedOut, "idle timeout expired"))),
        }
    }
}

impl AsyncRead for IdleTimeoutStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = this.stream.poll(cx, |stream, cx| stream.poll_read(cx, buf));
        this.check(cx, polled)
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = this.stream.poll(cx, |stream, cx| stream.poll_write(cx, bytes));
        if matches!(polled, Poll::Ready(Ok(written)) if written > 0) {
            this.deadline.as_mut().reset(Instant::now() + this.idle);
        }
        this.check(cx, polled)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Transport::Open(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let polled = stream.as_mut().poll_flush(cx);
        this.check(cx, polled)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Transport::Open(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let polled = stream.as_mut().poll_shutdown(cx);
        this.check(cx, polled)
    }
}
