//! A connection to a node's PostgreSQL server: logging in as a client's role, and the known state of the session.

use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use postgres_protocol::message::frontend as sasl;
use synapsedb_cluster::replication_service::SERVER_START;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::scram::{Channel, ClientExchange, Keys, ScramError};
use synapsedb_pg::wire::{backend, frontend};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::Servers;
use super::account::Account;
use super::backends::BackendRegistration;
use super::baseline::Packet;
use super::cancel_key::CancelKey;
use super::connect_error::ConnectError;
use super::dial::Address;
use super::isolation::Usage;
use super::pending_responses::PendingResponses;
use super::placeholders::Names;
use super::prepared::PreparedStatements;
use super::sequence_state::Residue;
use super::settings::{Interner, Settings, is_local_scope};
use super::slots::Slot;
use super::trailing_call::TrailingCall;
use crate::wire::messages;
use crate::wire::socket::Socket;

/// The longest message of a login; PostgreSQL's are far shorter.
const LOGIN_MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// The timeout for the router's own queries on a node that has failed. Possibly only its agent is down.
const FAILED_ASKED_FOR: Duration = Duration::from_millis(750);
/// A server sends the signal of a cancel request twice: to the backend, and to its process group.
const CANCEL_RETRIES: u32 = 2;

/// How long a login through the server's agent may take. The agent admits one connection at a time.
const TRUSTED_LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const INITIAL_STATE: &str =
    concat!(include_str!("initial_state.sql"), include_str!("sequence_function.sql"));
pub(super) const FUNCTION_CALL_RESPONSE: u8 = b'V';

/// An open session on a server.
pub(crate) struct Connection {
    pub(crate) io: Socket,
    pub(crate) cancel: Rc<CancelKey>,
    pub(crate) packet: Packet,
    pub(crate) usage: Usage,
    /// The initial value of the parameter `role`, if it is known.
    pub(crate) initial_role: Option<String>,
    /// An event trigger may have created state at login, which a reset would remove.
    pub(crate) has_login_trigger: bool,
    /// A digest of the role and database settings with which the session has started.
    pub(crate) role_settings: String,
    /// The database has `synapsedb.mark_commit()`.
    pub(crate) has_marker_function: bool,
    /// The role and database settings at the time the connection was opened, if they are known.
    pub(crate) defaults: Option<Rc<Settings>>,
    /// The settings from its startup packet, which RESET restores.
    pub(crate) startup: Rc<Settings>,
    /// The settings that differ from those of a new session without startup settings.
    pub(crate) applied: Rc<Settings>,
    /// The custom parameters that its clients have created.
    pub(crate) placeholders: Names,
    /// Whether the connection's transactions are read-only by a setting of the router's own, which is not in `applied`.
    pub(crate) guarded: bool,
    /// The parameters that the server has reported (ParameterStatus).
    pub(crate) reported: Rc<Settings>,
    /// The values that the server reported when the connection was opened, which RESET restores.
    pub(crate) reported_first: Rc<Settings>,
    pub(crate) prepared: PreparedStatements,
    /// The owner of its unnamed statement (the client's number and its count of unnamed statements), and the request
    /// that prepared it.
    pub(crate) unnamed: Option<((u64, u64), u64)>,
    pub(crate) expected: PendingResponses,
    pub(crate) trailing_call: Option<TrailingCall>,
    /// The connection's session has opened an endpoint bracket in the WAL, which the router must close.
    pub(crate) is_bracketed: bool,
    pub(crate) routine_plans: RoutinePlans,
    /// Whether `synapsedb.commit_scope`, from any source, was other than `local` when the connection was opened.
    pub(crate) starts_global: bool,
    /// The connection's initial `default_transaction_isolation` is `serializable`.
    pub(crate) starts_serializable: bool,
    /// The connection's initial `default_transaction_isolation` is `repeatable read`.
    pub(crate) starts_repeatable: bool,
    /// The connection's initial `default_transaction_isolation` is `read committed`.
    pub(crate) starts_read_committed: bool,
    /// The connection's initial `client_min_messages` is `error`.
    pub(crate) starts_without_warnings: bool,
    /// The connection's database had partially stored tables when the connection was opened.
    pub(crate) starts_with_partial_tables: bool,
    /// Identifies the start of its server; empty if unknown.
    pub(crate) start: String,
    /// A majority is known to have every commit that the server had at that start.
    pub(crate) is_start_confirmed: bool,
    /// The wait of one of the router's own commits was canceled.
    pub(crate) has_canceled_wait: bool,
    pub(crate) sequence_function: Option<u32>,
    pub(crate) residue: Option<Residue>,
    /// Counts the connection in its pool, if it has one.
    pub(crate) slot: Option<Rc<Slot>>,
    /// The transaction status of the last ReadyForQuery.
    pub(crate) status: u8,
    /// Received bytes of an incomplete message.
    pub(crate) inbox: Vec<u8>,
    /// Client bytes that the server has not accepted yet.
    pub(crate) unsent: Vec<u8>,
    /// The remaining bytes of a message body that is being forwarded to the client.
    pub(crate) passing: usize,
    /// Notifications that arrived during one of the router's own queries.
    pub(crate) heard: Vec<Bytes>,
    /// The ErrorResponse with which the server ended the session.
    pub(crate) fatal: Option<Bytes>,
    pub(crate) opened: Instant,
    /// When the connection was last released.
    pub(crate) used: Instant,
    /// One of the router's own queries was abandoned, and its response must not reach a client.
    pub(crate) is_cut: bool,
    failed: watch::Receiver<BTreeSet<NodeId>>,
    _listed: BackendRegistration,
}

