//! Makes DDL in an additional database wait for the roles that it may name, which travel in the main database's stream.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use synapsedb_cluster::replication_service::{Position, ReplicationService as _};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::scope::RoleBarrier;

use super::instances::{Manager, POLL, WAIT_MAX};

const SERVICE: &str = "databases.roles";
const DIGEST: &str = "databases.roles_digest";
/// How long a transaction may take to become visible on its origin, with the roles that it has created.
const VISIBLE_WITHIN: Duration = Duration::from_millis(500);

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(
        SERVICE,
        manager,
        async |manager, _, (id, lsn): (DatabaseId, Lsn)| {
            publish(&manager, id, lsn).await.map_err(|error| format!("{error:#}"))
        },
    );
    manager.cluster.peers.serve_json(
        DIGEST,
        manager,
        async |manager, _, (id, lsn): (DatabaseId, Lsn)| {
            publish(&manager, id, lsn).await.map_err(|error| format!("{error:#}"))?;
            digest(&manager).await.map_err(|error| format!("{error:#}"))
        },
    );
}

/// The barrier of a database's instance. One wait covers all transactions that had been received before it.
pub(super) fn barrier(manager: &Arc<Manager>, id: DatabaseId) -> RoleBarrier {
    let (manager, covered) = (Arc::downgrade(manager), Arc::new(Mutex::new(VersionVector::new())));
    Box::new(move |origin, lsn| {
        let (manager, covered) =
            (manager.upgrade().filter(|_| covered.lock().get(origin) < lsn), covered.clone());
        Box::pin(async move {
            let Some(manager) = manager else { return };
            let through = manager
                .received(&manager.entry(id))
                .map_or(lsn, |received| lsn.max(received.get(origin)));
            let caught_up = tokio::select! {
                caught_up = catch_up(&manager, id, origin, through) => caught_up,
                () = await_equal_roles(&manager, id, origin, through) => synchronize(&manager).await,
            };
            // A statement that names a missing role is quarantined.
            if let Err(error) = caught_up {
                tracing::info!("applying DDL without the latest roles of node {origin}: {error:#}");
            }
            covered.lock().advance(origin, through);
        })
    })
}

/// Returns once this node has the origin's roles, although the main database lags. Until then, that database's readers
/// give way as for a drain, because a dump there would stop this database too.
async fn await_equal_roles(manager: &Manager, id: DatabaseId, origin: NodeId, lsn: Lsn) {
    let (peers, request) = (&manager.cluster.peers, (id, lsn));
    loop {
        tokio::time::sleep(25 * POLL).await;
        if manager.node().is_up(origin)
            && let Ok(wanted) = peers.call_json::<String>(origin, DIGEST, &request, WAIT_MAX).await
            && digest(manager).await.is_ok_and(|own| own == wanted)
        {
            return;
        }
        manager.node().background_ddl.apply_wait.record(true);
    }
}

async fn digest(manager: &Manager) -> Result<String> {
    let client = manager.node().shared_sql().await?;
    Ok(client.query_one_again(include_str!("sql/roles_digest.sql"), &[]).await?.get(0))
}

async fn catch_up(manager: &Manager, id: DatabaseId, origin: NodeId, lsn: Lsn) -> Result<()> {
    let mut target = None;
    if manager.node().is_up(origin) {
        target = manager
            .cluster
            .peers
            .call_json(origin, SERVICE, &(id, lsn), 4 * VISIBLE_WITHIN)
            .await
            .ok();
    }
    let mut target: VersionVector = target.unwrap_or_else(|| manager.main.spooled());
    target.remove(manager.here());
    let mut applied = manager.main.applied().visible();
    while let Err(error) =
        manager.main.wait_for_position(manager.here(), target.clone(), WAIT_MAX).await
    {
        let before = std::mem::replace(&mut applied, manager.main.applied().visible());
        ensure!(before.get(origin) < applied.get(origin).min(target.get(origin)), error);
    }
    synchronize(manager).await
}

/// Publishes this node's roles, and returns positions in the main database that include them.
async fn publish(manager: &Manager, id: DatabaseId, lsn: Lsn) -> Result<VersionVector> {
    let here = manager.here();
    if let Some(instance) = manager.entry(id).instance() {
        drop(
            instance
                .replication
                .wait_for_position(here, [(here, lsn)].into_iter().collect(), VISIBLE_WITHIN)
                .await,
        );
    }
    synchronize(manager).await?;
    let Position { mut applied, published, .. } = manager.main.position_of(here, WAIT_MAX).await?;
    applied.advance(here, published);
    Ok(applied)
}

async fn synchronize(manager: &Manager) -> Result<()> {
    let mut session = manager.roles_session.lock().await;
    let client = match session.take().filter(|client| !client.is_closed()) {
        Some(client) => client,
        None => manager.node().sql_with("roles", &[("lock_timeout", "1s")]).await?,
    };
    Ok(session
        .insert(client)
        .batch_execute("select synapsedb.settle_globals_if_changed(true, true, false)")
        .await?)
}
