//! Decides which node serves a transaction, and which changes that node must have applied first.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_cluster::gossip::MemberState;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use tokio::sync::Semaphore;

use crate::config::{Endpoint, WithoutMajority};
use crate::servers::Servers;
use crate::servers::breaker::BreakerState;
use crate::servers::connect_error::ConnectError;
use crate::servers::dial::Address;
use crate::servers::pool::CheckoutError;
use crate::servers::session_entry::{EndRequest, SessionEntry};
use choose::{RouteError, Target, choose, hears_majority};
use cluster::Cluster;
use freshness::FreshReads;
use lagging::LaggingNodes;
use positions::PositionPollers;
use token::ReadState;

pub(crate) mod catch_up;
pub(crate) mod choose;
pub(crate) mod cluster;
pub(crate) mod connect;
pub(crate) mod default_scopes;
pub(crate) mod effect_catalogs;
pub(crate) mod freshness;
mod lagging;
pub(crate) mod permit;
pub(crate) mod positions;
pub(crate) mod quorum_waits;
pub(crate) mod schema_version;
pub(crate) mod server_query;
pub(crate) mod slots;
pub(crate) mod snapshots;
pub(crate) mod terminations;
pub(crate) mod token;
pub(crate) mod visibility;
pub(crate) mod write_pause;

/// A node without a heartbeat for this long counts as silent.
const HEARD_WITHIN_MS: u64 = 500;
/// How long sessions stay in another zone after the local zone was too far behind for a read. Each attempt to return
/// delays a transaction.
const ZONE_RETURN_DELAY: Duration = Duration::from_secs(1);

/// Where the transactions of one worker may go.
pub(crate) struct Routes {
    pub(crate) servers: Rc<Servers>,
    pub(crate) cluster: Arc<Cluster>,
    table: RefCell<RoutingTable>,
    /// The number of this worker's sessions, by home node.
    homed: RefCell<HashMap<NodeId, Rc<Cell<u64>>>>,
    pollers: PositionPollers,
    fresh_reads: FreshReads,
    /// Limits the number of sessions that wait for other nodes to catch up.
    waits: Semaphore,
    /// When a read last went to another zone because the local zone had not caught up.
    left_zone_at: Cell<Option<Instant>>,
}

/// The nodes that can currently serve transactions.
struct RoutingTable {
    primary: Result<Rc<Address>, RouteError>,
    readers: Result<Vec<Reader>, RouteError>,
    lagging: LaggingNodes,
    /// The shard owners other than the primary.
    owners: Vec<Rc<Address>>,
    /// Whether any node is incomplete or suspect.
    has_defects: bool,
}

struct Reader {
    address: Rc<Address>,
    lent: Rc<Cell<u64>>,
    homed: Rc<Cell<u64>>,
    /// Whether this agent has a zone, and the node is outside that zone.
    is_remote: bool,
}

impl Routes {
    pub(crate) fn new(servers: Rc<Servers>, cluster: Arc<Cluster>) -> Self {
        let nowhere = RoutingTable {
            primary: Err(RouteError::NoPrimary),
            readers: Err(RouteError::NoPrimary),
            lagging: LaggingNodes::default(),
            owners: Vec::new(),
            has_defects: false,
        };
        let routes = Self {
            servers,
            cluster,
            table: RefCell::new(nowhere),
            homed: RefCell::default(),
            pollers: PositionPollers::default(),
            fresh_reads: FreshReads::default(),
            waits: Semaphore::new(catch_up::WAITS_MAX),
            left_zone_at: Cell::new(None),
        };
        routes.reroute();
        routes
    }

    /// The current routing table.
    pub(crate) fn addresses(&self) -> Vec<Rc<Address>> {
        let table = self.table.borrow();
        let mut addresses: Vec<Rc<Address>> =
            table.primary.iter().chain(&table.owners).cloned().collect();
        for reader in table.readers.iter().flatten() {
            if !addresses.iter().any(|known| known.node == reader.address.node) {
                addresses.push(Rc::clone(&reader.address));
            }
        }
        addresses
    }

