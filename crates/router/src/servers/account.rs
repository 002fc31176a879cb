//! An authenticated role in a database: its SCRAM keys and its pools.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;
use synapsedb_pg::scram::Keys;
use tokio::sync::Notify;

use super::Servers;
use super::baseline::{Baseline, Parameters};
use super::dial::Address;
use super::pool::Pool;
use super::trusted_login::Login;
use crate::config::pools::Pooling;
use identity::RoleIdentity;

pub(crate) mod identity;

/// The maximum number of cached baselines. Further ones are recomputed at each login.
const BASELINES_MAX: usize = 1_000;

/// A role and the database to which it connects.
pub(crate) struct Account {
    pub(crate) user: String,
    pub(crate) database: String,
    keys: RefCell<Option<Arc<Keys>>>,
    pub(crate) identity: RefCell<RoleIdentity>,
    /// The OID of the role on the local server.
    pub(crate) role_oid: Cell<Option<u32>>,
    /// A client has called `currval` or `lastval`.
    pub(crate) reads_sequence_values: Cell<bool>,
    /// A client may have created a custom parameter.
    pub(crate) has_placeholders: Cell<bool>,
    /// The role or the database had a `CONNECTION LIMIT` at the last login.
    pub(crate) is_limited: Cell<bool>,
    pools: RefCell<Vec<Rc<Pool>>>,
    /// The initial state of a new session on each node, as of the last login.
    initial_states: RefCell<HashMap<NodeId, String>>,
    baselines: RefCell<HashMap<Parameters, Rc<Baseline>>>,
    pub(crate) clients: Cell<usize>,
    pub(crate) pooling: Cell<Pooling>,
    /// The account's pools are kept filled.
    warm: Cell<bool>,
    pub(crate) counters: Counters,
    /// An operator has paused the database: no transaction begins.
    held: Cell<bool>,
    resumed: Notify,
    /// The counters at the start of the current and the previous period.
    periods: Cell<[(Instant, Totals); 2]>,
}

/// The activity counters of the account's clients. Only its worker updates them.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// How often a server connection was assigned to a client.
    pub(crate) assignments: Cell<u64>,
    pub(crate) transactions: Cell<u64>,
    /// Requests that ended with a ReadyForQuery.
    pub(crate) cycles: Cell<u64>,
    /// Simple queries.
    pub(crate) queries: Cell<u64>,
    pub(crate) received: Cell<u64>,
    pub(crate) sent: Cell<u64>,
    pub(crate) transaction_us: Cell<u64>,
    pub(crate) wait_us: Cell<u64>,
    pub(crate) parses: Cell<u64>,
    /// Statements that were prepared on servers.
    pub(crate) server_parses: Cell<u64>,
    pub(crate) binds: Cell<u64>,
}

/// A snapshot of the counters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) assignments: u64,
    pub(crate) transactions: u64,
    pub(crate) cycles: u64,
    pub(crate) queries: u64,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) transaction_us: u64,
    pub(crate) wait_us: u64,
    pub(crate) parses: u64,
    pub(crate) server_parses: u64,
    pub(crate) binds: u64,
}

impl Counters {
    fn totals(&self) -> Totals {
        Totals {
            assignments: self.assignments.get(),
            transactions: self.transactions.get(),
            cycles: self.cycles.get(),
            queries: self.queries.get(),
            received: self.received.get(),
            sent: self.sent.get(),
            transaction_us: self.transaction_us.get(),
            wait_us: self.wait_us.get(),
            parses: self.parses.get(),
            server_parses: self.server_parses.get(),
            binds: self.binds.get(),
        }
    }
}

impl Totals {
    pub(crate) fn add(&mut self, other: &Self) {
        *self = self.combine(other, u64::wrapping_add);
    }

    /// The increase since `before`.
    pub(crate) fn since(self, before: Self) -> Self {
        self.combine(&before, u64::wrapping_sub)
    }

    fn combine(&self, other: &Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            assignments: with(self.assignments, other.assignments),
            transactions: with(self.transactions, other.transactions),
            cycles: with(self.cycles, other.cycles),
            queries: with(self.queries, other.queries),
            received: with(self.received, other.received),
            sent: with(self.sent, other.sent),
            transaction_us: with(self.transaction_us, other.transaction_us),
            wait_us: with(self.wait_us, other.wait_us),
            parses: with(self.parses, other.parses),
            server_parses: with(self.server_parses, other.server_parses),
            binds: with(self.binds, other.binds),
        }
    }
}

/// Adds to a counter.
pub(crate) fn add(counter: &Cell<u64>, more: u64) {
    counter.set(counter.get().wrapping_add(more));
}

