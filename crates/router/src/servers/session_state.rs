//! Queries the session state that a client has left on a server connection, and restores it on another connection.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;

use synapsedb_pg::quote;

use super::connection::{Connection, QueryError, RoutinePlans};
use super::isolation::Usage;
use super::settings::{Interner, Settings, difference};

pub(crate) const TEMPORARY_SCHEMA: &str = "pg_temp as the current schema";
pub(crate) const IS_IN_TEMPORARY_SCHEMA: &str = include_str!("temporary_schema.sql");
pub(crate) const PREPARED: &str = "prepared statements by PREPARE";
/// The reasons for which a session keeps its connection, as `session_state.sql` gives them.
const PINS: [&str; 6] = [
    "temporary tables",
    TEMPORARY_SCHEMA,
    "temporary replication slots",
    "advisory locks",
    "cursors WITH HOLD",
    PREPARED,
];

/// The setting that makes a server reject writes in a transaction classified as a read.
const GUARD: &str = "default_transaction_read_only";

/// Begins a query of the router outside a transaction block. With the client's defaults, it could wait for a deferrable
/// snapshot.
pub(crate) const READ_COMMITTED: &str = "set transaction isolation level read committed;";

/// The setting for the client encoding.
const ENCODING: &str = "client_encoding";
const UTF8: &str = "SET client_encoding = 'UTF8'";

/// The session state that exists on a server connection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionState {
    /// Settings made by SET and the like.
    pub(crate) session: Settings,
    /// Why the connection is pinned to its client.
    pub(crate) pin: Option<&'static str>,
    /// The channels that the session listens on.
    pub(crate) channels: BTreeSet<String>,
    /// The number of protocol-level prepared statements.
    pub(crate) prepared: usize,
}

impl SessionState {
    /// The settings that the client needs on another connection: its initial settings and those that it has set since.
    pub(crate) fn wanted(&self, began: &Settings) -> Settings {
        let mut wanted = began.clone();
        wanted.extend(self.session.iter().map(|(name, value)| (name.clone(), value.clone())));
        wanted
    }
}

/// Queries the state that the session of `user` has left. `names` are custom settings that it may have set.
///
/// # Errors
/// The connection broke, or the server rejects the query.
pub(crate) async fn look(
    server: &mut Connection,
    user: &str,
    names: &BTreeSet<String>,
    interner: &Interner,
) -> Result<SessionState, QueryError> {
    // Some commands that can use another client's plans must be the first in their transaction.
    let discards = server.usage.has_inherited_plans && server.usage.has_changed_settings;
    let discard = if discards { "discard plans;" } else { "" };
    let sql = [READ_COMMITTED, discard, &state_query(server, user, names)].concat();
    let rows = ask_in_utf8(server, &sql).await?;
    server.usage.has_inherited_plans &= !discards;
    server.reported = interner.intern(Settings::clone(&server.reported));
    let mut found = SessionState::default();
    let mut applied = Settings::new();
    for row in rows {
        match &row[..] {
            [Some(kind), Some(name), Some(value)] => match kind.as_str() {
                "channel" => {
                    found.channels.insert(name.clone());
                }
                "client" => {
                    applied.insert(name.clone(), value.clone());
                }
                "session" | "privileged" => {
                    if kind == "privileged" {
                        found.pin = Some("a parameter that the role cannot set");
                    }
                    applied.insert(name.clone(), value.clone());
                    found.session.insert(name.clone(), value.clone());
                }
                "custom" if must_save(&server.applied, name, value) => {
                    applied.insert(name.clone(), value.clone());
                    found.session.insert(name.clone(), value.clone());
                }
                _ => {}
            },
            [Some(kind), None, Some(value)] if kind == "user" && value != user => {
                applied.insert("session_authorization".to_owned(), value.clone());
                found.session.insert("session_authorization".to_owned(), value.clone());
            }
            [Some(kind), None, Some(value)] if kind == "pin" => {
                found.pin = PINS.into_iter().find(|pin| pin == value).or(found.pin);
            }
            // A routine has run DEALLOCATE, which no command tag reports. Other clients would miss the statements.
            [Some(kind), None, Some(value)] if kind == "prepared" => {
                found.prepared = value.parse().unwrap_or(usize::MAX);
                server.is_cut |= found.prepared < server.prepared.count();
            }
            _ => {}
        }
    }
    if std::mem::take(&mut server.guarded) {
        // RESET ALL removes the guard, and with it the client's own value.
        server.guarded = applied.remove(GUARD).is_some_and(|value| value == "on");
        let own = server.applied.get(GUARD).filter(|_| server.guarded).cloned();
        found.session.remove(GUARD);
        for settings in [&mut applied, &mut found.session] {
            settings.extend(own.iter().map(|value| (GUARD.to_owned(), value.clone())));
        }
    }
    server.applied = interner.intern(applied);
    Ok(found)
}

