//! The state that the sessions of one worker share. A worker runs on one thread and does not share this state with
//! others.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::traits_cache::TraitsCache;

use super::commit::outcome::Markers;
use super::pid;
use super::shards::cache::StatementCache;
use super::split::catalog::Catalogs;
use super::statements::shared::{Statement, Statements};
use crate::config::Config;
use crate::config::reload::{ActiveConfig, CachedConfig};
use crate::route::Routes;
use crate::route::schema_version::SchemaVersion;
use crate::servers::Servers;
use crate::servers::session_entry::SessionEntry;
use crate::servers::traffic::Traffic;

/// The maximum size of one read, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// The shorter timeout for a client's final message, used while other clients wait for the next agent.
const HURRIED_FAREWELL: Duration = Duration::from_millis(20);

/// The state that a worker's sessions share. The state of an individual client is in its session.
pub(crate) struct Worker {
    pub(crate) servers: Rc<Servers>,
    pub(crate) routes: Rc<Routes>,
    /// The cached configuration, which is read for each query.
    config: RefCell<CachedConfig>,
    /// The worker's index among the workers of this agent.
    index: u16,
    pub(crate) statements: Statements,
    /// The cached traits of the clients' queries.
    texts: RefCell<TraitsCache>,
    pub(super) markers: Markers,
    pub(crate) sessions: RefCell<HashMap<u32, Rc<SessionEntry>>>,
    pub(crate) traffic: Traffic,
    /// The read buffer, used only while the bytes are examined.
    pub(super) scratch: RefCell<Box<[u8]>>,
    /// The buffer for bytes that are modified before they are forwarded.
    pub(super) spliced: RefCell<Vec<u8>>,
    /// The digests of statements whose transactions later needed the primary.
    pub(super) on_primary: RefCell<std::collections::HashSet<u64>>,
    /// The cached analyses of how statements use distributed tables.
    pub(super) shard_statements: StatementCache,
    /// The cached analyses of how statements use partially stored tables.
    pub(super) analyses: RefCell<synapsedb_cross_shard::Cache>,
    pub(super) permit_statement: OnceCell<Rc<Statement>>,
    /// The split endpoint's classifications of statements.
    pub(super) catalogs: Catalogs,
    pub(super) schema: Arc<SchemaVersion>,
    next_session: Cell<u32>,
}

impl Worker {
    pub(crate) fn new(index: u16, config: &ActiveConfig, routes: Rc<Routes>) -> Self {
        Self {
            servers: Rc::clone(&routes.servers),
            markers: Markers::new(&routes.cluster, config.load().resolve_commits),
            schema: Arc::clone(&routes.cluster.schema),
            statements: Statements::new(Arc::clone(&routes.cluster.schema)),
            routes,
            config: RefCell::new(config.follow()),
            index,
            texts: RefCell::default(),
            sessions: RefCell::default(),
            traffic: Traffic::default(),
            scratch: RefCell::new(vec![0; READ_BYTES].into()),
            spliced: RefCell::default(),
            on_primary: RefCell::default(),
            shard_statements: StatementCache::default(),
            analyses: RefCell::default(),
            permit_statement: OnceCell::new(),
            catalogs: Catalogs::default(),
            // A random start avoids the numbers of the previous agent, whose sessions may be handed over.
            next_session: Cell::new(rand::random()),
        }
    }

    /// The active configuration.
    pub(crate) fn config(&self) -> Guard<Arc<Config>> {
        self.servers.config()
    }

    /// A request up to this size is examined in full.
    pub(super) fn query_bytes_max(&self) -> usize {
        self.config.borrow_mut().load().query_bytes_max
    }

    /// How long a change of the schema can stay unknown if it was not announced.
    pub(super) fn catalog_age_max(&self) -> Duration {
        Duration::from_millis(self.config.borrow_mut().load().split_names_max_age_ms)
    }

    /// The traits of a query string.
    pub(super) fn traits(&self, text: &[u8]) -> Flags {
        self.texts.borrow_mut().traits(text)
    }

    /// How long to wait for a client to receive the final message.
    pub(crate) fn farewell(&self) -> Duration {
        match self.routes.cluster.handover.begun.is_cancelled() {
            true => HURRIED_FAREWELL,
            false => Duration::from_millis(self.config().farewell_ms),
        }
    }

    /// The process ID that a new session reports to its client. It identifies the target of a cancel request.
    pub(crate) fn next_pid(&self) -> u32 {
        loop {
            let next = self.next_session.get().wrapping_add(1) % pid::SESSIONS_MAX;
            self.next_session.set(next);
            let pid = pid::make(self.routes.cluster.own, self.index, next);
            if !self.sessions.borrow().contains_key(&pid) {
                return pid;
            }
        }
    }
}
