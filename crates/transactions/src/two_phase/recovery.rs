//! Recovers the global transactions that are prepared in the server and unknown to this agent, and decides when the
//! node may take part in new ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::two_phase::{Gid, Status};
use synapsedb_replica::global::server;
use synapsedb_replica::recent::{RecentWrites, duplicates};
use tokio::sync::watch;
use tokio::time::sleep;

use super::protocol::RETRY_PAUSE;
use super::{TwoPhase, lock_sessions, vote_sessions};

/// How often the server is searched for prepared transactions that have no branch.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// How soon such a transaction is looked for again. If it is gone or has a branch by then, it was never abandoned.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Whether recovery is complete.
#[derive(Default)]
pub(super) struct Recovery(watch::Sender<bool>);

impl Recovery {
    /// Waits until the node's rows and locks reflect every transaction that it may have voted for, also in an earlier
    /// incarnation or in a vote that it has released.
    ///
    /// # Errors
    /// The node cannot take part in transactions at present.
    pub(super) async fn await_ready(&self, recent: &RecentWrites) -> Result<()> {
        if !recent.node.activity.is_prepared() || recent.node.activity.has_lost_slot() {
            bail!("replication is not running");
        }
        self.0.subscribe().wait_for(|is_complete| *is_complete).await?;
        match recent.terms.own_orphans() {
            Some(orphans) => bail!(orphans),
            None => Ok(()),
        }
    }
}

/// Recovers, and then keeps looking for transactions that a failed router has left prepared.
pub(super) async fn run(two_phase: &Arc<TwoPhase>) {
    let recent = &two_phase.recent;
    drop(recent.node.activity.prepared().wait_for(|is_prepared| *is_prepared).await);
    // A vote of the previous agent could still hold locks.
    vote_sessions::terminate(recent, None).await;
    let catch_up = async {
        while !recent.node.raft.has_current_state() || !recent.terms.is_checked() {
            sleep(RETRY_PAUSE).await;
        }
        await_decided(recent).await;
        two_phase.recovery.0.send_replace(true);
    };
    let sweeps = async {
        let (mut suspects, mut writes) = (None, recent.node.writes.watch());
        loop {
            if writes.take_due() || recent.node.raft.decisions().borrow().retained() > 0 {
                let found = sweep(two_phase, suspects.as_ref()).await;
                writes.repeat_if(!found.as_ref().is_ok_and(BTreeSet::is_empty));
                match found {
                    Ok(found) => suspects = Some(found),
                    Err(error) => {
                        tracing::debug!("could not list prepared transactions: {error:#}")
                    }
                }
            }
            two_phase.sessions.close_idle(recent);
            lock_sessions::release_expired(two_phase);
            let is_quiet = suspects.as_ref().is_some_and(BTreeSet::is_empty);
            tick::rest(if is_quiet { SWEEP_INTERVAL } else { RECHECK_INTERVAL }).await;
        }
    };
    tokio::join!(catch_up, sweeps);
}

/// Creates branches for the prepared transactions among `suspects`, or for all in the first sweep. Returns the other
/// prepared transactions that have no branch.
async fn sweep(two_phase: &TwoPhase, suspects: Option<&BTreeSet<Gid>>) -> Result<BTreeSet<Gid>> {
    let recent = &two_phase.recent;
    let client = recent.node.shared_sql().await?;
    let mut found = BTreeSet::new();
    for row in client.query_again(include_str!("sql/prepared.sql"), &[]).await? {
        let Some(gid) = Gid::of_prepared(row.get(0), recent.node.identity.node, row.get(1)) else {
            continue;
        };
        if recent.branches.contains(&gid) {
            continue;
        }
        if suspects.is_none_or(|suspects| suspects.contains(&gid)) {
            tracing::info!(%gid, "recovering a prepared global transaction");
            recent.branches.prepared(&gid);
        } else {
            found.insert(gid);
        }
    }
    duplicates::prune(recent, &client).await?;
    Ok(found)
}

/// Waits until this node has committed the transactions that its decision log has committed so far.
pub async fn await_decided(recent: &RecentWrites) {
    let is_own = |gid: &&Gid| DatabaseId::of_gid(gid) == recent.node.database();
    let decided = recent.node.raft.decisions().borrow().decided().filter(is_own).cloned().collect();
    await_committed(recent, decided).await;
}

/// Waits until each of these transactions is committed on this node, or is not a commit in the decision log.
pub(super) async fn await_committed(recent: &RecentWrites, mut gids: Vec<Gid>) {
    let decisions = recent.node.raft.decisions();
    loop {
        gids.retain(|gid| matches!(decisions.borrow().status(gid), Status::Committed(_)));
        if !gids.is_empty()
            && let Ok(uncommitted) = server::uncommitted(&recent.node, &gids).await
        {
            gids = uncommitted;
        }
        if gids.is_empty() || recent.node.peers.is_withdrawn() {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
