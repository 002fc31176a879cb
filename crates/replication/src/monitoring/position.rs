//! Queries a node's current position from its server, and waits until another node has reached that position. Reads
//! that must not be stale rely on both.
//!
//! All positions are commit LSNs of their origins, so checking whether a position is applied requires no knowledge of
//! the WAL after the last commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::replication_service::{Position, PositionError};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::origin::parse_origin_in;
use synapsedb_replica::this_node::progress::lacking;
use tokio::runtime;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Subsystems;
use super::last_commit::LastCommit;

/// The service that returns this node's position.
const POSITION: &str = "replication.position";
/// The request to [`POSITION`] for only the acknowledged commits.
const ACKNOWLEDGED: &[u8] = b"acknowledged";
/// The service that waits until this node has applied a position.
const REACH: &str = "replication.reach";
/// A server that is committing flushes its WAL within this time; an idle server needs an explicit flush.
const FLUSHED_WITHIN: Duration = Duration::from_millis(2);
/// The extra time allowed for a response, beyond the requested wait.
const RESPONSE_MARGIN: Duration = Duration::from_millis(200);

/// The position that a peer is to wait for, and the timeout.
#[derive(Debug, Serialize, Deserialize)]
struct WaitRequest {
    target: VersionVector,
    within_ms: u64,
}

/// The session for position queries, and the runtime that drives it, since callers may run on other event loops.
pub(crate) struct PositionSession {
    session: Mutex<Option<Arc<Client>>>,
    runtime: runtime::Handle,
    pub(super) last_commit: LastCommit,
    /// One more than the number of finished two-phase commits that the local spool is known to contain. Zero until the
    /// server has been queried once.
    spooled_global_commits: AtomicU64,
}

impl PositionSession {
    pub(crate) fn new() -> Self {
        Self {
            session: Mutex::new(None),
            runtime: runtime::Handle::current(),
            last_commit: LastCommit::default(),
            spooled_global_commits: AtomicU64::new(0),
        }
    }
}

/// Returns the position of a member as of some time after this call.
pub(super) async fn position_of(
    parts: &Arc<Subsystems>,
    node: NodeId,
    limit: Duration,
) -> Result<Position, PositionError> {
    let this_node = &parts.recent.node;
    if node != this_node.identity.node {
        let response = this_node.peers.call_within(node, POSITION, Bytes::new(), limit).await?;
        return Ok(serde_json::from_slice(&response)?);
    }
    let shared = Arc::clone(parts);
    let task = parts.positions.runtime.spawn(async move { own(&shared, limit).await });
    task.await.map_err(|_| PositionError::Stopping)?.map_err(PositionError::Server)
}

/// Returns positions that include every commit that the primary has acknowledged as durable on a quorum.
pub(super) async fn acknowledged_by(
    parts: &Arc<Subsystems>,
    node: NodeId,
    limit: Duration,
) -> Result<VersionVector, PositionError> {
    let this_node = &parts.recent.node;
    let position = if node != this_node.identity.node {
        let request = Bytes::from_static(ACKNOWLEDGED);
        serde_json::from_slice(&this_node.peers.call_within(node, POSITION, request, limit).await?)?
    } else if let Some(position) = from_memory(parts) {
        position
    } else {
        let shared = Arc::clone(parts);
        let task = parts.positions.runtime.spawn(async move { acknowledged(&shared, limit).await });
        task.await.map_err(|_| PositionError::Stopping)?.map_err(PositionError::Server)?
    };
    let Position { mut applied, published, .. } = position;
    applied.advance(node, published);
    Ok(applied)
}

/// The acknowledged commits, if the spool is known to contain them. A commit that waits for a quorum is spooled before
/// its server releases it, but a two-phase commit is not.
fn from_memory(parts: &Subsystems) -> Option<Position> {
    let spooled = parts.positions.spooled_global_commits.load(Ordering::Acquire);
    let is_complete = spooled > parts.two_phase.finished()
        && parts.recent.terms.takes_writes()
        && parts.durability.promises_quorum();
    is_complete.then(|| {
        let node = &parts.recent.node;
        let published = parts.recent.spools.tails().get(node.identity.node);
        node.applied.expedite([(node.identity.node, published)]);
        Position { published, applied: node.applied.visible(), ..Position::default() }
    })
}

async fn acknowledged(parts: &Subsystems, limit: Duration) -> Result<Position> {
    if let Some(position) = from_memory(parts) {
        return Ok(position);
    }
    let finished = parts.two_phase.finished();
    let position = own(parts, limit).await?;
    parts.positions.spooled_global_commits.fetch_max(finished + 1, Ordering::AcqRel);
    Ok(position)
}

/// Waits until readers on a member can see every transaction up to `target`.
pub(super) async fn wait_for(
    parts: &Arc<Subsystems>,
    node: NodeId,
    target: VersionVector,
    within: Duration,
) -> Result<(), PositionError> {
    let this_node = &parts.recent.node;
    if node != this_node.identity.node {
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let body = Bytes::from(serde_json::to_vec(&WaitRequest { target, within_ms })?);
        this_node.peers.call_within(node, REACH, body, within + RESPONSE_MARGIN).await?;
        return Ok(());
    }
    let shared = Arc::clone(parts);
    let task = parts.positions.runtime.spawn(async move { reach(&shared, &target, within).await });
    task.await.map_err(|_| PositionError::Stopping)?
}

