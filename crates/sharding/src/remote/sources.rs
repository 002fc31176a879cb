//! The nodes from which one ticket reads, and their snapshots.
//!
//! For consistent snapshots, the reading nodes hold their commits, pause their apply workers, and advance to the latest
//! of their positions. A source continues once it has its snapshot, and the local node once the backend has its own.
//!
//! If a reading node cannot pause, all writers hold their commits instead, while the reading nodes catch up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use synapsedb_cluster::shard_service::TicketRequest;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::placement::{Assignment, cover};
use synapsedb_core::state::Level;
use synapsedb_core::version::VersionVector;
use tokio::time::timeout;

use super::backend::{Backend, Request};
use super::link::{Link, Pool};
use super::protocol::{Command, Failure};
use crate::agent::{self, ATTEMPT, Agent};
use crate::{catalog, catch_up};

/// How long one response lasts. A backend cannot be canceled during a call of `dblink`.
const RESPONSE_MAX: Duration = Duration::from_millis(300);
/// Snapshots are taken again if the owners changed meanwhile, because a new owner may not have held its commits.
const SNAPSHOT_ATTEMPTS_MAX: usize = 20;
/// The reader of `synapsedb.borrow_rows()`.
const BORROWER: &str = "borrower";
/// The reader of `synapsedb.await_lenders()`.
const CATCH_UP: &str = "catch-up";

pub(super) struct Sources {
    pool: Arc<Pool>,
    pub(super) request: TicketRequest,
    links: BTreeMap<NodeId, Link>,
    /// The nodes that hold their commits.
    holding: BTreeSet<NodeId>,
    /// The shards that are read in each node's snapshot.
    snapshots: Option<Result<Assignment, Failure>>,
    /// The nodes that run the last branch.
    running: Vec<NodeId>,
    /// The reader that started the last branch. The branch's rows outlast a canceled statement.
    reader: Option<String>,
}

