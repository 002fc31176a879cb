//! Synchronizes roles, their memberships and settings, tablespaces, database privileges, owners and rebuilt indexes
//! across all nodes. It polls, because PostgreSQL reports no event when they change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_pg::client::Client;
use synapsedb_replica::server_errors::unless_refused;
use synapsedb_replica::this_node::timing::{SCAN_INTERVAL_MIN, pause_after};
use synapsedb_replica::this_node::{POLL_TIMEOUT, ThisNode, tablespace};
use tokio_postgres::Row;

/// The retry interval after a failure.
const AGAIN: Duration = Duration::from_secs(2);
/// Multiplies the pause between scans of owners and indexes. They get a smaller share of the time than roles, because a
/// migration creates thousands of objects to scan.
const OBJECTS_SELDOMER: u32 = 4;
/// The minimum interval between scans of owners and indexes: at most every second poll under constant writes.
const OBJECTS_INTERVAL_MIN: Duration = SCAN_INTERVAL_MIN.saturating_mul(2);
/// The query that synchronizes this server with the cluster, and returns the remaining work.
const SETTLE: &str =
    "select kind, name, statement, problem from synapsedb.settle_globals(true, true)";

/// Compares repeatedly until the session breaks.
///
/// # Errors
/// The server cannot be reached.
pub async fn run(node: &ThisNode) -> Result<()> {
    // The session yields to a user's open transaction that has changed a role.
    let client = node.sql_with("globals", &[POLL_TIMEOUT, ("lock_timeout", "50ms")]).await?;
    let (mut known, mut owners) = (String::new(), String::new());
    let mut failed: BTreeMap<String, String> = BTreeMap::new();
    let (mut tried, mut objects_due) = (Instant::now(), Instant::now());
    let (mut writes, mut object_writes) = (node.writes.watch(), node.writes.watch());
    let mut are_objects_stale = false;
    loop {
        writes.due().await;
        are_objects_stale |= object_writes.take_due();
        let begun = Instant::now();
        let mark: String =
            client.query_one_again("select synapsedb.globals_mark()", &[]).await?.get(0);
        let looked = begun.elapsed();
        if mark != known || !failed.is_empty() && tried.elapsed() >= AGAIN {
            tried = Instant::now();
            // Another session may be synchronizing.
            if let Some(left) = unless_refused(client.query(SETTLE, &[]).await)? {
                failed = finish(node, &client, &left, &failed).await?;
                node.activity.set_unsettled(failed.values().cloned().collect());
                known.clone_from(&mark);
            }
        }
        if are_objects_stale && Instant::now() >= objects_due {
            let begun = Instant::now();
            are_objects_stale = !tell_objects(&client, &mut owners).await?;
            let pause = pause_after(begun.elapsed() * OBJECTS_SELDOMER).max(OBJECTS_INTERVAL_MIN);
            objects_due = begun + pause - SCAN_INTERVAL_MIN / 2;
        }
        writes.repeat_if(are_objects_stale || mark != known || !failed.is_empty());
        tick::rest(pause_after(looked)).await;
    }
}

/// Publishes changed owners, relations and indexes; `owners` is the previous fingerprint. Returns whether all of that
/// succeeded.
async fn tell_objects(client: &Client, owners: &mut String) -> Result<bool> {
    let mark: String = client.query_one_again("select synapsedb.owners_mark()", &[]).await?.get(0);
    if mark != *owners
        && unless_refused(client.query("select synapsedb.tell_owners()", &[]).await)?.is_some()
    {
        owners.clone_from(&mark);
    }
    let relations =
        unless_refused(client.batch_execute(include_str!("sql/capture_relations.sql")).await)?;
    let indexes = unless_refused(client.query_again("select synapsedb.tell_indexes()", &[]).await)?;
    Ok(mark == *owners && relations.is_some() && indexes.is_some())
}

/// Runs the statements that are not allowed in a function, and returns the failures by object.
async fn finish(
    node: &ThisNode,
    client: &Client,
    left: &[Row],
    before: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>> {
    let mut failed = BTreeMap::new();
    for row in left {
        let (kind, name): (String, String) = (row.get(0), row.get(1));
        let problem = match row.get::<_, Option<String>>(2) {
            Some(statement) => tablespace::run(client, &name, &statement)
                .await
                .err()
                .map(|error| error.to_string()),
            None => row.get(3),
        };
        let Some(problem) = problem else { continue };
        let what = format!("{kind} {name}");
        let text = format!(
            "could not synchronize {what} with the other nodes: {problem}. Replication continues, and the agent \
             retries until it succeeds"
        );
        if before.get(&what) != Some(&text) {
            tracing::warn!(node = %node.identity.node, "{text}");
        }
        failed.insert(what, text);
    }
    Ok(failed)
}
