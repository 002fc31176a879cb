//! Serves the router: makes the node of a transaction catch up, and caches that node's catalog.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use anyhow::{Context, Result};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::shard_service::{Catalog, Round, ShardService, Ticket, TicketRequest};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;
use synapsedb_core::state::Level;
use synapsedb_core::version::VersionVector;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use uuid::Uuid;

use crate::agent::{self, ATTEMPT, Agent, CatalogText};
use crate::lease::{self, Grantor};
use crate::notifications::Relay;
use crate::owner::{Grant, Ownership};
use crate::redundancy::Redundancy;
use crate::remote::export::Output;
use crate::remote::ticket::{self, Action, Tickets};
use crate::routing::Routing;
use crate::{catalog, catch_up};

/// Takes the version of the caller's shard map and the digest of its catalog. Returns the catalog if it differs.
const CATCH_UP: &str = "shards.catch_up";
/// Like [`CATCH_UP`], but also returns the node's visible positions. Agents before
/// [`Level::CONTAINMENT`] lack this service.
const ROUND: &str = "shards.round";

/// The sharding manager of this node.
#[derive(Clone)]
pub struct Handle(Arc<Shared>);

struct Shared {
    cluster: ClusterHandles,
    /// The routing state of the main database. It is kept separately so that transactions find it without a lock.
    main: Arc<Routing>,
    additional: Mutex<BTreeMap<DatabaseId, Arc<Routing>>>,
    /// The relays of the databases whose components run.
    relays: Mutex<BTreeMap<DatabaseId, Weak<Relay>>>,
    tickets: Mutex<BTreeMap<DatabaseId, Weak<Tickets>>>,
    grantors: Mutex<BTreeMap<DatabaseId, Weak<Grantor>>>,
    data_dir: Option<PathBuf>,
    /// The runtime on which requests are spawned, because the router's workers have their own event loops.
    runtime: tokio::runtime::Handle,
}

impl Handle {
    pub(crate) fn new(cluster: &ClusterHandles, data_dir: Option<PathBuf>) -> Self {
        Self(Arc::new(Shared {
            cluster: cluster.clone(),
            main: Arc::default(),
            additional: Mutex::default(),
            relays: Mutex::default(),
            tickets: Mutex::default(),
            grantors: Mutex::default(),
            data_dir,
            runtime: tokio::runtime::Handle::current(),
        }))
    }

    /// Serves a database whose components are starting.
    pub(crate) fn serve(&self, agent: &Arc<Agent>) -> (Arc<Relay>, Arc<Tickets>, Arc<Grantor>) {
        catch_up::serve(agent);
        agent.cluster.peers.serve_json(CATCH_UP, agent, async |agent, _, request| {
            Ok(respond(&agent, request).await.map_err(|error| format!("{error:#}"))?.0)
        });
        agent.cluster.peers.serve_json(ROUND, agent, async |agent, _, request| {
            respond(&agent, request).await.map_err(|error| format!("{error:#}"))
        });
        let tickets = Tickets::serve(agent, self.0.data_dir.clone());
        self.0.tickets.lock().insert(agent.database, Arc::downgrade(&tickets));
        let relay = Relay::serve(agent);
        self.0.relays.lock().insert(agent.database, Arc::downgrade(&relay));
        let grantor = Grantor::serve(agent);
        self.0.grantors.lock().insert(agent.database, Arc::downgrade(&grantor));
        (relay, tickets, grantor)
    }

    pub(crate) fn routing(&self, database: DatabaseId) -> Arc<Routing> {
        match database {
            DatabaseId::MAIN => self.0.main.clone(),
            id => self.0.additional.lock().entry(id).or_default().clone(),
        }
    }

