//! Periodically finds the newest backup, and takes a new backup when one is due.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::tasks::Shutdown;
use time::OffsetDateTime;

use super::context::BackupContext;
use super::points::{self, OWN};
use super::record::{BASE, Record, seconds};
use super::store::Store;
use super::{create, create_point, expire, record, restore_test};

/// How often the store is asked for the newest backup.
const EVERY: Duration = Duration::from_secs(60);
/// How soon it is asked again when it did not answer.
const AGAIN: Duration = Duration::from_secs(5);
/// How often is told that it does not.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// How often the archiving node makes a restore point by itself.
const POINT_EVERY: Duration = Duration::from_secs(300);
/// How long a node may take to answer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// How many times in a row a node may be silent until another one takes over the archive with a backup of its own.
const SILENT_MAX: u32 = 5;

/// Runs until `stop`.
pub(super) async fn run(context: Arc<BackupContext>, stop: Shutdown) -> Result<()> {
    let (mut silent, mut warned_at) = (0, None);
    while !stop.is_cancelled() {
        let checked = check(&context, &mut silent).await;
        let pause = if checked.is_ok() { EVERY } else { AGAIN };
        match checked {
            Ok(()) => warned_at = None,
            Err(error)
                if warned_at
                    .is_none_or(|warned_at: Instant| warned_at.elapsed() >= WARNING_INTERVAL) =>
            {
                warned_at = Some(Instant::now());
                tracing::warn!("could not check the backups: {error:#}");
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

async fn check(context: &Arc<BackupContext>, silent: &mut u32) -> Result<()> {
    // Nobody has asked for a backup yet, or a disk is not mounted: neither is a reason to make the directory.
    if context.config.every_hours == 0 && Store::is_absent(&context.config) {
        return Ok(());
    }
    let store = context.store()?;
    let ids = store.folders(BASE).await?;
    let all = record::among(&store, &ids).await?;
    context.set_restore_test(restore_test::last(&store).await?);
    let now = OffsetDateTime::now_utc();
    let (node, incarnation) = (context.identity.node, context.identity.incarnation);
    let is_complete = |id: &String| all.iter().any(|backup| backup.id == *id);
    let is_of_here = |id: &String| id.ends_with(&format!("-{node}"));
    let unfinished: Vec<_> = ids.iter().filter(|id| is_of_here(id) && !is_complete(id)).collect();
    let newest = all.first().cloned();
    let is_own = newest
        .as_ref()
        .is_some_and(|newest| (newest.node, newest.incarnation) == (node, incarnation));
    let is_running = context.update_archiving(is_own);
    if !is_running {
        // Whatever begins from now on was not listed.
        expire::clear_unfinished(&store, unfinished.into_iter()).await?;
    }
    let is_archived = context.archived.borrow().is_some();
    if is_own && is_archived && context.has_gap() && !is_running {
        let (id, _) = create::start_on_any(context, Some(node)).await?;
        tracing::info!(id, "taking a backup because the WAL archive has a gap");
    }
    if is_own && is_archived {
        let points = points::all(&store).await?;
        if points.first().is_none_or(|last| now - last.at >= POINT_EVERY) {
            let name = seconds(now).replace(['-', ':'], "");
            create_point::create(context, &format!("{OWN}{name}")).await?;
        }
    }
    let reason = match &newest {
        Some(newest) if has_lost_archiver(context, newest, silent).await => {
            Some("the archiving node is unavailable")
        }
        newest => is_time(context, newest.as_ref()).then_some("a scheduled backup is due"),
    };
    context.set_newest(newest);
    if let Some(reason) = reason.filter(|_| !is_running && context.raft.is_leader()) {
        let (id, node) = create::start_on_any(context, None).await?;
        tracing::info!(id, %node, "taking a backup: {reason}");
        *silent = 0;
        if context.config.every_hours > 0 {
            expire::expire(&store, usize::try_from(context.config.keep)?).await?;
        }
    }
    Ok(())
}

fn is_time(context: &BackupContext, newest: Option<&Record>) -> bool {
    let hours = i64::try_from(context.config.every_hours).unwrap_or(i64::MAX);
    let is_old =
        |newest: &Record| (OffsetDateTime::now_utc() - newest.point_at).whole_hours() >= hours;
    hours > 0 && newest.is_none_or(is_old)
}

/// Whether nobody archives what is committed since the newest backup: the life of its node has ended, as by a
/// restore, or the node has not answered for a while, which `silent` counts.
async fn has_lost_archiver(context: &BackupContext, newest: &Record, silent: &mut u32) -> bool {
    let state = context.raft.state();
    let Some(member) = state.active(newest.node) else { return !state.members.is_empty() };
    if member.incarnation != newest.incarnation {
        return true;
    }
    let answers = newest.node == context.identity.node
        || context.replication.position_of(newest.node, ANSWERED_WITHIN).await.is_ok();
    *silent = if answers { 0 } else { *silent + 1 };
    *silent >= SILENT_MAX
}