impl Connection {
    /// Whether the connection has this unnamed statement, or will have it for the current request.
    pub(crate) fn has_unnamed(&self, own: (u64, u64)) -> bool {
        let is_sure = |request| self.expected.unnamed() == 0 || request == self.expected.request();
        self.unnamed.is_some_and(|(whose, request)| whose == own && is_sure(request))
    }

    /// Records that the current request prepares the unnamed statement.
    pub(crate) fn takes_unnamed(&mut self, own: (u64, u64)) {
        self.unnamed = Some((own, self.expected.request()));
    }

    pub(crate) fn node(&self) -> NodeId {
        self.cancel.address.node
    }

    /// Records the settings of the startup packet with which the connection has just been opened.
    pub(crate) fn begin_with(&mut self, startup: &Rc<Settings>, interner: &Interner) {
        self.reported = interner.intern(Settings::clone(&self.reported));
        self.reported_first = Rc::clone(&self.reported);
        (self.startup, self.applied) = (Rc::clone(startup), Rc::clone(startup));
    }

    /// Reads what the server sends while no request is in progress, and records notifications and a fatal error.
    /// Returns false if the connection is lost. Otherwise the task is woken when more arrives.
    pub(crate) fn poll_idle(&mut self, cx: &mut Context<'_>, scratch: &mut [u8]) -> bool {
        loop {
            while let Ok(Some((tag, length))) = messages::header(&self.inbox)
                && let whole = messages::HEADER_BYTES + length
                && whole <= self.inbox.len()
            {
                let message = Bytes::from_iter(self.inbox.drain(..whole));
                self.note_side_effects(tag, message.slice(messages::HEADER_BYTES..));
            }
            if self.is_cut || self.fatal.is_some() {
                return false;
            }
            // The caller forwards the notifications first, so a client that does not read holds up its server.
            if !self.heard.is_empty() || self.io.poll_readable(cx).is_pending() {
                return true;
            }
            match self.io.poll_take(cx, scratch) {
                Poll::Pending => return true,
                Poll::Ready(Ok(0) | Err(_)) => return false,
                Poll::Ready(Ok(read)) => self.inbox.extend_from_slice(&scratch[..read]),
            }
        }
    }

    /// Whether the connection can be assigned without changes.
    pub(crate) fn is_as(&self, wanted: &Rc<Settings>, guarded: bool) -> bool {
        Rc::ptr_eq(&self.applied, wanted) && self.guarded == guarded
    }

