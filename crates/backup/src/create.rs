//! Takes a backup, preferably on a node that is not the primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::Config as PgConfig;
use synapsedb_pg::base_backup::{BackupChunk, BaseBackup, Options};
use time::OffsetDateTime;
use tokio::time::timeout;

use super::context::{ARCHIVED_WITHIN, BackupContext};
use super::expire::Retention;
use super::parts::{self, WriterInput};
use super::points::Point;
use super::record::{self, BASE, Content, NodeCopy, Part, Record};
use super::status::RunningBackup;
use super::store::Store;
use super::{
    archive, configuration, create_point, expire, incremental, peer_calls, points, shard_rows, wal,
};

/// Starts a backup on the called node.
const TAKE: &str = "backup.take";
/// Creates a restore point on the called node.
const POINT: &str = "backup.point";
/// The timeout for creating a restore point.
const POINT_WITHIN: Duration = Duration::from_secs(60);
/// The timeout for a node to report whether it has started a backup.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

/// The body of [`TAKE`] for [`Trigger::Automatic`].
const AUTOMATIC: &[u8] = b"automatic";

/// The event that started a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    Request,
    /// The scheduler. If a schedule is configured, old backups are expired afterwards.
    Automatic,
}

/// Serves the backup requests of the other nodes.
pub(super) fn serve(context: &Arc<BackupContext>) {
    let serving = Arc::downgrade(context);
    context.peers.serve(TAKE, move |_, request| {
        let trigger = if request == AUTOMATIC { Trigger::Automatic } else { Trigger::Request };
        let context = serving.upgrade();
        Box::pin(async move {
            let context = context.ok_or("the agent is stopping")?;
            let id = begin(&context, trigger).map_err(|error| format!("{error:#}"))?;
            Ok(Bytes::from(id))
        })
    });
    let serving = Arc::downgrade(context);
    context.peers.serve(POINT, move |_, name| {
        let context = serving.upgrade();
        Box::pin(async move {
            let context = context.ok_or("the agent is stopping")?;
            let made = create_point::create(&context, &String::from_utf8_lossy(&name)).await;
            let made = made.map_err(|error| format!("{error:#}"))?;
            serde_json::to_vec(&made).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

/// Creates a restore point on the node that archives its WAL.
pub(super) async fn point(context: &Arc<BackupContext>, name: &str) -> Result<Point> {
    points::check(name)?;
    let stored = record::all(&context.store()?)
        .await?
        .first()
        .map(|newest| (newest.point_at, newest.copy.node));
    let reported = context.status.lock().newest().map(|newest| (newest.point_at, newest.source.0));
    let node = stored.max(reported).map(|(_, node)| node).context(
        "cannot create a restore point: WAL archiving starts with the first backup. Run `synapsedb backup now`",
    )?;
    if node == context.identity.node {
        return create_point::create(context, name).await;
    }
    let name = Bytes::from(name.to_owned());
    let asked = context.peers.call_within(node, POINT, name, POINT_WITHIN).await;
    Ok(serde_json::from_slice(&asked.map_err(|error| anyhow!("node {node}: {error}"))?)?)
}

/// Starts a backup on `node`, or on the first node that can take one, preferably not the primary. Returns the backup's
/// ID and the node.
pub(super) async fn start_on_any(
    context: &Arc<BackupContext>,
    node: Option<NodeId>,
    trigger: Trigger,
) -> Result<(String, NodeId)> {
    let nodes = node.map_or_else(|| candidates(context), |node| vec![node]);
    // The caller expects to find the backup in its own store.
    let needs_shared_store = node.is_none() && trigger == Trigger::Request;
    let request = Bytes::from_static(if trigger == Trigger::Automatic { AUTOMATIC } else { b"" });
    let mut refusal = anyhow!("the cluster has no active node");
    for node in nodes {
        if needs_shared_store && !peer_calls::shares_store(context, node).await {
            continue;
        }
        let begun = match node == context.identity.node {
            true => begin(context, trigger),
            false => {
                let asked = context.peers.call_within(node, TAKE, request.clone(), ANSWERED_WITHIN);
                let read = |id: Bytes| String::from_utf8_lossy(&id).into_owned();
                asked.await.map(read).map_err(|error| anyhow!("node {node}: {error}"))
            }
        };
        match begun {
            Ok(id) => return Ok((id, node)),
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// The active nodes in order of preference: available, sound, not the primary, and already archiving.
pub(super) fn candidates(context: &BackupContext) -> Vec<NodeId> {
    let state = context.raft.state();
    let archiver = context.status.lock().newest().map(|newest| newest.source.0);
    let mut nodes: Vec<NodeId> = state.active_nodes().collect();
    nodes.sort_by_cached_key(|node| {
        (
            !context.is_available(*node),
            state.soundness(*node),
            state.primary == Some(*node),
            archiver != Some(*node),
        )
    });
    nodes
}

/// Starts a backup of this node in the background.
fn begin(context: &Arc<BackupContext>, trigger: Trigger) -> Result<String> {
    if let Some(reason) = context.postgres.health().borrow().not_ready() {
        bail!("{reason}");
    }
    context.replication.check_recovered()?;
    // A node that cannot archive would count as a lost archiver, so each of its backups would trigger another backup.
    if trigger == Trigger::Automatic && !context.can_archive(context.source()) {
        bail!("node {} is not ready", context.identity.node);
    }
    context.store()?;
    if let Some(running) =
        context.status.lock().running.as_ref().filter(|running| running.is_joinable)
    {
        return Ok(running.body.id.clone());
    }
    let running = context.begin(OffsetDateTime::now_utc(), trigger == Trigger::Automatic)?;
    let (id, context) = (running.body.id.clone(), context.clone());
    tokio::spawn(async move {
        tracing::info!(id = running.body.id, "taking a backup of this node");
        let made = tokio::select! {
            made = take(&context, &running) => made,
            () = running.cancel.cancelled() => Err(anyhow!("the backup was cancelled")),
        };
        match &made {
            Ok(record) => {
                tracing::info!(id = record.id, bytes = record.bytes, "the backup is complete");
            }
            Err(error) => {
                tracing::warn!(id = running.body.id, "could not take the backup: {error:#}");
                if let Ok(store) = context.store()
                    && let Err(error) =
                        expire::clear_unfinished(&store, std::iter::once(&running.body.id)).await
                {
                    tracing::warn!(
                        id = running.body.id,
                        "could not remove the incomplete backup: {error:#}"
                    );
                }
            }
        }
        context.end(&made);
        if made.is_ok() && trigger == Trigger::Automatic && context.config.every_hours > 0 {
            let expired =
                async { expire::expire(&context.store()?, Retention::of(&context.config)).await };
            if let Err(error) = expired.await {
                tracing::warn!("could not expire old backups: {error:#}");
            }
        }
    });
    Ok(id)
}

async fn take(context: &Arc<BackupContext>, running: &RunningBackup) -> Result<Record> {
    let id = &running.body.id;
    let settings = context.settings.preflight().await?;
    context.reload_keys().await?;
    let store = context.store()?;
    if record::find(&store, id).await?.is_some() {
        bail!("backup {id} already exists; try again in a second");
    }
    // The first write also detects an unwritable store before anything waits for it.
    configuration::write(&store, id, &settings).await?;
    let local = context.postgres.local().named("synapsedb backup");
    // Start archiving before the copy: a restore needs all WAL from the start of the copy.
    context.set_phase("waiting for the archive of the WAL");
    context.set_wanted(true);
    let mut archived = context.archived.subscribe();
    let begins = async { archived.wait_for(Option::is_some).await.map(drop) };
    timeout(ARCHIVED_WITHIN, begins)
        .await
        .context("WAL archiving did not start; see the agent's log")?
        .context("the agent is stopping")?;

    context.set_phase("copying the server");
    let rate = Some(context.config.rate_mb << 20).filter(|rate| *rate > 0);
    let options = Options { label: record::label(id), rate, since: None };
    let (mut copy, before) = begin_copy(context, &store, &local, options).await?;
    let (start_lsn, timeline) = (copy.start_lsn(), copy.timeline());
    let parts = copy_into(context, &mut copy, store.below(BASE).below(id)).await?;

    if let Some(running) = &mut context.status.lock().running {
        running.is_joinable = false;
    }
    context.set_phase("making the restore point");
    let (point_at, point_lsn) = create_point::write_label(context, &record::label(id)).await?;
    context.set_phase("archiving the WAL");
    context.archive_through(point_lsn).await?;

    let segment_bytes = archive::segment(&local).await?;
    let state = context.raft.state();
    let mut incarnations: BTreeMap<_, _> =
        state.members.iter().map(|(node, member)| (*node, member.incarnation)).collect();
    let (node, incarnation) = (context.identity.node, context.identity.incarnation);
    incarnations.insert(node, incarnation);
    let record = Record {
        format: record::format(before.as_ref(), &parts),
        id: id.clone(),
        cluster_id: context.identity.cluster_id,
        incarnations,
        postgres_version: context.postgres.health().borrow().version,
        begun_at: running.begun_at,
        point_at,
        whole_bytes: before.is_some().then_some(copy.bytes()),
        based_on: before.map(|before| before.id),
        bytes: parts.iter().map(|part| part.bytes).sum(),
        stored_bytes: parts.iter().map(|part| part.stored_bytes).sum(),
        has_configuration: true,
        copy: NodeCopy { node, incarnation, timeline, start_lsn, point_lsn, segment_bytes, parts },
        other_copies: Vec::new(),
    };
    // WAL may have been discarded during the copy.
    wal::of_copy(&store, &record.copy).await?;
    ensure!(
        context.reload_keys().await?.can_read(store.key()),
        "the encryption key was changed during the backup"
    );
    record::write(&store, &record).await?;
    Ok(record)
}

/// Starts an incremental backup and returns the backup that it is based on, or starts a full backup.
async fn begin_copy(
    context: &BackupContext,
    store: &Store,
    local: &PgConfig,
    options: Options,
) -> Result<(BaseBackup, Option<Record>)> {
    let before = incremental::base(context, store, local).await.unwrap_or_else(|error| {
        tracing::warn!(
            "taking a full backup because the previous backup cannot be used: {error:#}"
        );
        None
    });
    if let Some((before, manifest)) = before {
        let since = Options { since: Some(manifest), ..options.clone() };
        match BaseBackup::start(local, &since).await {
            Ok(copy) => return Ok((copy, Some(before))),
            // The server's WAL summaries do not reach back far enough.
            Err(error) => {
                tracing::info!(
                    "could not start an incremental backup, taking a full backup: {error}"
                );
            }
        }
    }
    Ok((BaseBackup::start(local, &options).await?, None))
}

/// Copies the server into the directory of the backup.
async fn copy_into(
    context: &BackupContext,
    copy: &mut BaseBackup,
    folder: Store,
) -> Result<Vec<Part>> {
    let (feed, writing) = parts::write(folder);
    let (mut bytes, of_bytes) = (0, copy.bytes());
    loop {
        let input = match copy.next().await? {
            BackupChunk::Archive { name } => {
                let tablespace = name.strip_suffix(".tar").and_then(|number| number.parse().ok());
                WriterInput::Begin(tablespace.map_or(Content::Data, Content::Tablespace))
            }
            BackupChunk::Manifest => WriterInput::Begin(Content::Manifest),
            BackupChunk::Data(data) => {
                bytes += data.len() as u64;
                context.set_progress(bytes, of_bytes);
                WriterInput::Bytes(data)
            }
            BackupChunk::End(_) => {
                context.set_phase("copying the shards of other nodes");
                shard_rows::write(&context.shards, &feed).await?;
                WriterInput::End
            }
        };
        let is_last = matches!(input, WriterInput::End);
        // A writer that has failed returns its error below.
        if feed.send(input).await.is_err() || is_last {
            break;
        }
    }
    drop(feed);
    writing.await.context("writing the backup was interrupted")?
}
