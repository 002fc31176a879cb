//! The session settings that the router implements (`synapsedb.consistency`, `.token`, `.report_token`, `.route`,
//! `.last_route` and `.commit_scope`), and the statements about them in the simple and the extended query protocol.
//!
//! SET and RESET are forwarded, so that the server checks them like any other. SHOW is rewritten to a query that
//! returns the router's value. For a prepared SHOW the server receives a placeholder with the same columns, and each
//! Bind uses a separately named statement that returns the current value.

use std::collections::HashMap;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::quote;
use synapsedb_pg::sql::statement::{self, OwnSetting, OwnStatement};
use synapsedb_pg::sql::traits::{Flags, Traits};

use super::Routing;
use super::startup_settings::StartupSettings;
use crate::config::{Consistency, Endpoint};
use crate::route::token;
use crate::servers::connection::Connection;
use crate::session::client::input_buffer::InputBuffer;
use crate::session::commit::scope::parse_scope;
use crate::session::context::SessionContext;
use crate::session::split::SplitRouting;
use crate::session::split::classify::Hint;
use crate::session::statements::SessionStatements;
use crate::session::statements::shared::{Statement, StatementInfo};
use crate::session::upstream::Planner;
use crate::wire::messages::{HEADER_BYTES, header, split_text};

/// A parsed value of one of the router's settings.
pub(crate) enum SettingValue {
    Consistency(Consistency),
    Token(VersionVector),
    ReportToken(bool),
    Route(Hint),
    /// A valid commit scope, which the server session stores.
    CommitScope,
}

/// Why one of the router's settings cannot take a value. Clients receive it with SQLSTATE 22023.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SettingError {
    #[error(
        "invalid value for parameter \"synapsedb.consistency\": \"{0}\" (expected eventual, session, fresh or global)"
    )]
    Consistency(String),
    #[error(
        "invalid value for parameter \"synapsedb.token\": \"{0}\" (expected the form 1=0/16B3748,2=0/2000028)"
    )]
    Token(String),
    #[error("invalid value for parameter \"synapsedb.report_token\": \"{0}\" (expected on or off)")]
    ReportToken(String),
    #[error(
        "invalid value for parameter \"synapsedb.commit_scope\": \"{0}\" (expected local, majority or all)"
    )]
    CommitScope(String),
    #[error("parameter \"synapsedb.last_route\" cannot be changed")]
    LastRoute,
    #[error(
        "invalid value for parameter \"synapsedb.route\": \"{0}\" (expected read, write, primary, any or \"node N\", \
         with N from 1 to {max})",
        max = NodeId::MAX
    )]
    Route(String),
    #[error(
        "cannot set synapsedb.route to \"{0}\" on the write endpoint, which routes only to the primary; connect to \
         the read endpoint or the split endpoint"
    )]
    RouteOnWriteEndpoint(Hint),
}

/// Parses the value of a setting.
///
/// # Errors
/// The value is invalid, or the setting is read-only.
pub(super) fn parse_value(setting: OwnSetting, value: &str) -> Result<SettingValue, SettingError> {
    match setting {
        OwnSetting::Consistency => Consistency::parse(value)
            .map(SettingValue::Consistency)
            .ok_or_else(|| SettingError::Consistency(value.to_owned())),
        OwnSetting::Token => token::from_text(value)
            .map(SettingValue::Token)
            .ok_or_else(|| SettingError::Token(value.to_owned())),
        OwnSetting::ReportToken => match value.to_ascii_lowercase().as_str() {
            "on" | "true" | "yes" | "1" => Ok(SettingValue::ReportToken(true)),
            "off" | "false" | "no" | "0" => Ok(SettingValue::ReportToken(false)),
            _ => Err(SettingError::ReportToken(value.to_owned())),
        },
        OwnSetting::LastRoute => Err(SettingError::LastRoute),
        OwnSetting::Route => Hint::parse(value).map(SettingValue::Route),
        OwnSetting::CommitScope => parse_scope(value).map(|_| SettingValue::CommitScope),
    }
}