fn state_query(server: &Connection, user: &str, names: &BTreeSet<String>) -> String {
    let role = server.initial_role.as_deref();
    let parts = [
        ("user", &*quote::literal(user)),
        ("initial_role", &*quote::literal(role.unwrap_or_default())),
        ("initial_user", &*quote::literal(role.filter(|role| *role != "none").unwrap_or(user))),
        ("is_in_temporary_schema", IS_IN_TEMPORARY_SCHEMA),
    ];
    let mut sql = quote::fill(include_str!("session_state.sql"), &parts);
    for name in names {
        let (condition, name) = (is_unlisted(name), quote::literal(name));
        let _ = write!(
            sql,
            " union all select 'custom', {name}, pg_catalog.current_setting({name}, true) where {condition}"
        );
    }
    sql
}

/// The SQL condition that `pg_settings` lacks a parameter. Only that view shows whether a session has set an
/// extension's parameter.
pub(super) fn is_unlisted(name: &str) -> String {
    let flags = format!("pg_catalog.pg_settings_get_flags({})", quote::literal(name));
    format!("('NO_SHOW_ALL' operator(pg_catalog.=) any ({flags})) is not false")
}

/// Whether the value of a custom parameter must be saved. To an application, an empty value differs from none.
fn must_save(applied: &Settings, name: &str, value: &str) -> bool {
    !value.is_empty() || !name.starts_with("synapsedb.") || applied.contains_key(name)
}

/// Updates the connection's settings after a transaction that can have changed only these custom settings. This costs a
/// fraction of [`look`]. Returns false if `look` is needed nevertheless.
pub(crate) async fn read_custom(
    server: &mut Connection,
    names: &BTreeSet<String>,
    interner: &Interner,
) -> bool {
    if other_encoding(server).is_some() {
        return false;
    }
    let read =
        |name: &String| format!("pg_catalog.current_setting({}, true)", quote::literal(name));
    let columns: Vec<_> = names.iter().map(read).collect();
    let mut sql = format!("{READ_COMMITTED}select {} where true", columns.join(","));
    for name in names.iter().filter(|name| !server.applied.contains_key(*name)) {
        let _ = write!(sql, " and {}", is_unlisted(name));
    }
    let Some(row) = server.ask(&sql).await.ok().and_then(|mut rows| rows.pop()) else {
        return false;
    };
    let mut applied = Rc::clone(&server.applied);
    for (name, value) in names.iter().zip(row) {
        let Some(value) = value else { continue };
        if applied.get(name) != Some(&value) && must_save(&applied, name, &value) {
            Rc::make_mut(&mut applied).insert(name.clone(), value);
        }
    }
    if let Ok(changed) = Rc::try_unwrap(applied) {
        server.applied = interner.intern(changed);
    }
    true
}

/// Queries a connection whose client may use another encoding, and restores that encoding afterward.
async fn ask_in_utf8(
    server: &mut Connection,
    sql: &str,
) -> Result<Vec<Vec<Option<String>>>, QueryError> {
    let Some(encoding) = other_encoding(server) else { return server.ask(sql).await };
    server.ask(UTF8).await?;
    let mut rows = server.ask(sql).await?;
    server.ask(&format!("SET client_encoding = {}", quote::literal(&encoding))).await?;
    for row in &mut rows {
        if let [_, Some(name), value] = &mut row[..]
            && name == ENCODING
        {
            *value = Some(encoding.clone());
        }
    }
    Ok(rows)
}