    /// The node for a new transaction. A session stays on the node where it last read, if possible. Others go to the
    /// node with the fewest transactions of this worker, and on a tie the fewest sessions. The local node is preferred
    /// unless another has less than half as many. Nodes in other zones are used only while no node in the agent's zone
    /// is usable.
    pub(crate) fn pick(
        &self,
        endpoint: Endpoint,
        reading: &ReadState,
    ) -> Result<Rc<Address>, RouteError> {
        let table = self.table.borrow();
        let readers = match endpoint {
            Endpoint::Write | Endpoint::Split if self.is_held(reading) => {
                return Err(RouteError::Switchover);
            }
            Endpoint::Write | Endpoint::Split => return self.writer(reading),
            Endpoint::Read => table.readers.as_ref().map_err(RouteError::clone)?,
        };
        if let Some(only) = reading.only {
            self.check_sound(reading, only)?;
            let mut named = readers.iter().filter(|reader| reader.address.node == only);
            return named.next().map(|one| Rc::clone(&one.address)).ok_or_else(|| {
                match self.cluster.state.borrow().slot_node == Some(only) {
                    true => RouteError::SlotNodeUnavailable(only),
                    false => RouteError::NotReadable(only),
                }
            });
        }
        let is_sound = |reader: &&Reader| self.check_sound(reading, reader.address.node).is_ok();
        let lags = |reader: &Reader| table.lagging.contains(&reading.database, reader.address.node);
        let is_home = |reader: &Reader| Some(reader.address.node) == reading.home;
        let can_return_to_zone = || {
            readers.iter().any(|reader| {
                !reader.is_remote
                    && is_sound(&reader)
                    && !lags(reader)
                    && self.servers.passage(reader.address.node) == BreakerState::Closed
            }) && self.left_zone_at.get().is_none_or(|at| at.elapsed() >= ZONE_RETURN_DELAY)
        };
        if (reading.consistency.keeps_home() || reading.listens || reading.has_backend)
            && !reading.leaves
            && !reading.roams
            && let Some(home) = readers.iter().find(|reader| is_home(reader)).filter(is_sound)
            // The session's notifications arrive only on that node.
            && (reading.listens || !(lags(home) || home.is_remote && can_return_to_zone()))
            && self.servers.passage(home.address.node) == BreakerState::Closed
        {
            return Ok(Rc::clone(&home.address));
        }
        let rank = |reader: &&Reader| {
            let left = reading.leaves && is_home(reader);
            let behind = lags(reader);
            let nearness = if reader.address.node == self.cluster.own { 2 } else { 1 };
            (
                self.servers.passage(reader.address.node),
                behind,
                left,
                reader.is_remote,
                reader.lent.get() / nearness,
                reader.homed.get() / nearness,
            )
        };
        let Some(best) = readers.iter().filter(is_sound).min_by_key(rank) else {
            for address in table.primary.iter().chain(readers.iter().map(|reader| &reader.address))
            {
                self.check_sound(reading, address.node)?;
            }
            return Err(RouteError::NoneReady(Vec::new()));
        };
        if self.servers.passage(best.address.node) == BreakerState::HalfOpen {
            self.servers.try_out(best.address.node);
        }
        Ok(Rc::clone(&best.address))
    }

    /// Fails if a node is incomplete or suspect in the session's database.
    pub(crate) fn check_sound(&self, reading: &ReadState, node: NodeId) -> Result<(), RouteError> {
        if !self.table.borrow().has_defects {
            return Ok(());
        }
        let holds_slots = || self.cluster.state.borrow().slot_node == Some(node);
        match self.cluster.check_sound(&reading.database, node) {
            // A replication slot cannot move, and a suspect node has applied every change.
            Err(RouteError::Suspect(..)) if reading.only == Some(node) && holds_slots() => Ok(()),
            result => result,
        }
    }

    /// The nodes that are excluded from reads because of replication lag, each with its lag in milliseconds.
    pub(crate) fn behind(&self, database: &str) -> Vec<(NodeId, u64)> {
        self.table.borrow().lagging.of(database).to_vec()
    }

