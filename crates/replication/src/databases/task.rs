//! The reconciliation loop: surveys the server, and runs at most one operation for each database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::capacity::Demand;
use synapsedb_core::database::reconcile::{Phase, Step};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Level};
use synapsedb_pg::client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::entry::{Announcement, Entry};
use super::instances::{IDLE_MIN, Manager, STARTING_MAX, Shortage, WAIT_MAX};
use super::survey::{Observed, Survey, read_limits};
use super::{steps, suspension};
use crate::lifecycle::removal;

const INTERVAL: Duration = Duration::from_millis(500);
/// The interval while the cluster has no additional database.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);
/// How many operations that no client waits for may be in progress.
const BACKGROUND_MAX: usize = 4;
/// The slot of a suspended database is replaced when it retains this much WAL, or has held back vacuum this long.
const SLOT_LAG_BYTES: u64 = 64 << 20;
const SLOT_AGE_MAX: Duration = Duration::from_secs(600);
/// Before a start, replacing the slot is faster than decoding this much WAL of other databases.
const START_LAG_BYTES: u64 = 4 << 20;
/// A suspended database is resumed at this many ended terms, because only a running instance closes and prunes terms.
const ENDED_TERMS_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
enum Operation {
    Step(Step),
    CreateInAdvance(Announcement),
    Start,
    Stop,
    Resume,
    Park,
    VerifyProgress,
    ReplaceSlot,
}

struct Reconciler<'a> {
    manager: &'a Arc<Manager>,
    operations: JoinSet<Arc<Entry>>,
    limits_read: Option<Instant>,
    /// When a database was last resumed without a client's request.
    resumed: Instant,
}

/// Returns when this node has been removed.
pub(super) async fn run(manager: &Arc<Manager>) -> Result<()> {
    let mut reconciler = Reconciler {
        manager,
        operations: JoinSet::new(),
        limits_read: None,
        resumed: Instant::now(),
    };
    let mut states = manager.cluster.raft.watch();
    manager.main.may_publish().wait_for(|is_prepared| *is_prepared).await?;
    while !removal::is_removed(&manager.state(), manager.here()) {
        if let Err(error) = reconciler.pass().await {
            tracing::debug!("could not survey the databases: {error:#}");
        }
        let is_idle = manager.entries.lock().is_empty();
        tokio::select! {
            () = tick::rest(if is_idle { IDLE_INTERVAL } else { INTERVAL }) => {}
            () = manager.wake.notified() => {}
            () = manager.node().scope.server.found_database.notified() => {}
            Ok(()) = states.changed() => {}
            // The next decision about this database uses a survey that starts after the operation.
            Some(entry) = reconciler.operations.join_next() => entry?.state.lock().is_changing = false,
        }
        while let Some(entry) = reconciler.operations.try_join_next() {
            entry?.state.lock().is_changing = false;
        }
    }
    Ok(())
}

