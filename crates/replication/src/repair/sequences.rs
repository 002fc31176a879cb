//! Moves sequences to a new range before another node could return the same values. [`synapsedb_core::sequence`]
//! chooses the range.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::sequence::{Cluster, Definition, Layout, LocalState, Plan, Reservation, plan};
use synapsedb_pg::client::Client;

use super::{pause_after, unless_refused};
use crate::this_node::ThisNode;

/// How often is looked for sequences that are gone.
const FORGET_EVERY: Duration = Duration::from_secs(5);

/// The definition and state of a sequence that needs checking.
#[derive(Deserialize)]
struct SequenceState {
    sequence: u32,
    schema: String,
    name: String,
    start: i64,
    increment: i64,
    min: i64,
    max: i64,
    creator: Option<NodeId>,
    low: Option<i64>,
    high: Option<i64>,
    given: Option<i64>,
    /// As it is noted, unless the sequence was altered since.
    watch: Option<i64>,
}

/// The cluster state on which the allocation of ranges depends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AllocationInputs {
    taken: String,
    primary: Option<NodeId>,
    members: Vec<NodeId>,
}

/// Looks at all sequences again and again until the session breaks. A sequence that a user's transaction alters is
/// left for the next time.
///
/// # Errors
/// The server cannot be reached.
pub(crate) async fn run(node: &ThisNode) -> Result<()> {
    let client = node.sql("sequences").await?;
    client.batch_execute(include_str!("sql/probe_session.sql")).await?;
    // A fraction of `deadlock_timeout`: it lets go before a user's transaction could be the victim of a deadlock with
    // it.
    client.batch_execute("set lock_timeout = '10ms'").await?;
    let mut known = AllocationInputs::default();
    let mut forgotten = Instant::now();
    loop {
        let begun = Instant::now();
        let inputs = inputs(node, &client).await?;
        let states = look(&client, inputs != known).await?;
        let looked = begun.elapsed();
        let is_new_primary =
            inputs.primary == Some(node.identity.node) && inputs.primary != known.primary;
        let mut is_done = true;
        if !states.is_empty() {
            let taken = taken(&client).await?;
            let members = inputs.members.iter().copied().collect();
            let cluster = Cluster {
                me: node.identity.node,
                primary: inputs.primary,
                members,
                is_new_primary,
            };
            for state in &states {
                let others = taken.get(&(state.schema.clone(), state.name.clone()));
                is_done &=
                    settle(node, &client, &cluster, state, others.map_or(&[], Vec::as_slice))
                        .await?;
            }
        }
        if is_done {
            known = inputs;
        }
        if forgotten.elapsed() >= FORGET_EVERY {
            forgotten = Instant::now();
            unless_refused(client.query("select synapsedb.forget_sequences()", &[]).await)?;
        }
        tick::rest(pause_after(looked)).await;
    }
}

async fn inputs(node: &ThisNode, client: &Client) -> Result<AllocationInputs> {
    let sql = include_str!("sql/allocations_version.sql");
    let taken = client.query_again(sql, &[]).await?[0].get(0);
    let state = node.raft.state();
    Ok(AllocationInputs {
        taken,
        primary: state.primary,
        members: state.present().map(|(member, _)| member).collect(),
    })
}

/// The sequences about which something has to be decided, or all.
async fn look(client: &Client, everything: bool) -> Result<Vec<SequenceState>> {
    let sql = "call synapsedb.look_at_sequences($1, null)";
    let told = client.query_one(sql, &[&everything]).await?;
    serde_json::from_str(told.get(0)).context("could not parse the state of the sequences")
}

/// What the nodes have told, by sequence.
async fn taken(client: &Client) -> Result<BTreeMap<(String, String), Vec<Reservation>>> {
    let mut taken: BTreeMap<_, Vec<Reservation>> = BTreeMap::new();
    for row in client.query(include_str!("sql/sequence_allocations.sql"), &[]).await? {
        let node = u16::try_from(row.get::<_, i32>(2)).ok().and_then(NodeId::new);
        let Some(node) = node else { continue };
        let told = Reservation { node, upto: row.get(3), claimed: row.get(4) };
        taken.entry((row.get(0), row.get(1))).or_default().push(told);
    }
    Ok(taken)
}

/// Decides about a sequence and does it; false if somebody has locked it.
async fn settle(
    node: &ThisNode,
    client: &Client,
    cluster: &Cluster,
    state: &SequenceState,
    taken: &[Reservation],
) -> Result<bool> {
    let SequenceState { start, increment, min, max, .. } = *state;
    let definition = Definition { start, increment, min, max, cycle: false };
    // Whatever others have made has a note of it.
    let creator = state.creator.unwrap_or(cluster.me);
    let Some(layout) = Layout::new(definition, node.config.sequence_stride, creator) else {
        return Ok(true);
    };
    let reality = LocalState { run: state.low.zip(state.high), given: state.given };
    let Plan { next, run, watch, tell } = plan(&layout, cluster, &reality, taken);
    if next.is_none() && tell.is_none() && (reality.run, state.watch) == (Some(run), Some(watch)) {
        return Ok(true);
    }
    let name = format!("{}.{}", state.schema, state.name);
    if let (Some((_, high)), Some(given)) = (reality.run, state.given)
        && layout.block_of(given) == layout.block_of(high) + 1
    {
        tracing::warn!(
            "sequence {name} has returned values up to {given}, beyond the end of this node's range ({high}): another \
             node might have returned the same values. The other nodes continue above these values"
        );
    }
    tracing::debug!(?next, ?run, ?tell, "sequence {name}");
    let creator = i32::from(creator.get());
    let (upto, claimed) = (tell.map(|tell| tell.upto), tell.map(|tell| tell.claimed));
    let sql = "select synapsedb.place_sequence($1, $2, $3, $4, $5, $6, $7, $8)";
    let (sequence, (low, high)) = (state.sequence, run);
    let placed = client
        .query_again(sql, &[&sequence, &creator, &next, &low, &high, &watch, &upto, &claimed])
        .await;
    Ok(unless_refused(placed)?.is_some())
}