impl Account {
    pub(crate) fn new(user: &str, database: &str, pooling: Pooling) -> Self {
        Self {
            user: user.to_owned(),
            database: database.to_owned(),
            keys: RefCell::default(),
            role_oid: Cell::new(None),
            reads_sequence_values: Cell::new(false),
            has_placeholders: Cell::new(false),
            is_limited: Cell::new(false),
            pools: RefCell::default(),
            identity: RefCell::default(),
            initial_states: RefCell::default(),
            baselines: RefCell::default(),
            clients: Cell::new(0),
            pooling: Cell::new(pooling),
            warm: Cell::new(false),
            counters: Counters::default(),
            held: Cell::new(false),
            resumed: Notify::new(),
            periods: Cell::new([(Instant::now(), Totals::default()); 2]),
        }
    }

    /// Whether new transactions are currently paused.
    pub(crate) fn is_held(&self) -> bool {
        self.held.get()
    }

    /// Pauses or resumes the database on an operator's command.
    pub(crate) fn hold(&self, held: bool) {
        if self.held.replace(held) && !held {
            self.resumed.notify_waiters();
        }
    }

    /// Waits until transactions may begin.
    pub(crate) async fn resumed(&self) {
        loop {
            let resumed = self.resumed.notified();
            if !self.held.get() {
                return;
            }
            resumed.await;
        }
    }

    pub(crate) fn totals(&self) -> Totals {
        self.counters.totals()
    }

    /// The counts for the last period and the current partial one, and their total duration.
    pub(crate) fn lately(&self) -> (Duration, Totals) {
        let [(begun, before), _] = self.periods.get();
        (begun.elapsed(), self.totals().since(before))
    }

    /// Starts the next statistics period.
    pub(crate) fn next_period(&self) {
        let [_, last] = self.periods.get();
        self.periods.set([last, (Instant::now(), self.totals())]);
    }

    /// The keys with which the router logs in as the role.
    pub(crate) fn keys(&self) -> Option<Arc<Keys>> {
        self.keys.borrow().clone()
    }

    /// Records that a client has authenticated as the role.
    pub(crate) fn proved(&self, keys: Keys) {
        *self.keys.borrow_mut() = Some(Arc::new(keys));
        self.warm.set(true);
    }

    pub(crate) fn is_warm(&self) -> bool {
        self.warm.get()
    }

    /// Stops opening connections in advance until the next login.
    pub(crate) fn cool(&self) {
        self.warm.set(false);
    }

    /// The pool for a node. A pool whose address has changed is discarded.
    pub(crate) fn pool(self: &Rc<Self>, servers: &Rc<Servers>, address: &Rc<Address>) -> Rc<Pool> {
        let mut pools = self.pools.borrow_mut();
        if let Some(pool) = pools.iter().find(|pool| Rc::ptr_eq(&pool.address, address)) {
            return Rc::clone(pool);
        }
        if let Some(pool) = pools.iter_mut().find(|pool| pool.address.node == address.node) {
            if *pool.address != **address {
                *pool = Rc::new(Pool::new(servers, self, Rc::clone(address)));
            }
            return Rc::clone(pool);
        }
        let pool = Rc::new(Pool::new(servers, self, Rc::clone(address)));
        pools.push(Rc::clone(&pool));
        pool
    }

    pub(crate) fn pools(&self) -> Vec<Rc<Pool>> {
        self.pools.borrow().clone()
    }

    /// The cached baseline of an equivalent startup packet.
    pub(crate) fn baseline(&self, parameters: &Parameters) -> Option<Rc<Baseline>> {
        self.baselines.borrow().get(parameters).cloned()
    }

    pub(crate) fn remember(&self, baseline: &Rc<Baseline>) {
        let mut baselines = self.baselines.borrow_mut();
        if baselines.len() < BASELINES_MAX {
            baselines.insert(baseline.parameters.clone(), Rc::clone(baseline));
        }
    }

    /// Records the initial state of new sessions on `node`, and retires connections that may have started with another.
    pub(crate) fn begins_with(&self, node: NodeId, state: String) {
        if self.initial_states.borrow().get(&node) == Some(&state) {
            return;
        }
        let previous = self.initial_states.borrow_mut().insert(node, state);
        match previous {
            Some(_) => self.renew(),
            None => {
                self.pools().iter().filter(|pool| pool.address.node == node).for_each(Pool::renew)
            }
        }
    }

    /// Closes the idle server connections, and the others when they are released.
    pub(crate) fn renew(&self) {
        self.baselines.borrow_mut().clear();
        self.pools().iter().for_each(Pool::renew);
    }

    /// The request to admit the role on `node` without a password; `None` if its OID is unknown.
    pub(super) fn trusted_login(&self, node: NodeId) -> Option<Login> {
        Some(Login {
            user: self.user.clone(),
            database: self.database.clone(),
            role_oid: self.role_oid.get()?,
            target_oid: self.identity.borrow().oid_on(node),
        })
    }
}