impl Sources {
    pub(super) async fn open(pool: Arc<Pool>, request: TicketRequest) -> Result<Self, Failure> {
        let (links, holding, running) = Default::default();
        let mut this =
            Self { pool, request, links, holding, snapshots: None, running, reader: None };
        let Some(shards) = this.request.snapshot else { return Ok(this) };
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let version = this.pool.agent.state().shards.version;
            let snapshots = this.take_snapshots(shards).await?;
            if this.pool.agent.state().shards.version == version {
                this.snapshots = Some(Ok(snapshots));
                return Ok(this);
            }
            this.close().await;
        }
        Err(Failure::transient("their owners keep changing"))
    }

    pub(super) fn holds_commits(&self) -> bool {
        !self.holding.is_empty()
    }

    /// Releases the held commits. A node's response proves that the node has held its commits until now.
    pub(super) async fn release_commits(&mut self) {
        let holding = std::mem::take(&mut self.holding);
        if let Err(failure) = self.call_all(&holding, &Command::ReleaseCommits).await {
            self.snapshots = Some(Err(failure));
        }
        if let Some(Ok(snapshots)) = &self.snapshots {
            for link in holding
                .iter()
                .filter(|node| !snapshots.contains_key(node))
                .filter_map(|node| self.links.remove(node))
            {
                let pool = self.pool.clone();
                tokio::spawn(async move { pool.give_back(link).await });
            }
        }
    }

    pub(super) async fn respond(
        &mut self,
        backend: &mut Backend,
        request: Request,
    ) -> Result<(), Failure> {
        if request.reader.as_deref() == Some(CATCH_UP) {
            return await_owners(&self.pool.agent).await;
        }
        // Rows are borrowed before their statement takes its snapshot.
        if self.request.is_repeatable || request.reader.as_deref() != Some(BORROWER) {
            self.release_commits().await;
        }
        if request.is_repeatable != self.request.is_repeatable {
            let message = "the snapshot of this transaction does not include the shards of other nodes: start it with \
                BEGIN ISOLATION LEVEL, and do not import a snapshot";
            return Err(Failure { sqlstate: "0A000".to_owned(), message: message.to_owned() });
        }
        if let Some(branch) = request.branch {
            self.running.clear();
            self.reader = request.reader;
            return self.start(&branch, ShardSet(request.shards.cast_unsigned())).await;
        }
        if request.reader != self.reader {
            let message =
                "permission denied for rows that another statement has requested".to_owned();
            return Err(Failure { sqlstate: "42501".to_owned(), message });
        }
        let deadline = Instant::now() + RESPONSE_MAX;
        while let Some(node) = self.running.last() {
            let link = self.link(*node).await?;
            if !link.responds_by(deadline).await {
                // The backend ignores an empty value, and repeats its request after a response with any row.
                return backend.send(&[String::new()]).await.map_err(Failure::transient);
            }
            match link.next_rows().await? {
                Some(rows) => backend.send(&rows).await.map_err(Failure::transient)?,
                None => drop(self.running.pop()),
            }
        }
        Ok(())
    }

    /// Ends the sessions, and with them their snapshots and holds.
    pub(super) async fn close(&mut self) {
        self.holding.clear();
        let links = std::mem::take(&mut self.links);
        join_all(links.into_values().map(|link| self.pool.give_back(link))).await;
    }

    async fn start(&mut self, branch: &str, shards: ShardSet) -> Result<(), Failure> {
        let parts = match self.snapshots.clone().transpose()? {
            Some(snapshots) => cover(&Vec::from_iter(snapshots), shards)
                .map_err(|_| Failure::transient("they have moved"))?,
            None => self.choose(shards).await?,
        };
        for (node, shards) in parts {
            self.link(node).await?.send(&Command::Run(branch.to_owned(), shards)).await?;
            self.running.push(node);
        }
        Ok(())
    }

    async fn take_snapshots(&mut self, shards: ShardSet) -> Result<Assignment, Failure> {
        let (agent, sources) = (self.pool.agent.clone(), self.choose(shards).await?);
        let state = agent.state();
        let readers: BTreeSet<_> = sources.keys().copied().chain([agent.node]).collect();
        let can_pause = |node: &NodeId| {
            *node == agent.node || agent.cluster.peers.level_of(*node) >= Some(Level::GAPS)
        };
        // The first statement of a transaction can run for long before it reports its snapshot.
        let tries_cut = !self.request.is_repeatable && readers.iter().all(can_pause);
        if !tries_cut || !self.snapshot_at_cut(&readers).await? {
            let writers = state.shards.owners().chain(state.primary).collect();
            self.connect(&(&readers | &writers)).await?;
            self.hold_commits(writers).await?;
            self.call_all(&readers, &Command::Snapshot).await?;
        }
        Ok(sources)
    }

    /// Returns false, and holds nothing, if another reader has paused one of the nodes.
    async fn snapshot_at_cut(&mut self, readers: &BTreeSet<NodeId>) -> Result<bool, Failure> {
        let agent = self.pool.agent.clone();
        // The cut includes this node's positions, and thus every acknowledged commit.
        let (caught_up, connected) = tokio::join!(await_owners(&agent), self.connect(readers));
        connected.and(caught_up)?;
        // Before any pause, because a commit in progress may need the apply worker of a voter.
        self.hold_commits(readers.clone()).await?;
        let mut cut = VersionVector::new();
        for positions in try_join_all(self.links.values_mut().map(pause_apply)).await? {
            let Some(positions) = positions else {
                self.holding.clear();
                return self.call_all(readers, &Command::End).await.map(|()| false);
            };
            cut.merge(&positions);
        }
        self.call_all(readers, &Command::SnapshotAt(cut)).await?;
        self.holding = BTreeSet::from([agent.node]);
        self.call_all(&(readers - &self.holding), &Command::ReleaseCommits).await.map(|()| true)
    }

    /// Starts a session on each node.
    async fn connect(&mut self, nodes: &BTreeSet<NodeId>) -> Result<(), Failure> {
        let known = self.links.keys().copied().collect();
        self.call_all(&known, &Command::Start(self.request.role.clone())).await?;
        let (pool, role, new) = (&self.pool, &self.request.role, nodes - &known);
        let links = try_join_all(new.iter().map(|node| pool.take(*node, role))).await?;
        self.links.extend(new.into_iter().zip(links));
        Ok(())
    }

    /// Holds the commits of the nodes. Proceeds in node order, because a waiting commit makes later readers wait too.
    async fn hold_commits(&mut self, nodes: BTreeSet<NodeId>) -> Result<(), Failure> {
        for node in nodes {
            self.link(node).await?.call(&Command::HoldCommits).await?;
            self.holding.insert(node);
        }
        Ok(())
    }

    async fn choose(&self, shards: ShardSet) -> Result<Assignment, Failure> {
        choose(&self.pool.agent, shards, |node| self.links.contains_key(node)).await
    }

    async fn link(&mut self, node: NodeId) -> Result<&mut Link, Failure> {
        Ok(match self.links.entry(node) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => free.insert(self.pool.take(node, &self.request.role).await?),
        })
    }

    async fn call_all(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        command: &Command,
    ) -> Result<(), Failure> {
        let mut calls = Vec::new();
        for (node, link) in &mut self.links {
            calls.extend(nodes.contains(node).then(|| link.call(command)));
        }
        join_all(calls).await.into_iter().collect()
    }
}

/// Assigns each shard to a running replica.
pub(super) async fn choose(
    agent: &Agent,
    shards: ShardSet,
    is_preferred: impl Fn(&NodeId) -> bool,
) -> Result<Assignment, Failure> {
    let placements = catalog::placements(agent).await.map_err(Failure::transient)?;
    let (mut replicas, state) = (agent::replicas(&agent.cluster, &placements), agent.state());
    replicas.retain(|(node, _)| {
        state.is_writer(agent.database, *node)
            || state.gaps.get(*node, agent.database).is_none()
                && state.suspects.get(*node, agent.database).is_none()
    });
    replicas.sort_by_key(|(node, _)| {
        (is_preferred(node), !state.is_outside_zone_of(agent.node, *node))
    });
    let mut writers = replicas.clone();
    writers.retain(|(node, _)| state.is_writer(agent.database, *node));
    cover(&writers, shards).or_else(|_| cover(&replicas, shards)).map_err(|missing| {
        Failure::transient(format_args!(
            "{} shards have no running replica that is complete and not suspect; see `synapsedb status`",
            missing.len()
        ))
    })
}

async fn await_owners(agent: &Agent) -> Result<(), Failure> {
    let lagging = |_| Failure::transient(format_args!("node {} is lagging", agent.node));
    let caught_up = timeout(5 * ATTEMPT, catch_up::with_owners(agent)).await;
    caught_up.map_err(lagging)?.map_err(Failure::transient)
}

/// Returns the node's positions, unless it is already paused.
async fn pause_apply(link: &mut Link) -> Result<Option<VersionVector>, Failure> {
    link.send(&Command::PauseApply).await?;
    let rows = link.next_rows().await?;
    rows.map(|rows| serde_json::from_str(&rows.concat()).map_err(Failure::transient)).transpose()
}
