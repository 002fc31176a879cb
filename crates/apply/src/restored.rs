//! Applies the transactions that a restore leaves pending: those that the backed-up node had received, but not
//! applied, at the recovery target.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use synapsedb_replica::bootstrap;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::scope::RESTORED;
use synapsedb_spool::{self as spool, SpoolId};

use crate::progress::settle_progress;
use crate::source::Source;
use crate::task::run;

/// Applies the pending transactions. Must precede any transaction of the nodes' new incarnations.
///
/// # Errors
/// As for [`crate::run`]. The next call resumes the work.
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
        recent.history().abort_apply(origin);
    }
    // The transactions must be durable before their spools are removed.
    let client = recent.node.sql("restored").await?;
    client.query(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
    std::fs::remove_dir_all(&dir)
        .with_context(|| format!("could not remove directory \"{}\"", dir.display()))
}
