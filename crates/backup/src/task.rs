//! Looks which backup is the newest, and makes one when its time has come.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::tasks::Shutdown;
use time::OffsetDateTime;

use super::points::{self, OWN};
use super::record::{BASE, Record, seconds};
use super::shared::Shared;
use super::store::Store;
use super::{drill, expire, mark, record, take};

/// How often the store is asked for the newest backup.
const EVERY: Duration = Duration::from_secs(60);
/// How soon it is asked again when it did not answer.
const AGAIN: Duration = Duration::from_secs(5);
/// How often is told that it does not.
const TOLD_EVERY: Duration = Duration::from_secs(600);
/// How often the archiving node makes a restore point by itself.
const POINT_EVERY: Duration = Duration::from_secs(300);
/// How long a node may take to answer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// How many times in a row a node may be silent until another one takes over the archive with a backup of its own.
const SILENT_MAX: u32 = 5;

/// Runs until `stop`.
pub(super) async fn run(shared: Arc<Shared>, stop: Shutdown) -> Result<()> {
    let (mut silent, mut told) = (0, None);
    while !stop.is_cancelled() {
        let looked = look(&shared, &mut silent).await;
        let pause = if looked.is_ok() { EVERY } else { AGAIN };
        match looked {
            Ok(()) => told = None,
            Err(error) if told.is_none_or(|told: Instant| told.elapsed() >= TOLD_EVERY) => {
                told = Some(Instant::now());
                tracing::warn!("the backups cannot be looked at: {error:#}");
            }
            Err(_) => {}
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    Ok(())
}

async fn look(shared: &Arc<Shared>, silent: &mut u32) -> Result<()> {
    // Nobody has asked for a backup yet, or a disk is not mounted: neither is a reason to make the directory.
    if shared.config.every_hours == 0 && Store::is_absent(&shared.config) {
        return Ok(());
    }
    let store = shared.store()?;
    let ids = store.folders(BASE).await?;
    let all = record::among(&store, &ids).await?;
    shared.tried(drill::last(&store).await?);
    let now = OffsetDateTime::now_utc();
    let (node, incarnation) = (shared.identity.node, shared.identity.incarnation);
    let is_complete = |id: &String| all.iter().any(|backup| backup.id == *id);
    let is_of_here = |id: &String| id.ends_with(&format!("-{node}"));
    let unfinished: Vec<_> = ids.iter().filter(|id| is_of_here(id) && !is_complete(id)).collect();
    let newest = all.first().cloned();
    let is_own = newest
        .as_ref()
        .is_some_and(|newest| (newest.node, newest.incarnation) == (node, incarnation));
    let is_running = shared.settle(is_own);
    if !is_running {
        // Whatever begins from now on was not listed.
        expire::clear_unfinished(&store, unfinished.into_iter()).await?;
    }
    let is_archived = shared.archived.borrow().is_some();
    if is_own && is_archived && shared.has_gap() && !is_running {
        let (id, _) = take::somewhere(shared, Some(node)).await?;
        tracing::info!(id, "a backup is made, since the archived WAL has a gap");
    }
    if is_own && is_archived {
        let points = points::all(&store).await?;
        if points.first().is_none_or(|last| now - last.at >= POINT_EVERY) {
            let name = seconds(now).replace(['-', ':'], "");
            mark::make(shared, &format!("{OWN}{name}")).await?;
        }
    }
    let reason = match &newest {
        Some(newest) if is_orphan(shared, newest, silent).await => {
            Some("the node that archived its WAL is gone")
        }
        newest => is_time(shared, newest.as_ref()).then_some("it is time for one"),
    };
    shared.learn(newest);
    if let Some(reason) = reason.filter(|_| !is_running && shared.raft.is_leader()) {
        let (id, node) = take::somewhere(shared, None).await?;
        tracing::info!(id, %node, "a backup is made: {reason}");
        *silent = 0;
        if shared.config.every_hours > 0 {
            expire::expire(&store, usize::try_from(shared.config.keep)?).await?;
        }
    }
    Ok(())
}

fn is_time(shared: &Shared, newest: Option<&Record>) -> bool {
    let hours = i64::try_from(shared.config.every_hours).unwrap_or(i64::MAX);
    let is_old =
        |newest: &Record| (OffsetDateTime::now_utc() - newest.point_at).whole_hours() >= hours;
    hours > 0 && newest.is_none_or(is_old)
}

/// Whether nobody archives what is committed since the newest backup: the life of its node has ended, as by a
/// restore, or the node has not answered for a while, which `silent` counts.
async fn is_orphan(shared: &Shared, newest: &Record, silent: &mut u32) -> bool {
    let state = shared.raft.state();
    let Some(member) = state.active(newest.node) else { return !state.members.is_empty() };
    if member.incarnation != newest.incarnation {
        return true;
    }
    let answers = newest.node == shared.identity.node
        || shared.replication.position_of(newest.node, ANSWERED_WITHIN).await.is_ok();
    *silent = if answers { 0 } else { *silent + 1 };
    *silent >= SILENT_MAX
}