impl Reconciler<'_> {
    async fn pass(&mut self) -> Result<()> {
        let (manager, node) = (self.manager, self.manager.node());
        let client = node.shared_sql().await?;
        let survey = Arc::new(Survey::read(node, &client).await?);
        let (state, server) = (manager.state(), &node.scope.server);
        survey.update(&mut server.ledger.lock());
        server.changed.notify_one();
        server.is_unfit.store(
            manager.instances().iter().any(|instance| instance.defect().is_some()),
            Ordering::Relaxed,
        );
        manager.survey.send_replace(survey.clone());
        for found in &survey.databases {
            self.observe(&client, found).await?;
        }
        let mut ids: BTreeSet<_> = survey
            .databases
            .iter()
            .filter_map(|found| found.local.id)
            .chain(state.databases.existing.keys().copied())
            .collect();
        manager.entries.lock().retain(|id, entry| {
            let is_referenced = Arc::strong_count(entry) > 1;
            ids.extend(entry.state.lock().announced.as_ref().map(|_| *id));
            is_referenced || ids.contains(id)
        });
        if ids.is_empty() {
            manager.limits.lock().clear();
        } else if self.limits_read.is_none_or(|read| read.elapsed() > LIMITS_INTERVAL) {
            let limits = read_limits(node).await?;
            (*manager.limits.lock(), self.limits_read) = (limits, Some(Instant::now()));
        }
        for entry in ids.into_iter().map(|id| manager.entry(id)) {
            if !entry.state.lock().is_changing
                && let Some(operation) = self.choose(&entry, &survey, &state)
            {
                entry.state.lock().is_changing = true;
                self.operations.spawn(attempt(manager.clone(), entry, operation, survey.clone()));
            }
        }
        Ok(())
    }

    /// Records new databases and the use of known ones.
    async fn observe(&self, client: &Client, found: &Observed) -> Result<()> {
        let manager = self.manager;
        match (found.local.id, found.local.phase, &found.local.name) {
            (None, Phase::Unknown, Some(name)) if !name.starts_with(steps::TEMPORARY_PREFIX) => {
                let is_older = |node| {
                    manager.cluster.peers.level_of(node).is_some_and(|level| level < Level::TERMS)
                };
                steps::record_new(
                    client,
                    name,
                    !manager.node().other_members().into_keys().any(is_older),
                )
                .await?;
                manager.wake.notify_one();
            }
            (None, Phase::Local, None) => {
                client
                    .execute("delete from synapsedb.database where oid = $1", &[&found.oid])
                    .await?;
            }
            (Some(id), ..) => {
                let entry = manager.entry(id);
                let is_held = {
                    let state = entry.state.lock();
                    !state.holds.is_empty() && !state.is_changing
                };
                if is_held && entry.instance().is_none() {
                    // A session that was still logging in can outlast its instance.
                    manager.terminate(found.oid, false).await?;
                }
                if found.is_written {
                    entry.touch();
                }
                if let Some(version) =
                    found.new_version.as_ref().filter(|_| entry.is_ready.load(Ordering::Relaxed))
                {
                    entry.touch();
                    if let Some(instance) = entry.instance() {
                        instance.is_altered.store(true, Ordering::SeqCst);
                        let flag = &instance.is_altered_while_closed;
                        let is_altered = found.has_new_properties || flag.load(Ordering::SeqCst);
                        flag.store(found.refuses_connections && is_altered, Ordering::SeqCst);
                    }
                    manager.node().writes.report_to_others(|name| name == found.name());
                    client
                        .execute(
                            "update synapsedb.database set shared_version = $2 where oid = $1",
                            &[&found.oid, version],
                        )
                        .await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn choose(
        &mut self,
        entry: &Entry,
        survey: &Survey,
        state: &ClusterState,
    ) -> Option<Operation> {
        let (manager, instance) = (self.manager, entry.instance());
        let announced = entry.state.lock().announced.take();
        if let Some(step) = survey.next_step(entry.id, state) {
            let may_start = manager.cluster.raft.has_current_state()
                && (self.operations.len() < 2 * BACKGROUND_MAX
                    || !matches!(step, Step::Create | Step::Adopt));
            return may_start.then(|| match announced {
                Some(announced) if step == Step::Create => Operation::CreateInAdvance(announced),
                _ => Operation::Step(step),
            });
        }
        let Some(found) = survey.get(entry.id) else {
            let has_room = self.operations.len() < 2 * BACKGROUND_MAX;
            return announced.filter(|_| has_room).map(Operation::CreateInAdvance);
        };
        let database = state.databases.existing.get(&entry.id)?;
        let is_awaited = manager.node().scope.server.ledger.lock().is_pending(found.oid);
        let is_held = {
            // A waiting commit delays those of all databases, and makes the command fail anyway.
            let (holds, limit) =
                (&mut entry.state.lock().holds, if is_awaited { INTERVAL * 2 } else { WAIT_MAX });
            if holds.extract_if(.., |hold| hold.since.elapsed() >= limit).count() > 0 {
                tracing::info!("stopped waiting for a command on database \"{}\"", found.name());
            }
            !holds.is_empty()
        };
        match (&instance, &database.suspended) {
            (Some(instance), _) if is_held || instance.stop.is_cancelled() => Some(Operation::Stop),
            (None, _) if is_held => None,
            (None, _) if found.has_next_slot => Some(Operation::ReplaceSlot),
            (Some(instance), None) => {
                if instance.node().activity.is_publishing() {
                    entry.state.lock().failure = None;
                }
                None
            }
            (None, None) => Some(self.prepare_start(entry, found, survey.wal)),
            (_, Some(_)) if entry.is_used_within(IDLE_MIN) => Some(Operation::Resume),
            (Some(_), Some(_)) => Some(Operation::Stop),
            (None, Some(positions)) => {
                let here = manager.here();
                let has_work = manager.lacks(entry.id, positions)
                    || found.new_version.is_some()
                    || manager.may_have_orphans(entry)
                    || manager.is_recovering(entry.id)
                    || database.terms.ended().count() >= ENDED_TERMS_MAX
                    || !manager
                        .received(entry)
                        .is_ok_and(|received| received.get(here) <= positions.get(here));
                self.maintain(entry, found, survey.wal, has_work)
            }
        }
    }

    /// Tries once to skip the WAL that other databases have written during the suspension.
    fn prepare_start(&self, entry: &Entry, found: &Observed, wal: Lsn) -> Operation {
        let is_replaceable = entry.state.lock().slot_moved.take().is_some();
        let is_worthwhile = !found.is_written
            && !found.refuses_connections
            && !self.manager.has_unread_commits(found)
            && found.confirmed.is_some_and(|slot| wal.bytes_since(slot) > START_LAG_BYTES);
        if is_replaceable && is_worthwhile { Operation::ReplaceSlot } else { Operation::Start }
    }

    /// The background operation for a suspended database.
    fn maintain(
        &mut self,
        entry: &Entry,
        found: &Observed,
        wal: Lsn,
        has_work: bool,
    ) -> Option<Operation> {
        let (is_dirty, is_crowded) =
            (self.manager.has_unread_commits(found), self.manager.is_crowded());
        let (is_scanned, has_write, is_awaited) = {
            let ledger = self.manager.node().scope.server.ledger.lock();
            (
                ledger.scanned.is_some_and(|lsn| wal.bytes_since(lsn) < SLOT_LAG_BYTES / 64),
                found.confirmed.is_none_or(|slot| ledger.has_write_since(found.oid, slot)),
                ledger.is_pending(found.oid),
            )
        };
        // Unpublished commits of this node cannot wait: they may be delaying the commits of all databases.
        let must_wait = has_work && !is_dirty && self.manager.starting() >= STARTING_MAX;
        let mut state = entry.state.lock();
        if !has_work && !state.is_parked && found.confirmed.is_some() {
            state.is_parked =
                is_scanned && (!is_dirty || self.operations.len() < 2 * BACKGROUND_MAX);
            state.found_unchanged = Some(Instant::now());
            return (state.is_parked && is_dirty).then_some(Operation::Park);
        }
        // VACUUM and ANALYZE need no instance. Other catalog changes do, because the instance polls for changes that
        // fire no trigger.
        if is_dirty
            && !has_work
            && !has_write
            && let Some(checked) = state.found_unchanged
        {
            let is_due = checked.elapsed() > IDLE_MIN && self.operations.len() < BACKGROUND_MAX;
            return (is_due && !is_awaited && !found.refuses_connections)
                .then_some(Operation::Park);
        }
        if has_work || is_dirty {
            let is_due = !must_wait
                && self.resumed.elapsed() >= if is_crowded { IDLE_MIN } else { INTERVAL / 10 };
            return is_due.then(|| {
                self.resumed = Instant::now();
                Operation::Resume
            });
        }
        if std::mem::take(&mut state.lacks_room) {
            state.failure = None;
        }
        // The slot retains the commit timestamps that progress verification needs.
        if !state.is_progress_verified
            && synapsedb_apply::aborts_advance_progress(self.manager.node())
        {
            return (self.operations.len() < BACKGROUND_MAX).then_some(Operation::VerifyProgress);
        }
        let age = state.slot_moved.get_or_insert_with(Instant::now).elapsed();
        let is_due = age > SLOT_AGE_MAX
            || age > WAIT_MAX
                && (found.delays_freezing || wal.bytes_since(found.confirmed?) > SLOT_LAG_BYTES);
        (is_due && self.operations.len() < BACKGROUND_MAX).then(|| {
            state.slot_moved = None;
            Operation::ReplaceSlot
        })
    }
}

/// Runs an operation, and pauses after a failure.
async fn attempt(
    manager: Arc<Manager>,
    entry: Arc<Entry>,
    operation: Operation,
    survey: Arc<Survey>,
) -> Arc<Entry> {
    tracing::debug!(database = manager.name_of(entry.id), "{operation:?}");
    let is_start = operation == Operation::Start;
    let is_step = matches!(operation, Operation::Step(_));
    let is_optional = match operation {
        Operation::Park | Operation::VerifyProgress => true,
        Operation::ReplaceSlot => survey.get(entry.id).is_some_and(|found| !found.has_next_slot),
        Operation::Step(_)
        | Operation::CreateInAdvance(_)
        | Operation::Start
        | Operation::Stop
        | Operation::Resume => false,
    };
    let Err(error) = perform(&manager, &entry, operation, &survey).await else {
        entry.state.lock().failure.take_if(|_| !is_start);
        return entry;
    };
    let lacks_room = error.is::<Shortage>();
    entry.state.lock().lacks_room = lacks_room;
    if lacks_room
        && entry.problem().is_some()
        && let Some(found) = survey.get(entry.id)
    {
        drop(terminate_waiting(&manager, found).await);
    }
    let pause_max = if lacks_room { 2 * INTERVAL } else { WAIT_MAX / 2 };
    let (error, earlier) = (format!("{error:#}"), entry.state.lock().failure.clone());
    if earlier.as_ref().is_none_or(|(_, earlier)| *earlier != error) {
        tracing::warn!(
            "could not replicate database \"{}\", retrying: {error}",
            manager.name_of(entry.id)
        );
    }
    let count = earlier.map_or(0, |(count, _)| count).saturating_add(1);
    entry.state.lock().failure = Some((count, error));
    let retry_at = Instant::now() + (INTERVAL / 2).saturating_mul(count).min(pause_max);
    while Instant::now() < retry_at && !(is_optional && manager.is_requested(&entry)) {
        sleep(INTERVAL / 2).await;
        // A holder waits for the end of this pause. A step would be retried despite the hold.
        if !is_step && !entry.state.lock().holds.is_empty() {
            break;
        }
    }
    entry
}

/// Terminates the sessions whose commits wait in a database without replication, because they delay the commits of all
/// other databases.
async fn terminate_waiting(manager: &Manager, found: &Observed) -> Result<()> {
    let client = manager.node().shared_sql().await?;
    client.query(include_str!("sql/terminate_waiting.sql"), &[&found.oid]).await?;
    Ok(())
}

async fn perform(
    manager: &Arc<Manager>,
    entry: &Entry,
    operation: Operation,
    survey: &Survey,
) -> Result<()> {
    let found = || survey.get(entry.id).context("the database does not exist");
    // Read the received positions now: the spools cannot be opened while an operation or an instance has locked them.
    if operation != Operation::Step(Step::Drop) {
        manager.received(entry)?;
    }
    match operation {
        Operation::Step(step) => {
            suspension::stop(manager, entry).await?;
            steps::run(manager, entry.id, step, survey).await
        }
        Operation::CreateInAdvance(announced) => {
            steps::create_in_advance(manager, entry.id, &announced).await
        }
        Operation::Start => match manager.shortage(manager.instances().len(), Demand::Agent) {
            Some(shortage) => Err(Shortage(shortage).into()),
            None => suspension::start(manager, entry, found()?).await,
        },
        Operation::Stop => {
            if let Err(error) = suspension::apply_globals(manager, entry).await {
                tracing::warn!(
                    "could not apply the settings of database \"{}\" before suspending it: {error:#}; they are \
                     applied when it resumes",
                    manager.name_of(entry.id)
                );
            }
            suspension::stop(manager, entry).await
        }
        Operation::Resume => manager.resume(entry.id, Demand::Agent).await,
        Operation::Park => suspension::park(manager, entry, found()?).await,
        Operation::VerifyProgress => suspension::verify_progress(manager, entry).await,
        Operation::ReplaceSlot => suspension::replace_slot(manager, entry, found()?).await,
    }
}
