//! Copies the positions of the sequences to the primary. Only there does `setval` always affect the write endpoint.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use synapsedb_pg::client::Client;

use crate::agent::{Agent, Context};
use crate::sequences;

const SERVICE: &str = "import.sequences";

/// The name, `last_value` and `is_called` of a sequence.
type Position = (String, i64, bool);

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(SERVICE, async |context, positions: Vec<Position>| set(&context, &positions).await);
}

/// Copies the positions, and returns the number of sequences.
pub(super) async fn copy(context: &Context, remote: &Client) -> Result<usize> {
    let positions: Vec<Position> = (sequences::list(remote).await?.into_iter())
        .map(|(name, sequence)| (name, sequence.value, sequence.is_called))
        .collect();
    let primary =
        context.agent.cluster.raft.state().primary.context("the cluster has no primary")?;
    context.call(primary, SERVICE, &positions, set(context, &positions)).await?;
    Ok(positions.len())
}

async fn set(context: &Context, positions: &[Position]) -> Result<()> {
    let (local, _active) = (context.local().await?, context.keep_active().await?);
    let sql = "select setval(p ->> 0, (p ->> 1)::bigint, (p ->> 2)::boolean)
        from json_array_elements($1::text::json) p";
    // Each sequence takes a lock.
    for batch in positions.chunks(500) {
        local.query(sql, &[&serde_json::to_string(batch)?]).await?;
    }
    Ok(())
}
