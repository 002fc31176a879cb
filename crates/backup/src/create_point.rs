//! Creates restore points.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::wait::{REPORT_INTERVAL, Wait};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client;
use synapsedb_replication::backlog;
use time::OffsetDateTime;
use tokio::time::{sleep, timeout};

use super::context::BackupContext;
use super::points::{self, Point};
use super::record::label;

/// The timeout for a node to report its position.
const POSITION_WITHIN: Duration = Duration::from_secs(5);
/// How long this node may make no progress in applying what the others have committed.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Creates a restore point in this node's WAL, which is being archived, and records it once it is in the archive.
pub(super) async fn create(context: &BackupContext, name: &str) -> Result<Point> {
    points::check(name)?;
    let store = context.store()?;
    ensure!(
        points::find(&store, name).await?.is_none(),
        "restore point {name} already exists; no restore point was created"
    );
    let (at, lsn) = write_label(context, &label(name)).await?;
    context.archive_through(lsn).await?;
    let (node, incarnation) = (context.identity.node, context.identity.incarnation);
    let point = Point { name: name.to_owned(), at, node, incarnation, lsn };
    points::write(&store, &point).await?;
    Ok(point)
}

/// Writes a label to this node's WAL after applying everything that any node had committed at the returned time. An
/// unresponsive node is skipped: only the commits that it has already sent are included.
pub(super) async fn write_label(
    context: &BackupContext,
    label: &str,
) -> Result<(OffsetDateTime, Lsn)> {
    let (at, me) = (OffsetDateTime::now_utc(), context.identity.node);
    let mut target = VersionVector::new();
    let others: Vec<_> = context.raft.state().active_nodes().filter(|node| *node != me).collect();
    for node in others {
        match context.replication.position_of(node, POSITION_WITHIN).await {
            Ok(position) => {
                target.merge(&position.applied);
                target.advance(node, position.published);
            }
            Err(reason) => {
                tracing::warn!(%node, "creating the restore point without the position of node {node}: {reason}");
            }
        }
    }
    // This node's own commits are in its WAL, and before the point.
    target.remove(me);
    catch_up(context, &target).await.context("this node has not caught up with its peers")?;
    let client = client::connect(&context.postgres.local().named("synapsedb backup")).await?;
    let row = client.query_one(include_str!("restore_point.sql"), &[&label]).await?;
    let end: String = row.get(1);
    Ok((at, end.parse()?))
}

/// Waits until the main database has reached `target` and the other databases have caught up, unless apply stalls.
async fn catch_up(context: &BackupContext, target: &VersionVector) -> Result<()> {
    let (main, databases, me) = (&context.replication, &context.databases, context.identity.node);
    let mut wait = Wait::unless_stalled(STALL_TIMEOUT);
    let report = |text: &str| tracing::info!("catching up before the restore point: {text}");
    while let Err(lacking) = main.wait_for_position(me, target.clone(), REPORT_INTERVAL).await {
        let work = backlog::observe(main, databases).await;
        wait.check(&work, report).with_context(|| lacking.to_string())?;
        sleep(RETRY_INTERVAL).await;
    }
    // The future is created only once, because a new call would wait for newer positions.
    let mut additional = std::pin::pin!(databases.catch_up(None, Duration::MAX));
    loop {
        if let Ok(result) = timeout(REPORT_INTERVAL, &mut additional).await {
            return result;
        }
        let work = backlog::observe(main, databases).await;
        wait.check(&work, report).context("an additional database lags; see `synapsedb status`")?;
    }
}
