//! Searches the replicated databases for expressions whose results can differ between nodes.

use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::postgres;
use synapsedb_pg::Config;
use synapsedb_pg::client::connect;
use tokio::time::{Instant, timeout_at};

/// The number of expressions that are listed for one database.
const LISTED_MAX: usize = 20;

/// Returns a message for each expression, and for the databases that could not be searched within `timeout`.
pub(super) async fn unstable(server: &postgres::Handle, timeout: Duration) -> Vec<String> {
    let (local, deadline) = (server.local().named("synapsedb doctor"), Instant::now() + timeout);
    // A server that cannot be queried has a finding of its own.
    let Ok(Ok(databases)) =
        timeout_at(deadline, texts(&local, include_str!("databases.sql"))).await
    else {
        return Vec::new();
    };
    let mut messages = Vec::new();
    for (index, name) in databases.iter().enumerate() {
        let database = local.in_database(name);
        let search = texts(&database, "select synapsedb.unstable_expressions()");
        let Ok(found) = timeout_at(deadline, search).await else {
            let left = databases.len() - index;
            messages.push(format!("could not check the expressions of {left} databases in time"));
            break;
        };
        let mut found = found
            .unwrap_or_else(|error| vec![format!("could not check the expressions: {error:#}")]);
        if found.len() > LISTED_MAX {
            let more = found.split_off(LISTED_MAX).len();
            found.push(format!("synapsedb.unstable_expressions() lists {more} more expressions"));
        }
        messages.extend(found.iter().map(|message| format!("database \"{name}\": {message}")));
    }
    messages
}

async fn texts(config: &Config, query: &'static str) -> Result<Vec<String>> {
    let client = connect(config).await?;
    Ok(client.query(query, &[]).await?.iter().map(|row| row.get(0)).collect())
}
