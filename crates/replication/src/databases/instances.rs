//! The instances of all additional databases, and their positions.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use synapsedb_cluster::component::Components;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::postgres;
use synapsedb_core::database::capacity::{Demand, Limit};
use synapsedb_core::database::{Change, DatabaseId, DatabasePositions, reconcile};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Command, Outcome};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::origin::origin_name;
use synapsedb_replica::this_node::{ThisNode, scope};
use synapsedb_spool as spool;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::entry::{Entry, Hold, Holder, InUse, Instance};
use super::lag::Lags;
use super::survey::{Observed, Survey};
use crate::lifecycle::catalog::ServerDatabase;
use crate::monitoring;

/// The pause between two checks of a condition that a client waits for.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// The limit of waits for another task or another node.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);
/// Replaces `replication.database_idle_ms` while many databases are active.
pub(super) const IDLE_MIN: Duration = Duration::from_secs(2);
/// How many databases may be starting before another must wait, unless transactions depend on it. A commit in a
/// database that is slow to start delays the commits of all databases.
pub(super) const STARTING_MAX: usize = 3;
/// How long a client waits for other databases to start. Its database is then resumed regardless.
pub(super) const TURN_WAIT: Duration = Duration::from_secs(60);

/// Adds the components other than replication that run for each active database.
pub type ComponentFactory = Box<
    dyn Fn(&mut Components, &ClusterHandles, &postgres::Handle, &monitoring::Handle) + Send + Sync,
>;

/// A limit of the server leaves no room for another active database.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Shortage(pub(super) String);

/// Waiters in the order of their arrival.
#[derive(Default)]
pub(super) struct Turns(Mutex<Vec<Weak<()>>>);

impl Turns {
    /// Adds a waiter, which leaves when the result is dropped.
    fn join(&self) -> Arc<()> {
        let turn = Arc::new(());
        self.0.lock().push(Arc::downgrade(&turn));
        turn
    }

    fn is_first(&self, turn: &Arc<()>) -> bool {
        let mut waiters = self.0.lock();
        waiters.retain(|waiter| waiter.strong_count() > 0);
        waiters.first().is_some_and(|first| first.ptr_eq(&Arc::downgrade(turn)))
    }
}

pub(super) struct Manager {
    pub(super) cluster: ClusterHandles,
    /// The replication of the main database.
    pub(super) main: monitoring::Handle,
    pub(super) factory: Mutex<Option<ComponentFactory>>,
    pub(super) entries: Mutex<BTreeMap<DatabaseId, Arc<Entry>>>,
    pub(super) survey: watch::Sender<Arc<Survey>>,
    pub(super) limits: Mutex<Vec<Limit>>,
    pub(super) lags: Mutex<Lags>,
    /// Locked from the check of the limits until a database counts as active.
    pub(super) resuming: tokio::sync::Mutex<()>,
    /// The clients that wait for a database to be resumed.
    pub(super) turns: Turns,
    /// The positions up to which the archiver has read; absent unless this node archives.
    pub(super) archived: Mutex<Option<DatabasePositions>>,
    /// Requests a survey.
    pub(super) wake: Notify,
    /// This member's permit, for the instances that start later.
    pub(super) permit: Mutex<(Epoch, u64)>,
    pub(super) roles_session: tokio::sync::Mutex<Option<Client>>,
    pub(super) runtime: tokio::runtime::Handle,
}

impl Manager {
    pub(super) fn node(&self) -> &ThisNode {
        &self.main.parts.recent.node
    }

