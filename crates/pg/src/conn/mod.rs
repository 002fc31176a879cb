//! A low-level connection that sends and receives messages without copying and leaves pipelining to the caller.
//!
//! A [`Reader`] returns message bodies as slices of its read buffer, so it needs about one system call per 64 KiB of
//! small messages. A [`Writer`] collects messages in one buffer and sends them with one call. The halves can be split
//! between a task that sends a pipeline and a task that reads the responses, which is necessary once both directions
//! carry more than the socket buffers hold. A retained body keeps its 64 KiB chunk allocated, so copy long-lived data.

pub(crate) mod session;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncWriteExt;

use crate::config::Config;
use crate::encoding::charset::Charset;
use crate::encoding::{self, relay};
use crate::error::{Error, Result};
use crate::transport::{self, ReadHalf, WriteHalf};
use crate::wire::backend::{self, Row, ServerError};
use crate::wire::frontend;

pub use session::SERVER_VERSION_MIN;

/// The size of a read chunk, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// A new chunk is allocated before the next read if less space than this remains, in bytes.
const READ_ROOM_BYTES_MIN: usize = 16 * 1024;
/// A buffer larger than this is released after its use, in bytes.
const BUFFER_KEEP_BYTES: usize = 1024 * 1024;
/// The default message size limit (see [`Reader::set_message_bytes_max`]). A field has at most 1 GiB.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024 * 1024 + 64 * 1024;

/// A logged-in session, not yet split.
pub struct Connection {
    reader: Reader,
    writer: Writer,
    parameters: BTreeMap<String, String>,
    server_version: Option<u32>,
    cancel: CancelToken,
}

/// The receiving half of a session.
pub struct Reader {
    half: ReadHalf,
    buffer: BytesMut,
    message_bytes_max: usize,
    /// How much of a discarded message has not arrived yet. The buffer is empty while this is not zero.
    discard_bytes: usize,
}

/// The sending half of a session.
pub struct Writer {
    half: WriteHalf,
    /// The shared chunks that are sent before `buffer`.
    shared: VecDeque<Bytes>,
    buffer: BytesMut,
}

/// A handle for canceling the running statement of a session.
#[derive(Clone)]
pub struct CancelToken {
    config: Config,
    pid: u32,
    key: Bytes,
}

impl Connection {
    /// Opens a session; with `replication`, a logical walsender session.
    ///
    /// Errors include the address, role and database; see [`crate::ErrorKind`] for the cases.
    pub async fn connect(config: &Config, replication: bool) -> Result<Self> {
        let connection = Self::open(config, replication, None).await?;
        let server_encoding = connection.parameters.get("server_encoding").map(String::as_str);
        let Some(charset) = encoding::charset_for(config, server_encoding).await? else {
            return Ok(connection);
        };
        connection.close().await;
        Self::open(config, replication, Some(&charset)).await
    }

    /// Opens a session whose text is converted with `charset`, or else by the server.
    pub(crate) async fn open(
        config: &Config,
        replication: bool,
        charset: Option<&Arc<Charset>>,
    ) -> Result<Self> {
        transport::log_in(config, |socket| async move {
            let (read, write) = relay::attach(socket, charset.cloned())?.split()?;
            session::start(config, replication, Reader::new(read), Writer::new(write)).await
        })
        .await
    }

    /// The settings the server has reported at the start (`server_version`, `TimeZone`, …).
    pub fn parameters(&self) -> &BTreeMap<String, String> {
        &self.parameters
    }

    /// The server's major version; `None` if the server (a pooler) does not report it.
    pub fn server_version(&self) -> Option<u32> {
        self.server_version
    }

    /// The process ID of the backend.
    pub fn backend_pid(&self) -> u32 {
        self.cancel.pid
    }

    /// A handle for canceling this session's statements.
    pub fn cancel_token(&self) -> CancelToken {
        self.cancel.clone()
    }

    /// The receiving half, while unsplit.
    pub fn reader(&mut self) -> &mut Reader {
        &mut self.reader
    }

    /// The sending half, while unsplit.
    pub fn writer(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// Both halves, for two tasks. The session ends when the writer is dropped.
    pub fn split(self) -> (Reader, Writer) {
        (self.reader, self.writer)
    }

    /// Runs statements by the simple protocol and returns the rows of all of them in text form. Nothing may be in
    /// flight. Not cancel safe: a session whose query was dropped must be dropped too.
    ///
    /// Errors with the server's first error ([`crate::ErrorKind::Server`]), after which the session is usable unless
    /// it was fatal.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>> {
        frontend::query(self.writer.buffer(), sql)?;
        self.rows().await
    }

    /// Sends the buffered messages of the extended protocol with a Sync. Otherwise like [`Connection::query`].
    pub async fn sync(&mut self) -> Result<Vec<Row>> {
        frontend::sync(self.writer.buffer());
        self.rows().await
    }

