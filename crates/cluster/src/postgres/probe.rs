//! Health probes that check whether the server accepts connections.

use std::time::{Duration, Instant};

use synapsedb_pg::conn::Connection;

/// The server is starting, stopping or recovering.
const CANNOT_CONNECT_NOW: &str = "57P03";
/// All sessions are in use: busy, but alive.
const TOO_MANY_CONNECTIONS: &str = "53300";
const LOCK_NOT_AVAILABLE: &str = "55P03";
const INVALID_AUTHORIZATION: &str = "28000";
const INVALID_CATALOG_NAME: &str = "3D000";

/// The version and identity that the server reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// `server_version_num`.
    pub version: u32,
    /// When its postmaster was started.
    pub postmaster_started: String,
    /// `system_identifier` of its control file.
    pub system_identifier: String,
}

/// The outcome of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// The server responded.
    Alive(ServerInfo),
    /// The server reported that it has no free connection slot, or that a catalog is locked.
    Busy,
    /// The server reported that it does not accept connections yet.
    Starting(String),
    /// The server did not respond or refused the connection, for the given reason.
    Failed(String),
    /// The server runs, but lacks the role or the database, or does not admit the role.
    Rejected(String),
}

/// How long a session is reused before the server must accept a new connection. A login costs the server about fifty
/// times as much as a query.
const SESSION_MAX: Duration = Duration::from_secs(5);

/// Probes a server repeatedly while the agent runs.
#[derive(Default)]
pub(super) struct Prober {
    /// The session that responded last, and the time at which it was opened.
    session: Option<(Connection, Instant)>,
}

impl Prober {
    /// Checks within `timeout_ms` whether the server accepts connections. A broken session is inconclusive, because the
    /// server may have terminated only that session, so a new session is tried immediately.
    pub(super) async fn probe(&mut self, target: &synapsedb_pg::Config, timeout_ms: u64) -> Probe {
        within(target, timeout_ms, self.ask(target, timeout_ms / 4)).await
    }

    async fn ask(&mut self, target: &synapsedb_pg::Config, lock_timeout_ms: u64) -> Probe {
        // Take the session, so that it is not reused if it times out.
        let mut old = self.session.take();
        if let Some((session, since)) = &mut old {
            let response = match since.elapsed() < SESSION_MAX {
                true => Some(ask_facts(session).await)
                    .filter(|probe| !matches!(probe, Probe::Failed(_))),
                false => is_catalog_locked(session).await.then_some(Probe::Busy),
            };
            if let Some(response) = response {
                self.session = old;
                return response;
            }
        }
        let target =
            super::settings::with(target, &[("lock_timeout", &lock_timeout_ms.to_string())]);
        // A login waits for catalog locks before any timeout applies.
        let mut login = std::pin::pin!(login(&target));
        let opened = loop {
            if let Ok(opened) =
                tokio::time::timeout(Duration::from_millis(lock_timeout_ms), &mut login).await
            {
                break opened;
            }
            if let Some((session, _)) = &mut old
                && is_catalog_locked(session).await
            {
                break Err(Probe::Busy);
            }
        };
        match opened {
            Ok(mut session) => {
                let response = ask_facts(&mut session).await;
                self.session = Some((session, Instant::now()));
                if let Some((old, _)) = old {
                    old.close().await;
                }
                response
            }
            Err(probe) => {
                if probe == Probe::Busy {
                    // Keep the old session while no new session can be opened.
                    self.session = old;
                }
                probe
            }
        }
    }
}

async fn ask_facts(session: &mut Connection) -> Probe {
    match facts(session).await {
        Ok(facts) => Probe::Alive(facts),
        Err(error) if error.sqlstate() == Some(LOCK_NOT_AVAILABLE) => Probe::Busy,
        Err(error) => Probe::Failed(error.to_string()),
    }
}

async fn is_catalog_locked(session: &mut Connection) -> bool {
    match session.query(include_str!("locked_catalogs.sql")).await {
        Ok(rows) => !rows.is_empty(),
        Err(error) => error.sqlstate() == Some(LOCK_NOT_AVAILABLE),
    }
}

/// Opens a session and probes once, within `timeout_ms`.
pub(super) async fn probe(target: &synapsedb_pg::Config, timeout_ms: u64) -> Probe {
    let ask = async {
        let mut session = match login(target).await {
            Ok(session) => session,
            Err(probe) => return probe,
        };
        let probe = ask_facts(&mut session).await;
        session.close().await;
        probe
    };
    within(target, timeout_ms, ask).await
}

async fn within(
    target: &synapsedb_pg::Config,
    timeout_ms: u64,
    ask: impl Future<Output = Probe>,
) -> Probe {
    let timeout = Duration::from_millis(timeout_ms);
    tokio::time::timeout(timeout, ask).await.unwrap_or_else(|_| {
        Probe::Failed(format!("no response from {} within {timeout_ms} ms", target.address()))
    })
}

async fn login(target: &synapsedb_pg::Config) -> Result<Connection, Probe> {
    Connection::connect(target, false).await.map_err(|error| match error.sqlstate() {
        Some(CANNOT_CONNECT_NOW) => Probe::Starting(error.to_string()),
        Some(TOO_MANY_CONNECTIONS | LOCK_NOT_AVAILABLE) => Probe::Busy,
        Some(INVALID_AUTHORIZATION | INVALID_CATALOG_NAME) => Probe::Rejected(error.to_string()),
        _ => Probe::Failed(error.to_string()),
    })
}

async fn facts(session: &mut Connection) -> synapsedb_pg::error::Result<ServerInfo> {
    let rows = session.query(include_str!("probe.sql")).await?;
    let text = |column| rows.first().and_then(|row| row.text(column)).unwrap_or("");
    Ok(ServerInfo {
        version: text(0).parse().unwrap_or(0),
        postmaster_started: text(1).to_owned(),
        system_identifier: text(2).to_owned(),
    })
}
