//! Follows the decision log: commits the transactions that this node publishes, and rolls back the aborted ones.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::client::Client;
use synapsedb_replica::global::branches::Finish;
use synapsedb_replica::global::server;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::origin::{self, GLOBAL_ORIGIN};
use synapsedb_replica::this_node::{clock, timing};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::TwoPhase;

/// How often timeouts are checked while there are branches.
const TIMEOUT_POLL: Duration = Duration::from_millis(100);
/// How often the origin is requested while the session of a previous agent still holds it.
const ORIGIN_ATTEMPTS: u32 = 50;

/// The session that holds [`GLOBAL_ORIGIN`], opened on first use.
#[derive(Default)]
pub(super) struct Finisher(Mutex<Option<Client>>);

/// Drives the branches.
pub(super) async fn run(two_phase: &Arc<TwoPhase>) {
    let branches = &two_phase.recent.branches;
    let mut decisions = two_phase.recent.node.raft.decisions();
    loop {
        for (gid, finish) in branches.poll() {
            let owner = two_phase.clone();
            two_phase
                .spawn(async move { owner.finisher.finish(&owner.recent, &gid, finish).await });
        }
        tokio::select! {
            () = branches.changed.notified() => {}
            Ok(()) = decisions.changed() => {}
            () = sleep(TIMEOUT_POLL), if !branches.is_empty() => {}
        }
    }
}

impl Finisher {
    /// Repeats the statement until its result is known.
    async fn finish(&self, recent: &RecentWrites, gid: &Gid, finish: Finish) {
        // Later writes on this node must have later timestamps.
        while let Finish::Publish(time) = finish
            && let Ok(us) = u64::try_from(time.us_since(clock::now()))
            && us > 0
        {
            sleep(Duration::from_micros(us).min(TIMEOUT_POLL)).await;
        }
        let mut backoff = timing::backoff(&recent.node.config);
        loop {
            match self.attempt(recent, gid, finish).await {
                Ok(is_committed) => return recent.branches.finished(gid, is_committed),
                Err(error) => {
                    tracing::info!(%gid, "could not finish a global transaction, retrying: {error:#}")
                }
            }
            timing::wait(&mut backoff).await;
        }
    }

    /// Returns whether the transaction has committed here.
    async fn attempt(&self, recent: &RecentWrites, gid: &Gid, finish: Finish) -> Result<bool> {
        let mut session = self.0.lock().await;
        // After an error, the session is closed.
        let client = match session.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => connect(recent).await?,
        };
        let is_committed = match finish {
            Finish::Publish(time) => publish(recent, &client, gid, time).await?,
            Finish::RollBack => server::roll_back(&client, gid).await.map(|()| false)?,
        };
        *session = Some(client);
        Ok(is_committed)
    }
}

async fn connect(recent: &RecentWrites) -> Result<Client> {
    let client = recent.node.sql("commit").await?;
    origin::take(&client, &recent.node.database().qualify(GLOBAL_ORIGIN), ORIGIN_ATTEMPTS).await?;
    Ok(client)
}

async fn publish(
    recent: &RecentWrites,
    client: &Client,
    gid: &Gid,
    time: Timestamp,
) -> Result<bool> {
    let sql = include_str!("sql/set_commit_time.sql");
    let rows = client.query_again(sql, &[&gid.to_string(), &clock::sql_time(time)]).await?;
    let Some(row) = rows.first() else {
        let is_committed =
            server::uncommitted(&recent.node, std::slice::from_ref(gid)).await?.is_empty();
        if !is_committed {
            tracing::warn!(%gid, "a committed global transaction was rolled back on this server by another session; \
                another node will publish it");
        }
        return Ok(is_committed);
    };
    if gid.origin() != recent.node.identity.node {
        tracing::info!(%gid, "publishing a global transaction in place of its origin");
    }
    recent.branches.will_publish(row.get::<_, &str>(0).parse()?, gid, time);
    client.batch_execute(&server::commit_statement(gid)).await?;
    Ok(true)
}