    async fn rows(&mut self) -> Result<Vec<Row>> {
        self.writer.flush().await?;
        let mut rows = Vec::new();
        let mut failed = None;
        loop {
            let (tag, body) = match self.reader.next().await {
                Ok(message) => message,
                Err(closed) => return Err(failed.unwrap_or(closed)),
            };
            match tag {
                backend::DATA_ROW => rows.push(Row::parse(&body)?),
                backend::ERROR_RESPONSE => {
                    let error = || Error::server("", ServerError::parse(&body));
                    failed = Some(failed.unwrap_or_else(error));
                }
                backend::READY_FOR_QUERY => return failed.map_or(Ok(rows), Err),
                backend::COPY_IN_RESPONSE
                | backend::COPY_OUT_RESPONSE
                | backend::COPY_BOTH_RESPONSE => {
                    return Err(Error::protocol(
                        "the statement started a COPY, which this call does not support",
                    ));
                }
                _ => {}
            }
        }
    }

    /// Runs one statement by the simple protocol and discards its output. `copy_data` is the input of a
    /// `COPY … FROM STDIN`. Otherwise like [`Connection::query`].
    pub async fn execute(&mut self, sql: &str, copy_data: Option<&str>) -> Result<()> {
        frontend::query(self.writer.buffer(), sql)?;
        if let Some(data) = copy_data {
            // The server discards these messages if the statement fails.
            frontend::copy_data(self.writer.buffer(), data.as_bytes())?;
            frontend::copy_done(self.writer.buffer());
        }
        let Self { reader, writer, .. } = self;
        let responses = async {
            let mut failed = None;
            loop {
                match reader.next().await {
                    Ok((backend::ERROR_RESPONSE, body)) => {
                        failed = failed.or(Some(Error::server("", ServerError::parse(&body))));
                    }
                    Ok((backend::READY_FOR_QUERY, _)) => return failed.map_or(Ok(()), Err),
                    Ok((backend::COPY_IN_RESPONSE, _)) if copy_data.is_none() => {
                        return Err(Error::protocol("the statement started a COPY without data"));
                    }
                    Ok(_) => {}
                    Err(closed) => return Err(failed.unwrap_or(closed)),
                }
            }
        };
        let (result, sent) = tokio::join!(responses, writer.flush());
        result.and(sent)
    }

    /// Sends Terminate and closes the connection.
    pub async fn close(mut self) {
        self.writer.close().await;
    }
}

impl Reader {
    pub(crate) fn new(half: ReadHalf) -> Self {
        Self {
            half,
            buffer: BytesMut::new(),
            message_bytes_max: MESSAGE_BYTES_MAX,
            discard_bytes: 0,
        }
    }

    /// Limits messages to `bytes`, excluding the five-byte header.
    pub fn set_message_bytes_max(&mut self, bytes: usize) {
        self.message_bytes_max = bytes;
    }

    /// The next message: its tag and body, a slice of the read buffer. Cancel safe.
    ///
    /// Fails if the server has closed the connection ([`crate::ErrorKind::Closed`]), on an I/O error, and on an invalid
    /// or excessive length ([`crate::ErrorKind::Protocol`]). The session is then unusable.
    #[inline]
    pub async fn next(&mut self) -> Result<(u8, Bytes)> {
        loop {
            if let Some(message) = self.try_next()? {
                return Ok(message);
            }
            self.fill().await?;
        }
    }

