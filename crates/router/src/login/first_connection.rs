//! A client's first server connection, which determines the effect of the client's startup packet.
//!
//! The first client with a given packet gets a server connection that is opened with exactly that packet, so that the
//! server validates it. The result is cached for later clients with the same packet.

use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;

use super::Refusal;
use crate::config::Endpoint;
use crate::metrics::RefusalReason;
use crate::route::choose::RouteError;
use crate::route::connect::{ConnectFailure, Requester, other_verifier, reach};
use crate::route::token::ReadState;
use crate::route::{Routes, slots};
use crate::servers::account::Account;
use crate::servers::baseline::{Baseline, Parameters, REPLICATION, SESSION_POOLING};
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::{self, Connection, NewConnection, QueryError};
use crate::servers::dial::Address;
use crate::servers::pool::CheckoutError;
use crate::servers::role_defaults;
use crate::servers::session_entry::{Route, draining};
use crate::servers::session_state::{IS_IN_TEMPORARY_SCHEMA, TEMPORARY_SCHEMA};
use crate::servers::settings::Settings;
use crate::session::Greeting;
use crate::session::startup_settings::{self, StartupSettings, unescaped, words};
use crate::wire::messages::Failure;

/// The server connection that a client requests.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionRequest<'a> {
    pub(crate) endpoint: Endpoint,
    /// The endpoint whose rules route the session.
    pub(crate) policy: Endpoint,
    /// The pool mode gives the client its own backend.
    pub(crate) has_own_backend: bool,
    /// The router settings from its startup packet.
    pub(crate) startup_settings: &'a StartupSettings,
    /// The role may log in to the database, as far as is known.
    pub(crate) known: bool,
    /// The client requests a replication session.
    pub(crate) replicates: bool,
    /// The database may have a login event trigger, which must fire for the client.
    pub(crate) has_login_trigger: bool,
}

/// The effect of a startup packet with these parameters.
///
/// # Errors
/// No server is reachable, or the server rejects the packet; the server's error is passed on.
pub(crate) async fn find(
    routes: &Rc<Routes>,
    account: &Rc<Account>,
    parameters: &Parameters,
    wish: ConnectionRequest<'_>,
) -> Result<(Rc<Baseline>, Greeting), Refusal> {
    let pooled = !wish.replicates && !wish.has_own_backend;
    let known = account.baseline(parameters).filter(|_| wish.known && !wish.has_login_trigger);
    if let Some(baseline) = known.clone().filter(|_| pooled) {
        return Ok((baseline, Greeting::default()));
    }
    let may_read = !wish.replicates && !wish.has_login_trigger;
    let kept = startup_settings::place(wish.startup_settings, wish.policy, may_read);
    // A pooled session is routed to its requested node per transaction.
    let mut place = if pooled { (Route::at(wish.endpoint).to, None) } else { kept };
    if place.0 == Endpoint::Write && is_logical_replication(parameters) {
        let refuse = |why| refusal(routes, wish, Endpoint::Write, ConnectFailure::Nobody(why));
        let node = slots::claim(routes).await.map_err(refuse)?;
        place = node.map_or(place, |node| (Endpoint::Read, Some(node)));
    }
    let examines = !wish.replicates && known.is_none();
    let mut first = open(routes, account, parameters, wish, examines, place).await?;
    if pooled && first.initial.dedicated.is_some() && place != kept {
        place = kept;
        first = open(routes, account, parameters, wish, examines, place).await?;
    }
    let FirstConnection { opened, initial, address } = first;
    let (mut server, notices) = (Box::new(opened.server), opened.notices);
    let startup = Rc::clone(known.as_ref().map_or(&server.startup, |known| &known.settings));
    server.begin_with(&startup, &routes.servers.settings);
    let reported = Rc::clone(&server.reported);
    let baseline = Rc::new(match known {
        Some(known) => {
            server.defaults.clone_from(&known.defaults);
            Baseline { reported, notices, ..Baseline::clone(&known) }
        }
        None => Baseline {
            parameters: parameters.clone(),
            packet: server.packet.clone(),
            statement_timeout_ms: initial.statement_timeout_ms,
            settings: startup,
            reported,
            initial: initial.values,
            defaults: server.defaults.clone(),
            notices,
            dedicated: initial.dedicated.or(wish.replicates.then_some(REPLICATION)),
        },
    });
    if examines && baseline.dedicated.is_none() {
        account.remember(&baseline);
    }
    if let Some(why) = baseline.dedicated.or((!pooled).then_some(SESSION_POOLING)) {
        let baseline = Rc::new(Baseline { dedicated: Some(why), ..Baseline::clone(&baseline) });
        return Ok((baseline, Greeting { server: Some((server, place.0)) }));
    }
    account.pool(&routes.servers, &address).adopt(server, &baseline);
    Ok((baseline, Greeting::default()))
}

