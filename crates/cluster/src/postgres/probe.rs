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
    /// It answered.
    Alive(ServerInfo),
    /// It answered that it has no session left, or that a catalog is locked.
    Busy,
    /// It answered that it takes none yet.
    Starting(String),
    /// It did not answer, or refused: the sentence says why.
    Failed(String),
    /// The server runs, but lacks the role or the database, or does not admit the role.
    Rejected(String),
}

/// How long one session is asked before the server has to take a new one: a login costs it some fifty times as much as
/// an answer.
const SESSION_MAX: Duration = Duration::from_secs(5);

/// Asks a server again and again, for as long as the agent runs.
#[derive(Default)]
pub(super) struct Prober {
    /// The one that answered last, and since when there is it.
    session: Option<(Connection, Instant)>,
}

impl Prober {
    /// Whether the server takes sessions, within `timeout_ms`. A session that breaks says nothing yet: the server may
    /// have ended no more than it, so a new one is asked at once.
    pub(super) async fn probe(&mut self, target: &synapsedb_pg::Config, timeout_ms: u64) -> Probe {
        within(target, timeout_ms, self.ask(target, timeout_ms / 4)).await
    }

    async fn ask(&mut self, target: &synapsedb_pg::Config, lock_timeout_ms: u64) -> Probe {
        // Taken: one that does not answer in time is not asked again.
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
                    // What is there is not given up for what is not to be had.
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

/// Opens a session and asks once, within `timeout_ms`.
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
