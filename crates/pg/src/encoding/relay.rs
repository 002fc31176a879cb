//! Relays a session between its user, who sends and receives UTF-8, and a server that converts nothing.
//!
//! Values in binary format do not show their types, so the relay sends Describe messages of its own, and removes their
//! responses. It supports neither binary COPY nor physical replication, and only the last bound portal may be executed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use super::binary::Content;
use super::charset::Charset;
use super::fields::{Direction, Fields};
use super::stream::StreamState;
use crate::conn::{MESSAGE_BYTES_MAX, Reader, Writer};
use crate::error::{Error, Result};
use crate::transport::Socket;
use crate::wire::{self, backend, frontend};

/// The client encoding with which the server validates text, but does not convert it.
const UNCONVERTED: &str = "SQL_ASCII";
const PARAMETER_DESCRIPTION: u8 = b't';
const NO_DATA: u8 = b'n';

/// A request whose response the relay must recognize.
enum Request {
    /// Describe for a statement. If the relay has sent it, the channel receives the content of the parameters.
    Statement(Option<oneshot::Sender<Vec<Content>>>),
    /// Describe for a portal.
    Portal {
        is_own: bool,
    },
    Sync,
    Query,
}

/// The state that both directions share.
#[derive(Default)]
struct Pipeline {
    pending: VecDeque<Request>,
    /// Whether the server discards all messages up to a Sync that has not been sent yet.
    is_skipping: bool,
    /// Whether CopyData messages belong to the replication protocol.
    is_streaming: bool,
}

/// The direction to the server.
struct Requests<'a> {
    server: Writer,
    charset: &'a Charset,
    pipeline: &'a Mutex<Pipeline>,
    /// The content of the parameters in binary format, by prepared statement.
    parameters: BTreeMap<Vec<u8>, Vec<Content>>,
}

/// The direction from the server.
struct Responses<'a> {
    user: Writer,
    charset: &'a Charset,
    pipeline: &'a Mutex<Pipeline>,
    /// The content of the columns of the next rows. It is empty if they are in text format.
    columns: Vec<Content>,
    /// Whether the relay has requested the statement description that has begun, if any.
    is_own_description: Option<bool>,
    stream: StreamState,
}

/// The parts of a Bind message.
struct Bind<'a> {
    statement: &'a [u8],
    formats: Vec<u16>,
    portal: &'a [u8],
    /// The offset of the number of parameters.
    parameters_at: usize,
}

/// The socket for a session that has not started yet. With a charset, a task relays it until either side closes it.
///
/// # Errors
/// A socket pair cannot be created.
pub(crate) fn attach(server: Socket, charset: Option<Arc<Charset>>) -> Result<Socket> {
    let Some(charset) = charset else { return Ok(server) };
    let pair = UnixStream::pair();
    let (near, far) = pair.map_err(|error| Error::io("could not create a socket pair", error))?;
    tokio::spawn(async move {
        if let Err(error) = run(far, server, &charset).await {
            tracing::debug!(%error, "session ended");
        }
    });
    Ok(Socket::Unix(near))
}

async fn run(mut user: UnixStream, mut server: Socket, charset: &Charset) -> Result<()> {
    let started = start(&mut user, &mut server).await;
    started.map_err(|error| Error::io("could not start a session", error))?;
    let (from_user, to_user) = Socket::Unix(user).split()?;
    let (from_server, to_server) = server.split()?;
    let pipeline = &Mutex::default();
    let requests =
        Requests { server: Writer::new(to_server), charset, pipeline, parameters: BTreeMap::new() };
    let responses = Responses {
        user: Writer::new(to_user),
        charset,
        pipeline,
        columns: Vec::new(),
        is_own_description: None,
        stream: StreamState::default(),
    };
    let mut responses = std::pin::pin!(responses.forward(Reader::new(from_server)));
    tokio::select! {
        ended = &mut responses => return ended,
        _ = requests.forward(Reader::new(from_user)) => {}
    }
    // The server has seen the end of its input, and may still report an error.
    responses.await
}

