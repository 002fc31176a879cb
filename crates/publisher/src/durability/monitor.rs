//! Configures the server for the durability class, and monitors which sessions wait for other nodes and for how long.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::{POLL_TIMEOUT, timing};

use super::api::DurabilityBody;
use super::{Durability, HURRY_MS, settings};

/// How often the server is polled for waiting sessions.
const LOOK: Duration = Duration::from_millis(250);

/// The waiting sessions and the running transactions.
const WAITS: &str = include_str!("sql/durability_waits.sql");

/// How often the settings are checked, since they can be changed externally.
const SETTINGS: Duration = Duration::from_secs(10);

/// The minimum interval between writes of the row that `synapsedb.durability()` reads.
const WRITE: Duration = Duration::from_secs(1);

/// How long commits must lack acknowledgments before the monitor checks whether any session waits for them.
const UNWAITED_AFTER_MS: u64 = 1_000;

/// Enforces the class until shutdown.
///
/// # Errors
/// None: a broken session is reopened.
pub async fn run(
    durability: Arc<Durability>,
    recent: Arc<RecentWrites>,
    stop: Shutdown,
) -> Result<()> {
    let mut backoff = timing::backoff(&durability.node.config);
    while !stop.is_cancelled() {
        durability.node.postgres.wait_ready(&stop).await;
        let ended = tokio::select! {
            () = stop.cancelled() => break,
            ended = Monitor::watch(&durability, &recent, &mut backoff) => ended,
        };
        let Err(error) = ended;
        tracing::debug!("reopening the durability monitor's session: {error:#}");
        timing::pause(&mut backoff, &stop).await;
    }
    Ok(())
}

/// The database session and state of the durability monitor.
struct Monitor<'a> {
    durability: &'a Durability,
    client: Arc<Client>,
    /// Since when waiting commits have blocked an apply worker.
    blocking_since: Option<Instant>,
    candidate: Option<Candidate>,
    written: Option<(Instant, String)>,
}

/// A WAL position, and the transactions that were running after it was read. Once they have ended and no session is
/// waiting, no session can wait for a commit before that position.
struct Candidate {
    lsn: Lsn,
    running: BTreeSet<String>,
}

impl<'a> Monitor<'a> {
    async fn watch(
        durability: &'a Durability,
        recent: &RecentWrites,
        backoff: &mut synapsedb_core::backoff::Backoff,
    ) -> Result<Infallible> {
        // Until the stream has started, nothing would release the commits.
        while !durability.node.activity.is_publishing() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // The monitor writes nothing that needs to be durable.
        let session = [POLL_TIMEOUT, ("synchronous_commit", "off")];
        let client = durability.node.monitor_sql("durability", &session).await?;
        backoff.succeeded();
        let (blocking_since, candidate, written) = (None, None, None);
        let mut monitor = Self { durability, client, blocking_since, candidate, written };
        let mut looked_at_settings: Option<Instant> = None;
        let mut writes = durability.node.writes.watch();
        loop {
            let needs_standby = durability.needs_standby();
            let is_outdated = durability.is_standby_omitted.swap(!needs_standby, Ordering::Relaxed)
                == needs_standby;
            if is_outdated {
                looked_at_settings = None;
            }
            if writes.take_due() || is_outdated || monitor.has_work() {
                if looked_at_settings.is_none_or(|at| at.elapsed() > SETTINGS) {
                    monitor.put_in_force(needs_standby).await;
                    looked_at_settings = Some(Instant::now());
                }
                if !monitor.look(needs_standby).await? {
                    looked_at_settings = None;
                }
                // A changed setting must be detected even if no further write follows the change.
                writes.repeat_if(
                    looked_at_settings.is_none_or(|at| !durability.node.writes.was_before(at)),
                );
            }
            monitor.show(recent).await?;
            tick::rest(LOOK).await;
        }
    }

    /// Whether the server must be queried although no user has written.
    fn has_work(&self) -> bool {
        self.durability.waiting.load(Ordering::Relaxed) > 0
            || self.is_held()
            || self.client.is_closed()
            || self.durability.not_in_force.lock().is_some()
    }

    async fn put_in_force(&self, needs_standby: bool) {
        let class = self.durability.config().class;
        let outcome = match self.durability.node.database().is_main() {
            true => settings::put_in_force(&self.client, class, needs_standby).await,
            false => Ok(()),
        };
        let reason = outcome.err().map(|error| format!("{error:#}"));
        let mut known = self.durability.not_in_force.lock();
        if let Some(reason) = reason.as_ref().filter(|reason| known.as_ref() != Some(reason)) {
            let class = super::name(class);
            tracing::error!(class, "durability classes are not in force: {reason}");
        }
        self.durability.has_failed_to_enforce.store(reason.is_some(), Ordering::Relaxed);
        *known = reason;
    }