impl Routing {
    /// An SQL expression for the result of SHOW on this server.
    pub(crate) fn shown(
        &self,
        context: &SessionContext,
        split: &SplitRouting,
        setting: OwnSetting,
        server: &Connection,
    ) -> String {
        match setting {
            OwnSetting::Consistency => quote::literal(self.reading.consistency.name()) + "::text",
            OwnSetting::ReportToken => {
                quote::literal(if self.reports_token() { "on" } else { "off" }) + "::text"
            }
            OwnSetting::Token => {
                // The server's own position is the latest, and covers everything committed on it.
                let mut others = self.reading.token.clone();
                others.remove(server.node());
                let mut lead = token::to_text(&others);
                if !lead.is_empty() {
                    lead.push(',');
                }
                lead.push_str(&format!("{}=", server.node()));
                format!("{} || pg_catalog.pg_current_wal_insert_lsn()", quote::literal(&lead))
            }
            OwnSetting::CommitScope => {
                let value = "pg_catalog.current_setting('synapsedb.commit_scope', true)";
                format!("coalesce(nullif(pg_catalog.lower({value}), ''), 'local')")
            }
            OwnSetting::LastRoute => {
                quote::literal(&self.last_route(context, split, server)) + "::text"
            }
            OwnSetting::Route => {
                let endpoint = || context.policy().name().to_owned();
                let route = split.hint().map_or_else(endpoint, |hint| hint.to_string());
                quote::literal(&route) + "::text"
            }
        }
    }

    /// The node of the current transaction, and the reason for it.
    fn last_route(
        &self,
        context: &SessionContext,
        split: &SplitRouting,
        server: &Connection,
    ) -> String {
        if let Some(text) = split.last_route(context) {
            return self.with_lagging_nodes(context, text);
        }
        let why = match (context.route().to, self.reading.consistency) {
            _ if context.baseline.dedicated.is_some() => "the session keeps its connection",
            _ if split.hint().is_some() => "requested by synapsedb.route",
            (Endpoint::Write | Endpoint::Split, _) => "primary (write endpoint)",
            (Endpoint::Read, Consistency::Session | Consistency::Fresh) => {
                "the session's node, which has its writes (read endpoint, session)"
            }
            (Endpoint::Read, Consistency::Global) => {
                "has all acknowledged commits (read endpoint, global)"
            }
            (Endpoint::Read, Consistency::Eventual) => {
                "fewest active transactions (read endpoint, eventual)"
            }
        };
        self.with_lagging_nodes(context, format!("node {}: {why}", server.node()))
    }

    /// Appends the nodes that are excluded from reads.
    fn with_lagging_nodes(&self, context: &SessionContext, mut text: String) -> String {
        if context.entry.client.endpoint != Endpoint::Write {
            for (node, ms) in context.worker.routes.behind(&context.account.database) {
                let lag = match ms {
                    synapsedb_core::database::lag::UNKNOWN_LAG_MS => "catching up".to_owned(),
                    ms => format!("{ms} ms behind"),
                };
                text.push_str(&format!("; node {node} is {lag} and excluded from reads"));
            }
        }
        text
    }

    /// Sets a new value; an empty value restores the initial one.
    ///
    /// # Errors
    /// The value is invalid.
    fn set_own(
        &mut self,
        context: &SessionContext,
        split: &mut SplitRouting,
        setting: OwnSetting,
        value: &str,
    ) -> Result<(), SettingError> {
        let mut startup_settings = self.startup_settings.iter().filter(|(one, _)| *one == setting);
        let startup_settings =
            startup_settings.next_back().map(|(_, value)| value.clone()).unwrap_or_default();
        let value = if value.is_empty() { startup_settings.as_str() } else { value };
        match (setting, value) {
            (OwnSetting::Consistency, "") => {
                self.reading.consistency = context.worker.config().consistency;
                self.has_own_consistency = false;
            }
            (OwnSetting::ReportToken, "") => self.reports_token = false,
            (OwnSetting::Route, "") => split.set_hint(context, None)?,
            (setting, value) => match parse_value(setting, value)? {
                SettingValue::Consistency(consistency) => {
                    self.reading.consistency = consistency;
                    self.has_own_consistency =
                        matches!(consistency, Consistency::Eventual | Consistency::Session);
                }
                // The token never moves backward.
                SettingValue::Token(token) => self.reading.must_see(&token),
                SettingValue::ReportToken(reports) => self.reports_token = reports,
                SettingValue::Route(hint) => split.set_hint(context, Some(hint))?,
                SettingValue::CommitScope => {}
            },
        }
        Ok(())
    }

    /// Sets these initial values, which have been validated.
    pub(crate) fn begin_with(
        &mut self,
        context: &SessionContext,
        split: &mut SplitRouting,
        startup_settings: StartupSettings,
    ) {
        for (setting, value) in &startup_settings {
            if let Err(error) = self.set_own(context, split, *setting, value) {
                tracing::error!("could not apply a validated startup setting: {error:?}");
            }
        }
        self.startup_settings = startup_settings;
    }

