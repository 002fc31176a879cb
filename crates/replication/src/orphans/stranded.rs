//! Tracks *stranded transactions*: users' endpoint transactions that were prepared on this node when its term ended.
//!
//! The term is not closed while one exists, so a stranded transaction is an orphan however late it commits. One that
//! blocks an apply worker conflicts with a committed transaction and could not be replayed; it is rolled back and
//! recorded as a discarded orphan. If this node takes over again, it has applied the other primaries' writes despite
//! the locks, and the remaining transactions continue in its new term.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::Epoch;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::global::server;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;
use tokio_postgres::error::SqlState;

/// Within this time after it responds, a server has started the requests that were waiting in its sockets.
const STARTED_WITHIN: Duration = Duration::from_secs(1);
/// How long a stranded transaction may block an apply worker.
const BLOCKING_MAX: Duration = Duration::from_secs(1);

/// The stranded transactions of the terms that are not closed. Transactions are identified by their xid.
#[derive(Default)]
pub(super) struct StrandedTransactions {
    terms: Vec<Epoch>,
    /// When the server first responded after these terms had ended.
    ended_since: Option<Instant>,
    /// The transactions that were prepared when the terms' last request ended. Until then, all prepared ones count.
    members: Option<BTreeSet<String>>,
    blocking_since: BTreeMap<String, Instant>,
    revert_waits_since: Option<Instant>,
}

impl StrandedTransactions {
    /// Returns the GIDs of the stranded transactions, and rolls back those that have blocked this node for too long.
    ///
    /// # Errors
    /// The server reports an error.
    pub(super) async fn check(
        &mut self,
        recent: &RecentWrites,
        unclosed: &[Epoch],
        has_orphans: bool,
    ) -> Result<Vec<String>> {
        if self.terms != unclosed {
            *self = Self { terms: unclosed.to_vec(), ..Self::default() };
        }
        let stranded =
            if unclosed.is_empty() { BTreeMap::new() } else { self.list(recent).await? };
        let gids: Vec<_> = stranded.values().cloned().collect();
        recent.terms.stranded.send_replace(if self.is_complete() {
            gids.clone()
        } else {
            Vec::new()
        });
        let revert_waits = has_orphans && !gids.is_empty();
        self.revert_waits_since =
            revert_waits.then(|| self.revert_waits_since.unwrap_or_else(Instant::now));
        if !stranded.is_empty() {
            self.roll_back_blockers(&recent.node, &stranded).await?;
        }
        Ok(gids)
    }

    /// Whether no request of the terms can still be running, so that no further transaction can become stranded.
    pub(super) fn is_complete(&self) -> bool {
        self.members.is_some()
    }

    async fn list(&mut self, recent: &RecentWrites) -> Result<BTreeMap<String, String>> {
        let client = recent.node.shared_sql().await?;
        // The order matters, because a running request may be a PREPARE.
        let is_complete = self.is_complete() || self.have_requests_ended(&client).await?;
        let mut prepared = match recent.terms.takes_writes() {
            true => BTreeMap::new(),
            false => {
                server::prepared_by_users(
                    &recent.node,
                    include_str!("sql/prepared_at_endpoint.sql"),
                )
                .await?
            }
        };
        if is_complete {
            let members = self.members.get_or_insert_with(|| prepared.keys().cloned().collect());
            prepared.retain(|xid, _| members.contains(xid));
        }
        Ok(prepared)
    }

    async fn have_requests_ended(&mut self, client: &Client) -> Result<bool> {
        let asked = Instant::now();
        let oldest_ms: i64 =
            client.query_one(include_str!("sql/oldest_statement.sql"), &[]).await?.get(0);
        let running = Duration::from_millis(u64::try_from(oldest_ms).unwrap_or(0));
        Ok(asked > *self.ended_since.get_or_insert_with(Instant::now) + STARTED_WITHIN + running)
    }

    async fn roll_back_blockers(
        &mut self,
        node: &ThisNode,
        stranded: &BTreeMap<String, String>,
    ) -> Result<()> {
        let rows =
            node.shared_sql().await?.query(include_str!("sql/blocking_prepared.sql"), &[]).await?;
        let blocking: BTreeSet<String> = rows.iter().map(|row| row.get(0)).collect();
        let timeout = Duration::from_millis(node.config.prepared_timeout_ms);
        let is_overdue = self.revert_waits_since.is_some_and(|since| since.elapsed() >= timeout);
        self.blocking_since.retain(|xid, _| stranded.contains_key(xid));
        for (xid, gid) in stranded {
            if blocking.contains(xid)
                && self.blocking_since.entry(xid.clone()).or_insert_with(Instant::now).elapsed()
                    >= BLOCKING_MAX
            {
                roll_back(node, xid, gid, "its locks conflict with a transaction of another node")
                    .await?;
            } else if is_overdue {
                roll_back(
                    node,
                    xid,
                    gid,
                    "it was not finished within replication.prepared_timeout_ms",
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// Records the rollback first, so that a crash cannot leave it unreported.
async fn roll_back(node: &ThisNode, xid: &str, gid: &str, cause: &str) -> Result<()> {
    let client = node.sql_with("stranded transactions", &[("synchronous_commit", "local")]).await?;
    let here = i32::from(node.identity.node.get());
    let reason = format!("prepared transaction \"{gid}\" was rolled back: {cause}");
    let record =
        client.query_opt(include_str!("sql/record_rollback.sql"), &[&here, &xid, &reason]).await?;
    let Some(record) = record else { return Ok(()) };
    let is_finished_elsewhere = |code: &SqlState| {
        [SqlState::UNDEFINED_OBJECT, SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE].contains(code)
    };
    match client.batch_execute(&format!("rollback prepared {}", quote::literal(gid))).await {
        Ok(()) => tracing::warn!("{reason}"),
        Err(error) if error.code().is_some_and(is_finished_elsewhere) => {
            let lsn: &str = record.get(0);
            client.execute(include_str!("sql/delete_rollback.sql"), &[&here, &lsn]).await?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
