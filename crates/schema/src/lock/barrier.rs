//! Blocks this node's writes to the tables that DDL on another node is about to change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::deadlock::DdlBlocker;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;

use super::agent::{ATTEMPT, Agent, UNRESPONSIVE_AFTER};
use super::sessions::{self, is_lock_timeout};

/// Takes [`Raise`], and returns [`Raised`].
pub(super) const RAISE: &str = "ddl_lock.raise_barrier";
/// Takes the ID of a barrier that is still needed.
pub(super) const KEEP: &str = "ddl_lock.keep_barrier";
/// Takes the ID of a barrier, and the position in the caller's stream after which it is lifted.
pub(super) const LIFT: &str = "ddl_lock.lift_barrier";

/// The first timeout for waiting on a table's writers, during which new writers queue. It doubles with every attempt.
const LOCK_TIMEOUT_MIN_MS: i32 = 50;
/// The upper limit of the lock timeout. It exceeds the default `deadlock_timeout`, after which autovacuum is canceled.
const LOCK_TIMEOUT_MAX_MS: i32 = 1600;
/// How long triggers stay after their barrier, so that the next statement of a migration does not wait for the cleanup.
const CLEANUP_DELAY: Duration = Duration::from_millis(100);
const CLEANUP_DELAY_MAX: Duration = Duration::from_secs(30);
/// How many requests to lift a barrier are retained.
const RECENT_LIFTS_MAX: usize = 256;

/// A schema name and a table name.
pub(super) type TableName = (String, String);

/// A request to stop the writes to tables. It is repeated until it has succeeded.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Raise {
    pub(super) id: u64,
    /// The DDL that must be applied first, so that the names mean the same tables.
    pub(super) after: VersionVector,
    pub(super) tables: Vec<TableName>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Raised {
    /// All writes to the tables are at or before this position of the node's stream.
    Done(Lsn),
    /// The request must be repeated.
    Waiting(BTreeSet<DdlBlocker>),
}

/// The triggers that enforce a barrier in the server. They are in effect for as long as the session keeps its name.
#[derive(Default)]
struct Triggers {
    session: Option<Client>,
    tables: BTreeSet<TableName>,
    failed_attempts: u32,
}

struct Barrier {
    triggers: Arc<tokio::sync::Mutex<Triggers>>,
    confirmed: Instant,
    lift_after: Option<Lsn>,
}

/// The barriers on this node, by the node that runs the DDL and by ID.
pub(super) struct Barriers {
    agent: Arc<Agent>,
    all: Mutex<BTreeMap<(NodeId, u64), Barrier>>,
    /// The recently lifted barriers. A request to lift a barrier can overtake a request to raise it
    /// that has timed out or was canceled.
    recent_lifts: Mutex<VecDeque<(NodeId, u64)>>,
    changed: Notify,
    lifted: Notify,
}

impl Barriers {
    pub(super) fn serve(agent: &Arc<Agent>) -> Arc<Self> {
        let (all, recent_lifts, changed, lifted) = Default::default();
        let barriers = Arc::new(Self { agent: agent.clone(), all, recent_lifts, changed, lifted });
        let peers = &agent.cluster.peers;
        peers.serve_json(RAISE, &barriers, async |barriers, from, request: Raise| {
            barriers.raise(from, &request).await.map_err(|error| format!("{error:#}"))
        });
        peers.serve_json(KEEP, &barriers, async |barriers, from, id: u64| {
            barriers.update((from, id), |barrier| barrier.confirmed = Instant::now());
            Ok(())
        });
        peers.serve_json(LIFT, &barriers, async |barriers, from, (id, after): (u64, Lsn)| {
            barriers.lift((from, id), after);
            Ok(())
        });
        barriers
    }

    fn update(&self, key: (NodeId, u64), change: impl FnOnce(&mut Barrier)) {
        if let Some(barrier) = self.all.lock().get_mut(&key) {
            change(barrier);
            self.changed.notify_one();
        }
    }

    fn lift(&self, key: (NodeId, u64), after: Lsn) {
        let mut recent_lifts = self.recent_lifts.lock();
        recent_lifts.push_front(key);
        recent_lifts.truncate(RECENT_LIFTS_MAX);
        self.update(key, |barrier| barrier.lift_after = Some(after));
    }

    /// Returns the triggers of a new or existing barrier, unless its origin has already lifted it.
    fn register(&self, key: (NodeId, u64)) -> Option<Arc<tokio::sync::Mutex<Triggers>>> {
        let recent_lifts = self.recent_lifts.lock();
        if recent_lifts.contains(&key) {
            return None;
        }
        let new =
            || Barrier { triggers: Arc::default(), confirmed: Instant::now(), lift_after: None };
        let triggers = self.all.lock().entry(key).or_insert_with(new).triggers.clone();
        self.changed.notify_one();
        Some(triggers)
    }

