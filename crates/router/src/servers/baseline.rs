//! The effect of a startup packet on a server: the session's initial settings, which RESET restores, and the server's
//! response.

use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use synapsedb_pg::wire::startup as wire;

use super::Servers;
use super::account::Account;
use super::settings::{APPLICATION, Interner, Settings};

/// The parameters of a startup packet: names and values.
pub(crate) type Parameters = Vec<(String, String)>;

/// The reasons for a dedicated connection that do not depend on the settings of the packet.
pub(crate) const SESSION_POOLING: &str = "session pooling";
pub(crate) const REPLICATION: &str = "replication";

/// The effect of a startup packet.
#[derive(Clone, Debug)]
pub(crate) struct Baseline {
    /// The packet's parameters.
    pub(crate) parameters: Parameters,
    pub(crate) packet: Packet,
    /// The initial `statement_timeout`, from whatever source.
    pub(crate) statement_timeout_ms: u64,
    /// The settings that the parameters set, as interpreted by the server.
    pub(crate) settings: Rc<Settings>,
    /// The initial values of the other parameters that a session can change; empty if they are unknown.
    pub(crate) initial: Rc<Settings>,
    /// See [`Connection::defaults`](super::connection::Connection::defaults).
    pub(crate) defaults: Option<Rc<Settings>>,
    /// The parameters that the server reports to such a session.
    pub(crate) reported: Rc<Settings>,
    /// The NoticeResponses that the server sends at the start of such a session, unmodified.
    pub(crate) notices: Vec<u8>,
    /// Why such a session needs a dedicated server connection.
    pub(crate) dedicated: Option<&'static str>,
}

/// A startup packet in a form that is cheap to compare.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packet {
    /// All parameters except `application`, interned.
    common: Rc<Settings>,
    application: Option<Rc<str>>,
}

impl Packet {
    pub(crate) fn new(parameters: &[(String, String)], interner: &Interner) -> Self {
        let pairs =
            parameters.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
        let mut common: Settings = pairs.collect();
        let application = common.remove(APPLICATION).map(Rc::from);
        Self { common: interner.intern(common), application }
    }

    /// Whether a connection that was opened with this packet can serve a client. RESET restores the values of the
    /// connection's packet, so the packet must contain no values of another client.
    pub(super) fn serves(&self, client: &Self) -> bool {
        self.is_like(client)
            && (self.application.is_none() || self.application == client.application)
    }

    /// Whether two packets differ at most in `application_name`.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.common, &other.common)
    }
}

impl Baseline {
    /// The baseline of a packet that contains only the role and the database.
    pub(crate) fn plain(servers: &Servers, account: &Account) -> Rc<Self> {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let parameters = vec![pair("user", &account.user), pair("database", &account.database)];
        Self::for_connection(parameters, Settings::new(), &servers.settings)
    }

    /// The baseline for a connection that serves clients with any `application_name`.
    pub(super) fn without_application(&self, interner: &Interner) -> Rc<Self> {
        let (mut parameters, mut settings) =
            (self.parameters.clone(), Settings::clone(&self.settings));
        parameters.retain(|(name, _)| !name.eq_ignore_ascii_case(APPLICATION));
        settings.remove(APPLICATION);
        Self::for_connection(parameters, settings, interner)
    }

    fn for_connection(parameters: Parameters, settings: Settings, interner: &Interner) -> Rc<Self> {
        Rc::new(Self {
            packet: Packet::new(&parameters, interner),
            parameters,
            statement_timeout_ms: 0,
            settings: interner.intern(settings),
            initial: Rc::default(),
            defaults: None,
            reported: Rc::default(),
            notices: Vec::new(),
            dedicated: None,
        })
    }

    /// The `statement_timeout` of a session that has these settings now.
    pub(super) fn statement_timeout(&self, current: &Settings) -> Option<Duration> {
        let own = current.get("statement_timeout").and_then(|value| value.parse().ok());
        Some(Duration::from_millis(own.unwrap_or(self.statement_timeout_ms)))
            .filter(|it| !it.is_zero())
    }

    /// The messages that end a login.
    pub(crate) fn hello(&self, pid: u32, secret: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_slice(&self.notices);
        for (name, value) in self.reported.iter() {
            wire::parameter_status(&mut out, name, value);
        }
        wire::backend_key_data(&mut out, pid, secret);
        wire::ready_for_query(&mut out, b'I');
        out
    }
}
