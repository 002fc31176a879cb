//! Applies the transactions that a restore leaves pending: those that the backed-up node had received, but not
//! applied, at the recovery target.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use synapsedb_replica::bootstrap;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::scope::RESTORED;
use synapsedb_spool::{self as spool, SpoolId};

use super::{Source, run, settle_progress};

/// Applies it, before anything of the new lives of the nodes.
///
/// # Errors
/// As [`run`]; it is done to its end the next time then.
pub async fn apply(recent: &Arc<RecentWrites>) -> Result<()> {
    let dir = recent.node.config.spool_dir.join(RESTORED);
    if !dir.exists() {
        return Ok(());
    }
    for (origin, incarnation, path) in spool::list_incarnations(&dir)? {
        let id = SpoolId { cluster: recent.node.identity.cluster_id, origin, incarnation };
        let (_writer, spool) = spool::open(&path, id, recent.node.config.spool)?;
        let last = *spool.tail_watch().borrow();
        tracing::info!(%origin, "applying transactions that the backed-up node had received but not applied");
        bootstrap::ensure_origins(&recent.node, [(origin, incarnation)]).await?;
        let source = Source { origin, incarnation, spool, is_restored: true };
        settle_progress(recent, &source).await?;
        let mut visible = recent.node.applied.watch_visible();
        tokio::select! {
            ended = run(recent.clone(), source) => match ended? {},
            applied = visible.wait_for(|visible| visible.get(origin) >= last) => {
                applied.context("could not wait for the apply progress")?;
            }
        }
    }
    // On disk, before nothing of it is left here.
    let client = recent.node.sql("restored").await?;
    client.query(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
    std::fs::remove_dir_all(&dir)
        .with_context(|| format!("could not remove directory \"{}\"", dir.display()))
}
