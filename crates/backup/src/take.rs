//! Makes a backup: on the node that has the least to do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::Config as PgConfig;
use synapsedb_pg::base_backup::{BaseBackup, Options, Piece};
use time::OffsetDateTime;
use tokio::time::timeout;

use super::parts::{self, Fed};
use super::points::Point;
use super::record::{self, BASE, Content, Part, Record};
use super::shared::{ARCHIVED_WITHIN, Running, Shared};
use super::store::Store;
use super::{archive, expire, increment, mark, points};

/// Begins a backup on the node that is asked.
const TAKE: &str = "backup.take";
/// Makes a restore point on the node that is asked.
const POINT: &str = "backup.point";
/// How long that may take.
const POINT_WITHIN: Duration = Duration::from_secs(60);
/// How long a node may take to say whether it begins one.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

/// Lets the other nodes ask this one for a backup.
pub(super) fn serve(shared: &Arc<Shared>) {
    let serving = Arc::downgrade(shared);
    shared.peers.serve(TAKE, move |_, _| {
        let shared = serving.upgrade();
        Box::pin(async move {
            let shared = shared.ok_or("the agent is stopping")?;
            let id = begin(&shared).map_err(|error| format!("{error:#}"))?;
            Ok(Bytes::from(id))
        })
    });
    let serving = Arc::downgrade(shared);
    shared.peers.serve(POINT, move |_, name| {
        let shared = serving.upgrade();
        Box::pin(async move {
            let shared = shared.ok_or("the agent is stopping")?;
            let made = mark::make(&shared, &String::from_utf8_lossy(&name)).await;
            let made = made.map_err(|error| format!("{error:#}"))?;
            serde_json::to_vec(&made).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

/// Makes a restore point on the node that archives its WAL.
pub(super) async fn point(shared: &Arc<Shared>, name: &str) -> Result<Point> {
    points::check(name)?;
    let newest = record::all(&shared.store()?).await?.into_iter().next();
    let node = newest.map(|newest| newest.node).context(
        "there is no backup yet, and so no archived WAL for a restore point; `synapsedb backup now` makes one",
    )?;
    if node == shared.identity.node {
        return mark::make(shared, name).await;
    }
    let name = Bytes::from(name.to_owned());
    let asked = shared.peers.call_within(node, POINT, name, POINT_WITHIN).await;
    Ok(serde_json::from_slice(&asked.map_err(|error| anyhow!("node {node}: {error}"))?)?)
}

/// Begins a backup on `node`, or on the first that can: rather not on the primary. Answers its name and where it is
/// made.
pub(super) async fn somewhere(
    shared: &Arc<Shared>,
    node: Option<NodeId>,
) -> Result<(String, NodeId)> {
    let state = shared.raft.state();
    let mut nodes: Vec<NodeId> = match node {
        Some(node) => vec![node],
        // A directory of another machine is not seen here.
        None if !shared.sees_all_stores() => vec![shared.identity.node],
        None => state.active_nodes().collect(),
    };
    nodes.sort_by_key(|node| state.primary == Some(*node));
    let mut refusal = anyhow!("the cluster has no active node");
    for node in nodes {
        let begun = match node == shared.identity.node {
            true => begin(shared),
            false => {
                let asked = shared.peers.call_within(node, TAKE, Bytes::new(), ANSWERED_WITHIN);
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

/// Begins a backup of this node; it goes on by itself.
fn begin(shared: &Arc<Shared>) -> Result<String> {
    if let Some(reason) = shared.postgres.health().borrow().not_ready() {
        bail!("{reason}");
    }
    shared.store()?;
    let running = shared.begin(OffsetDateTime::now_utc())?;
    let (id, shared) = (running.id.clone(), shared.clone());
    tokio::spawn(async move {
        tracing::info!(id = running.id, "making a backup of this node");
        let made = tokio::select! {
            made = take(&shared, &running) => made,
            () = running.cancel.cancelled() => Err(anyhow!("it was cancelled")),
        };
        match &made {
            Ok(record) => {
                tracing::info!(id = record.id, bytes = record.bytes, "the backup is complete");
            }
            Err(error) => {
                tracing::warn!(id = running.id, "the backup was not made: {error:#}");
                if let Ok(store) = shared.store()
                    && let Err(error) = expire::clear(&store, &running.id).await
                {
                    tracing::warn!(id = running.id, "what there is of it stays: {error:#}");
                }
            }
        }
        shared.end(&made);
    });
    Ok(id)
}

async fn take(shared: &Arc<Shared>, running: &Running) -> Result<Record> {
    let id = &running.id;
    let store = shared.store()?;
    if record::find(&store, id).await?.is_some() {
        bail!("there is a backup {id} already; try again in a second");
    }
    let local = shared.postgres.local().named("synapsedb backup");
    // From before the copy begins: its restore needs all of the WAL since.
    shared.now("waiting for the archive of the WAL");
    shared.wanted.send_replace(Some(true));
    let mut archived = shared.archived.subscribe();
    let begins = async { archived.wait_for(Option::is_some).await.map(drop) };
    timeout(ARCHIVED_WITHIN, begins)
        .await
        .context("the archive of the WAL does not begin; the agent's log says why")?
        .context("the agent is stopping")?;

    shared.now("copying the server");
    let rate = Some(shared.config.rate_mb << 20).filter(|rate| *rate > 0);
    let options = Options { label: record::label(id), rate, since: None };
    let (mut copy, before) = begin_copy(shared, &store, &local, options).await?;
    let (start_lsn, timeline) = (copy.start_lsn(), copy.timeline());
    let parts = copy_into(shared, &mut copy, store.below(BASE).below(id)).await?;

    shared.now("making the restore point");
    let (point_at, point_lsn) = mark::pass(shared, &record::label(id)).await?;
    shared.now("archiving the WAL");
    shared.archive_through(point_lsn).await?;

    let segment_bytes = archive::segment(&local).await?;
    let state = shared.raft.state();
    let mut incarnations: BTreeMap<_, _> =
        state.members.iter().map(|(node, member)| (*node, member.incarnation)).collect();
    incarnations.insert(shared.identity.node, shared.identity.incarnation);
    let record = Record {
        format: record::format(before.as_ref()),
        id: id.clone(),
        cluster_id: shared.identity.cluster_id,
        node: shared.identity.node,
        incarnation: shared.identity.incarnation,
        incarnations,
        postgres_version: shared.postgres.health().borrow().version,
        begun_at: running.begun_at,
        point_at,
        timeline,
        start_lsn,
        point_lsn,
        segment_bytes,
        whole_bytes: before.is_some().then_some(copy.bytes()),
        based_on: before.map(|before| before.id),
        bytes: parts.iter().map(|part| part.bytes).sum(),
        stored_bytes: parts.iter().map(|part| part.stored_bytes).sum(),
        parts,
    };
    record::write(&store, &record).await?;
    Ok(record)
}

/// Begins to copy what has changed since the backup that is answered, or everything.
async fn begin_copy(
    shared: &Shared,
    store: &Store,
    local: &PgConfig,
    options: Options,
) -> Result<(BaseBackup, Option<Record>)> {
    let before = increment::before(shared, store, local).await.unwrap_or_else(|error| {
        tracing::warn!("a whole backup is made, since the last one cannot be used: {error:#}");
        None
    });
    if let Some((before, manifest)) = before {
        let since = Options { since: Some(manifest), ..options.clone() };
        match BaseBackup::start(local, &since).await {
            Ok(copy) => return Ok((copy, Some(before))),
            // Its summary of the WAL does not reach back so far.
            Err(error) => {
                tracing::info!("a whole backup is made: {error}");
            }
        }
    }
    Ok((BaseBackup::start(local, &options).await?, None))
}

/// Copies the server into the folder of the backup.
async fn copy_into(shared: &Shared, copy: &mut BaseBackup, folder: Store) -> Result<Vec<Part>> {
    let (feed, writing) = parts::write(folder);
    let (mut bytes, of_bytes) = (0, copy.bytes());
    loop {
        let fed = match copy.next().await? {
            Piece::Archive { name } => {
                let tablespace = name.strip_suffix(".tar").and_then(|number| number.parse().ok());
                Fed::Begin(tablespace.map_or(Content::Data, Content::Tablespace))
            }
            Piece::Manifest => Fed::Begin(Content::Manifest),
            Piece::Data(data) => {
                bytes += data.len() as u64;
                shared.copied(bytes, of_bytes);
                Fed::Bytes(data)
            }
            Piece::End(_) => break,
        };
        if feed.send(fed).await.is_err() {
            // The writer has failed and says why.
            break;
        }
    }
    drop(feed);
    writing.await.context("the writing was interrupted")?
}