    pub(super) fn here(&self) -> NodeId {
        self.cluster.identity.node
    }

    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.cluster.raft.state()
    }

    pub(super) fn entry(&self, id: DatabaseId) -> Arc<Entry> {
        self.entries
            .lock()
            .entry(id)
            .or_insert_with(|| Arc::new(Entry { id, ..Entry::default() }))
            .clone()
    }

    pub(super) fn instances(&self) -> Vec<Arc<Instance>> {
        self.entries.lock().values().filter_map(|entry| entry.instance()).collect()
    }

    pub(super) fn active(&self) -> Vec<monitoring::Handle> {
        self.instances().iter().map(|instance| instance.replication.clone()).collect()
    }

    /// Whether a restore has left transactions of the database to apply.
    pub(super) fn is_recovering(&self, id: DatabaseId) -> bool {
        self.spool_dir(id).join(crate::lifecycle::seed::RESTORED).exists()
    }

    pub(super) fn last_survey(&self) -> Arc<Survey> {
        self.survey.borrow().clone()
    }

    /// Waits at most `limit` for a survey that starts after this call.
    pub(super) async fn fresh_survey(&self, limit: Duration) -> Result<Arc<Survey>> {
        let (now, mut surveys) = (Instant::now(), self.survey.subscribe());
        self.wake.notify_one();
        let survey = timeout(limit, surveys.wait_for(|survey| survey.started >= Some(now))).await;
        Ok(survey.context("the server does not respond")??.clone())
    }

    pub(super) fn database(&self, id: DatabaseId, name: &str) -> ServerDatabase {
        ServerDatabase {
            id,
            config: self.node().postgres.local().in_database(name).named("synapsedb databases"),
        }
    }

    /// The name of a database for messages.
    pub(super) fn name_of(&self, id: DatabaseId) -> String {
        let registered =
            self.state().databases.existing.get(&id).map(|database| database.name.clone());
        registered
            .or_else(|| Some(self.last_survey().get(id)?.name().to_owned()))
            .unwrap_or_else(|| id.to_string())
    }

    pub(super) fn slot(&self, id: DatabaseId) -> String {
        origin_name(id, self.here(), self.cluster.identity.incarnation)
    }

    pub(super) fn spool_dir(&self, id: DatabaseId) -> PathBuf {
        scope::spool_dir(&self.node().config.spool_dir, id)
    }

    /// Opens the local spool of a database that has no instance.
    pub(super) fn own_spool(&self, id: DatabaseId) -> Result<spool::Writer> {
        crate::lifecycle::seed::own_spool(
            &self.cluster.identity,
            &self.spool_dir(id),
            self.node().config.spool,
        )
    }

    /// Returns whether the cluster state has changed.
    pub(super) async fn propose(&self, id: DatabaseId, change: Change) -> Result<bool> {
        Ok(self.cluster.raft.propose(Command::Database(id, change)).await? == Outcome::Applied)
    }

    /// The other members whose agents and servers run.
    pub(super) fn running_peers(&self) -> Vec<NodeId> {
        self.node().other_members().into_keys().filter(|node| self.node().is_up(*node)).collect()
    }

    /// The limit that keeps another database from running in addition to `active` ones.
    pub(super) fn shortage(&self, active: usize, demand: Demand) -> Option<String> {
        self.limits.lock().iter().find_map(|limit| limit.prevents_resuming(active, demand))
    }

    /// Whether a server limit would prevent resuming another database for a client.
    pub(super) fn is_crowded(&self) -> bool {
        self.shortage(self.state().databases.active().count(), Demand::Client).is_some()
    }

    pub(super) fn is_active(&self, id: DatabaseId) -> bool {
        self.state().databases.active().any(|active| active == id)
    }

    /// Whether a database without an instance is waiting for one.
    pub(super) fn is_requested(&self, entry: &Entry) -> bool {
        self.is_active(entry.id) || entry.is_used_within(IDLE_MIN)
    }

    /// The number of active databases that are not ready for clients yet.
    pub(super) fn starting(&self) -> usize {
        let is_starting = |id: &DatabaseId| !self.entry(*id).is_ready.load(Ordering::Relaxed);
        self.state().databases.active().filter(is_starting).count()
    }

    /// Makes all nodes resume a database. A client's request waits for earlier clients, and until few other databases
    /// are starting. Fails with [`Shortage`] if this server has no room for the database.
    pub(super) async fn resume(&self, id: DatabaseId, demand: Demand) -> Result<()> {
        let started = Instant::now();
        let turn = (demand == Demand::Client && !self.is_active(id)).then(|| self.turns.join());
        while !self.is_active(id) {
            let resuming =
                timeout(WAIT_MAX, self.resuming.lock()).await.context("Raft does not respond")?;
            if self.is_active(id) {
                break;
            }
            if let Some(shortage) = self.shortage(self.state().databases.active().count(), demand) {
                bail!(Shortage(shortage));
            }
            let starting = self.starting();
            let is_due = |turn| self.turns.is_first(turn) && starting < STARTING_MAX;
            if turn.as_ref().is_none_or(is_due) || started.elapsed() > TURN_WAIT {
                if self.propose(id, Change::Resume).await? && demand == Demand::Client {
                    tracing::info!(
                        "resuming database \"{}\" for a client; {starting} others are starting",
                        self.name_of(id)
                    );
                }
                break;
            }
            drop(resuming);
            sleep(2 * POLL).await;
        }
        Ok(())
    }

    /// Whether a database has committed since the position of its slot, as far as the WAL has been scanned.
    pub(super) fn has_unread_commits(&self, found: &Observed) -> bool {
        found.confirmed.is_none_or(|confirmed| {
            self.node().scope.server.ledger.lock().has_commit_since(found.oid, confirmed)
        })
    }

    /// Flushes the WAL, waits until it has been scanned, and returns a position after all earlier commits.
    pub(super) async fn scan_wal(&self) -> Result<Lsn> {
        let row = self.node().shared_sql().await?.query_one(postgres::FLUSH_WAL, &[]).await?;
        let (lsn, started): (Lsn, _) = (row.get::<_, &str>(0).parse()?, Instant::now());
        while self.node().scope.server.ledger.lock().scanned < Some(lsn) {
            ensure!(started.elapsed() < WAIT_MAX, "the WAL has not been scanned up to {lsn}");
            sleep(POLL / 10).await;
        }
        Ok(lsn)
    }

    /// The last transaction of each origin that this node has. It needs no server.
    pub(super) fn received(&self, entry: &Entry) -> Result<VersionVector> {
        // Read first: a stopping instance stores its positions before it disappears.
        let mut received =
            entry.instance().map(|instance| instance.replication.spooled()).unwrap_or_default();
        let (mut tails, dir) = (entry.tails.lock(), self.spool_dir(entry.id));
        if tails.is_none() && dir.exists() {
            for (origin, incarnation, path) in spool::list_incarnations(&dir)? {
                let id = spool::SpoolId {
                    cluster: self.cluster.identity.cluster_id,
                    origin,
                    incarnation,
                };
                match spool::open(&path, id, self.node().config.spool) {
                    Ok((writer, _)) => {
                        received.advance(origin, writer.tail().commit_lsn);
                    }
                    // The instance sets the corrupt spool aside and fetches it again.
                    Err(spool::SpoolError::Corrupt { .. }) if origin != self.here() => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let tails = tails.get_or_insert_default();
        tails.merge(&received);
        Ok(tails.clone())
    }

    /// Whether this node has published beyond the end of one of its terms, and no stopped instance has examined that.
    pub(super) fn may_have_orphans(&self, entry: &Entry) -> bool {
        let (state, here) = (self.state(), self.here());
        let terms = state
            .databases
            .existing
            .get(&entry.id)
            .into_iter()
            .flat_map(|database| database.terms.ended());
        let Some(end) = terms.filter(|term| term.node == here).filter_map(|term| term.end).min()
        else {
            return false;
        };
        let checked = entry.state.lock().orphans_checked;
        !self.received(entry).is_ok_and(|received| received.get(here) <= end.max(checked))
    }

    /// The positions that this node has applied in a database, which may be suspended.
    pub(super) fn applied(&self, id: DatabaseId) -> VersionVector {
        let mut applied =
            self.last_survey().get(id).map(|found| found.applied.clone()).unwrap_or_default();
        if let Some(instance) = self.entry(id).instance() {
            applied.merge(&instance.replication.applied().visible());
        }
        applied
    }

    /// Whether this node has not applied a transaction of another member up to `target`.
    pub(super) fn lacks(&self, id: DatabaseId, target: &VersionVector) -> bool {
        reconcile::lacks(&self.applied(id), target, self.node().other_members().into_keys())
    }

    /// Resumes the replication of a database if necessary, and returns its local instance.
    pub(super) async fn open(&self, id: DatabaseId) -> Result<(Arc<Instance>, InUse)> {
        let (entry, started) = (self.entry(id), Instant::now());
        let in_use = entry.begin_use();
        self.wake_unless_running(&entry);
        loop {
            if let Some(instance) = entry.instance().filter(|instance| {
                instance.node().activity.is_prepared() && !instance.stop.is_cancelled()
            }) {
                return Ok((instance, in_use));
            }
            ensure!(!self.state().databases.dropped.contains(&id), "the database has been dropped");
            if started.elapsed() > WAIT_MAX {
                let why = entry.problem().unwrap_or_else(|| "see `synapsedb status`".to_owned());
                bail!("the replication of database \"{}\" is not running: {why}", self.name_of(id));
            }
            sleep(POLL).await;
        }
    }

    /// Waits briefly until the slot of a suspended database has passed the agent's own commits, which would otherwise
    /// count as unread and resume the database.
    pub(super) async fn await_parked(&self, entry: &Entry) {
        let started = Instant::now();
        let is_done = || {
            let (has_instance, state) = (entry.instance().is_some(), entry.state.lock());
            !state.holds.is_empty() || !has_instance && state.is_parked && !state.is_changing
        };
        while !self.is_active(entry.id) && !is_done() && started.elapsed() < IDLE_MIN {
            sleep(POLL).await;
        }
    }

    /// Closes the agent's sessions in a database until the caller removes the hold, or the hold expires.
    pub(super) async fn hold(&self, entry: &Entry, holder: Holder, limit: Duration) -> Result<()> {
        let started = Instant::now();
        entry.state.lock().holds.push(Hold { holder, since: started });
        self.fresh_survey(limit).await?;
        while entry.instance().is_some() || entry.state.lock().is_changing {
            ensure!(
                started.elapsed() < limit && !entry.state.lock().holds.is_empty(),
                "its replication has not stopped"
            );
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Removes a hold from the database that `holder` has held the longest, whatever its name is now.
    pub(super) fn release(&self, holder: &Holder) {
        let entries: Vec<_> = self.entries.lock().values().cloned().collect();
        let held = entries.iter().filter_map(|entry| {
            let since = entry.state.lock().holds.iter().find(|hold| hold.holder == *holder)?.since;
            Some((since, entry))
        });
        if let Some((_, entry)) = held.min_by_key(|(since, _)| *since) {
            entry.state.lock().release(holder);
        }
    }

    /// Whether the replication of a database has stopped here, and cannot start until the database allows connections.
    pub(super) fn is_locked_out(&self, id: DatabaseId) -> bool {
        let instance = self.entry(id).instance().filter(|_| self.is_active(id));
        self.last_survey().get(id).is_some_and(|found| found.refuses_connections)
            && instance.is_none_or(|instance| !instance.node().activity.is_publishing())
    }

    pub(super) fn wake_unless_running(&self, entry: &Entry) {
        if entry.instance().is_none() {
            self.wake.notify_one();
        }
    }

    /// Terminates the agent's sessions in a database, or all sessions, and waits for their end.
    pub(super) async fn terminate(&self, oid: u32, all: bool) -> Result<()> {
        let (client, started) = (self.node().shared_sql().await?, Instant::now());
        while !client
            .query_again(include_str!("sql/terminate.sql"), &[&oid, &all])
            .await?
            .is_empty()
            && started.elapsed() < IDLE_MIN
        {
            sleep(POLL).await;
        }
        Ok(())
    }
}

/// Whether a call has failed because the peer runs a release without the service.
pub(super) fn is_unknown_service(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(CallError::Remote { message, .. })
        if message.contains("does not provide service"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_granted_in_arrival_order() {
        let turns = Turns::default();
        let [first, second, third] = [(); 3].map(|()| turns.join());
        drop(second);
        let fourth = turns.join();
        assert_eq!([&first, &third, &fourth].map(|it| turns.is_first(it)), [true, false, false]);
        drop(first);
        assert_eq!([&third, &fourth].map(|it| turns.is_first(it)), [true, false]);
    }
}