fn is_logical_replication(parameters: &Parameters) -> bool {
    parameters.iter().any(|(name, value)| name == "replication" && value == "database")
}

/// A server connection that was opened with a client's own startup packet.
struct FirstConnection {
    opened: NewConnection,
    initial: InitialState,
    address: Rc<Address>,
}

/// The state of a new session that is relevant to pooling, apart from the settings of its packet.
#[derive(Default)]
struct InitialState {
    /// Why the session cannot share connections.
    dedicated: Option<&'static str>,
    statement_timeout_ms: u64,
    /// See [`Baseline::initial`].
    values: Rc<Settings>,
}

/// Opens a connection with this packet to a node of this kind, or to this specific node.
async fn open(
    routes: &Rc<Routes>,
    account: &Account,
    parameters: &Parameters,
    wish: ConnectionRequest<'_>,
    examines: bool,
    (to, only): (Endpoint, Option<NodeId>),
) -> Result<FirstConnection, Refusal> {
    // The slot node must have the publications that were created on the primary.
    let is_at_slots = only.is_some() && wish.replicates && wish.endpoint != Endpoint::Read;
    let home = routes.cluster.state.borrow().primary.filter(|_| is_at_slots);
    let database = if is_at_slots { String::new() } else { account.database.clone() };
    let reading = ReadState { database, only, home, ..ReadState::default() };
    let patience = (Requester::Newcomer, routes.servers.config().node_wait(to));
    let first = reach(routes, to, &reading, patience, async |address| {
        let begun = async {
            match begin(routes, account, &address, parameters, examines).await {
                // No other client gives up its backend, so waiting is pointless.
                Err(error) if wish.has_own_backend && error.is_too_many() => Ok(Err(error)),
                begun => begun.map(Ok).map_err(CheckoutError::Connect),
            }
        };
        let begun = routes.while_it_serves(to, &address, begun).await?;
        let begun = begun.map_err(|error| ConnectFailure::Connect(address.node, error));
        Ok(begun.map(|(opened, initial)| FirstConnection { opened, initial, address }))
    });
    first.await.flatten().map_err(|unreached| refusal(routes, wish, to, unreached))
}

/// Opens a session with this packet and, if the router `examines` it, queries the settings that the packet has set.
async fn begin(
    routes: &Rc<Routes>,
    account: &Account,
    address: &Rc<Address>,
    parameters: &Parameters,
    examines: bool,
) -> Result<(NewConnection, InitialState), ConnectError> {
    let keys = account.keys();
    let opened = connection::open(address, parameters, keys.as_ref(), &routes.servers).await;
    routes.servers.note_attempt(address.node, &account.user, opened.as_ref().err());
    let mut opened = opened?;
    if !examines {
        return Ok((opened, InitialState::default()));
    }
    let initial = understand(routes, &mut opened.server, parameters).await;
    // Nothing has been sent to the client yet, so another connection can be used.
    let address = address.tcp.clone();
    let lost = |error: QueryError| ConnectError::Unreachable { address, why: error.to_string() };
    initial.map(|initial| (opened, initial)).map_err(lost)
}

