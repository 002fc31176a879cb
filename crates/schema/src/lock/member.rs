//! The services that every member provides to the holder of the DDL lock and to its successor.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::ddl_lock::LEASE_MS;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use tokio::time::timeout;

use super::agent::{ATTEMPT, Agent};
use super::sessions::is_lock_timeout;
use super::{gate, requests};

/// Takes the epoch of a grant, and returns [`Release`].
pub(super) const RELEASE: &str = "ddl_lock.release";
/// Takes the epoch of the caller's grant, and renews its lease.
pub(super) const RENEW: &str = "ddl_lock.renew";
/// Takes the epoch of the caller's grant, and returns [`Closed`].
pub(super) const CLOSE: &str = "ddl_lock.close";
/// Returns [`Positions`].
pub(super) const POSITIONS: &str = "ddl_lock.positions";

/// The holder's response to a request for the lock.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Release {
    /// The holder runs no more DDL under that grant.
    Released,
    /// These backends, or prepared transactions, still need the lock.
    Busy(Vec<u32>),
}

/// The response of a member that renews no earlier grant from now on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Closed {
    /// How long the leases that it has promised still last.
    pub(super) left_ms: BTreeMap<NodeId, u64>,
    /// How long its own server may still commit DDL, because the agent could not close the gate.
    pub(super) open_ms: u64,
}

/// A member's known positions of the DDL that has committed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Positions {
    /// A position that includes all of its own DDL, unless its server did not respond.
    pub(super) own_ddl: Option<Lsn>,
    /// The last transaction of every origin that it can forward.
    pub(super) received: VersionVector,
}

pub(super) fn serve(agent: &Arc<Agent>) {
    let peers = &agent.cluster.peers;
    let text = |error: anyhow::Error| format!("{error:#}");
    peers.serve_json(RELEASE, agent, move |agent, _, epoch| async move {
        release(&agent, epoch).await.map_err(text)
    });
    peers.serve_json(RENEW, agent, move |agent, from, epoch| async move {
        renew(&agent, from, epoch).map_err(text)
    });
    peers.serve_json(CLOSE, agent, move |agent, _, epoch| async move {
        close(&agent, epoch).await.map_err(text)
    });
    peers.serve_json(POSITIONS, agent, async |agent, _, (): ()| Ok(positions(&agent).await));
}

async fn release(agent: &Agent, epoch: Epoch) -> Result<Release> {
    await_epoch(agent, epoch).await?;
    if agent.cluster.raft.state().ddl_lock.epoch > epoch || *agent.released.borrow() >= epoch {
        return Ok(Release::Released);
    }
    let client = agent.sessions.take().await?;
    let response = release_if_unused(agent, &client, epoch).await?;
    client.batch_execute("rollback").await?;
    agent.sessions.put_back(client).await;
    Ok(response)
}

async fn release_if_unused(agent: &Agent, client: &Client, epoch: Epoch) -> Result<Release> {
    match client.batch_execute(include_str!("sql/exclude_ddl.sql")).await {
        Err(error) if is_lock_timeout(&error) => {
            let requests = requests::read(agent).await?;
            return Ok(Release::Busy(requests.iter().filter_map(|request| request.pid).collect()));
        }
        result => result?,
    }
    let builds = client.query_again(include_str!("sql/concurrent_builds.sql"), &[]).await?;
    if !builds.is_empty() {
        return Ok(Release::Busy(builds.iter().map(|row| row.get(0)).collect()));
    }
    agent.released.send_modify(|released| *released = epoch.max(*released));
    gate::write(agent).await?;
    Ok(Release::Released)
}

fn renew(agent: &Agent, holder: NodeId, epoch: Epoch) -> Result<()> {
    let mut promises = agent.promises.lock();
    promises.close_before(agent.cluster.raft.state().ddl_lock.epoch);
    if !promises.make(epoch, holder, lease_clock_ms() + LEASE_MS) {
        bail!("grant {epoch} of the DDL lock has ended");
    }
    Ok(())
}

pub(super) async fn close(agent: &Agent, epoch: Epoch) -> Result<Closed> {
    // The state is on disk, so the next agent renews no earlier grant either.
    await_epoch(agent, epoch).await?;
    if *agent.open_until_ms.lock() > lease_clock_ms() {
        drop(timeout(ATTEMPT / 4, gate::write(agent)).await);
    }
    let (mut promises, now_ms) = (agent.promises.lock(), lease_clock_ms());
    promises.close_before(epoch);
    let open_ms = agent.open_until_ms.lock().saturating_sub(now_ms);
    Ok(Closed { left_ms: promises.left_ms(now_ms), open_ms })
}

pub(super) async fn positions(agent: &Agent) -> Positions {
    let own_ddl = agent.ddl_positions().await.ok().map(|positions| positions.get(agent.node));
    Positions { own_ddl, received: agent.replication.spooled() }
}

async fn await_epoch(agent: &Agent, epoch: Epoch) -> Result<()> {
    let mut states = agent.cluster.raft.watch();
    let known = async { states.wait_for(|state| state.ddl_lock.epoch >= epoch).await.is_ok() };
    if timeout(ATTEMPT / 2, known).await != Ok(true) {
        bail!("grant {epoch} of the DDL lock is not known on this node yet");
    }
    Ok(())
}
