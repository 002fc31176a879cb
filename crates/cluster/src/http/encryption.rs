//! Serves HTTPS and plain HTTP on the same port, so that no address changes when a cluster starts to require TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS handshake. No HTTP method begins with it.
const HANDSHAKE_RECORD: u8 = 0x16;

/// A connection with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Stream for S {}

type BoxedStream = Pin<Box<dyn Stream>>;

/// A connection that detects TLS at its first use. The handshake thus runs in the connection's task, where a slow
/// client cannot delay the listener.
pub(super) enum Transport {
    Negotiating(Pin<Box<dyn Future<Output = io::Result<BoxedStream>> + Send>>),
    Open(BoxedStream),
    Failed,
}

impl Transport {
    /// Wraps an accepted connection. `encrypted` is set when a TLS handshake has succeeded.
    pub(super) fn new(
        stream: TcpStream,
        acceptor: Option<TlsAcceptor>,
        encrypted: Arc<AtomicBool>,
    ) -> Self {
        Self::Negotiating(Box::pin(async move {
            let mut first = [0];
            stream.peek(&mut first).await?;
            let Some(acceptor) = acceptor.filter(|_| first == [HANDSHAKE_RECORD]) else {
                return Ok(Box::pin(stream) as BoxedStream);
            };
            // The response must not wait for the acknowledgment of the session tickets.
            stream.set_nodelay(true)?;
            let stream = acceptor.accept(stream).await?;
            encrypted.store(true, Ordering::Release);
            Ok(Box::pin(stream) as BoxedStream)
        }))
    }

    /// Completes the negotiation, then polls `operation`.
    pub(super) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut dyn Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Self::Negotiating(negotiation) = self {
            let result = ready!(negotiation.as_mut().poll(cx));
            *self = Self::Failed;
            *self = Self::Open(result?);
        }
        let Self::Open(stream) = self else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        operation(stream.as_mut(), cx)
    }
}