    /// Polls the waiting sessions. Returns whether the server still has the standby that the agent configured.
    async fn look(&mut self, needs_standby: bool) -> Result<bool> {
        let row =
            self.client.query_one_again(include_str!("sql/waiting_sessions.sql"), &[]).await?;
        let asked = row.get::<_, String>(1) == settings::standby_names(needs_standby);
        let waiting = u64::try_from(row.get::<_, i64>(0)).unwrap_or_default();
        self.durability.waiting.store(waiting, Ordering::Relaxed);
        if waiting > 0 {
            let until = self.durability.now_ms() + HURRY_MS;
            self.durability.hurry_until_ms.store(until, Ordering::Relaxed);
            self.durability.changed.notify_one();
        }
        if waiting > 0 || self.is_held() {
            let row = self.client.query_one_again(WAITS, &[]).await?;
            let running = row.get::<_, Vec<String>>(2).into_iter().collect();
            self.release_applied(row.get(1));
            self.find_unwaited(row.get(0), running).await?;
        } else {
            (self.blocking_since, self.candidate) = (None, None);
        }
        Ok(asked || self.durability.not_in_force.lock().is_some())
    }

    /// Whether commits have lacked acknowledgments for a long time.
    fn is_held(&self) -> bool {
        self.durability.view.lock().durable_waiting_ms.is_some_and(|ms| ms > UNWAITED_AFTER_MS)
    }

    /// Releases the commits of class `applied` that have blocked an apply worker for too long. A waiting commit keeps
    /// its locks. If they block a peer's transaction whose commit waits for this node, one of the two must stop
    /// waiting.
    fn release_applied(&mut self, blocking: bool) {
        let view = *self.durability.view.lock();
        if !blocking || view.apply >= view.flush {
            self.blocking_since = None;
            return;
        }
        let since = *self.blocking_since.get_or_insert_with(Instant::now);
        let limit = Duration::from_millis(self.durability.config().applied_wait_max_ms);
        if since.elapsed() < limit {
            return;
        }
        self.blocking_since = None;
        self.durability.applied_floor.fetch_max(view.flush.0, Ordering::Relaxed);
        self.durability.changed.notify_one();
        self.durability.metrics.applied_releases.inc();
        tracing::warn!(
            through = %view.flush, "waiting commits of class applied are blocking another node's transaction: they \
                are released in class quorum (replication.durability.applied_wait_max_ms)"
        );
    }

    /// Finds the WAL that no session waits for, which can be released because it is in the spool. Otherwise, while too
    /// few members respond, the server would retain all WAL since the last acknowledged commit.
    async fn find_unwaited(&mut self, waiting: i64, running: BTreeSet<String>) -> Result<()> {
        if !self.is_held() || waiting > 0 {
            self.candidate = None;
            return Ok(());
        }
        match &self.candidate {
            Some(candidate) if candidate.running.is_disjoint(&running) => {
                self.durability.unwaited.fetch_max(candidate.lsn.0, Ordering::Relaxed);
                self.durability.changed.notify_one();
                self.candidate = None;
            }
            Some(_) => {}
            None => {
                // The position is read first: a transaction that committed before it is then listed as running, or has
                // ended.
                let position = "select pg_catalog.pg_current_wal_flush_lsn()::text";
                let lsn: String = self.client.query_one(position, &[]).await?.get(0);
                let row = self.client.query_one_again(WAITS, &[]).await?;
                let running = row.get::<_, Vec<String>>(2).into_iter().collect();
                self.candidate = Some(Candidate { lsn: lsn.parse()?, running });
            }
        }
        Ok(())
    }

    /// Publishes the state in the metrics and in `synapsedb.durability()`.
    async fn show(&mut self, recent: &RecentWrites) -> Result<()> {
        let status = self.durability.status();
        self.durability.metrics.show(&status);
        let row = shown(&status);
        if let Some((at, last)) = &self.written
            && (*last == row || at.elapsed() < WRITE)
        {
            return Ok(());
        }
        let members = serde_json::to_string(&status.members)?;
        let since_ms = status.since_ms.map(|ms| ms as f64);
        let needed = i32::try_from(status.members_needed).unwrap_or(i32::MAX);
        let waiting = i32::try_from(status.waiting_sessions).unwrap_or(i32::MAX);
        let xid: i64 = self
            .client
            .query_one_again(
                include_str!("sql/store_durability.sql"),
                &[&status.class, &status.state, &since_ms, &needed, &waiting, &members],
            )
            .await?
            .get(0);
        // Like a probe, this frequent commit must not make a position wait for a WAL flush.
        let commit =
            self.client.query_one_again(include_str!("sql/commit_time.sql"), &[&xid]).await?;
        if let Some(unix_us) = commit.get::<_, Option<i64>>(0) {
            recent.own_commits.note_probe(xid as u32, Timestamp::from_unix_us(unix_us));
        }
        self.written = Some((Instant::now(), row));
        Ok(())
    }
}

/// The status values that trigger a rewrite of the status row when they change.
fn shown(status: &DurabilityBody) -> String {
    let DurabilityBody { class, state, members_needed, waiting_sessions, members, .. } = status;
    format!("{class} {state} {members_needed} {waiting_sessions} {members:?}")
}
