//! The changes that could not be applied on this node and wait for an operator in `synapsedb.quarantine`.

pub mod api;
pub mod auto_retry;
mod running;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::retries::RetryTarget;
use synapsedb_replica::this_node::activity::QUARANTINED_COUNTED_MAX;

use api::QuarantinedBody;

/// The outcome of retrying a quarantined change.
#[derive(Clone, Debug)]
pub(crate) enum RetryOutcome {
    /// The change is applied.
    Applied,
    /// The change still cannot be applied, with the reason.
    Refused(String),
    /// No change has that ID.
    Unknown,
}

/// How long a retry may wait for its apply worker. Once it has started, only the worker's timeouts apply.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether the conflict history must be retained, because a quarantined change can be retried or a recheck is pending.
///
/// # Errors
/// The server cannot be queried.
pub async fn holds(recent: &RecentWrites, client: &Client) -> Result<bool> {
    // The limit does not apply while the history is rebuilt at startup.
    if !recent.rechecks.are_told() {
        return Ok(true);
    }
    let limit = i64::try_from(QUARANTINED_COUNTED_MAX).unwrap_or(i64::MAX);
    let told = client.query_again(include_str!("sql/any_quarantined.sql"), &[&limit]).await?;
    let count = told.first().map_or(0, |told| told.get::<_, i64>(1));
    recent.node.activity.set_quarantined(u64::try_from(count).unwrap_or(0));
    recent.node.metrics.quarantined(count);
    let waits = told.first().is_some_and(|told| told.get(0));
    let config = &recent.node.config;
    let spool_full = || {
        let spools = recent.spools.all();
        spools.values().any(|(_, spool)| spool.bytes() > config.spool.bytes_max / 2)
    };
    let writes = recent.history().len();
    let over = writes > config.quarantine_remembered_max || spool_full();
    let for_long = waits || recent.rechecks.wait_for_long();
    // Pruned history cannot be recovered.
    let too_much = for_long && (over || recent.retries.is_too_much());
    if recent.retries.note_too_much(too_much) {
        tracing::warn!(
            "pruning the conflict history although a quarantined change, or the recheck of a locked row, still needs \
             it: too much has been written since (replication.quarantine_remembered_max, replication.spool.bytes_max). \
             A retried change now loses to a later row; see `synapsedb repl quarantine`, and run `synapsedb verify` \
             afterwards"
        );
    }
    Ok((waits || !recent.rechecks.are_done()) && !too_much)
}

/// The oldest quarantined changes, with one beyond the limit if there are more.
async fn list(recent: &RecentWrites, limit: u32) -> Result<Vec<QuarantinedBody>> {
    let client = recent.node.sql("quarantine").await?;
    client.batch_execute("set timezone = utc; set statement_timeout = '5s'").await?;
    let limit = i64::from(limit) + 1;
    let rows = client.query(include_str!("sql/quarantine.sql"), &[&limit]).await?;
    let parsed = rows.iter().map(|row| serde_json::from_str(row.get(0)));
    parsed.collect::<Result<_, _>>().context("could not read synapsedb.quarantine")
}

/// Discards a quarantined change, and logs its contents.
async fn skip(recent: &RecentWrites, id: i64) -> Result<Option<QuarantinedBody>> {
    let client = recent.node.sql("quarantine").await?;
    client.batch_execute("set timezone = utc; set statement_timeout = '5s'").await?;
    let deleted = client.query_opt(include_str!("sql/skip_quarantined.sql"), &[&id]).await?;
    let Some(row) = deleted else { return Ok(None) };
    let json: &str = row.get(0);
    tracing::warn!(
        id,
        "skipped a quarantined change on request; the change is not applied on this node: {json}"
    );
    Ok(Some(serde_json::from_str(json).context("could not read synapsedb.quarantine")?))
}

/// Retries a quarantined change.
///
/// # Errors
/// The server cannot be queried, or the origin's apply worker does not start the retry in time.
pub(crate) async fn retry(recent: &RecentWrites, id: i64) -> Result<RetryOutcome> {
    let client = recent.node.sql("quarantine").await?;
    let sql = include_str!("sql/quarantined_origin.sql");
    let Some(row) = client.query_opt(sql, &[&id]).await? else { return Ok(RetryOutcome::Unknown) };
    let origin = u16::try_from(row.get::<_, i32>(0)).ok().and_then(NodeId::new);
    let origin = origin.context("the origin of the change is not a node of this cluster")?;
    drop(client);
    let mut asked =
        recent.retries.ask(recent.node.identity.node, origin, RetryTarget::Quarantined(id));
    let answer = match tokio::time::timeout(QUEUE_TIMEOUT, &mut asked).await {
        Ok(answer) => answer,
        Err(_) if recent.retries.withdraw(id) => bail!(
            "the apply worker for node {origin} is busy or not running; nothing was changed. Try again later"
        ),
        Err(_) => asked.await,
    };
    Ok(match answer.context("the apply worker was restarted; try again")? {
        Ok(()) => RetryOutcome::Applied,
        Err(reason) => RetryOutcome::Refused(reason),
    })
}
