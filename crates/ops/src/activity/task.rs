//! Serves the requests of the SQL functions, which have checked their caller's privileges. A backend with a request
//! terminates an idle session of the agent, so an idle server is not polled.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;
use serde_json::json;
use synapsedb_cluster::audit::Entry;
use synapsedb_cluster::postgres::{self, settings};
use synapsedb_cluster::runtime::tick;
use synapsedb_pg::client;

use super::agent::Agent;
use super::collect;
use super::session::{SessionSignal, SignalRequest};

/// How often requests are polled while the server refuses the idle session, or after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Request {
    List,
    Signal(SignalCall),
}

/// A call of `synapsedb.cancel()` or `synapsedb.terminate()`. The schema of an earlier release omits the caller.
#[derive(Deserialize)]
struct SignalCall {
    id: u64,
    signal: SessionSignal,
    usename: Option<String>,
    role: Option<String>,
    session_user: Option<String>,
    database: Option<String>,
    pid: Option<u32>,
}

/// Serves the requests. Never returns.
pub(super) async fn run(agent: &Agent, postgres: &postgres::Handle) {
    let mut served = BTreeMap::new();
    loop {
        // Termination of the idle session is routine, and must not fill the server's log.
        let config = settings::with(&postgres.local(), &[("log_min_messages", "panic")]);
        let idle = client::connect(&config.named("synapsedb activity signal")).await;
        let result = serve(agent, &mut served).await;
        match result.and(idle.map_err(anyhow::Error::from)) {
            Ok(idle) => idle.closed().await,
            Err(error) => {
                tracing::debug!("could not serve the activity view: {error:#}");
                tick::rest(RETRY_PAUSE).await;
            }
        }
    }
}

/// Serves the pending requests. `served` has the latest ticket of each backend slot, so that no signal is sent twice.
async fn serve(agent: &Agent, served: &mut BTreeMap<String, String>) -> Result<()> {
    let client = agent.replication.shared_sql().await?;
    let slots = client.query(include_str!("sql/slots.sql"), &[]).await?;
    let slots: Vec<String> = slots.iter().map(|row| row.get(0)).collect();
    if slots.is_empty() {
        return Ok(());
    }
    let mut list = Vec::new();
    for row in client.query(include_str!("sql/requests.sql"), &[&slots]).await? {
        let (slot, ticket): (String, String) = (row.get(0), row.get(1));
        if served.insert(slot.clone(), ticket.clone()).as_ref() == Some(&ticket) {
            continue;
        }
        let response = match serde_json::from_slice(row.get(2)) {
            Ok(Request::List) => {
                if list.is_empty() {
                    list = serde_json::to_vec(&collect::list(agent).await)?;
                }
                Ok(list.clone())
            }
            Ok(Request::Signal(call)) => {
                signal(agent, call).await.map(|existed| existed.to_string().into_bytes())
            }
            Err(error) => Err(anyhow::Error::from(error)),
        };
        let body =
            response.or_else(|error| serde_json::to_vec(&json!({ "error": error.to_string() })))?;
        client.execute(include_str!("sql/respond.sql"), &[&slot, &ticket, &body]).await?;
    }
    Ok(())
}

/// Signals a session and audits the call. Returns whether the session existed.
async fn signal(agent: &Agent, call: SignalCall) -> Result<bool> {
    let request = SignalRequest { id: call.id, signal: call.signal, usename: call.usename };
    let result = collect::signal(agent, &request).await;
    let function = match request.signal {
        SessionSignal::Cancel => "synapsedb.cancel",
        SessionSignal::Terminate => "synapsedb.terminate",
    };
    Entry::new("function call")
        .optional("role", call.role)
        .optional("session_user", call.session_user)
        .optional("database", call.database)
        .optional("pid", call.pid)
        .field("function", function)
        .field("id", request.id)
        .optional("target_role", request.usename)
        .field("outcome", if matches!(result, Ok(true)) { "succeeded" } else { "failed" })
        .log();
    result
}