/// Responds to the routers of the other members.
pub(crate) fn serve(parts: &Arc<Subsystems>) {
    let serving = Arc::clone(parts);
    parts.recent.node.peers.serve(POSITION, move |_, body| {
        let parts = Arc::clone(&serving);
        Box::pin(async move {
            let limit = Duration::from_millis(parts.recent.node.config.decode_wait_max_ms);
            let position = match &body[..] {
                ACKNOWLEDGED => acknowledged(&parts, limit).await,
                _ => own(&parts, limit).await,
            };
            let position = position.map_err(|error| format!("{error:#}"))?;
            serde_json::to_vec(&position).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
    let serving = Arc::clone(parts);
    parts.recent.node.peers.serve(REACH, move |_, body| {
        let parts = Arc::clone(&serving);
        Box::pin(async move {
            let served = async {
                let WaitRequest { target, within_ms } = serde_json::from_slice(&body)?;
                reach(&parts, &target, Duration::from_millis(within_ms)).await
            };
            served.await.map(|()| Bytes::new()).map_err(|error| error.to_string())
        })
    });
}

/// Returns this node's position. The position includes every commit that was acknowledged to a client, because the WAL
/// has been read past the commit record.
async fn own(parts: &Subsystems, limit: Duration) -> Result<Position> {
    let recent = &parts.recent;
    let asked = async {
        let mut session = parts.positions.session.lock().await;
        let client = match &mut *session {
            Some(client) if !client.is_closed() => client,
            closed => closed.insert(recent.node.monitor_sql("position", &[]).await?),
        };
        let (read, applied) = look(client, recent.node.database()).await?;
        if recent.wait_decoded(read, FLUSHED_WITHIN).await.is_err() {
            client
                .query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[])
                .await
                .context("could not flush WAL")?;
        }
        anyhow::Ok((read, applied))
    };
    let Ok(asked) = timeout(limit, asked).await else {
        bail!("the server did not respond within {} ms", limit.as_millis());
    };
    let (read, applied) = asked?;
    recent.wait_decoded(read, limit).await?;
    // The end is read before the position, so a concurrent commit can only make the position later.
    let received_ends = recent.spools.tail_ends();
    let received = recent.spools.tails();
    let published = received.get(recent.node.identity.node);
    // The caller is about to wait for this position on another node.
    recent.node.applied.expedite([(recent.node.identity.node, published)]);
    Ok(Position { read, published, applied, received, received_ends })
}

pub(super) async fn look(client: &Client, database: DatabaseId) -> Result<(Lsn, VersionVector)> {
    let (mut read, mut applied) = (Lsn::ZERO, VersionVector::new());
    for row in client.query_again(include_str!("sql/position.sql"), &[]).await? {
        read = read.max(row.get::<_, String>(0).parse()?);
        let name: Option<String> = row.get(1);
        let origin = name.as_deref().and_then(|name| parse_origin_in(database, name));
        if let (Some((origin, _)), Some(lsn)) = (origin, row.get::<_, Option<String>>(2)) {
            applied.advance(origin, lsn.parse()?);
        }
    }
    Ok((read, applied))
}

/// Waits until local readers can see every transaction up to `target`. That includes the node's own commits, because
/// peers may know of them before they are visible locally.
async fn reach(
    parts: &Subsystems,
    target: &VersionVector,
    within: Duration,
) -> Result<(), PositionError> {
    let recent = &parts.recent;
    let here = recent.node.identity.node;
    let waited = timeout(within, async {
        let mut visible = recent.node.applied.watch_visible();
        while !recent.node.applied.shows(here, target) {
            expedite(parts, target);
            visible.changed().await.map_err(|_| PositionError::Stopping)?;
        }
        let own = target.get(here);
        if own > recent.spools.tails().get(here) {
            return Err(PositionError::NotCommitted(own));
        }
        let shown = recent.own_commits.wait_visible(&recent.node, own).await;
        shown.map_err(PositionError::Server)
    });
    match waited.await {
        Ok(outcome) => outcome,
        Err(_) => Err(match lacking(here, target, &recent.node.applied.visible()) {
            Some((origin, target, applied)) => {
                PositionError::NotApplied { origin, applied, target }
            }
            None => PositionError::NotVisible(target.get(here)),
        }),
    }
}

/// Expedites the target up to each origin's next transaction. A client's token can name a position that is never
/// reached, which must not disable batching permanently.
fn expedite(parts: &Subsystems, target: &VersionVector) {
    let (node, received) = (&parts.recent.node, parts.recent.spools.tails());
    let of_peers = target.iter().filter(|(origin, _)| *origin != node.identity.node);
    let next = |origin: NodeId| Lsn(received.get(origin).0.saturating_add(1));
    node.applied.expedite(of_peers.map(|(origin, lsn)| (origin, lsn.min(next(origin)))));
}
