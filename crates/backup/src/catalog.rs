//! Periodically lists the backup store, checks that the newest backup is usable, and creates restore points.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::MemberStatus;
use time::OffsetDateTime;

use super::context::BackupContext;
use super::encryption::{KeyError, Keys};
use super::points::{self, OWN};
use super::record::{self, BASE, Record, seconds};
use super::store::Store;
use super::wal::{self, ContiguousWal};
use super::{create_point, expire, incremental, restore_test};

const INTERVAL: Duration = Duration::from_secs(60);
const ARCHIVER_INTERVAL: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const POINT_INTERVAL: Duration = Duration::from_secs(300);

pub(super) async fn run(context: Arc<BackupContext>) -> Result<()> {
    let (mut checked_with, mut wanted) = (None, context.wanted.subscribe());
    loop {
        let expected = context.status.lock().unlisted();
        let listed = list(&context, &mut checked_with).await;
        let error = listed.err().map(|error| format!("could not check the backups: {error:#}"));
        let previous = std::mem::replace(&mut context.status.lock().store_error, error.clone());
        if let Some(error) = error {
            if previous.is_none() {
                tracing::warn!("{error}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        check_sharing(&context, expected);
        if let Err(error) = create_due_point(&context).await {
            tracing::warn!("could not create an automatic restore point: {error:#}");
        }
        let archiver_due = async {
            tokio::time::sleep(ARCHIVER_INTERVAL).await;
            wanted.wait_for(|wanted| *wanted == Some(true)).await.is_ok()
        };
        tokio::select! {
            _ = tokio::time::timeout(INTERVAL, archiver_due) => {}
            () = context.list_requested.notified() => {}
        }
    }
}

/// Lists the backup store. `checked_with` holds the keys with which the newest backup was last checked.
async fn list(context: &BackupContext, checked_with: &mut Option<Arc<Keys>>) -> Result<()> {
    // No backup has been requested yet, or a disk is not mounted. Neither is a reason to create the directory.
    if context.config.every_hours == 0 && Store::is_absent(&context.config) {
        return Ok(());
    }
    let keys = context.reload_keys().await?;
    let store = context.store()?;
    let known_at = context.status.lock().stored.as_ref().map(|known| known.point_at);
    // A backup that this agent took was checked when it completed.
    let is_checked =
        checked_with.as_ref().map_or(context.metrics.made.get() > 0, |checked| *checked == keys);
    let mut ids = store.folders(BASE).await?;
    let all = record::among(&store, &ids).await?;
    set_newest(context, known_at, all.first());
    context.listed.notify_one();
    context.set_restore_test(restore_test::last(&store).await?);
    if context.status.lock().running.is_none() {
        // A backup that starts from now on is not in the list.
        ids.retain(|id| must_clear(context, id) && all.iter().all(|backup| backup.id != *id));
        expire::clear_unfinished(&store, ids.iter()).await?;
    }
    if let Some(own) =
        all.first().filter(|newest| !is_checked && newest.copy.source() == context.source())
    {
        check_continuity(context, &store, own).await?;
    }
    *checked_with = Some(keys);
    Ok(())
}

/// Records whether the listing has found the backup that another node had reported. Equal paths on two hosts do not
/// prove that the store is shared.
fn check_sharing(context: &BackupContext, expected: Option<OffsetDateTime>) {
    let expected = expected.filter(|_| !context.sees_all_stores());
    let mut status = context.status.lock();
    status.missing = expected.filter(|point_at| !status.has_listed(*point_at));
}

/// Records the result of a listing. `known_at` is the time of the newest backup known when the listing started.
fn set_newest(context: &BackupContext, known_at: Option<OffsetDateTime>, newest: Option<&Record>) {
    let mut status = context.status.lock();
    status.is_listed = true;
    let has_vanished = newest.map(|newest| newest.point_at) < known_at;
    match &status.stored {
        // This node completed a backup during the listing.
        Some(known) if Some(known.point_at) != known_at => {}
        Some(known) if has_vanished && known.source == context.source() => {
            status.gap = Some(format!(
                "backup {} is no longer in the backup store, so the archived WAL cannot be restored until the next \
                 backup",
                known.body.id
            ));
        }
        _ => status.stored = newest.map(Into::into),
    }
}

/// Detects a gap that occurred before this agent started, and the loss of the backup's key.
async fn check_continuity(context: &BackupContext, store: &Store, backup: &Record) -> Result<()> {
    let Record { id, copy, .. } = backup;
    let pieces = wal::pieces(store, copy.node, copy.incarnation).await?;
    if !ContiguousWal::select(&pieces, copy).is_ok_and(|wal| wal.resumes_at.is_none()) {
        context
            .set_gap(format!("the WAL archive of backup {id} has a gap; a new backup is required"));
    }
    match incremental::check_keys(store, backup).await {
        Err(error) if KeyError::caused(&error) => {
            context.set_gap(format!(
                "the encryption key has changed since backup {id}; a new backup is required"
            ));
        }
        checked => checked?,
    }
    Ok(())
}

/// Whether this node must remove an unfinished backup: its own, or one of a node that has been removed.
fn must_clear(context: &BackupContext, id: &str) -> bool {
    let Some(node) = id.rsplit_once('-').and_then(|(_, node)| node.parse::<NodeId>().ok()) else {
        return false;
    };
    let status = context.raft.state().members.get(&node).map(|member| member.status);
    node == context.identity.node
        || (status == Some(MemberStatus::Removed) && context.raft.is_leader())
}

async fn create_due_point(context: &BackupContext) -> Result<()> {
    let is_source =
        context.status.lock().newest().is_some_and(|newest| newest.source == context.source());
    if !is_source || context.archived.borrow().is_none() {
        return Ok(());
    }
    let now = OffsetDateTime::now_utc();
    let points = points::all(&context.store()?).await?;
    if points.first().is_none_or(|last| now - last.at >= POINT_INTERVAL) {
        create_point::create(context, &format!("{OWN}{}", seconds(now).replace(['-', ':'], "")))
            .await?;
    }
    Ok(())
}