    /// The other readable nodes whose breaker is closed, least loaded first.
    pub(crate) fn readers_but(&self, node: NodeId, database: &str) -> Vec<Rc<Address>> {
        let table = self.table.borrow();
        let Ok(readers) = &table.readers else { return Vec::new() };
        let mut others: Vec<_> =
            readers.iter().filter(|reader| reader.address.node != node).collect();
        others.retain(|reader| {
            !table.lagging.contains(database, reader.address.node)
                && self.servers.passage(reader.address.node) == BreakerState::Closed
        });
        others.sort_by_key(|reader| (reader.lent.get(), reader.homed.get()));
        others.into_iter().map(|reader| Rc::clone(&reader.address)).collect()
    }

    /// Records that `chosen` caught up with a read before the `preferred` node did.
    fn record_fallback(&self, preferred: NodeId, chosen: NodeId) {
        let is_remote =
            |node| self.cluster.state.borrow().is_outside_zone_of(self.cluster.own, node);
        if is_remote(chosen) && !is_remote(preferred) {
            self.left_zone_at.set(Some(Instant::now()));
        }
    }

    /// The number of this worker's sessions that have this node as their home node.
    pub(crate) fn homed(&self, node: NodeId) -> Rc<Cell<u64>> {
        Rc::clone(self.homed.borrow_mut().entry(node).or_default())
    }

    /// Whether a transaction of this endpoint may still begin on the node.
    pub(crate) fn may_serve(&self, endpoint: Endpoint, node: NodeId, reading: &ReadState) -> bool {
        match endpoint {
            Endpoint::Write | Endpoint::Split => {
                !self.is_held(reading)
                    && self.writer(reading).is_ok_and(|writer| writer.node == node)
            }
            Endpoint::Read => self.check_sound(reading, node).is_ok(),
        }
    }

    /// The primary, or the owner of the session's shard.
    fn writer(&self, reading: &ReadState) -> Result<Rc<Address>, RouteError> {
        let table = self.table.borrow();
        let primary = table.primary.as_ref().map_err(RouteError::clone)?;
        let owner = reading
            .shard
            .and_then(|(database, shard)| self.cluster.state.borrow().owner_of(database, shard));
        let (writer, is_leased) =
            match table.owners.iter().find(|address| Some(address.node) == owner) {
                Some(owner) => (owner, self.cluster.permit.covers_owners()),
                None => (primary, self.cluster.permit.allows(primary.node)),
            };
        if !is_leased {
            return Err(RouteError::NoLease(primary.node));
        }
        self.check_sound(reading, primary.node).map(|()| Rc::clone(writer))
    }

    /// Interrupts a session whose node no longer serves it.
    pub(crate) fn interrupt_if_misrouted(&self, entry: &SessionEntry, state: &ClusterState) {
        entry.interrupt_unless(state.primary, |node| {
            self.cluster.is_writer(state, &entry.client.database, node)
        });
        // A client of the write endpoint is at another node only for its replication slot.
        if state.has_defects()
            && entry.route.get().to == Endpoint::Read
            && entry.client.endpoint != Endpoint::Write
            && let Some((node, database)) =
                entry.node().zip(self.cluster.database_id_in(state, &entry.client.database))
            && (state.gaps.blocking(node, database).is_some()
                || state.blocking_suspicion(node, database).is_some())
        {
            entry.tell(EndRequest::Unsound);
        }
    }

    /// Whether a switchover holds the session's next write.
    fn is_held(&self, reading: &ReadState) -> bool {
        self.cluster.write_pause.is_on() && !reading.finishes_prepared
    }

    /// Whether a node's agent is responsive according to gossip.
    pub(crate) fn answers(&self, node: NodeId) -> bool {
        let view = self.cluster.view.borrow();
        let member = view.members.get(&node);
        node == self.cluster.own
            || member.is_none_or(|member| {
                let hears_ms = member.hears.get(&self.cluster.own).copied();
                member.state == MemberState::Alive
                    && member.heartbeat_age_ms.max(hears_ms)
                        <= Some(view.age_limit_ms(HEARD_WITHIN_MS))
            })
    }

