//! Copies the positions of the sequences to the primary. Only there does `setval` always affect the write endpoint.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use synapsedb_pg::client::Client;

use crate::agent::{Agent, Context};
use crate::tables::texts;

const SERVICE: &str = "import.sequences";

/// The name, `last_value` and `is_called` of a sequence.
type Position = (String, i64, bool);

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(SERVICE, async |context, positions: Vec<Position>| set(&context, &positions).await);
}

/// Returns the number of sequences.
pub(super) async fn copy(context: &Context, remote: &Client) -> Result<usize> {
    let positions = read(remote).await?;
    let primary =
        context.agent.cluster.raft.state().primary.context("the cluster has no primary")?;
    context.call(primary, SERVICE, &positions, set(context, &positions)).await?;
    Ok(positions.len())
}

async fn read(remote: &Client) -> Result<Vec<Position>> {
    let read = async |name: String| {
        let row = remote
            .query_typed(&format!("select last_value, is_called from {name}"), &[])
            .await?
            .remove(0);
        anyhow::Ok((name, row.get(0), row.get(1)))
    };
    try_join_all(texts(remote, include_str!("sequences.sql")).await?.into_iter().map(read)).await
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