    /// Applies a statement about the router's settings. Returns the statement that the server runs instead, if any.
    pub(crate) fn own_sql(
        &mut self,
        context: &SessionContext,
        split: &mut SplitRouting,
        own: &OwnStatement,
        server: &Connection,
    ) -> Option<String> {
        let (setting, value): (OwnSetting, &str) = match own {
            OwnStatement::Show(setting) => {
                let shown = self.shown(context, split, *setting, server);
                return Some(format!("SELECT {shown} AS {}", quote::ident(setting.name())));
            }
            OwnStatement::Set(setting, value) => (*setting, value),
            OwnStatement::Reset(setting) => (*setting, ""),
            OwnStatement::Refused(..) => return None,
        };
        let why = self.set_own(context, split, setting, value).err()?;
        Some(raise("22023", &why.to_string(), "", ""))
    }
}

/// The properties of a statement that a client prepares.
pub(crate) fn facts(text: &[u8]) -> StatementInfo {
    let traits = Traits::of(text).flags;
    let own = if traits.has(Flags::OWN) { statement::own(text) } else { None };
    let sent = own.as_ref().and_then(stand_in);
    StatementInfo { traits, own, sent }
}

/// The Parse body that the server gets in place of a statement that it would refuse.
fn stand_in(own: &OwnStatement) -> Option<Vec<u8>> {
    match own {
        OwnStatement::Show(setting) => {
            let column = quote::ident(setting.name());
            Some(format!("SELECT NULL::pg_catalog.text AS {column}\0\0\0").into_bytes())
        }
        OwnStatement::Set(..) | OwnStatement::Reset(_) | OwnStatement::Refused(..) => None,
    }
}

/// A statement that makes the server raise one of the router's errors. `detail` and `hint` may be empty.
pub(crate) fn raise(sqlstate: &str, message: &str, detail: &str, hint: &str) -> String {
    let literal = |text: &str| quote::literal(&text.replace('$', ""));
    let option = |name: &str, text: &str| match text.is_empty() {
        true => String::new(),
        false => format!(", {name} = {}", literal(text)),
    };
    format!(
        "DO $synapsedb$ BEGIN RAISE EXCEPTION USING ERRCODE = {}, MESSAGE = {}{}{}; END $synapsedb$",
        literal(sqlstate),
        literal(message),
        option("DETAIL", detail),
        option("HINT", hint),
    )
}

/// The statements and portals that a request has created so far.
#[derive(Default)]
struct RequestScan<'a> {
    unnamed: bool,
    named: Vec<&'a [u8]>,
    portals: Vec<&'a [u8]>,
}

impl<'a> RequestScan<'a> {
    /// Takes a message. Returns whether it concerns only the router's settings.
    fn takes(
        &mut self,
        tag: u8,
        body: &'a [u8],
        prepared: &HashMap<Box<[u8]>, Rc<Statement>>,
    ) -> bool {
        let split = |bytes| split_text(bytes).unwrap_or((bytes, &[]));
        let (first, rest) = split(body);
        match tag {
            b'Q' => statement::own(first).is_some(),
            b'P' => {
                self.unnamed |= first.is_empty();
                self.named.push(first);
                statement::own(split(rest).0).is_some()
            }
            b'B' => {
                let name = split(rest).0;
                let is_own = |known: &Rc<Statement>| known.own.is_some();
                self.portals.push(first);
                match name.is_empty() {
                    true => self.unnamed,
                    false => self.named.contains(&name) || prepared.get(name).is_some_and(is_own),
                }
            }
            b'E' => self.portals.contains(&first),
            b'D' | b'C' | b'H' | b'S' => true,
            _ => false,
        }
    }
}

impl Planner<'_, '_> {
    /// Applies a Query about the router's settings. Returns the statement that the server runs instead, if any.
    pub(crate) fn own_query(&mut self, text: &[u8]) -> Option<String> {
        self.routing.own_sql(self.context, self.split, &statement::own(text)?, self.server)
    }

    /// Records the Parse of such an unnamed statement. Returns the body that the server gets instead, if any.
    pub(crate) fn own_unnamed(&mut self, text: &[u8]) -> Option<Vec<u8>> {
        let StatementInfo { own, sent, .. } = facts(text);
        self.statements.unnamed.is_own(own, sent.as_deref());
        sent
    }
}

/// Whether the current request concerns only the router's settings. It reads no data, and must work even if no node
/// satisfies the session's consistency level.
pub(crate) fn asks_only_own(statements: &SessionStatements, inbox: &InputBuffer) -> bool {
    let (mut rest, mut is_over) = (&inbox[..], false);
    let mut asked =
        RequestScan { unnamed: statements.unnamed.own().is_some(), ..RequestScan::default() };
    while !rest.is_empty() {
        let Ok(Some((tag, length))) = header(rest) else { return false };
        let Some(body) = rest.get(HEADER_BYTES..HEADER_BYTES + length) else { return false };
        rest = &rest[HEADER_BYTES + length..];
        if is_over || !asked.takes(tag, body, &statements.named) {
            return false;
        }
        is_over = matches!(tag, b'Q' | b'S');
    }
    is_over
}