/// Forwards the startup packet. The last value of a parameter takes precedence.
async fn start(user: &mut UnixStream, server: &mut Socket) -> std::io::Result<()> {
    let mut body = vec![0; (user.read_u32().await? as usize).saturating_sub(4)];
    user.read_exact(&mut body).await?;
    body.pop();
    body.extend(format!("client_encoding\0{UNCONVERTED}\0\0").bytes());
    server.write_all(&[&(body.len() as u32 + 4).to_be_bytes()[..], &body].concat()).await?;
    server.flush().await
}

impl Pipeline {
    fn send(&mut self, request: Request) {
        self.is_skipping &= !matches!(request, Request::Sync);
        if !self.is_skipping {
            self.pending.push_back(request);
        }
    }

    /// Discards the requests that the server skips after an error.
    fn failed(&mut self) {
        while let Some(Request::Statement(_) | Request::Portal { .. }) = self.pending.front() {
            self.pending.pop_front();
        }
        self.is_skipping = self.pending.is_empty();
    }
}

impl Requests<'_> {
    async fn forward(mut self, mut user: Reader) -> Result<()> {
        let ended = self.forward_all(&mut user).await;
        self.server.shut_down().await;
        ended
    }

    async fn forward_all(&mut self, user: &mut Reader) -> Result<()> {
        loop {
            match user.next().await? {
                (b'B', body) => self.bind(&body).await?,
                (tag, body) => self.request(tag, &body)?,
            }
            if !user.buffered() {
                self.server.flush().await?;
            }
        }
    }

    fn request(&mut self, tag: u8, body: &[u8]) -> Result<()> {
        let mut pipeline = self.pipeline.lock();
        match (tag, body.split_first()) {
            (b'S', _) => pipeline.send(Request::Sync),
            (b'Q', _) => pipeline.send(Request::Query),
            (b'D', Some((b'S', _))) => pipeline.send(Request::Statement(None)),
            (b'D', _) => pipeline.send(Request::Portal { is_own: false }),
            (b'P', _) => drop(self.parameters.remove(first_string(body))),
            (b'C', Some((b'S', name))) => drop(self.parameters.remove(first_string(name))),
            _ => {}
        }
        let is_copy = tag == backend::COPY_DATA && !pipeline.is_streaming;
        drop(pipeline);
        let out = self.server.buffer();
        let start = out.len();
        let missing =
            append(out, tag, body, self.charset, Direction::ToServer, |fields| match tag {
                b'P' => fields.string().and_then(|()| fields.string()),
                _ if tag == b'Q' || is_copy => fields.remaining_text(),
                _ => Some(()),
            })?;
        let (Some(character), b'P' | b'Q') = (missing, tag) else { return Ok(()) };
        // The server rejects this statement while it parses it, so the transaction fails as it would without the relay.
        let code = u32::from(character);
        let sql =
            format!("select E'\\U{code:08X} is not in the database encoding'::pg_catalog.int4");
        out.truncate(start);
        match tag {
            b'P' => frontend::parse(out, &String::from_utf8_lossy(first_string(body)), &sql, &[]),
            _ => frontend::query(out, &sql),
        }
    }

    async fn bind(&mut self, body: &[u8]) -> Result<()> {
        let bind = Bind::parse(body).ok_or_else(|| malformed(b'B'))?;
        let needs_types = bind.formats.contains(&1) && !body.is_ascii();
        if needs_types && !self.parameters.contains_key(bind.statement) {
            self.describe(bind.statement).await?;
        }
        let known = self.parameters.get(bind.statement);
        let content = |place: usize| match bind.formats.get(place).or(bind.formats.first()) {
            Some(1) => known.and_then(|known| known.get(place).copied()).unwrap_or(Content::Opaque),
            _ => Content::Text,
        };
        let (out, mut has_binary_results) = (self.server.buffer(), false);
        if needs_types && known.is_none() {
            // The server skips this message, or rejects it for its lack of parameters.
            return wire::message(out, b'B', |out| {
                out.put_slice(&[bind.portal, b"\0", bind.statement, &[0; 7]].concat());
                Ok(())
            });
        }
        append(out, b'B', body, self.charset, Direction::ToServer, |fields| {
            fields.copy(bind.parameters_at)?;
            for place in 0..usize::from(fields.u16()?) {
                fields.value(content(place))?;
            }
            fields.u16()?;
            has_binary_results = fields.rest.contains(&1);
            Some(())
        })?;
        if has_binary_results {
            self.pipeline.lock().send(Request::Portal { is_own: true });
            put_describe(out, b'P', bind.portal)?;
        }
        Ok(())
    }

    /// Queries the parameter types of a statement. They remain unknown if the server is skipping messages.
    async fn describe(&mut self, statement: &[u8]) -> Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.pipeline.lock().send(Request::Statement(Some(sender)));
        put_describe(self.server.buffer(), b'S', statement)?;
        frontend::flush(self.server.buffer());
        self.server.flush().await?;
        if let Ok(parameters) = receiver.await {
            self.parameters.insert(statement.to_vec(), parameters);
        }
        Ok(())
    }
}