    /// Whether no response is outstanding and no message is incomplete.
    pub(crate) fn is_quiet(&self) -> bool {
        self.expected.is_settled()
            && self.passing == 0
            && self.unsent.is_empty()
            && self.inbox.is_empty()
    }

    /// Runs the router's own statements by the simple protocol while no response is outstanding, and returns the rows
    /// in text format.
    ///
    /// # Errors
    /// The connection broke, or the server's error.
    pub(crate) async fn ask(&mut self, sql: &str) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        self.ask_until(sql, &CancellationToken::new()).await
    }

    /// Like [`ask`](Self::ask) for statements that a client waits for, and may `cancel`.
    ///
    /// Any other cancel request was meant for the client's previous statement, and a server would have ignored it. The
    /// statements therefore run again, unless they were part of a transaction block.
    pub(crate) async fn ask_until(
        &mut self,
        sql: &str,
        cancel: &CancellationToken,
    ) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        let mut retries = if self.status == b'I' { CANCEL_RETRIES } else { 0 };
        loop {
            let result = self.ask_once(sql).await;
            let is_canceled =
                matches!(&result, Err(QueryError::Refused(why)) if why.sqlstate == "57014");
            if !is_canceled || retries == 0 || self.status != b'I' || cancel.is_cancelled() {
                return result;
            }
            retries -= 1;
        }
    }

    /// Like [`ask`](Self::ask), but any cancel request ends the statements.
    pub(super) async fn ask_once(
        &mut self,
        sql: &str,
    ) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        // A Query drops the unnamed statement.
        self.unnamed = None;
        self.request(&query(sql).map_err(QueryError::Broken)?).await
    }

    /// Like [`ask`](Self::ask) for a fast-path call, which is neither parsed nor planned. Values are in text format.
    ///
    /// # Errors
    /// The connection broke, or the server's error.
    pub(crate) async fn call(
        &mut self,
        function: u32,
        arguments: &[Option<&[u8]>],
    ) -> Result<String, QueryError> {
        let mut request = Vec::new();
        put_call(&mut request, function, arguments);
        Ok(self.request(&request).await?.into_iter().flatten().flatten().collect())
    }

    /// Like [`ask`](Self::ask) for any messages that end with one ReadyForQuery.
    pub(crate) async fn request(
        &mut self,
        request: &[u8],
    ) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        self.request_observing(request, |_, _| {}).await
    }

    /// Like [`request`](Self::request), and passes the type and the body of each response to `observe`.
    pub(crate) async fn request_observing(
        &mut self,
        request: &[u8],
        observe: impl FnMut(u8, &[u8]),
    ) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        let result = self.unless_failed(async |server| server.exchange(request, observe).await);
        let result = result.await.map_err(QueryError::Broken)?;
        self.is_cut |= matches!(result, Err(QueryError::Broken(_)));
        result
    }

    /// Runs one of the router's own requests, and breaks the connection if the node fails before responding.
    pub(crate) async fn unless_failed<T>(
        &mut self,
        exchange: impl AsyncFnOnce(&mut Self) -> T,
    ) -> io::Result<T> {
        let (node, mut failed, until) =
            (self.node(), self.failed.clone(), Instant::now() + FAILED_ASKED_FOR);
        let given_up = async {
            while failed.wait_for(|failed| failed.contains(&node)).await.is_ok() {
                if Instant::now() >= until {
                    return Some(());
                }
                sleep_until(until.into()).await;
            }
            None
        };
        tokio::select! {
            biased;
            answer = exchange(self) => return Ok(answer),
            Some(()) = given_up => {}
        }
        self.io.cut();
        self.is_cut = true;
        Err(io::Error::other(format!("node {node} is not responding")))
    }

    /// Reads the initial commit scope, which can come from the role, the database or the server's configuration.
    async fn read_initial_scope(&mut self) -> io::Result<()> {
        let sql = format!("{INITIAL_STATE},\n{SERVER_START}");
        self.starts_global = match self.exchange(&query(&sql)?, |_, _| {}).await {
            Ok(rows) => {
                let column = |at: usize| rows.first()?.get(at)?.as_deref();
                self.starts_serializable = column(1) == Some("serializable");
                self.starts_repeatable = column(1) == Some("repeatable read");
                self.starts_read_committed = column(1) == Some("read committed");
                self.starts_without_warnings = column(2) == Some("error");
                self.initial_role = column(3).map(str::to_owned);
                self.has_login_trigger = column(4) == Some("t");
                self.starts_with_partial_tables = column(5) == Some("t");
                self.has_marker_function = column(6) == Some("t");
                self.role_settings = column(7).unwrap_or_default().to_owned();
                self.sequence_function = column(8).and_then(|oid| oid.parse().ok());
                self.start = column(9).unwrap_or_default().to_owned();
                column(0).is_some_and(|scope| !is_local_scope(scope))
            }
            // The scope is then checked at every commit.
            Err(QueryError::Refused(_)) => true,
            Err(QueryError::Broken(error)) => return Err(error),
        };
        Ok(())
    }

    async fn exchange(
        &mut self,
        request: &[u8],
        mut observe: impl FnMut(u8, &[u8]),
    ) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        self.io.say(request).await.map_err(QueryError::Broken)?;
        let (mut rows, mut failed) = (Vec::new(), None);
        let mut buffer = BytesMut::from(std::mem::take(&mut self.inbox).as_slice());
        loop {
            let (tag, body) = next_message(&mut self.io, &mut buffer, usize::MAX)
                .await
                .map_err(QueryError::Broken)?;
            observe(tag, &body);
            match tag {
                FUNCTION_CALL_RESPONSE => {
                    rows.push(vec![
                        body.get(4..).map(|value| String::from_utf8_lossy(value).into_owned()),
                    ]);
                }
                backend::DATA_ROW => rows.push(row(&body).map_err(QueryError::Broken)?),
                backend::ERROR_RESPONSE => {
                    let field =
                        |tag| messages::error_field(&body, tag).unwrap_or_default().to_owned();
                    failed = Some(Rejection { sqlstate: field(b'C'), message: field(b'M') });
                }
                backend::READY_FOR_QUERY => {
                    self.status = body.first().copied().unwrap_or(b'I');
                    self.hear(&mut buffer);
                    return failed.map_or(Ok(rows), |why| Err(QueryError::Refused(why)));
                }
                _ => {}
            }
            self.note_side_effects(tag, body);
        }
    }

    /// Records what a message means for the session, apart from the router's own request.
    pub(super) fn note_side_effects(&mut self, tag: u8, body: Bytes) {
        match tag {
            backend::ERROR_RESPONSE => self.note_last_words(&body),
            backend::PARAMETER_STATUS => self.note_parameter(&body),
            backend::NOTIFICATION_RESPONSE => self.heard.push(body),
            backend::NOTICE_RESPONSE => self.has_canceled_wait |= messages::is_canceled_wait(&body),
            _ => {}
        }
    }

    /// Takes the notifications that followed a response. Other messages are kept for the next reader.
    pub(super) fn hear(&mut self, buffer: &mut BytesMut) {
        while buffer.first() == Some(&backend::NOTIFICATION_RESPONSE)
            && let Some(&[_, a, b, c, d]) = buffer.first_chunk()
            && let length @ 4.. = u32::from_be_bytes([a, b, c, d]) as usize
            && buffer.len() > length
        {
            self.heard.push(buffer.split_to(length + 1).freeze().slice(5..));
        }
        self.inbox = buffer.to_vec();
    }

    /// Records an ErrorResponse body with which the server ends the session.
    pub(crate) fn note_last_words(&mut self, body: &[u8]) {
        if matches!(messages::error_field(body, b'V'), Some("FATAL" | "PANIC")) {
            self.fatal = Some(messages::message(backend::ERROR_RESPONSE, &[body]));
        }
    }

    /// Records a ParameterStatus body.
    fn note_parameter(&mut self, body: &[u8]) {
        if let Ok((name, value)) = backend::parameter_status(body) {
            Rc::make_mut(&mut self.reported).insert(name.to_owned(), value.to_owned());
        }
    }
}

