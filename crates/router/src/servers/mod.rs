//! Server connections: opening them, pooling them by role and database, and assigning them to clients.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::Guard;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use crate::config::Config;
use crate::config::reload::ActiveConfig;
use crate::metrics::Metrics;
use crate::wire::event_loop::EventLoop;
use crate::wire::socket::Socket;
use account::Account;
use breaker::{BreakerState, Breakers};
use connect_error::ConnectError;
use dial::{Address, Dialer};
use holds::Holds;
use settings::Interner;
use workers::{AdminCommand, Workers};

pub(crate) mod account;
pub(crate) mod backends;
pub(crate) mod baseline;
pub(crate) mod breaker;
pub(crate) mod cancel_key;
pub(crate) mod channels;
pub(crate) mod connect_error;
pub(crate) mod connection;
pub(crate) mod connection_limits;
mod deadlock_victims;
pub(crate) mod dial;
pub(crate) mod hidden_statements;
pub(crate) mod holds;
pub(crate) mod isolation;
mod lock_waits;
mod outages;
pub(crate) mod pending_responses;
pub(crate) mod placeholders;
pub(crate) mod pool;
pub(crate) mod prepared;
pub(crate) mod queue;
pub(crate) mod role_defaults;
pub(crate) mod sequence_state;
pub(crate) mod session_entry;
pub(crate) mod session_state;
pub(crate) mod settings;
pub(crate) mod shared_listener;
mod slots;
pub(crate) mod subscriber;
pub(crate) mod traffic;
pub(crate) mod trailing_call;
pub(crate) mod trusted_login;
pub(crate) mod workers;

/// The server connections of one worker, with the accounts, their pools, and the means to connect.
pub(crate) struct Servers {
    config: ActiveConfig,
    pub(crate) events: Rc<EventLoop>,
    pub(crate) metrics: Arc<Metrics>,
    /// The interned session settings.
    pub(crate) settings: Interner,
    /// All workers of this agent.
    pub(crate) workers: Arc<Workers>,
    dialer: Arc<Dialer>,
    /// When the other agents were last asked to free connections.
    room_requested: Cell<Option<Instant>>,
    /// The nodes that have failed and are not the primary.
    failed: watch::Sender<BTreeSet<NodeId>>,
    breakers: RefCell<Breakers>,
    accounts: RefCell<HashMap<(String, String), Rc<Account>>>,
    /// The pauses and blocks set by operators.
    holds: RefCell<Holds>,
    /// This worker's transactions by node.
    lent: RefCell<HashMap<NodeId, Rc<Cell<u64>>>>,
}

impl Servers {
    pub(crate) fn new(
        config: ActiveConfig,
        events: Rc<EventLoop>,
        metrics: Arc<Metrics>,
        workers: Arc<Workers>,
        dialer: Arc<Dialer>,
    ) -> Self {
        Self {
            config,
            events,
            metrics,
            settings: Interner::default(),
            workers,
            dialer,
            room_requested: Cell::new(None),
            failed: watch::Sender::default(),
            breakers: RefCell::default(),
            accounts: RefCell::default(),
            holds: RefCell::default(),
            lent: RefCell::default(),
        }
    }

    /// The active configuration. Takes no lock.
    pub(crate) fn config(&self) -> Guard<Arc<Config>> {
        self.config.load()
    }

    /// `router.connect_timeout_ms`, extended by the round trips of TCP, TLS and SCRAM between distant nodes.
    pub(crate) fn connect_timeout(&self) -> Duration {
        let delay = self.dialer.peers.as_ref().map(synapsedb_cluster::peers::Handle::network_delay);
        Duration::from_millis(self.config().connect_timeout_ms) + 8 * delay.unwrap_or_default()
    }

    /// Connects to a server.
    ///
    /// # Errors
    /// The server is unreachable, or does not meet the configured requirements.
    pub(crate) async fn connect(&self, address: &Address) -> io::Result<Socket> {
        self.dialer.connect(&self.events, address).await
    }

    /// This worker's share of an agent-wide number.
    pub(crate) fn part_of(&self, all: usize) -> usize {
        all.div_ceil(self.workers.count().max(1))
    }

