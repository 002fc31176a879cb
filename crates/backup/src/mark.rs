//! Makes restore points.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client;
use time::OffsetDateTime;

use super::points::{self, Point};
use super::record::label;
use super::shared::Shared;

/// How long a node may take to say how far it is.
const POSITION_WITHIN: Duration = Duration::from_secs(5);
/// How long this node may take to apply what the others have committed.
const APPLIED_WITHIN: Duration = Duration::from_secs(300);

/// Makes one in the WAL of this node, which is being archived, and writes it down when it is there.
pub(super) async fn make(shared: &Shared, name: &str) -> Result<Point> {
    points::check(name)?;
    let store = shared.store()?;
    ensure!(
        points::find(&store, name).await?.is_none(),
        "there is a restore point {name} already; none was made"
    );
    let (at, lsn) = pass(shared, &label(name)).await?;
    shared.archive_through(lsn).await?;
    let (node, incarnation) = (shared.identity.node, shared.identity.incarnation);
    let point = Point { name: name.to_owned(), at, node, incarnation, lsn };
    points::write(&store, &point).await?;
    Ok(point)
}

/// Puts a label into the WAL of this node's server: by then, it has applied what any node had committed at the moment
/// that is answered. A node that does not answer is left out: what it has told of its commits is here.
pub(super) async fn pass(shared: &Shared, label: &str) -> Result<(OffsetDateTime, Lsn)> {
    let (at, me) = (OffsetDateTime::now_utc(), shared.identity.node);
    let mut target = VersionVector::new();
    let others: Vec<_> = shared.raft.state().active_nodes().filter(|node| *node != me).collect();
    for node in others {
        match shared.replication.position_of(node, POSITION_WITHIN).await {
            Ok(position) => {
                target.merge(&position.applied);
                target.advance(node, position.published);
            }
            Err(reason) => {
                tracing::warn!(%node, "the restore point is made without asking node {node}: {reason}");
            }
        }
    }
    // Its own commits are in its WAL, and before the point.
    target.remove(me);
    let applied = shared.replication.wait_for_position(me, target, APPLIED_WITHIN).await;
    applied.map_err(|lacking| anyhow!("this node has not caught up with the others: {lacking}"))?;
    let client = client::connect(&shared.postgres.local().named("synapsedb backup")).await?;
    let row = client.query_one(include_str!("restore_point.sql"), &[&label]).await?;
    let end: String = row.get(1);
    Ok((at, end.parse()?))
}