/// Encodes a FunctionCall with values in text format.
pub(crate) fn put_call(out: &mut Vec<u8>, function: u32, arguments: &[Option<&[u8]>]) {
    let mut body = Vec::with_capacity(64);
    body.put_u32(function);
    body.put_u16(0);
    body.put_u16(arguments.len() as u16);
    for argument in arguments {
        body.put_u32(argument.map_or(u32::MAX, |value| value.len() as u32));
        body.put_slice(argument.unwrap_or_default());
    }
    messages::put_message(out, b'F', &[&body, b"\0\0"]);
}

/// Encodes a Query.
fn query(sql: &str) -> io::Result<BytesMut> {
    let mut request = BytesMut::new();
    frontend::query(&mut request, sql).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(request)
}

/// Why one of the router's own statements failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("the connection was lost: {0}")]
    Broken(io::Error),
    #[error("{0}")]
    Refused(Rejection),
}

/// The error with which such a statement has failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Rejection {
    pub(crate) sqlstate: String,
    pub(crate) message: String,
}

/// Why the router could not authenticate to a server.
#[derive(Debug, thiserror::Error)]
enum AuthenticationError {
    #[error("the server sent an empty authentication request")]
    EmptyRequest,
    #[error(
        "the server requested a password, but no client of the role has authenticated with one"
    )]
    NoKeys,
    #[error("the server does not offer SCRAM-SHA-256, the only mechanism that the router supports")]
    NoScram,
    #[error("the server sent a SASL message before the exchange had started")]
    OutOfSequence,
    #[error(
        "the server requested a cleartext or MD5 password, but the router supports only scram-sha-256: set \
         password_encryption, then set the role's password again"
    )]
    WeakMethod,
    #[error("the server requested unsupported authentication method {0}")]
    UnsupportedMethod(u32),
    #[error(transparent)]
    Scram(#[from] ScramError),
    #[error(transparent)]
    Encode(#[from] io::Error),
}

/// The fields of a DataRow in text.
pub(crate) fn row(body: &Bytes) -> io::Result<Vec<Option<String>>> {
    let row = backend::Row::parse(body)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
    let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
    Ok(row.values().iter().map(|value| value.as_ref().map(text)).collect())
}

/// Whether a session has cached plans of routines that read partially stored tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoutinePlans {
    None,
    Cached,
    /// DISCARD PLANS was sent.
    Discarded,
}