    /// The next message if it is completely buffered, without a system call.
    #[inline]
    pub fn try_next(&mut self) -> Result<Option<(u8, Bytes)>> {
        let Some(length) = self.message_bytes()? else { return Ok(None) };
        if self.buffer.len() < length {
            return Ok(None);
        }
        let mut message = self.buffer.split_to(length).freeze();
        if length > BUFFER_KEEP_BYTES {
            // The memory of a large message is released with the message.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        let tag = message[0];
        message.advance(5);
        Ok(Some((tag, message)))
    }

    /// Discards the next message without buffering it, if it is large and incomplete and `is_unwanted` returns true for
    /// its tag and the part of its body that has arrived.
    pub(crate) fn discard_large_if(
        &mut self,
        is_unwanted: impl FnOnce(u8, &[u8]) -> bool,
    ) -> Result<()> {
        let Some(length) = self.message_bytes()? else { return Ok(()) };
        if length > BUFFER_KEEP_BYTES.max(self.buffer.len())
            && is_unwanted(self.buffer[0], &self.buffer[5..])
        {
            self.discard_bytes = length - self.buffer.len();
            self.buffer.clear();
        }
        Ok(())
    }

    /// Whether [`Reader::next`] would return immediately, without a system call.
    #[inline]
    pub fn buffered(&self) -> bool {
        match self.message_bytes() {
            Ok(length) => length.is_some_and(|length| self.buffer.len() >= length),
            Err(_) => true,
        }
    }

    /// Pauses readiness notifications: until the next read, incoming data wakes no task.
    ///
    /// Fails if the socket cannot be deregistered. The session is then unusable.
    pub fn rest(&mut self) -> Result<()> {
        self.half
            .rest()
            .map_err(|error| Error::io("could not suspend reading from PostgreSQL", error))
    }

    /// The size of the next message including its header, once the header has arrived.
    #[inline]
    fn message_bytes(&self) -> Result<Option<usize>> {
        let Some(header) = self.buffer.first_chunk::<5>() else { return Ok(None) };
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        if length < 4 || length - 4 > self.message_bytes_max {
            let (tag, max) = (header[0].escape_ascii(), self.message_bytes_max);
            return Err(Error::protocol(format!(
                "the server announced a message '{tag}' of {length} bytes (the limit is {max})"
            )));
        }
        Ok(Some(1 + length))
    }

    /// Reads once. The buffer grows with the received data, never with a declared length.
    pub(crate) async fn fill(&mut self) -> Result<()> {
        let have = self.buffer.len();
        if self.buffer.capacity() - have < READ_ROOM_BYTES_MIN {
            let missing = self.message_bytes()?.unwrap_or(0).saturating_sub(have);
            self.buffer.reserve(READ_BYTES.max(missing.min(have)));
        }
        match self.half.read(&mut self.buffer).await {
            Ok(0) => Err(Error::closed()),
            Ok(read) => {
                let discarded = read.min(self.discard_bytes);
                self.buffer.advance(discarded);
                self.discard_bytes -= discarded;
                Ok(())
            }
            Err(error) => Err(Error::io("could not read from PostgreSQL", error)),
        }
    }
}

impl Writer {
    pub(crate) fn new(half: WriteHalf) -> Self {
        Self { half, shared: VecDeque::new(), buffer: BytesMut::new() }
    }

    /// Where messages are appended ([`frontend`]); they are sent by [`Writer::flush`].
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Appends bytes without copying them. What the buffer holds so far cannot be changed afterwards.
    pub fn append_shared(&mut self, bytes: Bytes) {
        self.shared.extend([self.buffer.split().freeze(), bytes]);
    }

    /// How many bytes have not been sent yet.
    pub fn unsent_bytes(&self) -> usize {
        self.shared.iter().map(Bytes::len).sum::<usize>() + self.buffer.len()
    }

    /// Sends the buffer, with one system call if the socket accepts it all. Cancel safe: unsent bytes stay buffered.
    pub async fn flush(&mut self) -> Result<()> {
        let failed = |error| Error::io("could not write to PostgreSQL", error);
        let large = self.buffer.len() > BUFFER_KEEP_BYTES;
        while let Some(bytes) = self.shared.front_mut() {
            if bytes.is_empty() {
                self.shared.pop_front();
            } else if self.half.write(bytes).await.map_err(failed)? == 0 {
                return Err(Error::closed());
            }
        }
        while self.buffer.has_remaining() {
            if self.half.write(&mut self.buffer).await.map_err(failed)? == 0 {
                return Err(Error::closed());
            }
        }
        if large {
            self.buffer = BytesMut::new();
        }
        self.half.flush().await.map_err(failed)
    }

    /// Closes this direction without sending the buffer, ignoring errors.
    pub(crate) async fn shut_down(&mut self) {
        let _ = self.half.shutdown().await;
    }

    /// Sends Terminate and closes this direction, ignoring errors.
    pub async fn close(&mut self) {
        frontend::terminate(&mut self.buffer);
        if self.flush().await.is_ok() {
            self.shut_down().await;
        }
    }
}

impl CancelToken {
    /// Asks the server to cancel the session's running statement, and waits until the server has received the request.
    /// The server does not report whether a statement was running.
    pub async fn cancel(&self) -> Result<()> {
        transport::in_time(&self.config, async {
            let mut socket = transport::open(&self.config).await?;
            let mut request = BytesMut::new();
            frontend::cancel_request(&mut request, self.pid, &self.key);
            let failed = |error| Error::io("could not send a cancel request to PostgreSQL", error);
            socket.write_all(&request).await.map_err(failed)?;
            socket.flush().await.map_err(failed)?;
            // The server closes the connection when it has signalled the session.
            let mut end = BytesMut::new();
            let _ = tokio::io::AsyncReadExt::read_buf(&mut socket, &mut end).await;
            Ok(())
        })
        .await
    }
}

impl std::fmt::Debug for CancelToken {
    /// Formats all fields except the secret key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CancelToken").field("config", &self.config).field("pid", &self.pid).finish()
    }
}
