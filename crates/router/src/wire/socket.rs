//! A byte stream: TCP with or without TLS, or the Unix socket of the local server.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::TlsStream;

use super::event_loop::{Tcp, Unix};

/// At most this much remaining client input is read and discarded while closing.
const DISCARD_BYTES_MAX: usize = 64 * 1024;

/// One connection.
pub(crate) enum Socket {
    Tcp(Tcp),
    Unix(Unix),
    /// A TLS connection to a client or a server.
    Tls(Box<TlsStream<Tcp>>),
}

impl Socket {
    /// Whether data may be available; a cheap check for the common case. If not, the task of `cx` is woken when it is.
    pub(crate) fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        match self {
            Self::Tcp(stream) => stream.poll_readable(cx),
            Self::Unix(stream) => stream.poll_readable(cx),
            // More data may have arrived with the last read.
            Self::Tls(_) => Poll::Ready(()),
        }
    }

    /// Discards unsent data when the socket is dropped. Otherwise the kernel keeps retransmitting, and a partitioned
    /// server could run a statement minutes after its client has abandoned it.
    pub(crate) fn discard_unsent(&self) {
        let stream = match self {
            Self::Tcp(stream) => stream,
            Self::Tls(stream) => stream.get_ref().0,
            Self::Unix(_) => return,
        };
        // This fails only for a socket that is already closed.
        let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
    }

    /// Makes the socket behave as a broken connection from now on.
    pub(crate) fn cut(&self) {
        let socket = match self {
            Self::Tcp(stream) => socket2::SockRef::from(stream),
            Self::Tls(stream) => socket2::SockRef::from(stream.get_ref().0),
            Self::Unix(stream) => socket2::SockRef::from(stream),
        };
        let _ = socket.shutdown(std::net::Shutdown::Both);
    }

    /// Reads available data into `buffer`, and returns its length; zero at EOF.
    pub(crate) fn poll_take(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => stream.poll_take(cx, buffer),
            Self::Unix(stream) => stream.poll_take(cx, buffer),
            Self::Tls(stream) => {
                let mut buffer = ReadBuf::new(buffer);
                let read = Pin::new(stream.as_mut()).poll_read(cx, &mut buffer);
                read.map_ok(|()| buffer.filled().len())
            }
        }
    }

    /// Sends `bytes`, and puts the part that the socket does not accept into `unsent`, which must be empty.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        mut bytes: &[u8],
        unsent: &mut Vec<u8>,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            match Pin::new(&mut *self).poll_write(cx, bytes) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(sent)) => bytes = &bytes[sent..],
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    unsent.extend_from_slice(bytes);
                    break;
                }
            }
        }
        self.flush_now(cx)
    }

    /// Sends the buffered data; `Ready` when all of it has been sent.
    pub(crate) fn poll_unsent(
        &mut self,
        cx: &mut Context<'_>,
        unsent: &mut Vec<u8>,
    ) -> Poll<io::Result<()>> {
        let mut done = 0;
        while done < unsent.len() {
            match Pin::new(&mut *self).poll_write(cx, &unsent[done..]) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(sent)) => done += sent,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    unsent.drain(..done);
                    return Poll::Pending;
                }
            }
        }
        // The buffer is freed, so that an idle connection holds no memory for it.
        *unsent = Vec::new();
        match self {
            Self::Tcp(_) | Self::Unix(_) => Poll::Ready(Ok(())),
            Self::Tls(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
        }
    }

    /// Flushes the TLS buffer; other sockets have none. Data that cannot be sent now is [held back](Self::holds_back).
    fn flush_now(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self {
            Self::Tcp(_) | Self::Unix(_) => Ok(()),
            Self::Tls(stream) => match Pin::new(stream.as_mut()).poll_flush(cx) {
                Poll::Ready(Err(error)) => Err(error),
                Poll::Ready(Ok(())) | Poll::Pending => Ok(()),
            },
        }
    }

    /// Whether TLS has buffered bytes that the socket has not accepted. [`poll_unsent`](Self::poll_unsent) sends them.
    pub(crate) fn holds_back(&self) -> bool {
        match self {
            Self::Tcp(_) | Self::Unix(_) => false,
            Self::Tls(stream) => stream.get_ref().1.wants_write(),
        }
    }

    /// Sends all of `bytes`.
    pub(crate) async fn say(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).await?;
        self.flush().await
    }

    /// Whether data or EOF has arrived since the socket was drained; that data may be lost. Needs no system call if
    /// nothing has arrived.
    pub(crate) fn has_news(&mut self) -> bool {
        match self {
            Self::Tcp(stream) => stream.has_news(),
            Self::Unix(stream) => stream.has_news(),
            Self::Tls(stream) => {
                // No wakeup is needed, because the next user of the connection polls again.
                let mut cx = Context::from_waker(Waker::noop());
                let mut byte = [0];
                Pin::new(stream.as_mut())
                    .poll_read(&mut cx, &mut ReadBuf::new(&mut byte))
                    .is_ready()
            }
        }
    }

    /// Sends a last message, closes our side, and waits (at most `patience`) for the peer to close its own.
    ///
    /// Closing a socket with unread data resets the connection, and the peer may then miss the last message. Remaining
    /// input is therefore read and discarded.
    pub(crate) async fn part(mut self, last: &[u8], patience: Duration) {
        // Boxed, so that it does not enlarge the long-lived futures that await it.
        let parted = Box::pin(tokio::time::timeout(patience, async {
            self.write_all(last).await?;
            self.shutdown().await?;
            let mut discarded = 0;
            let mut scratch = [0_u8; 1024];
            while discarded < DISCARD_BYTES_MAX {
                match self.read(&mut scratch).await? {
                    0 => break,
                    more => discarded += more,
                }
            }
            io::Result::Ok(())
        }));
        // The client may be disconnected or unresponsive; either way, nothing more is done for it.
        let _ = parted.await;
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(stream) => Pin::new(stream.as_mut()).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream.as_mut()).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream.as_mut()).poll_shutdown(cx),
        }
    }
}
