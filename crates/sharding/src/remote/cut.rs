//! Keeps this node at a consistent cut: a position in every stream at which several nodes take their snapshots.

use anyhow::{Context as _, Result, ensure};
use synapsedb_core::version::VersionVector;
use synapsedb_replication::ApplyPause;
use tokio::time::timeout;

use crate::agent::{ATTEMPT, Agent};
use crate::catch_up;

/// The apply workers are paused until this is dropped.
pub(super) struct Cut {
    pause: ApplyPause,
    substitutions: u64,
}

impl Cut {
    /// Pauses the apply workers of a node that holds its commits. Returns the earliest cut that the
    /// node can still reach.
    ///
    /// Returns `None` if the workers are already paused, because two readers could wait for each other's positions.
    pub(super) async fn begin(agent: &Agent) -> Result<Option<(Self, VersionVector)>> {
        let replication = &agent.replication;
        let Some(substitutions) = replication.branches().substitutions() else { return Ok(None) };
        let own = replication.last_commit(ATTEMPT).await?;
        let Some(pause) = replication.pause_apply() else { return Ok(None) };
        let mut positions = pause.allow(&replication.applied().visible());
        positions.advance(agent.node, own);
        Ok(Some((Self { pause, substitutions }, positions)))
    }

    /// Applies exactly the transactions through `positions`.
    pub(super) async fn reach(&self, agent: &Agent, positions: &VersionVector) -> Result<()> {
        let state = agent.state();
        let others = state.present().map(|(node, _)| node).filter(|node| *node != agent.node);
        let target: VersionVector = others.map(|node| (node, positions.get(node))).collect();
        self.pause.allow(positions);
        let reached = timeout(5 * ATTEMPT, catch_up::reach(agent, &target)).await;
        reached.with_context(|| format!("node {} is lagging", agent.node))?
    }

    /// Fails if the node has left the cut. A substitute publisher commits without the gate or an apply worker.
    pub(super) fn end(self, agent: &Agent) -> Result<()> {
        ensure!(
            agent.replication.branches().substitutions() == Some(self.substitutions),
            "node {} has committed a transaction of a failed node",
            agent.node
        );
        Ok(())
    }
}
