//! Reads what a coordinator needs from its server before the votes, in one query.
//!
//! Under load, coordinators share the query. Their vote requests then leave together, and share network writes,
//! wake-ups and the voter's WAL flushes. To the protocol, a coordinator that waits here has a slow server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::two_phase::Gid;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::origin::parse_origin_in;
use tokio::sync::oneshot;

use super::TwoPhase;
use super::commit_group::{Group, submit};

/// The first coordinator of a group waits for at most half the usual time of a vote, up to this limit.
const DELAY_MAX: Duration = Duration::from_millis(10);

/// The coordinators that wait for the next query.
pub(super) type Readers = Arc<Mutex<Group<Reader>>>;

/// A GID, and the channel to its coordinator.
type Reader = (String, oneshot::Sender<Result<Positions>>);

/// The visible position of every other origin, and the ID of a transaction if it is still prepared.
type Positions = (VersionVector, Option<u32>);

/// Reads the positions for a transaction of this node. The query starts after the call.
pub(super) async fn read(two_phase: &Arc<TwoPhase>, gid: &Gid) -> Result<Positions> {
    let (sender, result) = oneshot::channel();
    // A group is complete with a third of the pending commits, because others are waiting for their proposals.
    let concurrent = two_phase.attempts.pending() * 2 / 3;
    let delay = Duration::from_micros(two_phase.rotation.lock().usual_us() / 2).min(DELAY_MAX);
    let (reader, owner) = ((gid.to_string(), sender), two_phase.clone());
    submit(two_phase, &two_phase.positions, reader, concurrent, delay, move |readers| {
        // The query has its own task, so that the failure of one coordinator does not cancel it.
        let recent = owner.recent.clone();
        owner.spawn(async move { respond(&recent.node, readers).await });
    });
    result.await.context("the agent is stopping")?
}

async fn respond(node: &ThisNode, readers: Vec<Reader>) {
    let gids: Vec<String> = readers.iter().map(|(gid, _)| gid.clone()).collect();
    let result = query(node, &gids).await;
    for (gid, sender) in readers {
        drop(sender.send(match &result {
            Ok((visible, xids)) => Ok((visible.clone(), xids.get(&gid).copied())),
            Err(error) => Err(anyhow!("{error:#}")),
        }));
    }
}

async fn query(node: &ThisNode, gids: &[String]) -> Result<(VersionVector, BTreeMap<String, u32>)> {
    let (mut visible, mut xids) = (VersionVector::new(), BTreeMap::new());
    let client = node.shared_sql().await?;
    for row in client.query_again(include_str!("sql/positions.sql"), &[&gids]).await? {
        let (is_transaction, name, value): (bool, &str, &str) =
            (row.get(0), row.get(1), row.get(2));
        if is_transaction {
            xids.insert(name.to_owned(), value.parse::<u32>()?);
        } else if let Some((origin, _)) = parse_origin_in(node.database(), name) {
            visible.advance(origin, value.parse::<Lsn>()?);
        }
    }
    Ok((visible, xids))
}
