//! Looks up a role on all reachable nodes, so that a login obeys every change that was committed before it.
//!
//! Any node can commit a change of a role, and the change is replicated asynchronously. If the nodes agree, no change
//! is in transit. Otherwise the login waits for replication, and after a timeout the primary decides.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hashlink::LruCache;
use synapsedb_core::ids::NodeId;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

use super::roles::{Catalog, LookupError, Role};
use crate::route::Routes;
use crate::route::positions::away;
use crate::servers::trusted_login::{PEER_TIMEOUT, ROLE_SERVICE};

/// How many lookups a worker retains as a fallback in case no server responds.
const RETAINED_MAX: usize = 10_000;
/// The limit on concurrent lookups, which leaves most of `peers.calls_in_flight_max` to the rest of the agent.
const CONCURRENT_MAX: usize = 16;
/// How long a lookup waits for a failed node, which may have just recovered.
const FAILED_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a lookup waits for a primary whose heartbeats are late. Such a primary may be busy rather than down.
const SILENT_PRIMARY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node other than the primary is skipped after [`PEER_TIMEOUT`].
const SKIP_DURATION: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The responses of the nodes to one round of queries.
pub(super) struct RoleLookup {
    /// No query was sent before this time.
    pub(super) started: Instant,
    /// The nodes' responses. The first one decides the login: the primary's, or else the local server's.
    pub(super) responses: Vec<(NodeId, Option<Role>)>,
    /// Since when the nodes have returned these responses.
    unchanged_since: Instant,
}

/// The role lookups of one worker.
pub(super) struct Roles {
    routes: Rc<Routes>,
    catalog: Catalog,
    /// The latest lookups, by role and database.
    latest: RefCell<LruCache<(String, String), Rc<LatestLookup>>>,
    permits: Semaphore,
    /// The nodes whose last query timed out, and until when they are skipped even if they send heartbeats.
    unresponsive: RefCell<HashMap<NodeId, Instant>>,
}

#[derive(Default)]
struct LatestLookup {
    /// Locked during a round of queries.
    lookup: Mutex<Option<Rc<RoleLookup>>>,
    /// The start of the last completed round, even if no node responded.
    attempted: Cell<Option<Instant>>,
}

impl RoleLookup {
    /// The role that decides the login; `None` if it does not exist.
    pub(super) fn role(&self) -> Option<&Role> {
        self.responses.first()?.1.as_ref()
    }

    pub(super) fn role_on(&self, node: NodeId) -> Option<&Role> {
        self.responses.iter().find(|(one, _)| *one == node)?.1.as_ref()
    }

    pub(super) fn verifier(&self) -> Option<&str> {
        self.role()?.verifier.as_deref()
    }

    /// The role on each node that has it.
    pub(super) fn roles(&self) -> impl Iterator<Item = &Role> {
        self.responses.iter().filter_map(|(_, role)| role.as_ref())
    }

    /// The roles that the role is a member of; `None` if only agents of older releases have responded.
    pub(super) fn memberships(&self) -> Option<&[String]> {
        match self.role() {
            Some(_) => self.roles().find_map(|role| role.memberships.as_deref()),
            None => Some(&[]),
        }
    }

    fn is_unanimous(&self, is_database_replicated: bool) -> bool {
        self.responses.iter().all(|(_, other)| match (self.role(), other) {
            (Some(role), Some(other)) => {
                role.agrees_with(other)
                    && (!is_database_replicated || role.agrees_in_database(other))
            }
            (role, other) => role.is_none() && other.is_none(),
        })
    }
}

impl Roles {
    pub(super) fn new(routes: Rc<Routes>) -> Self {
        Self {
            catalog: Catalog::new(&routes.cluster),
            routes,
            latest: RefCell::new(LruCache::new(RETAINED_MAX)),
            permits: Semaphore::new(CONCURRENT_MAX),
            unresponsive: RefCell::default(),
        }
    }