/// Queries a new connection for the settings that its startup packet has set.
///
/// # Errors
/// The connection broke.
async fn understand(
    routes: &Routes,
    server: &mut Connection,
    parameters: &[(String, String)],
) -> Result<InitialState, QueryError> {
    let parts = [("is_in_temporary_schema", IS_IN_TEMPORARY_SCHEMA)];
    let (mut settings, mut initial) = (custom(parameters), InitialState::default());
    let rows = match server.ask(&quote::fill(include_str!("first_connection.sql"), &parts)).await {
        Ok(rows) => rows,
        Err(QueryError::Refused(_)) => {
            initial.dedicated = Some("the settings of the startup packet are unknown");
            return Ok(initial);
        }
        Err(broken @ QueryError::Broken(_)) => return Err(broken),
    };
    let mut values =
        Settings::from_iter(server.initial_role.clone().map(|role| ("role".to_owned(), role)));
    for row in rows {
        let [Some(name), Some(value), Some(context), Some(source), is_temporary] = &row[..] else {
            continue;
        };
        if context.contains("backend") {
            initial.dedicated = Some("a startup setting that cannot be changed later");
        } else if is_temporary.as_deref() == Some("t") {
            initial.dedicated = Some(TEMPORARY_SCHEMA);
        }
        if name == "statement_timeout" {
            initial.statement_timeout_ms = value.parse().unwrap_or_default();
        }
        if source == "client" {
            settings.insert(name.clone(), value.clone());
        } else if !value.contains(char::REPLACEMENT_CHARACTER) {
            values.insert(name.clone(), value.clone());
        }
    }
    initial.values = routes.servers.settings.intern(values);
    role_defaults::read(server, &routes.servers).await?;
    server.startup = routes.servers.settings.intern(settings);
    server.applied = Rc::clone(&server.startup);
    Ok(initial)
}

/// The custom settings (two-part names), which `pg_settings` does not show.
fn custom(parameters: &[(String, String)]) -> Settings {
    let mut found = Settings::new();
    for (name, value) in parameters {
        if name == "options" {
            let words = words(value).into_iter().filter(|word| *word != "-c");
            let words = words.map(|word| word.trim_start_matches("--").trim_start_matches("-c"));
            let pairs = words.filter_map(|word| word.split_once('='));
            let pairs = pairs.filter(|(name, _)| name.contains('.'));
            found.extend(pairs.map(|(name, value)| {
                (name.to_ascii_lowercase().replace('-', "_"), unescaped(value))
            }));
        } else if name.contains('.') {
            found.insert(name.to_ascii_lowercase(), value.clone());
        }
    }
    found
}

fn refusal(
    routes: &Routes,
    wish: ConnectionRequest<'_>,
    to: Endpoint,
    unreached: ConnectFailure,
) -> Refusal {
    match unreached {
        ConnectFailure::Connect(node, ConnectError::Refused { sqlstate, .. })
            if sqlstate == "28P01" && wish.known && node != routes.cluster.own =>
        {
            Refusal::new(RefusalReason::Password, &other_verifier(node))
        }
        ConnectFailure::Connect(node, error) if wish.has_own_backend && error.is_server_full() => {
            let failure = Failure::new(
                "53300",
                format!("sorry, too many clients already: the server of node {node} is full"),
                "Close sessions that are not in use, raise max_connections, or let clients share connections with \
                 `synapsedb config set router.pool_mode transaction`.",
            );
            Refusal::new(RefusalReason::ServerNotNow, &failure)
        }
        ConnectFailure::Connect(_, ConnectError::Refused { raw, sqlstate, .. }) => {
            let why = match sqlstate.as_str() {
                "57P03" | "53300" => RefusalReason::ServerNotNow,
                _ => RefusalReason::Server,
            };
            // The server's own error ends the session, as it would without the router.
            Refusal { why, last: raw }
        }
        ConnectFailure::Nobody(RouteError::Draining) => {
            Refusal::new(RefusalReason::Draining, &draining())
        }
        other => Refusal::new(RefusalReason::NoNode, &other.failure(to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_settings_are_extracted_from_the_startup_packet() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let parameters = [
            pair("user", "ada"),
            pair("my.tenant", "7"),
            pair("options", "-c a.b=Acme\\ Corp --c.d=2 -ce.f=3 -c work_mem=4MB"),
        ];
        let found = custom(&parameters);
        let names: Vec<&str> = found.keys().map(String::as_str).collect();
        assert_eq!(names, ["a.b", "c.d", "e.f", "my.tenant"]);
        assert_eq!((&*found["a.b"], &*found["e.f"]), ("Acme Corp", "3"));
    }
}
