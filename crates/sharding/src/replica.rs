//! This node's part in a change of placement: it copies the shards that it owns, waits for the transactions that rely
//! on the previous placement, and deletes the shards that it no longer stores.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use synapsedb_cluster::postgres::settings;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::placement::{Phase, Placements};
use synapsedb_pg::client::{self, Client};
use tokio::time::sleep;

use crate::agent::{ATTEMPT, Agent};
use crate::catalog;

/// Takes placements, and returns whether the node has finished its part of their phase.
const FINISHED: &str = "shards.finished";
/// How long a transaction may take to start after its router has read the catalog.
const START_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Replica {
    pub(crate) agent: Arc<Agent>,
    finished: Mutex<Placements>,
}

/// The work for one state of the placements.
struct Work {
    placements: Placements,
    since: Instant,
    client: Option<Client>,
    /// The number of tables that have been cleaned, and the last key of the next one.
    cleaned: (usize, Option<String>),
}

impl Replica {
    pub(crate) fn serve(agent: &Arc<Agent>) -> Arc<Self> {
        let replica = Arc::new(Self { agent: agent.clone(), finished: Mutex::default() });
        agent.cluster.peers.serve_json(
            FINISHED,
            &replica,
            async |replica, _, placements: Placements| Ok(*replica.finished.lock() == placements),
        );
        replica
    }

    pub(crate) async fn has_finished(&self, node: NodeId, placements: &Placements) -> bool {
        if node == self.agent.node {
            return *self.finished.lock() == *placements;
        }
        self.agent
            .cluster
            .peers
            .call_json(node, FINISHED, placements, ATTEMPT)
            .await
            .unwrap_or(false)
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let mut work = None;
        loop {
            let started = Instant::now();
            match self.step(&mut work).await {
                // Moves use at most half of one backend's time.
                Ok(true) => sleep(started.elapsed()).await,
                Ok(false) => tick::rest(ATTEMPT).await,
                Err(error) => {
                    tracing::info!("the move of shards will continue later: {error:#}");
                    tick::rest(ATTEMPT).await;
                }
            }
        }
    }

    /// Returns whether more work can be done immediately.
    async fn step(&self, slot: &mut Option<Work>) -> Result<bool> {
        let agent = &self.agent;
        let placements = if agent.is_sharded() {
            catalog::placements(agent).await?
        } else {
            Placements::default()
        };
        slot.take_if(|work| work.placements != placements);
        if placements.phase() == Phase::Complete || *self.finished.lock() == placements {
            return Ok(false);
        }
        let work = slot.get_or_insert(Work {
            placements,
            since: Instant::now(),
            client: None,
            cleaned: (0, None),
        });
        let client = match work.client.take() {
            Some(client) => client,
            None => {
                // The timeout is below `deadlock_timeout`, so that no user's transaction becomes a victim.
                let options = [
                    ("session_replication_role", "replica"),
                    ("lock_timeout", "200ms"),
                    ("enable_seqscan", "off"),
                ];
                client::connect(&settings::with(
                    &agent.server.named("synapsedb shard move"),
                    &options,
                ))
                .await?
            }
        };
        let (has_more, is_finished) = match work.placements.phase() {
            Phase::Copying => work.copy(&client).await?,
            Phase::Switching => (false, work.has_switched(&client).await?),
            Phase::Cleaning | Phase::Complete => {
                work.clean(agent.node, &client).await.map(|more| (more, !more))?
            }
        };
        match is_finished {
            true => self.finished.lock().clone_from(&work.placements),
            false => work.client = Some(client),
        }
        Ok(has_more)
    }
}

impl Work {
    /// Returns whether it has copied anything, and whether this node has applied the copies of all owners.
    async fn copy(&self, client: &Client) -> Result<(bool, bool)> {
        let tables = client
            .query(
                "select distinct relation::oid from synapsedb.shard_copies where not is_done",
                &[],
            )
            .await?;
        for table in &tables {
            if client
                .query_one("select synapsedb.copy_next_rows($1::oid)", &[&table.get::<_, u32>(0)])
                .await?
                .get(0)
            {
                return Ok((true, false));
            }
        }
        Ok((false, tables.is_empty()))
    }

    async fn has_switched(&self, client: &Client) -> Result<bool> {
        let Some(age) = self.since.elapsed().checked_sub(START_MAX) else { return Ok(false) };
        if let Some(slot) = client.query("select synapsedb.consumer_slots()", &[]).await?.first() {
            bail!(
                "replication slot \"{}\" would miss changes, and must be dropped",
                slot.get::<_, &str>(0)
            );
        }
        Ok(client
            .query(include_str!("sql/earlier_transactions.sql"), &[&age.as_secs_f64()])
            .await?
            .is_empty())
    }

    /// Returns false if nothing was left to delete.
    async fn clean(&mut self, node: NodeId, client: &Client) -> Result<bool> {
        let (count, after) = &mut self.cleaned;
        let Some((name, table)) = self.placements.0.iter().nth(*count) else { return Ok(false) };
        if table.nodes.get(&node).is_some_and(|own| own.present != own.stored) {
            *after = client
                .query_one(
                    "select synapsedb.delete_next_rows($1::text::regclass, $2)",
                    &[name, after],
                )
                .await?
                .get(0);
        }
        *count += usize::from(after.is_none());
        Ok(true)
    }
}
