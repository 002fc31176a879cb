//! The socket to a server (TCP with optional TLS, or a Unix socket) and its read and write halves.

mod unix;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::{Config, Host};
use crate::error::{Error, ErrorKind, Result};
use crate::tls::SslMode;

/// An open connection to a server, before or after its start-up.
pub(crate) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// The reading half.
pub(crate) enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(unix::UnixReader),
    Tls(tokio::io::ReadHalf<TlsStream<TcpStream>>),
}

/// The writing half.
pub(crate) enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::UnixWriter),
    Tls(tokio::io::WriteHalf<TlsStream<TcpStream>>),
}

/// Runs a connection attempt within the config's time limit.
pub(crate) async fn in_time<T>(
    config: &Config,
    attempt: impl Future<Output = Result<T>>,
) -> Result<T> {
    let limit = Duration::from_millis(config.connect_timeout_ms);
    match tokio::time::timeout(limit, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Error::new(
            ErrorKind::Timeout,
            format!(
                "could not log in to PostgreSQL at {} (role \"{}\", database \"{}\") within {} ms",
                config.address(),
                config.user,
                config.database,
                config.connect_timeout_ms
            ),
        )),
    }
}

/// Opens a socket and runs `start` on it, within the time limit. As in libpq, `sslmode=prefer` tries again without TLS
/// if `pg_hba.conf` rejects the encrypted connection.
pub(crate) async fn log_in<T, F: Future<Output = Result<T>>>(
    config: &Config,
    start: impl Fn(Socket) -> F,
) -> Result<T> {
    let is_rejection = |error: &Error| error.sqlstate() == Some("28000");
    let attempts = async {
        let socket = open(config).await?;
        let may_retry = config.tls.mode == SslMode::Prefer && matches!(socket, Socket::Tls(_));
        let rejection = match start(socket).await {
            Err(error) if may_retry && is_rejection(&error) => error,
            result => return result,
        };
        let socket = open_with(config, SslMode::Disable).await?;
        start(socket).await.map_err(|error| if is_rejection(&error) { rejection } else { error })
    };
    // The state of a handshake is large, and would be part of every future that can connect.
    in_time(config, Box::pin(attempts)).await
}

/// Opens the socket, with TLS as `sslmode` specifies.
pub(crate) async fn open(config: &Config) -> Result<Socket> {
    match open_with(config, config.tls.mode).await {
        Err(error) if error.kind() == ErrorKind::Tls && config.tls.mode == SslMode::Prefer => {}
        result => return result,
    }
    open_with(config, SslMode::Disable).await
}

async fn open_with(config: &Config, mode: SslMode) -> Result<Socket> {
    let unreachable = |error: io::Error| {
        let text = format!(
            "could not connect to PostgreSQL at {} (role \"{}\", database \"{}\")",
            config.address(),
            config.user,
            config.database
        );
        Error::with_source(ErrorKind::Unreachable, text, Box::new(error))
    };
    match &config.host {
        Host::Unix(_) => {
            let stream = UnixStream::connect(config.socket_path()).await.map_err(unreachable)?;
            Ok(Socket::Unix(stream))
        }
        Host::Tcp(host) => {
            let stream = TcpStream::connect((host.as_str(), config.port)).await;
            let stream = stream.map_err(unreachable)?;
            stream.set_nodelay(true).map_err(unreachable)?;
            if mode == SslMode::Disable {
                return Ok(Socket::Tcp(stream));
            }
            negotiate_tls(config, host, stream).await
        }
    }
}

/// Requests TLS, and performs the handshake if the server agrees.
async fn negotiate_tls(config: &Config, host: &str, mut stream: TcpStream) -> Result<Socket> {
    let doing = format!("could not establish TLS with PostgreSQL at {}", config.address());
    let failed = |why: &str| Error::new(ErrorKind::Tls, format!("{doing}: {why}"));
    // A connection that breaks, for example because the server is restarting, is a transient error.
    let broken = |error: io::Error| match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(rustls::Error::InvalidCertificate(why)) => failed(&format!(
            "could not verify the server certificate with sslrootcert {}: {why}",
            config.tls.root_file.clone().unwrap_or_default().display()
        )),
        Some(why) => failed(&format!("the handshake failed: {why}")),
        None => Error::io(&doing, error),
    };
    let mut request = BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    stream.write_all(&request).await.map_err(broken)?;
    // Exactly one byte is read before the handshake, so that injected plaintext is never used.
    match stream.read_u8().await.map_err(broken)? {
        b'S' => {}
        b'N' if config.tls.mode == SslMode::Prefer => return Ok(Socket::Tcp(stream)),
        b'N' => return Err(failed("TLS is required, but the server has ssl = off")),
        _ => return Err(failed("invalid response to the TLS request")),
    }
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| failed("the host is not a valid TLS server name"))?;
    let connector = TlsConnector::from(Arc::new(config.tls.client_config()?));
    Ok(Socket::Tls(Box::new(connector.connect(name, stream).await.map_err(broken)?)))
}

impl Socket {
    /// The two halves, for two tasks.
    pub(crate) fn split(self) -> Result<(ReadHalf, WriteHalf)> {
        Ok(match self {
            Self::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            Self::Unix(stream) => {
                let halves = unix::split(stream);
                let (read, write) = halves.map_err(|error| {
                    Error::io("could not split a connection to PostgreSQL", error)
                })?;
                (ReadHalf::Unix(read), WriteHalf::Unix(write))
            }
            Self::Tls(stream) => {
                let (read, write) = tokio::io::split(*stream);
                (ReadHalf::Tls(read), WriteHalf::Tls(write))
            }
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Self::Unix(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

impl ReadHalf {
    /// Reads available data into the spare capacity of `buffer`; returns zero at EOF. Cancel safe.
    pub(crate) async fn read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Tcp(half) => half.read_buf(buffer).await,
            Self::Unix(half) => half.read(buffer).await,
            Self::Tls(half) => half.read_buf(buffer).await,
        }
    }

    /// Suspends wakeups for incoming data until the next read.
    pub(crate) fn rest(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(_) | Self::Tls(_) => Ok(()),
            Self::Unix(half) => half.rest(),
        }
    }
}

impl WriteHalf {
    /// Writes and removes a prefix of `buffer`; returns zero if the connection accepts no more. Cancel safe.
    pub(crate) async fn write(&mut self, buffer: &mut impl Buf) -> io::Result<usize> {
        match self {
            Self::Tcp(half) => half.write_buf(buffer).await,
            Self::Unix(half) => half.write(buffer).await,
            Self::Tls(half) => half.write_buf(buffer).await,
        }
    }

    /// Flushes the data buffered by the TLS layer.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(_) | Self::Unix(_) => Ok(()),
            Self::Tls(half) => half.flush().await,
        }
    }

    /// Shuts down the write direction.
    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.shutdown().await,
            Self::Unix(half) => half.shutdown(),
            Self::Tls(half) => half.shutdown().await,
        }
    }
}