    async fn raise(&self, origin: NodeId, request: &Raise) -> Result<Raised> {
        let agent = &self.agent;
        let lagging = agent.apply(&agent.of_members(&request.after), ATTEMPT / 4).await;
        if !lagging.is_empty() {
            return Ok(Raised::Waiting(lagging));
        } else if request.tables.is_empty() {
            return Ok(Raised::Done(Lsn::ZERO));
        }
        let triggers =
            self.register((origin, request.id)).context("the barrier has been lifted")?;
        if let Some(writers) = triggers.lock().await.create(agent, request).await? {
            return Ok(Raised::Waiting(writers));
        }
        Ok(Raised::Done(agent.replication.position_of(agent.node, ATTEMPT).await?.published))
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        tokio::join!(self.lift_finished(), self.clean_up());
    }

    async fn lift_finished(&self) {
        let mut applied = self.agent.replication.applied().watch_visible();
        loop {
            let visible = applied.borrow_and_update().clone();
            for barrier in self.remove_finished(&visible) {
                if let Some(session) = barrier.triggers.lock().await.session.take() {
                    self.agent.sessions.put_back(session).await;
                }
                self.lifted.notify_one();
            }
            if self.all.lock().is_empty() {
                self.changed.notified().await;
                continue;
            }
            tokio::select! {
                () = self.changed.notified() => {}
                _ = timeout(ATTEMPT, applied.changed()) => {}
            }
        }
    }

    /// Removes and returns the barriers whose DDL has been applied. If a barrier's origin is lost, the barrier ends
    /// once everything received from that origin has been applied.
    fn remove_finished(&self, visible: &VersionVector) -> Vec<Barrier> {
        let mut all = self.all.lock();
        let is_finished = |(origin, _): &(NodeId, u64), barrier: &Barrier| {
            let is_abandoned = barrier.confirmed.elapsed() > UNRESPONSIVE_AFTER
                && (barrier.lift_after.is_none() || !self.agent.is_running(*origin));
            let received = || self.agent.replication.spooled().get(*origin);
            let end = if is_abandoned { Some(received()) } else { barrier.lift_after };
            end.is_some_and(|end| visible.get(*origin) >= end)
        };
        let finished = all.iter().filter(|(key, barrier)| is_finished(key, barrier));
        let keys: Vec<_> = finished.map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| all.remove(key)).collect()
    }

    /// Drops the triggers of lifted barriers, including those that an earlier agent or a copied server left behind.
    async fn clean_up(&self) {
        let mut delay = CLEANUP_DELAY;
        loop {
            sleep(delay).await;
            match self.drop_triggers().await {
                Ok(true) => {
                    delay = CLEANUP_DELAY;
                    self.lifted.notified().await;
                }
                Ok(false) | Err(_) => delay = CLEANUP_DELAY_MAX.min(2 * delay),
            }
        }
    }

    /// Returns false if a table was in use.
    async fn drop_triggers(&self) -> Result<bool> {
        let shared = self.agent.replication.shared_sql().await?;
        let tables = shared.query_again(include_str!("sql/lifted_barriers.sql"), &[]).await?;
        if tables.is_empty() {
            return Ok(true);
        }
        let (client, mut is_complete) = (self.agent.sessions.take().await?, true);
        for row in tables {
            let (table, names): (u32, Vec<String>) = (row.get(0), row.get(1));
            let sql = include_str!("sql/drop_barrier_triggers.sql");
            is_complete &= client.query_again(sql, &[&table, &names]).await.is_ok();
        }
        self.agent.sessions.put_back(client).await;
        Ok(is_complete)
    }
}

impl Triggers {
    /// Creates the missing triggers. If some could not be created yet, returns the blocking backends.
    async fn create(
        &mut self,
        agent: &Agent,
        request: &Raise,
    ) -> Result<Option<BTreeSet<DdlBlocker>>> {
        let (id, started) = (format!("{:x}", request.id), Instant::now());
        let session = match &mut self.session {
            Some(session) if !session.is_closed() => session,
            absent => {
                let session = agent.sessions.take().await?;
                sessions::rename(&session, &format!("synapsedb barrier {id}")).await?;
                self.tables.clear();
                absent.insert(session)
            }
        };
        for table @ (schema, name) in &request.tables {
            if self.tables.contains(table) {
                continue;
            } else if started.elapsed() > ATTEMPT {
                return Ok(Some(BTreeSet::new()));
            }
            let timeout_ms =
                LOCK_TIMEOUT_MAX_MS.min(LOCK_TIMEOUT_MIN_MS << self.failed_attempts.min(8));
            let sql = include_str!("sql/raise_barrier.sql");
            let raised = session.query_again(sql, &[&id, schema, name, &timeout_ms]).await;
            let awaits_build =
                raised.as_ref().is_err_and(|error| error.code() == Some(&SqlState::OBJECT_IN_USE));
            agent.replication.background_ddl().build_wait.record(awaits_build);
            match raised {
                Ok(_) => self.failed_attempts = 0,
                Err(error) if awaits_build || is_lock_timeout(&error) => {
                    self.failed_attempts += 1;
                    let sql = include_str!("sql/writers.sql");
                    let writers = session.query_again(sql, &[schema, name]).await?;
                    let blocker = |pid| DdlBlocker::Session { node: agent.node, pid };
                    return Ok(Some(writers.iter().map(|row| blocker(row.get(0))).collect()));
                }
                Err(error) => return Err(error.into()),
            }
            self.tables.insert(table.clone());
        }
        Ok(None)
    }
}
