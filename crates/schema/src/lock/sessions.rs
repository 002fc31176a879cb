//! Server sessions whose names are signals to clients' backends. Dropping a session withdraws its signal.

use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_cluster::postgres::{self, settings};
use synapsedb_cluster::runtime::tick;
use synapsedb_pg::client::{self, Client};

const IDLE_NAME: &str = "synapsedb ddl";
const IDLE_MAX: usize = 2;
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of these sessions. The triggers of a barrier are neither replicated nor needed after a crash.
const SETTINGS: [(&str, &str); 2] =
    [("session_replication_role", "replica"), ("synchronous_commit", "off")];

/// A small pool of sessions, used because a login costs more than most DDL statements.
pub(super) struct Sessions {
    postgres: postgres::Handle,
    idle: Mutex<Vec<(Client, Instant)>>,
}

impl Sessions {
    pub(super) fn new(postgres: &postgres::Handle) -> Self {
        Self { postgres: postgres.clone(), idle: Mutex::default() }
    }

    pub(super) async fn connect(&self, name: &str, extra: &[(&str, &str)]) -> Result<Client> {
        let config = self.postgres.local().named(name.to_owned());
        Ok(client::connect(&settings::with(&config, extra)).await?)
    }

    pub(super) async fn take(&self) -> Result<Client> {
        let idle = std::iter::from_fn(|| Some(self.idle.lock().pop()?.0))
            .find(|client| !client.is_closed());
        match idle {
            Some(client) => Ok(client),
            None => self.connect(IDLE_NAME, &SETTINGS).await,
        }
    }

    /// Closes the sessions that remain unused. Never returns.
    pub(super) async fn close_unused(&self) {
        loop {
            tick::rest(IDLE_TIMEOUT).await;
            self.idle.lock().retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
        }
    }

    /// Withdraws the signal of a session that has no open transaction, and keeps the session for reuse.
    pub(super) async fn put_back(&self, client: Client) {
        if rename(&client, IDLE_NAME).await.is_ok() {
            let mut idle = self.idle.lock();
            if idle.len() < IDLE_MAX {
                idle.push((client, Instant::now()));
            }
        }
    }
}

pub(super) async fn rename(client: &Client, name: &str) -> Result<()> {
    client.query_again(include_str!("sql/rename_session.sql"), &[&name]).await?;
    Ok(())
}

/// Whether a statement failed with `lock_not_available`.
pub(super) fn is_lock_timeout(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE)
}