    /// Like [`Self::query`], but waits while the nodes disagree. A lasting difference delays only the first logins.
    pub(super) async fn look_up(
        &self,
        user: &str,
        database: &str,
    ) -> Result<Rc<RoleLookup>, LookupError> {
        let arrived = Instant::now();
        let wait_max = Duration::from_millis(self.routes.servers.config().startup_timeout_ms / 3);
        loop {
            let lookup = self.query(user, database).await?;
            if lookup.is_unanimous(self.routes.cluster.database_id(database).is_some())
                || arrived.min(lookup.unchanged_since).elapsed() >= wait_max
            {
                return Ok(lookup);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the responses to queries that were sent after this call, which concurrent callers share. If no node
    /// responds, returns the previous responses.
    ///
    /// # Errors
    /// No node responds, and none has before.
    pub(super) async fn query(
        &self,
        user: &str,
        database: &str,
    ) -> Result<Rc<RoleLookup>, LookupError> {
        let arrived = Instant::now();
        let latest = self.latest(user, database);
        let mut lookup = latest.lookup.lock().await;
        if latest.attempted.get() > Some(arrived) {
            return lookup.clone().ok_or(LookupError::Unresponsive);
        }
        let _permit = self.permits.acquire().await;
        let started = Instant::now();
        let responses = self.query_nodes(user, database).await;
        latest.attempted.set(Some(started));
        let responses = match responses {
            Ok(responses) => responses,
            Err(error) => return lookup.clone().ok_or(error),
        };
        let same = lookup.as_ref().filter(|previous| previous.responses == responses);
        let unchanged_since = same.map_or(started, |previous| previous.unchanged_since);
        Ok(Rc::clone(lookup.insert(Rc::new(RoleLookup { started, responses, unchanged_since }))))
    }

    fn latest(&self, user: &str, database: &str) -> Rc<LatestLookup> {
        let (mut all, key) = (self.latest.borrow_mut(), (user.to_owned(), database.to_owned()));
        let latest = all.get(&key).cloned().unwrap_or_default();
        all.insert(key, Rc::clone(&latest));
        latest
    }

    /// Queries the nodes for a role. Fails with the local server's error if no node responds.
    async fn query_nodes(
        &self,
        user: &str,
        database: &str,
    ) -> Result<Vec<(NodeId, Option<Role>)>, LookupError> {
        let own = self.routes.cluster.own;
        let remote = self.peers().into_iter().map(|node| self.query_peer(node, user, database));
        let local = self.unless_failed(own, self.catalog.read(user, database));
        let (local, remote) = tokio::join!(local, join_all(remote));
        let local = local.unwrap_or_else(|| {
            self.catalog.disconnect();
            Err(LookupError::Unresponsive)
        });
        let mut responses: Vec<_> = remote.into_iter().flatten().collect();
        match local {
            Ok(Some(role)) if role.is_local => return Ok(vec![(own, Some(role))]),
            Ok(role) => responses.push((own, role)),
            Err(error) if responses.is_empty() => return Err(error),
            Err(_) => {}
        }
        let primary = self.primary();
        responses.sort_by_key(|(node, _)| (primary != Some(*node), *node != own));
        Ok(responses)
    }

    /// The other nodes that can be expected to respond.
    fn peers(&self) -> Vec<NodeId> {
        let cluster = &self.routes.cluster;
        let mut nodes: Vec<_> = cluster.state.borrow().active_nodes().collect();
        nodes.retain(|&node| {
            let until = self.unresponsive.borrow().get(&node).copied();
            let is_skipped = self.primary() != Some(node)
                && until
                    .is_some_and(|until| Instant::now() < until || self.routes.has_failed(node));
            node != cluster.own && away(cluster, node).is_none() && !is_skipped
        });
        nodes
    }

    async fn query_peer(
        &self,
        node: NodeId,
        user: &str,
        database: &str,
    ) -> Option<(NodeId, Option<Role>)> {
        let (peers, names) = (self.routes.cluster.peers.as_ref()?, (user, database));
        let sent = Instant::now();
        let call = async {
            loop {
                let response = peers.call_json(node, ROLE_SERVICE, &names, PEER_TIMEOUT).await;
                // A transient error of the primary must not leave the decision to a lagging node.
                let is_needed = self.primary() == Some(node) && !self.routes.has_failed(node);
                if response.is_ok() || !is_needed || sent.elapsed() >= SILENT_PRIMARY_TIMEOUT {
                    return response;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let skipped_for = match self.unless_failed(node, call).await {
            Some(Ok(role)) => {
                self.unresponsive.borrow_mut().remove(&node);
                return Some((node, role));
            }
            Some(Err(error)) => {
                tracing::debug!(%node, "could not look up a role on a peer: {error}");
                (sent.elapsed() >= PEER_TIMEOUT).then_some(SKIP_DURATION)?
            }
            None => Duration::ZERO,
        };
        self.unresponsive.borrow_mut().insert(node, Instant::now() + skipped_for);
        None
    }

    /// Abandons a query when its node is known to have failed.
    async fn unless_failed<T>(&self, node: NodeId, query: impl Future<Output = T>) -> Option<T> {
        let (mut query, sent) = (pin!(query), Instant::now());
        loop {
            if let Ok(response) = timeout(FAILED_TIMEOUT, &mut query).await {
                return Some(response);
            }
            let may_be_busy = self.primary() == Some(node)
                && sent.elapsed() < SILENT_PRIMARY_TIMEOUT
                && !self.unresponsive.borrow().contains_key(&node);
            if self.routes.cluster.server_has_failed(node)
                || !self.routes.answers(node) && !may_be_busy
            {
                return None;
            }
        }
    }

    fn primary(&self) -> Option<NodeId> {
        self.routes.cluster.state.borrow().primary
    }
}