/// The client encoding of a connection, if it differs from that of the router's own statements.
fn other_encoding(server: &Connection) -> Option<String> {
    server.reported.get(ENCODING).filter(|encoding| *encoding != "UTF8").cloned()
}

/// Resets all settings of a session, except its role.
///
/// # Errors
/// The connection broke.
pub(crate) async fn reset_settings(
    server: &mut Connection,
    interner: &Interner,
) -> Result<(), QueryError> {
    server.ask("RESET ALL").await?;
    let mut left = Settings::clone(&server.startup);
    // RESET ALL leaves these alone.
    for name in ["role", "session_authorization"] {
        left.extend(
            server.applied.get_key_value(name).map(|(name, value)| (name.clone(), value.clone())),
        );
    }
    (server.applied, server.guarded) = (interner.intern(left), false);
    server.reported = interner.intern(Settings::clone(&server.reported));
    Ok(())
}

/// Removes the previous client's state. If possible, the same round trip applies the next client's settings.
///
/// # Errors
/// The connection broke, or the server's error. The connection must then be closed.
pub(crate) async fn reset(
    server: &mut Connection,
    wanted: &Rc<Settings>,
    interner: &Interner,
) -> Result<(), QueryError> {
    if server.has_login_trigger {
        return Err(QueryError::Broken(std::io::Error::other(
            "a reset would undo the login trigger",
        )));
    }
    let mut sql = include_str!("reset.sql").to_owned();
    // `SequenceValues` decides whether preallocated values are discarded.
    server.residue.take_if(|residue| !residue.has_cache);
    if server.residue.is_none() {
        sql.push_str("discard sequences;");
    }
    let settings = difference(&server.startup, wanted);
    // The server reads the whole string in the previous client's encoding.
    let is_readable = other_encoding(server).is_none() || settings.is_ascii();
    if is_readable {
        sql.push_str(&settings);
    }
    if server.guarded {
        reveal_guard(server);
    }
    server.ask_once(&sql).await?;
    server.applied = Rc::clone(if is_readable { wanted } else { &server.startup });
    server.reported = interner.intern(Settings::clone(&server.reported));
    server.usage = Usage::default();
    server.routine_plans = RoutinePlans::None;
    server.heard.clear();
    Ok(())
}

/// Records the value that the server last reported for the guard, which is about to be reset.
fn reveal_guard(server: &mut Connection) {
    server.guarded = false;
    if let Some(value) = Rc::make_mut(&mut server.reported).get_mut(GUARD) {
        *value = "on".to_owned();
    }
}

/// Applies these settings to a connection. If `guarded`, also makes it read-only.
///
/// # Errors
/// The connection broke, or the server rejects a setting; none is applied in that case.
pub(crate) async fn restore(
    server: &mut Connection,
    wanted: &Rc<Settings>,
    guarded: bool,
    interner: &Interner,
) -> Result<(), QueryError> {
    let (mut sql, mut applied) = (String::new(), Rc::clone(&server.applied));
    // The guard replaces the client's own value.
    let is_hidden = applied.get(GUARD) != wanted.get(GUARD);
    if server.guarded && (!guarded || is_hidden) {
        sql.push_str("RESET default_transaction_read_only;");
        Rc::make_mut(&mut applied).remove(GUARD);
        reveal_guard(server);
    }
    if other_encoding(server).is_some() && !Rc::ptr_eq(&applied, wanted) {
        // The server would read the values in the previous client's encoding.
        server.ask(UTF8).await?;
        Rc::make_mut(&mut applied).insert(ENCODING.to_owned(), "UTF8".to_owned());
    }
    sql.push_str(&difference(&applied, wanted));
    if !sql.is_empty() {
        server.ask(&sql).await?;
        server.reported = interner.intern(Settings::clone(&server.reported));
    }
    server.applied = Rc::clone(wanted);
    if guarded && !server.guarded {
        // The change is hidden from the client, which sees its own setting.
        let reported = Rc::clone(&server.reported);
        server.ask("SET default_transaction_read_only = on").await?;
        (server.reported, server.guarded) = (reported, true);
    }
    Ok(())
}