/// A newly opened server connection, with the server's notices for the client.
pub(crate) struct NewConnection {
    pub(crate) server: Connection,
    /// The NoticeResponses, unmodified.
    pub(crate) notices: Vec<u8>,
}

/// Opens a session with this startup packet, and authenticates with the keys recovered from the client's login.
///
/// # Errors
/// [`ConnectError`].
pub(crate) async fn open(
    address: &Rc<Address>,
    parameters: &[(String, String)],
    keys: Option<&Arc<Keys>>,
    servers: &Servers,
) -> Result<NewConnection, ConnectError> {
    let patience = servers.connect_timeout();
    let opened = async {
        let connected = servers.connect(address).await;
        let io = connected.map_err(|error| ConnectError::connecting(&address.tcp, &error))?;
        login(io, address, parameters, keys, servers).await
    };
    match timeout(patience, opened).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let why = format!("no response within {patience:?}");
            Err(ConnectError::Unreachable { address: address.tcp.clone(), why })
        }
    }
}

/// Like [`open`] for clients that have already logged in, whose sessions outlast a change of the password.
///
/// # Errors
/// [`ConnectError`].
pub(crate) async fn open_for(
    account: &Account,
    address: &Rc<Address>,
    parameters: &[(String, String)],
    servers: &Servers,
) -> Result<NewConnection, ConnectError> {
    let keys = account.keys();
    let refusal = match open(address, parameters, keys.as_ref(), servers).await {
        Err(error) if error.is_wrong_password() && account.clients.get() > 0 => error,
        outcome => return outcome,
    };
    let Some(role) = account.trusted_login(address.node) else { return Err(refusal) };
    let opened = async {
        let io = servers.dialer.connect_trusted(&servers.events, address.node, role).await?;
        anyhow::Ok(login(io, address, parameters, keys.as_ref(), servers).await)
    };
    let opened = timeout(TRUSTED_LOGIN_TIMEOUT, Box::pin(opened)).await;
    opened.unwrap_or_else(|elapsed| Err(elapsed.into())).unwrap_or_else(|error| {
        let (user, node) = (&account.user, address.node);
        tracing::warn!(user, %node, "could not connect after a password change: {error:#}");
        Err(refusal)
    })
}

