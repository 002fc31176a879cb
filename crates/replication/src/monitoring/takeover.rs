//! The operations that the lease requires from replication: setting the permit, following the streams of former
//! primaries, and terminating sessions that hold blocking locks.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::Term;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::global::server;
use synapsedb_replica::terms::stranded;

use super::{Handle, polled_changes, position};

impl Handle {
    /// This member may pass writes of `epoch` until `until_ms` on the lease clock; 0 revokes the permit.
    pub fn set_permit(&self, epoch: Epoch, until_ms: u64) {
        self.parts.recent.terms.set_permit(epoch, until_ms);
    }

    /// Whether this node receives and applies the stream to which a term belongs.
    pub fn follows(&self, term: &Term) -> bool {
        let spool = self.parts.recent.spools.get(term.node);
        spool.is_some_and(|(incarnation, _)| incarnation == term.incarnation)
    }

    /// Waits at most `limit` until a term's stream has been received up to `lsn`. Returns the LSN received so far.
    pub async fn receive(&self, term: &Term, lsn: Lsn, limit: Duration) -> Lsn {
        let Some((_, spool)) = self.parts.recent.spools.get(term.node) else { return Lsn::ZERO };
        let mut tail = spool.tail_watch();
        let received = async { tail.wait_for(|tail| *tail >= lsn).await.is_ok() };
        let _ = tokio::time::timeout(limit, received).await;
        *tail.borrow()
    }

    /// Positions that include every transaction that is visible here, except probe rows. No sync is needed if the
    /// commits since the previous call have been decoded, as those of class `quorum` always are.
    ///
    /// # Errors
    /// The server does not respond, or its WAL is not decoded, within `limit`.
    pub async fn visible_positions(&self, limit: Duration) -> Result<VersionVector> {
        let (node, client) = (&self.parts.recent.node, self.shared_sql().await?);
        let applied = tokio::time::timeout(limit, position::look(&client, node.database()));
        let (applied, own) = tokio::join!(applied, self.last_commit(limit));
        let (_, mut positions) = applied??;
        let (here, own) = (node.identity.node, own?);
        node.applied.expedite([(here, own)]);
        positions.advance(here, own);
        Ok(positions)
    }

    /// Verifies that this node contains no orphans of its own earlier terms.
    ///
    /// # Errors
    /// The node contains orphans, or the check cannot be completed within `limit`.
    pub async fn check_no_orphans(&self, limit: Duration) -> Result<()> {
        let (recent, here) = (&self.parts.recent, self.parts.recent.node.identity.node);
        let has_ended_term = recent.node.raft.state().terms.ended().any(|term| term.node == here);
        let Some((_, spool)) = recent.spools.get(here).filter(|_| has_ended_term) else {
            return Ok(());
        };
        let published =
            self.position_of(here, limit).await.map_err(|error| anyhow!("{error}"))?.published;
        let scan = recent.terms.scan(&spool, published).await?;
        match scan.unreverted().next() {
            Some(_) => bail!("it contains transactions that the cluster did not accept"),
            None => Ok(()),
        }
    }

    /// Ensures that the cluster state shows whether this node is complete.
    ///
    /// # Errors
    /// Raft has no majority.
    pub async fn report_gaps(&self) -> Result<()> {
        synapsedb_replica::this_node::gaps::report(&self.parts.recent.node).await
    }

    /// Makes the sequences continue after the values of the earlier primaries.
    ///
    /// # Errors
    /// The server cannot be reached.
    pub async fn take_over_sequences(&self, epoch: Epoch) -> Result<()> {
        self.parts.sequences.take_over(epoch).await
    }

    /// Applies the role changes that earlier primaries have published. After a failure, the next poll applies them.
    pub async fn take_over_roles(&self) {
        if let Err(error) = polled_changes::apply_globals(&self.parts).await {
            tracing::warn!(
                "could not apply the latest changes of roles before accepting writes: {error:#}"
            );
        }
    }

    /// Whether the primary of an epoch is known to have completed its takeover.
    pub fn is_taken_over(&self, epoch: Epoch) -> bool {
        self.parts.recent.terms.is_taken_over(epoch)
    }

    /// Whether this primary must own all shards, because orphans are being replayed or reverted.
    pub fn needs_all_shards(&self) -> bool {
        *self.parts.recent.terms.needs_all_shards.borrow()
    }

    /// Records whether the database has distributed tables. An additional database is then not suspended.
    pub fn set_sharded(&self, is_sharded: bool) {
        *self.parts.recent.node.scope.is_sharded.lock() = Some(is_sharded);
    }

    /// Whether all transactions of this node's earlier terms have ended, so that the node can begin another term.
    pub async fn has_finished_terms(&self) -> bool {
        let recent = &self.parts.recent;
        let Some((_, spool)) = recent.spools.get(recent.node.identity.node) else { return false };
        recent.terms.scan(&spool, Lsn(u64::MAX)).await.is_ok_and(|scan| scan.is_finished())
    }

    /// The number of this node's transactions that the agent has published since its start.
    pub fn published_transactions(&self) -> u64 {
        self.parts.recent.node.metrics.published_transactions.get()
    }

    /// The number of transactions that users have prepared on this node. Global transactions do not count.
    ///
    /// # Errors
    /// The server reports an error.
    pub async fn count_prepared_by_users(&self) -> Result<u64> {
        let node = &self.parts.recent.node;
        Ok(server::prepared_by_users(node, include_str!("sql/prepared.sql")).await?.len() as u64)
    }

    /// The warning about transactions that remain prepared here since this node was the primary.
    pub(super) fn stranded_warning(&self) -> Option<String> {
        let gids = self.parts.recent.terms.stranded.borrow();
        (!gids.is_empty()).then(|| format!("it holds {}", stranded::describe(&gids)))
    }

    /// Terminates the clients' sessions whose locks block the agent's sessions with an application name like `name`.
    pub async fn end_blockers_of(&self, name: &str) {
        let Ok(client) = self.shared_sql().await else { return };
        let ended = client.query(include_str!("sql/end_blockers.sql"), &[&name]).await;
        for row in ended.unwrap_or_default() {
            let pid: i32 = row.get(0);
            tracing::warn!(
                pid,
                "terminated a session whose locks blocked replication after a failover"
            );
        }
    }
}