    /// Whether a node's agent is unresponsive, or reports that its server is.
    pub(crate) fn has_failed(&self, node: NodeId) -> bool {
        !self.answers(node) || self.cluster.server_has_failed(node)
    }

    /// Returns when a node [has failed](Self::has_failed).
    pub(crate) async fn failed(&self, node: NodeId) {
        let mut view = self.cluster.view.clone();
        while !self.has_failed(node) {
            if view.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns when a node is unresponsive and another node takes the writes, so that further waiting is pointless.
    pub(crate) async fn given_up(&self, node: NodeId) {
        let (mut view, mut permit) = (self.cluster.view.clone(), self.cluster.permit.watch());
        loop {
            let next = self.cluster.state.borrow().primary.filter(|primary| *primary != node);
            if !self.answers(node) && next.is_some_and(|next| self.cluster.permit.allows(next)) {
                return;
            }
            tokio::select! {
                Ok(()) = view.changed() => {}
                _ = permit.changed() => {}
            }
        }
    }

    /// Waits for a connection to a node only while the node serves this endpoint, because a failed node responds late
    /// or never.
    pub(crate) async fn while_it_serves<T>(
        &self,
        endpoint: Endpoint,
        address: &Address,
        connecting: impl Future<Output = Result<T, CheckoutError>>,
    ) -> Result<T, CheckoutError> {
        let mut state = self.cluster.state.clone();
        let replaced = async {
            while endpoint == Endpoint::Read
                || state.borrow_and_update().is_any_writer(address.node)
            {
                if state.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            biased;
            connected = connecting => connected,
            () = replaced => {
                self.reroute();
                let (address, why) = (address.tcp.clone(), "the primary has changed".to_owned());
                Err(CheckoutError::Connect(ConnectError::Unreachable { address, why }))
            }
        }
    }

    /// Recomputes the routing table.
    pub(crate) fn reroute(&self) {
        let cluster = &self.cluster;
        let state = Arc::clone(&cluster.state.borrow());
        let view = Arc::clone(&cluster.view.borrow());
        // Pools are looked up by this exact address.
        let known = RefCell::new(self.addresses());
        let address = |target: &Target| {
            let local = cluster.local.as_ref().filter(|_| target.node == cluster.own);
            let address = Address {
                node: target.node,
                tcp: target.address.clone(),
                unix: local.and_then(|local| local.socket.clone()),
            };
            let same = known.borrow().iter().find(|known| ***known == address).cloned();
            let address = same.unwrap_or_else(|| Rc::new(address));
            known.borrow_mut().push(Rc::clone(&address));
            address
        };
        let targets = |endpoint| choose(endpoint, &state, &view, cluster.own);
        let waits = self.servers.config().without_majority == WithoutMajority::Read;
        let age_max_ms = view.age_limit_ms(HEARD_WITHIN_MS);
        let primary = match waits && !hears_majority(&state, &view, cluster.own, age_max_ms) {
            true => Err(RouteError::NoMajority),
            false => targets(Endpoint::Write).map(|targets| address(&targets[0])),
        };
        let (readers, lag_max_ms) =
            (targets(Endpoint::Read), self.servers.config().read_lag_max_ms);
        let lagging =
            LaggingNodes::new(cluster, readers.as_deref().unwrap_or_default(), &view, lag_max_ms);
        let readers = readers.map(|targets| {
            let reader = |target: &Target| Reader {
                address: address(target),
                lent: self.servers.lent(target.node),
                homed: self.homed(target.node),
                is_remote: state.is_outside_zone_of(cluster.own, target.node),
            };
            targets.iter().map(reader).collect()
        });
        let owner = |node| {
            Some(address(&Target { node, address: state.active(node)?.addresses.postgres.clone() }))
        };
        let owners = state.all_owners().into_iter().filter_map(owner).collect();
        *self.table.borrow_mut() =
            RoutingTable { primary, readers, lagging, owners, has_defects: state.has_defects() };
        let others = view.members.keys().copied().filter(|node| !state.is_any_writer(*node));
        self.servers.give_up(others.filter(|node| self.has_failed(*node)).collect());
    }
}