async fn login(
    mut io: Socket,
    address: &Rc<Address>,
    parameters: &[(String, String)],
    keys: Option<&Arc<Keys>>,
    servers: &Servers,
) -> Result<NewConnection, ConnectError> {
    let unreachable = |why: String| ConnectError::Unreachable { address: address.tcp.clone(), why };
    let broken = |error: io::Error| unreachable(error.to_string());
    let end_point = io.end_point_of_server();
    let mut out = BytesMut::new();
    let pairs = parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    // The event triggers capture an endpoint's DDL even under `session_replication_role = replica`.
    let pairs = pairs.chain([("synapsedb.endpoint", "on")]);
    frontend::startup(&mut out, pairs).map_err(|error| unreachable(error.to_string()))?;
    io.say(&out).await.map_err(broken)?;

    let mut buffer = BytesMut::new();
    let mut exchange = None;
    let (mut reported, mut notices, mut data) = (Settings::new(), Vec::new(), Bytes::new());
    loop {
        let (tag, body) =
            next_message(&mut io, &mut buffer, LOGIN_MESSAGE_BYTES_MAX).await.map_err(broken)?;
        match tag {
            backend::AUTHENTICATION => {
                out.clear();
                authenticate(&body, keys, &end_point, &mut exchange, &mut out)
                    .map_err(|error| unreachable(error.to_string()))?;
                io.say(&out).await.map_err(broken)?;
            }
            backend::PARAMETER_STATUS => {
                let pair = backend::parameter_status(&body);
                reported.extend(pair.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
            backend::BACKEND_KEY_DATA => data = body,
            backend::NOTICE_RESPONSE => messages::put_message(&mut notices, tag, &[&body]),
            backend::ERROR_RESPONSE if exchange.is_some() => {
                return Err(
                    not_the_server(address, &body).unwrap_or_else(|| refused(address, &body))
                );
            }
            backend::ERROR_RESPONSE => return Err(refused(address, &body)),
            backend::READY_FOR_QUERY => {
                let cancel = Rc::new(CancelKey::new(Rc::clone(address), data));
                let mut server = new(io, cancel, reported, servers);
                server.packet = Packet::new(parameters, &servers.settings);
                // A session that is terminated immediately sends its error right after the login.
                server.inbox = buffer.to_vec();
                if parameters.iter().all(|(name, _)| name != "replication") {
                    server.read_initial_scope().await.map_err(broken)?;
                }
                return Ok(NewConnection { server, notices });
            }
            _ => {}
        }
    }
}

fn new(io: Socket, cancel: Rc<CancelKey>, reported: Settings, servers: &Servers) -> Connection {
    let listed = servers.workers.backends.list(cancel.address.node, cancel.pid());
    let (now, none) = (Instant::now(), Rc::new(Settings::new()));
    let reported = Rc::new(reported);
    Connection {
        io,
        cancel,
        packet: Packet::default(),
        usage: Usage::default(),
        initial_role: None,
        has_login_trigger: false,
        role_settings: String::new(),
        has_marker_function: false,
        defaults: None,
        startup: Rc::clone(&none),
        applied: none,
        placeholders: Names::new(),
        guarded: false,
        reported_first: Rc::clone(&reported),
        reported,
        prepared: PreparedStatements::default(),
        unnamed: None,
        expected: PendingResponses::default(),
        trailing_call: None,
        is_bracketed: false,
        routine_plans: RoutinePlans::None,
        starts_global: false,
        starts_serializable: false,
        starts_repeatable: false,
        starts_read_committed: false,
        starts_without_warnings: false,
        starts_with_partial_tables: false,
        start: String::new(),
        is_start_confirmed: false,
        has_canceled_wait: false,
        sequence_function: None,
        residue: None,
        slot: None,
        status: b'I',
        inbox: Vec::new(),
        unsent: Vec::new(),
        passing: 0,
        heard: Vec::new(),
        fatal: None,
        opened: now,
        used: now,
        is_cut: false,
        failed: servers.failed.subscribe(),
        _listed: listed,
    }
}

/// The error for a server that reports that it is not the peer of the router's TLS connection. The server's own message
/// would confuse a client whose TLS setup is correct.
fn not_the_server(address: &Address, body: &[u8]) -> Option<ConnectError> {
    (messages::error_field(body, b'C') == Some("28000")).then(|| {
        let text = messages::error_field(body, b'M').unwrap_or_default();
        let why = format!(
            "the TLS peer is not the server that knows the password (\"{text}\"): a TLS-terminating proxy or an \
             attacker is intercepting the connection; router.server_tls = \"off\" would not detect this"
        );
        ConnectError::Unreachable { address: address.tcp.clone(), why }
    })
}

fn refused(address: &Address, body: &[u8]) -> ConnectError {
    let field = |tag| messages::error_field(body, tag).unwrap_or_default().to_owned();
    ConnectError::Refused {
        address: address.tcp.clone(),
        text: field(b'M'),
        sqlstate: field(b'C'),
        raw: messages::message(backend::ERROR_RESPONSE, &[body]),
    }
}

/// Writes the response to an authentication request into `out`.
fn authenticate(
    mut body: &[u8],
    keys: Option<&Arc<Keys>>,
    end_point: &Option<Vec<u8>>,
    exchange: &mut Option<ClientExchange>,
    out: &mut BytesMut,
) -> Result<(), AuthenticationError> {
    let method = body.try_get_u32().map_err(|_| AuthenticationError::EmptyRequest)?;
    match method {
        0 => *exchange = None,
        10 => {
            let keys = keys.ok_or(AuthenticationError::NoKeys)?;
            let offered: Vec<&[u8]> = body.split(|byte| *byte == 0).collect();
            let channel =
                Channel::choose(end_point.clone(), &offered).ok_or(AuthenticationError::NoScram)?;
            let started = ClientExchange::new(Arc::clone(keys), channel, rand::random());
            sasl::sasl_initial_response(started.mechanism(), &started.first(), out)?;
            *exchange = Some(started);
        }
        11 => {
            let started = exchange.as_mut().ok_or(AuthenticationError::OutOfSequence)?;
            sasl::sasl_response(&started.reply(body)?, out)?;
        }
        12 => exchange.as_ref().ok_or(AuthenticationError::OutOfSequence)?.verify(body)?,
        3 | 5 => return Err(AuthenticationError::WeakMethod),
        other => return Err(AuthenticationError::UnsupportedMethod(other)),
    }
    Ok(())
}

/// Reads one whole message: tag and body.
pub(crate) async fn next_message(
    io: &mut Socket,
    buffer: &mut BytesMut,
    bytes_max: usize,
) -> io::Result<(u8, Bytes)> {
    loop {
        if let Some(&[tag, a, b, c, d]) = buffer.first_chunk() {
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            if length < 4 || length > bytes_max {
                let text = format!("invalid message length {length}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            if buffer.len() > length {
                let mut message = buffer.split_to(length + 1);
                message.advance(5);
                return Ok((tag, message.freeze()));
            }
        }
        if io.read_buf(buffer).await? == 0 {
            let text = "the server closed the connection unexpectedly";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn rows_and_parameters_are_read_and_garbage_is_refused() {
        assert_eq!(
            row(&Bytes::from_static(b"\0\x02\0\0\0\x01a\xff\xff\xff\xff")).unwrap(),
            [Some("a".to_owned()), None]
        );
        assert!(row(&Bytes::from_static(b"\0\x02\0\0\0\x09a")).is_err());
        assert_eq!(backend::parameter_status(b"TimeZone\0UTC\0").ok(), Some(("TimeZone", "UTC")));
        assert_eq!(backend::parameter_status(b"TimeZone\0UTC").ok(), None);
    }
}