    /// Notifies the router of shard owners even if the local server is down, and prunes dropped databases.
    pub(crate) async fn follow_state(&self) {
        let mut states = self.0.cluster.raft.watch();
        loop {
            let state = states.borrow_and_update().clone();
            for id in state.databases.active().chain([DatabaseId::MAIN]) {
                if state.shards_in(id).is_some_and(|map| map.has_owners()) {
                    self.routing(id).is_sharded.store(true, Ordering::Release);
                }
            }
            self.0.additional.lock().retain(|id, routing| {
                let Some(database) = state.databases.existing.get(id) else { return false };
                // This node may have been down when the last table was undistributed.
                routing.is_sharded.fetch_and(database.suspended.is_none(), Ordering::AcqRel);
                true
            });
            self.0.relays.lock().retain(|_, relay| relay.strong_count() > 0);
            self.0.tickets.lock().retain(|_, tickets| tickets.strong_count() > 0);
            self.0.grantors.lock().retain(|_, grantor| grantor.strong_count() > 0);
            if states.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// A function that sends the rows that this node lacks to its backup.
    pub fn exporter(&self) -> impl Fn(Output) -> BoxFuture<'static, Result<()>> + use<> {
        let shared = self.0.clone();
        move |output| {
            let databases: Vec<_> = shared.tickets.lock().values().cloned().collect();
            Box::pin(async move {
                for database in databases {
                    if let Some(tickets) = database.upgrade() {
                        tickets.export(&output).await?;
                    }
                }
                Ok(())
            })
        }
    }

    /// The state of the replicas in all databases.
    pub(crate) fn redundancy(&self) -> Redundancy {
        let additional = self.0.additional.lock();
        let catalogs =
            additional.values().chain([&self.0.main]).filter_map(|routing| routing.catalog());
        Redundancy::of(&self.0.cluster, catalogs.filter_map(|catalog| catalog.partial.clone()))
    }

    async fn request_lease(
        self,
        database: DatabaseId,
        node: NodeId,
        ownership: Ownership,
    ) -> Result<Grant> {
        if node != self.0.cluster.identity.node {
            let peers = self.0.cluster.peers.of_database(database);
            return peers.call_json(node, lease::GRANT, &ownership, ATTEMPT).await;
        }
        let grantor = self.0.grantors.lock().get(&database).and_then(Weak::upgrade);
        grantor
            .context("the replication of the database is not running")?
            .grant(node, ownership)
            .await
    }

    async fn request(self, database: DatabaseId, node: NodeId) -> Result<Round> {
        let (cluster, routing, started) = (&self.0.cluster, self.routing(database), Instant::now());
        let relay = self.0.relays.lock().get(&database).and_then(Weak::upgrade);
        if let Some(relay) = &relay {
            relay.announce_changes().await;
        }
        let ((digest, known), state) = (routing.analyzed.lock().clone(), cluster.raft.state());
        let version = state.shards_in(database).context("the database has been dropped")?.version;
        let (request, peers) = ((version, digest), cluster.peers.of_database(database));
        let (changed, seen) = if node == cluster.identity.node {
            let relay = relay.context("the replication of the database is not running")?;
            respond(&relay.agent, request).await?
        } else if state.level >= Level::CONTAINMENT {
            peers.call_json(node, ROUND, &request, 6 * ATTEMPT).await?
        } else {
            (peers.call_json(node, CATCH_UP, &request, 6 * ATTEMPT).await?, None)
        };
        let catalog = match changed {
            Some(text) => catalog::adopt(&routing, Arc::new(text)).await?,
            None => known,
        };
        Ok(Round { catalog, started, seen })
    }
}

impl ShardService for Handle {
    fn catalog(&self, database: DatabaseId) -> Option<Arc<Catalog>> {
        self.routing(database).catalog()
    }

    fn expect_partial_tables(&self, database: DatabaseId) {
        self.routing(database).expect_partial_tables();
    }

    fn catch_up_to(
        &self,
        database: DatabaseId,
        node: NodeId,
        time: Instant,
    ) -> BoxFuture<'_, Result<Round>> {
        let owner = self.routing(database).owner(node);
        if let Some(result) = owner.result_after(time) {
            return Box::pin(std::future::ready(result));
        }
        let request = self.clone().request(database, node);
        let task = self.0.runtime.spawn(async move { owner.catch_up(time, request).await });
        Box::pin(async move { task.await.context("the agent is stopping")? })
    }

