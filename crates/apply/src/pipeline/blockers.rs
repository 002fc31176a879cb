//! Cancels the clients whose locks delay replicated DDL or a `TRUNCATE` for too long, as a standby does after
//! `max_standby_streaming_delay`. A dump has a longer limit, unless writers are waiting for this node.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::durability::{Class, needed};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::background_ddl::StatementKey;

/// The `application_name` of the session that runs a pending statement.
pub(crate) const BUILD_SESSION: &str = "synapsedb index build";

/// How often a running statement is checked. Shorter than the attempts of `synapsedb.run_with_lock_retries()`.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// The minimum age at which a blocker is canceled. A younger transaction may still end during one of those attempts.
const BLOCKER_AGE_MIN_MS: u64 = 400;
/// How long a transaction may keep its locks after its statement was canceled.
const TERMINATE_AFTER: Duration = Duration::from_secs(1);

/// The process that waits for the locks.
#[derive(Clone, Copy)]
pub(crate) enum Waiter {
    /// The apply worker with this process ID.
    Worker(u32),
    /// The background build that an apply worker or a drain is waiting for.
    Build,
}

/// Watches one replicated statement.
pub(crate) struct BlockerWatch<'a> {
    recent: &'a RecentWrites,
    /// Where an origin's stream has stopped. Absent for a build that only a drain can be waiting for.
    stopped_at: Option<(NodeId, StatementKey)>,
    waiter: Waiter,
    /// When a transaction's statement was canceled, by process ID and start of the transaction.
    canceled: HashMap<(i32, String), Instant>,
}

impl<'a> BlockerWatch<'a> {
    pub(crate) fn new(
        recent: &'a RecentWrites,
        origin: NodeId,
        statement: StatementKey,
        waiter: Waiter,
    ) -> Self {
        Self { recent, stopped_at: Some((origin, statement)), waiter, canceled: HashMap::new() }
    }

    /// Cancels the blockers of the background build only while a drain waits for the build.
    pub(crate) fn for_drains(recent: &'a RecentWrites) -> Self {
        Self { recent, stopped_at: None, waiter: Waiter::Build, canceled: HashMap::new() }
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
        let node = &self.recent.node;
        if self.stopped_at.is_none() && node.background_ddl.build_wait.since().is_none() {
            return Ok(());
        }
        let pid = match self.waiter {
            Waiter::Worker(pid) => i32::try_from(pid)?,
            Waiter::Build => 0,
        };
        let client = node.shared_sql().await?;
        let blockers = client
            .query_again(include_str!("sql/ddl_blockers.sql"), &[&pid, &BUILD_SESSION])
            .await?;
        for row in blockers {
            let (pid, started): (i32, String) = (row.get(0), row.get(1));
            let age_ms = u64::try_from(row.get::<_, i64>(2)).unwrap_or(0);
            let (is_active, is_dump, client_name): (bool, bool, &str) =
                (row.get(3), row.get(4), row.get(5));
            let Some((key, limit_ms)) = self.exceeded_limit(age_ms, is_dump) else { continue };
            let terminate = match self.canceled.get(&(pid, started.clone())) {
                Some(at) if at.elapsed() < TERMINATE_AFTER => continue,
                Some(_) => true,
                None => !is_active,
            };
            // Logged first, because this future is dropped as soon as the blocked statement completes.
            let action = if terminate { "terminating" } else { "canceling the statement of" };
            tracing::warn!(
                "{action} process {pid} ({client_name}): its transaction delayed replicated DDL or TRUNCATE for more \
                 than {limit_ms} ms (replication.{key})"
            );
            client
                .query(include_str!("sql/cancel_blocker.sql"), &[&pid, &started, &terminate])
                .await?;
            self.canceled.insert((pid, started), Instant::now());
        }
        Ok(())
    }

    /// The name and the value of the setting whose limit a blocking transaction of this age has exceeded.
    fn exceeded_limit(&self, age_ms: u64, is_dump: bool) -> Option<(&'static str, u64)> {
        let (ddl, config) = (&self.recent.node.background_ddl, &self.recent.node.config);
        let (waited, drain) = match self.stopped_at {
            Some((origin, statement)) => {
                (ddl.note_lock_wait(origin, statement), ddl.apply_wait.since())
            }
            None => (Duration::from_millis(age_ms), Some(ddl.build_wait.since()?)),
        };
        let is_exceeded = |&(_, limit_ms): &(&str, u64)| {
            let limit = Duration::from_millis(limit_ms);
            // A build keeps its place in the queue, so short transactions cannot starve it.
            let is_old = matches!(self.waiter, Waiter::Worker(_)) || age_ms >= limit_ms;
            // A drain can wait for many statements, which share one limit.
            let is_drain_overdue = drain.is_some_and(|since| since.elapsed() >= limit);
            limit_ms > 0
                && age_ms >= BLOCKER_AGE_MIN_MS
                && (waited >= limit && is_old || is_drain_overdue)
        };
        let for_readers = Some(("ddl_delay_max_ms", config.ddl_delay_max_ms)).filter(is_exceeded);
        if !is_dump {
            return for_readers;
        }
        let delays_writers = drain.is_some()
            || self
                .stopped_at
                .is_some_and(|(origin, at)| delays_commits(self.recent, origin, at.commit_lsn));
        let for_dumps =
            Some(("ddl_dump_delay_max_ms", config.ddl_dump_delay_max_ms)).filter(is_exceeded);
        for_dumps.or(for_readers.filter(|_| delays_writers && config.ddl_dump_delay_max_ms > 0))
    }
}

/// Whether commits can be waiting until this node has applied a transaction: a client needs the node's shards, or the
/// other nodes are too few for class `applied` or for the votes on a global transaction.
fn delays_commits(recent: &RecentWrites, origin: NodeId, lsn: Lsn) -> bool {
    let (node, here) = (&recent.node, recent.node.identity.node);
    let (state, view) = (node.raft.state(), node.gossip.view());
    let has_applied = |member: &NodeId| {
        let facts = view.members.get(member).and_then(|member| member.facts.as_ref());
        *member == origin
            || node.is_up(*member) && facts.is_some_and(|facts| facts.applied.get(origin) >= lsn)
    };
    let (members, ahead) =
        (state.active_nodes().count(), state.active_nodes().filter(has_applied).count());
    let is_awaited =
        node.background_ddl.shard_wait.since().is_some() || !recent.branches.is_empty();
    state.shards.is_owner(here) && is_awaited
        || state.shards.has_owners() && state.primary == Some(here)
        || !recent.branches.is_empty() && ahead < needed(members, 0)
        || node.activity.awaited(origin) == Class::Applied
            && ahead < needed(members, usize::from(node.config.durability.members))
}
