//! Cancels the clients whose locks delay replicated DDL or a `TRUNCATE` for too long, as a standby does after
//! `max_standby_streaming_delay`.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::background_ddl::StatementKey;

use crate::pending_ddl::BUILD_SESSION;

/// How often a running statement is checked. Shorter than the attempts of `synapsedb.run_with_lock_retries()`.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// A younger transaction may still end during one of those attempts.
const BLOCKER_AGE_MIN_MS: u64 = 400;
/// How long a transaction may keep its locks after its statement was canceled.
const TERMINATE_AFTER: Duration = Duration::from_secs(1);

/// The process that waits for the locks.
#[derive(Clone, Copy)]
pub(crate) enum Waiter {
    /// The apply worker with this process ID.
    Worker(u32),
    /// The background build that an apply worker is waiting for.
    Build,
}

/// Watches one replicated statement.
pub(crate) struct BlockerWatch<'a> {
    node: &'a ThisNode,
    origin: NodeId,
    statement: StatementKey,
    waiter: Waiter,
    /// When a transaction's statement was canceled, by process ID and start of the transaction.
    canceled: HashMap<(i32, String), Instant>,
}

impl<'a> BlockerWatch<'a> {
    pub(crate) fn new(
        node: &'a ThisNode,
        origin: NodeId,
        statement: StatementKey,
        waiter: Waiter,
    ) -> Self {
        Self { node, origin, statement, waiter, canceled: HashMap::new() }
    }

    /// Cancels blockers until `work` has completed.
    pub(crate) async fn during<T>(self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            result = work => result,
            never = Box::pin(self.run()) => match never {},
        }
    }

    async fn run(mut self) -> Infallible {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check().await {
                tracing::debug!("could not check what blocks replicated DDL: {error:#}");
            }
        }
    }

    async fn check(&mut self) -> Result<()> {
        let (node, origin) = (self.node, self.origin);
        let pid = match self.waiter {
            Waiter::Worker(pid) => i32::try_from(pid)?,
            Waiter::Build => 0,
        };
        let client = node.shared_sql().await?;
        let blockers = client
            .query_again(include_str!("sql/ddl_blockers.sql"), &[&pid, &BUILD_SESSION])
            .await?;
        for row in blockers {
            let waited = node.background_ddl.note_lock_wait(origin, self.statement);
            let (pid, started): (i32, String) = (row.get(0), row.get(1));
            let age_ms = u64::try_from(row.get::<_, i64>(2)).unwrap_or(0);
            let (is_active, is_dump, client_name): (bool, bool, &str) =
                (row.get(3), row.get(4), row.get(5));
            let (key, limit_ms) = match is_dump {
                true => ("ddl_dump_delay_max_ms", node.config.ddl_dump_delay_max_ms),
                false => ("ddl_delay_max_ms", node.config.ddl_delay_max_ms),
            };
            // A build keeps its place in the queue, so short transactions cannot starve it.
            let age_min_ms = match self.waiter {
                Waiter::Worker(_) => BLOCKER_AGE_MIN_MS,
                Waiter::Build => limit_ms,
            };
            if limit_ms == 0 || waited < Duration::from_millis(limit_ms) || age_ms < age_min_ms {
                continue;
            }
            let terminate = match self.canceled.get(&(pid, started.clone())) {
                Some(at) if at.elapsed() < TERMINATE_AFTER => continue,
                Some(_) => true,
                None => !is_active,
            };
            // Logged first, because this future is dropped as soon as the blocked statement completes.
            let action = if terminate { "terminating" } else { "canceling the statement of" };
            tracing::warn!(%origin, lsn = %self.statement.commit_lsn,
                "{action} process {pid} ({client_name}): its transaction delayed replicated DDL or TRUNCATE for more \
                 than {limit_ms} ms (replication.{key})");
            client
                .query(include_str!("sql/cancel_blocker.sql"), &[&pid, &started, &terminate])
                .await?;
            self.canceled.insert((pid, started), Instant::now());
        }
        Ok(())
    }
}