    fn leased_shards(
        &self,
        database: DatabaseId,
        node: NodeId,
        catalog: &Arc<Catalog>,
    ) -> ShardSet {
        let (routing, state) = (self.routing(database), self.0.cluster.raft.state());
        let (digest, current) = routing.analyzed.lock().clone();
        let Some(map) = state.shards_in(database).filter(|_| Arc::ptr_eq(catalog, &current)) else {
            return ShardSet::default();
        };
        let (owner, ownership) = (routing.owner(node), (state.epoch, map.version));
        let (shards, must_renew) = owner.use_lease(ownership, digest);
        if must_renew {
            let request = self.clone().request_lease(database, node, ownership);
            self.0.runtime.spawn(async move { owner.renew_lease(ownership, request).await });
        }
        shards
    }

    fn start_catch_up(&self, database: DatabaseId, node: NodeId) {
        drop(self.catch_up_to(database, node, Instant::now()));
    }

    fn relay(&self, database: DatabaseId, channel: &str) -> Arc<str> {
        self.routing(database).register(channel)
    }

    fn ticket(
        &self,
        database: DatabaseId,
        node: NodeId,
        request: TicketRequest,
    ) -> BoxFuture<'_, Result<Box<dyn Ticket>>> {
        let id = Uuid::new_v4();
        let ticket = OpenTicket { handle: self.clone(), database, node, id, text: id.to_string() };
        Box::pin(async move {
            ticket.send(Action::Open(request)).await.context("the agent is stopping")??;
            Ok(Box::new(ticket) as Box<dyn Ticket>)
        })
    }

    fn replica_of(&self, schema: &Schema, shards: ShardSet) -> Option<NodeId> {
        let replicas = agent::replicas(&self.0.cluster, &schema.placements);
        replicas
            .into_iter()
            .rfind(|(_, usable)| shards.without(*usable).is_empty())
            .map(|(node, _)| node)
    }
}

/// The router's end of a ticket.
struct OpenTicket {
    handle: Handle,
    database: DatabaseId,
    node: NodeId,
    id: Uuid,
    text: String,
}

impl OpenTicket {
    fn send(&self, action: Action) -> JoinHandle<Result<()>> {
        let (shared, Self { database, node, id, .. }) = (self.handle.0.clone(), self);
        let (database, node, id) = (*database, *node, *id);
        self.handle.0.runtime.spawn(async move {
            if node != shared.cluster.identity.node {
                let peers = shared.cluster.peers.of_database(database);
                return peers.call_json(node, ticket::SERVICE, &(id, action), 10 * ATTEMPT).await;
            }
            let tickets = shared.tickets.lock().get(&database).and_then(Weak::upgrade);
            tickets
                .context("the replication of the database is not running")?
                .execute(id, action)
                .await
        })
    }
}

impl Ticket for OpenTicket {
    fn id(&self) -> &str {
        &self.text
    }

    fn release_commits(&self) {
        self.send(Action::ReleaseCommits);
    }
}

impl Drop for OpenTicket {
    fn drop(&mut self) {
        self.send(Action::Close);
    }
}

async fn respond(
    agent: &Agent,
    (version, digest): (u64, u64),
) -> Result<(Option<CatalogText>, Option<VersionVector>)> {
    let caught_up = async {
        agent.gathering.join(catch_up::with_owners_at(agent, Instant::now())).await?;
        let version = version.max(agent.state().shards.version);
        agent.gate_version.subscribe().wait_for(|gate| *gate >= version).await?;
        catalog::load(agent).await
    };
    let text = timeout(5 * ATTEMPT, caught_up).await.context("replication is lagging")??;
    let changed = (text.digest != digest).then(|| CatalogText::clone(&text));
    Ok((changed, Some(agent.replication.applied().visible())))
}