impl<'a> Bind<'a> {
    fn parse(body: &'a [u8]) -> Option<Self> {
        let mut parts = body.splitn(3, |byte| *byte == 0);
        let (portal, statement, mut rest) = (parts.next()?, parts.next()?, parts.next()?);
        let count = rest.try_get_u16().ok()?;
        let formats = (0..count).map(|_| rest.try_get_u16().ok()).collect::<Option<_>>()?;
        Some(Self { statement, formats, portal, parameters_at: body.len() - rest.len() })
    }
}

impl Responses<'_> {
    async fn forward(mut self, mut server: Reader) -> Result<()> {
        loop {
            let (tag, body) = server.next().await?;
            if tag == backend::PARAMETER_STATUS
                && let Ok(("client_encoding", encoding)) = backend::parameter_status(&body)
                && encoding != UNCONVERTED
            {
                let message = "client_encoding cannot be changed in this session";
                put_error(self.user.buffer(), "FATAL", "0A000", message)?;
                return self.user.flush().await;
            }
            if !self.track(tag, &body).ok_or_else(|| malformed(tag))? {
                self.response(tag, &body)?;
            }
            if !server.buffered() {
                self.user.flush().await?;
            }
        }
    }

    /// Matches a response with its request. Returns whether the relay has sent that request.
    fn track(&mut self, tag: u8, body: &[u8]) -> Option<bool> {
        let mut pipeline = self.pipeline.lock();
        match (tag, pipeline.pending.front()) {
            (PARAMETER_DESCRIPTION, _) => {
                let Request::Statement(sender) = pipeline.pending.pop_front()? else { return None };
                let mut types = body.get(2..)?;
                let types = std::iter::from_fn(|| types.try_get_u32().ok()).map(Content::of);
                // The receiver is gone only if the session is ending.
                let is_own = sender.map(|sender| sender.send(types.collect())).is_some();
                self.is_own_description = Some(is_own);
                return Some(is_own);
            }
            (backend::ROW_DESCRIPTION | NO_DATA, _) if self.is_own_description.is_some() => {
                return self.is_own_description.take();
            }
            (backend::ROW_DESCRIPTION | NO_DATA, first) => {
                self.columns = if tag == NO_DATA { Vec::new() } else { columns(body)? };
                if let Some(&Request::Portal { is_own }) = first {
                    pipeline.pending.pop_front();
                    return Some(is_own);
                }
            }
            (backend::BIND_COMPLETE, _) => self.columns.clear(),
            (backend::ERROR_RESPONSE, _) => {
                self.is_own_description = None;
                pipeline.failed();
            }
            // During COPY FROM, the server ignores the Sync that follows Execute.
            (backend::READY_FOR_QUERY, _) | (backend::COPY_IN_RESPONSE, Some(Request::Sync)) => {
                pipeline.pending.pop_front();
            }
            (backend::COPY_BOTH_RESPONSE, _) => pipeline.is_streaming = true,
            _ => {}
        }
        Some(false)
    }

    fn response(&mut self, tag: u8, body: &[u8]) -> Result<()> {
        let is_streaming = self.pipeline.lock().is_streaming;
        let (columns, stream, out) = (&self.columns, &mut self.stream, self.user.buffer());
        let start = out.len();
        let convert = |fields: &mut Fields<'_>| match tag {
            backend::DATA_ROW => (0..usize::from(fields.u16()?)).try_for_each(|place| {
                fields.value(columns.get(place).copied().unwrap_or(Content::Text))
            }),
            backend::ROW_DESCRIPTION => (0..fields.u16()?)
                .try_for_each(|_| fields.string().and_then(|()| fields.copy(18)).map(drop)),
            backend::COPY_DATA if is_streaming => stream.convert(fields),
            backend::NOTIFICATION_RESPONSE => fields.u32().and_then(|_| fields.remaining_text()),
            backend::COPY_DATA
            | backend::ERROR_RESPONSE
            | backend::NOTICE_RESPONSE
            | backend::PARAMETER_STATUS => fields.remaining_text(),
            _ => Some(()),
        };
        append(out, tag, body, self.charset, Direction::FromServer, convert)?;
        if out.len() - start > MESSAGE_BYTES_MAX {
            out.truncate(start);
            put_error(out, "ERROR", "54000", "a row exceeds 1 GB after its conversion to UTF8")?;
        }
        Ok(())
    }
}

