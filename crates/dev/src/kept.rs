//! Reusable sessions: opening a session costs a server more than most statements of a test do.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::client::{Server, Session};

/// How long a cached session may take to show that it still responds.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// The sessions outlive the test that opened them, and therefore its runtime.
static RUNTIME: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build());

static KEPT: LazyLock<Mutex<HashMap<Place, Vec<Session>>>> = LazyLock::new(Mutex::default);

/// Port, role, password and database.
type Place = (u16, String, String, String);

fn place(server: &Server) -> Place {
    let Server { port, user, password, database, .. } = server.clone();
    (port, user, password, database)
}

fn pop(place: &Place) -> Option<Session> {
    let mut kept = KEPT.lock();
    kept.get_mut(place)?.pop()
}

/// Returns a session in its initial state, either cached or new.
pub(crate) async fn take(server: &Server) -> Result<Session> {
    let place = place(server);
    while let Some(session) = pop(&place) {
        let answer = tokio::time::timeout(ANSWERS_WITHIN, session.batch_execute("")).await;
        if matches!(answer, Ok(Ok(()))) {
            return Ok(session);
        }
    }
    let runtime = RUNTIME.as_ref().context("start a runtime for sessions")?;
    let server = server.clone();
    runtime.spawn(async move { server.try_session().await }).await?
}

/// Caches a session, unless it is in a transaction; in that case the session is closed, which ends the transaction.
pub(crate) async fn put(server: &Server, session: Session) {
    if session.batch_execute("discard all").await.is_ok() {
        let mut kept = KEPT.lock();
        kept.entry(place(server)).or_default().push(session);
    }
}