    pub(crate) fn account(&self, user: &str, database: &str) -> Rc<Account> {
        let mut accounts = self.accounts.borrow_mut();
        let key = (user.to_owned(), database.to_owned());
        let known = accounts.entry(key).or_insert_with(|| {
            let pooling = self.config().pooling(user, database);
            let account = Account::new(user, database, pooling);
            account.hold(self.holds.borrow().holds(database));
            Rc::new(account)
        });
        Rc::clone(known)
    }

    pub(crate) fn accounts(&self) -> Vec<Rc<Account>> {
        self.accounts.borrow().values().cloned().collect()
    }

    /// The pauses and blocks set by operators.
    pub(crate) fn holds(&self) -> Holds {
        self.holds.borrow().clone()
    }

    /// Whether the database refuses new clients.
    pub(crate) fn refuses(&self, database: &str) -> bool {
        self.holds.borrow().refuses(database)
    }

    /// Applies an admin command to accounts and pools. Returns the number of open server connections in the affected
    /// databases.
    pub(crate) fn carry_out(&self, order: &AdminCommand) -> u64 {
        self.holds.borrow_mut().change(order);
        let mut open = 0;
        for account in self.accounts() {
            account.hold(self.holds.borrow().holds(&account.database));
            if !order.is_about(&account.database) {
                continue;
            }
            if matches!(order, AdminCommand::Reload) {
                account.pooling.set(self.config().pooling(&account.user, &account.database));
            }
            for pool in account.pools() {
                match order {
                    AdminCommand::Reload => pool.fit(),
                    AdminCommand::Pause(_) | AdminCommand::Kill(_) | AdminCommand::Reconnect(_) => {
                        pool.renew()
                    }
                    AdminCommand::CloseIdle(_) => {
                        account.cool();
                        pool.close_idle();
                    }
                    AdminCommand::CloseIdleOf(user)
                        if user.as_ref().is_none_or(|user| account.user == *user) =>
                    {
                        pool.make_room()
                    }
                    AdminCommand::Writing(_)
                    | AdminCommand::Working(_)
                    | AdminCommand::Lasting(_)
                    | AdminCommand::ShardUsers(_)
                    | AdminCommand::Resume(_)
                    | AdminCommand::Count(_)
                    | AdminCommand::Disable(_)
                    | AdminCommand::Enable(_)
                    | AdminCommand::KillClient(_)
                    | AdminCommand::CloseIdleOf(_) => {}
                }
                open += pool.counts().open as u64;
            }
        }
        open
    }

    /// The number of this worker's transactions on a node.
    pub(crate) fn lent(&self, node: NodeId) -> Rc<Cell<u64>> {
        Rc::clone(self.lent.borrow_mut().entry(node).or_default())
    }

    /// Stops waiting for these nodes.
    pub(crate) fn give_up(&self, nodes: BTreeSet<NodeId>) {
        if *self.failed.borrow() != nodes {
            self.failed.send_replace(nodes);
        }
    }

    /// The state of the node's breaker.
    pub(crate) fn passage(&self, node: NodeId) -> BreakerState {
        let breakers = self.breakers.borrow();
        // Every transaction calls this, and reading the clock would cost more than the check.
        if breakers.are_closed() {
            return BreakerState::Closed;
        }
        breakers.passage(node, Instant::now())
    }

    /// Records a probe of a node whose breaker is half open.
    pub(crate) fn try_out(&self, node: NodeId) {
        self.breakers.borrow_mut().tried(node, Instant::now(), self.rest());
    }

    pub(crate) fn reached(&self, node: NodeId) {
        self.breakers.borrow_mut().reached(node);
        self.workers.outages.reached(node);
    }

    /// Records a failed attempt. Only an unreachable server opens the breaker; a server that refuses is running.
    pub(crate) fn failed_to_reach(&self, node: NodeId, error: &ConnectError) {
        self.metrics.connect_failure(node.get());
        tracing::debug!(%node, "could not open a server connection: {error}");
        if matches!(error, ConnectError::Unreachable { .. }) {
            self.breakers.borrow_mut().failed(node, Instant::now(), self.rest());
            self.workers.outages.failed(node);
        }
    }

    fn rest(&self) -> Duration {
        Duration::from_millis(self.config().retry_ms)
    }
}