/// Appends a message. The part of the body that `convert` does not consume is copied. Returns [`Fields::missing`].
fn append(
    out: &mut BytesMut,
    tag: u8,
    body: &[u8],
    charset: &Charset,
    direction: Direction,
    convert: impl FnOnce(&mut Fields<'_>) -> Option<()>,
) -> Result<Option<char>> {
    let start = out.len();
    out.put_u8(tag);
    out.put_u32(0);
    let mut fields = Fields { rest: body, out, charset, direction, missing: None };
    let converted = convert(&mut fields);
    let (rest, missing) = (fields.rest, fields.missing);
    fields.out.put_slice(rest);
    converted.ok_or_else(|| malformed(tag))?;
    // A message whose length overflows exceeds the limit, and is not sent.
    let length = (out.len() - start - 1) as u32;
    out[start + 1..start + 5].copy_from_slice(&length.to_be_bytes());
    Ok(missing)
}

/// The content of the columns of a RowDescription.
fn columns(mut body: &[u8]) -> Option<Vec<Content>> {
    let count = body.try_get_u16().ok()?;
    let column = |_| {
        // The table and the column number precede the type. Its size and modifier precede the format.
        body = body.get(first_string(body).len() + 7..)?;
        let type_oid = body.try_get_u32().ok()?;
        body = body.get(6..)?;
        Some(if body.try_get_u16().ok()? == 1 { Content::of(type_oid) } else { Content::Text })
    };
    (0..count).map(column).collect()
}

fn first_string(body: &[u8]) -> &[u8] {
    body.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn put_describe(out: &mut BytesMut, kind: u8, name: &[u8]) -> Result<()> {
    wire::message(out, b'D', |out| {
        out.put_slice(&[&[kind], name, &[0]].concat());
        Ok(())
    })
}

fn put_error(out: &mut BytesMut, severity: &str, sqlstate: &str, message: &str) -> Result<()> {
    wire::message(out, backend::ERROR_RESPONSE, |out| {
        out.put_slice(format!("S{severity}\0V{severity}\0C{sqlstate}\0M{message}\0\0").as_bytes());
        Ok(())
    })
}

fn malformed(tag: u8) -> Error {
    Error::protocol(format!("could not convert the text of message '{}'", tag.escape_ascii()))
}
