//! Follows the decision log: commits the transactions that this node publishes, and rolls back the aborted ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::state::Level;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::Gid;
use synapsedb_replica::global::branches::Finish;
use synapsedb_replica::global::server;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::origin::GLOBAL_ORIGINS;
use synapsedb_replica::this_node::{clock, timing};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::TwoPhase;
use super::commit_session::{CommitSession, NOT_PREPARED};

/// How often timeouts are checked while there are branches.
const TIMEOUT_POLL: Duration = Duration::from_millis(100);

/// The sessions that finish transactions. Concurrent commits share their WAL flushes.
#[derive(Default)]
pub(super) struct Finisher {
    /// One for each of the [`GLOBAL_ORIGINS`], opened when the preceding sessions are busy.
    sessions: [Mutex<Option<CommitSession>>; GLOBAL_ORIGINS.len()],
    /// The number of sessions that the server has room for; 0 before the first session is opened.
    usable: AtomicUsize,
    /// Transactions after this ID started writing only after all the origins had been created.
    horizon: AtomicU32,
    turn: AtomicUsize,
}

/// Drives the branches.
pub(super) async fn run(two_phase: &Arc<TwoPhase>) {
    let branches = &two_phase.recent.branches;
    let mut decisions = two_phase.recent.node.raft.decisions();
    loop {
        for (gid, finish) in branches.poll() {
            let (owner, xid) = (two_phase.clone(), two_phase.attempts.xid(&gid));
            two_phase.spawn(async move {
                owner.finisher.finish(&owner.recent, &gid, xid, finish).await
            });
        }
        tokio::select! {
            () = branches.changed.notified() => {}
            Ok(()) = decisions.changed() => {}
            () = sleep(TIMEOUT_POLL), if !branches.is_empty() => {}
        }
    }
}

impl Finisher {
    /// Repeats the statement until its result is known. `xid` is the ID that the coordinator has found.
    async fn finish(&self, recent: &RecentWrites, gid: &Gid, xid: Option<u32>, finish: Finish) {
        // Later writes on this node must have later timestamps.
        while let Finish::Publish(time) = finish
            && let Ok(us) = u64::try_from(time.us_since(clock::now()))
            && us > 0
        {
            sleep(Duration::from_micros(us).min(TIMEOUT_POLL)).await;
        }
        let mut backoff = timing::backoff(&recent.node.config);
        let mut unverified = xid;
        loop {
            // A repeated attempt must find out whether the transaction is still prepared.
            match self.attempt(recent, gid, unverified.take(), finish).await {
                Ok(is_committed) => {
                    if let Some(xid) = xid.filter(|_| !is_committed) {
                        recent.branches.decoded(xid);
                    }
                    return recent.branches.finished(gid, is_committed);
                }
                Err(error) => {
                    tracing::info!(%gid, "could not finish a global transaction, retrying: {error:#}")
                }
            }
            timing::wait(&mut backoff).await;
        }
    }

    /// Returns whether the transaction has committed here.
    async fn attempt(
        &self,
        recent: &RecentWrites,
        gid: &Gid,
        xid: Option<u32>,
        finish: Finish,
    ) -> Result<bool> {
        let (number, mut slot) = self.lock_session(recent, xid).await;
        // After an error, the session is closed.
        let mut session = match slot.take() {
            Some(session) => session,
            None => self.connect(recent, number).await.inspect_err(|_| {
                self.usable.fetch_min(number, Ordering::Relaxed);
            })?,
        };
        let is_committed = match finish {
            Finish::Publish(time) => publish(recent, &mut session, gid, xid, time).await?,
            Finish::RollBack => session.roll_back(gid).await.map(|()| false)?,
        };
        *slot = Some(session);
        Ok(is_committed)
    }

    async fn lock_session(
        &self,
        recent: &RecentWrites,
        xid: Option<u32>,
    ) -> (usize, MutexGuard<'_, Option<CommitSession>>) {
        let usable = xid.map_or(1, |xid| self.usable_for(recent, xid));
        if let Some(free) =
            (0..usable).find_map(|number| Some((number, self.sessions[number].try_lock().ok()?)))
        {
            return free;
        }
        let number = self.turn.fetch_add(1, Ordering::Relaxed) % usable;
        (number, self.sessions[number].lock().await)
    }

    /// How many of the sessions may commit a transaction.
    fn usable_for(&self, recent: &RecentWrites, xid: u32) -> usize {
        let usable = self.usable.load(Ordering::Acquire);
        let distance = xid.wrapping_sub(self.horizon.load(Ordering::Relaxed)).cast_signed();
        // The stream would not name an origin that is newer than the transaction. An older agent would neither
        // publish the commits of the additional origins nor attribute their rows in a copy of the server.
        if usable == 0 || distance <= 0 || recent.node.raft.state().level < Level::GAPS {
            return 1;
        }
        // Transaction IDs wrap around.
        if distance > i32::MAX / 2 {
            self.horizon.store(xid, Ordering::Relaxed);
        }
        usable
    }

    async fn connect(&self, recent: &RecentWrites, number: usize) -> Result<CommitSession> {
        let node = &recent.node;
        let mut session =
            CommitSession::connect(&node.postgres.local().named("synapsedb commit")).await?;
        session.take_origin(&node.database().qualify(GLOBAL_ORIGINS[number])).await?;
        if number == 0 && node.activity.is_prepared() {
            let client = node.shared_sql().await?;
            let xid =
                client.query_one("select pg_catalog.pg_current_xact_id()::xid::text", &[]).await?;
            self.horizon.store(xid.get::<_, &str>(0).parse()?, Ordering::Relaxed);
            self.usable
                .store(server::commit_sessions(&client, node.database()).await?, Ordering::Release);
        }
        Ok(session)
    }
}

async fn publish(
    recent: &RecentWrites,
    session: &mut CommitSession,
    gid: &Gid,
    known_xid: Option<u32>,
    time: Timestamp,
) -> Result<bool> {
    let xid = match known_xid {
        Some(xid) => Some(xid),
        None => server::prepared_xid(&recent.node, gid).await?,
    };
    let Some(xid) = xid else {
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
    recent.branches.will_publish(xid, gid, time);
    session.commit(gid, xid, time).await.inspect_err(|error| {
        // Another session has finished the transaction, so the publisher may never remove the record.
        if known_xid.is_some() && error.sqlstate() == Some(NOT_PREPARED) {
            recent.branches.decoded(xid);
        }
    })?;
    Ok(true)
}
