//! Moves a session to the primary, to the owner of a shard, or to a specific node.
//!
//! An open transaction moves too if it can be started again without a visible difference: it is rolled back, and its
//! BEGIN, SET and SAVEPOINT statements are repeated on the other node.

use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::traits::{Flags, Traits};
use synapsedb_pg::sql::{advisory, commits};

use super::commit_scope::ScopeState;
use super::relay::StopReason;
use super::split::Hint;
use super::{Checkout, Session, downstream};
use crate::config::Endpoint;
use crate::route::connect::{Requester, reach};
use crate::route::token::ReadState;
use crate::servers::connection::{self, Connection, QueryError};
use crate::servers::pool::CheckoutError;
use crate::servers::session_entry::{Route, Termination};
use crate::servers::session_state::{self, SessionState};
use crate::wire::messages::Failure;

/// The total size of the statements that are kept to start a transaction again.
const SETUP_BYTES_MAX: usize = 16 * 1024;
const READ_ONLY: &str = "set transaction read only";
/// A query with one of these traits may have had an effect that another server lacks.
const EFFECTS: Flags = Flags::WRITES
    .with(Flags::CALLS)
    .with(Flags::UTILITY)
    .with(Flags::MAY_SET)
    .with(Flags::SETS_LOCALLY)
    .with(Flags::MAY_HOLD)
    .with(Flags::CHANNELS);

/// Why a session cannot move.
pub(super) enum Obstacle {
    /// Its transaction cannot be started again.
    Transaction,
    /// Its server connection has this state.
    State(&'static str),
    /// `synapsedb.route` names another node.
    Route,
    /// The primary does not accept a dedicated connection.
    Unreachable(Failure),
}

/// What the open transaction block has done so far.
#[derive(Default)]
pub(super) struct History {
    /// The statements that start it again; empty if its start is unknown.
    setup: Vec<u8>,
    has_read: bool,
    has_effects: bool,
}

impl History {
    /// Records the execution of a query string.
    pub(super) fn note(&mut self, text: &[u8], traits: Flags) {
        if traits.has(Flags::END) {
            *self = Self::default();
        } else if self.has_effects || self.setup.is_empty() && !traits.has(Flags::BEGIN) {
            // There is nothing to learn.
        } else if !traits.has(Flags::UTILITY) {
            self.note_query(traits);
        } else {
            for statement in commits::texts(text) {
                if advisory::is_transaction_setup(statement) {
                    self.has_effects |= self.setup.len() + statement.len() > SETUP_BYTES_MAX;
                    if !self.has_effects {
                        self.setup.extend(statement.iter().chain(b";"));
                    }
                } else {
                    self.note_query(Traits::of(statement).flags);
                }
            }
        }
    }

    /// Records the execution of a statement whose text is unknown.
    pub(super) fn note_unknown(&mut self) {
        self.has_effects = true;
    }

    /// The statements that have set up the transaction.
    pub(super) fn statements(&self) -> &[u8] {
        &self.setup
    }

    fn note_query(&mut self, traits: Flags) {
        self.has_read = true;
        self.has_effects |= traits.has(EFFECTS);
    }

    fn setup(&self) -> Option<&str> {
        std::str::from_utf8(&self.setup).ok().filter(|setup| !setup.is_empty() && !self.has_effects)
    }
}

impl Session {
    /// Moves the transaction to the owner of a shard, unless it cannot be started again there.
    pub(super) async fn move_to_owner(
        &mut self,
        shard: synapsedb_core::shard::Shard,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let (history, status) = (&self.locks.history, checkout.server.status);
        if status != b'T' || history.has_read || history.setup().is_none() {
            match self.find_obstacle(&mut checkout.server).await {
                Ok(None) => {}
                Ok(Some(_)) => return Ok(Some(checkout)),
                Err(error) => return self.lose(checkout, &error).await,
            }
        }
        self.reading.shard = self.database_id().zip(Some(shard));
        self.leave_home();
        let moved = self.move_pooled(checkout, None).await;
        self.reading.shard = None;
        moved
    }

    /// Moves the transaction to `node` if possible, and lets the waiting request continue. A transaction that was
    /// routed to the primary becomes read-only.
    pub(super) async fn move_to_node(
        &mut self,
        node: NodeId,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let must_write = checkout.pool.is_none() && self.entry.route.get().to == Endpoint::Write;
        if node == checkout.server.node() || must_write {
            return self.resume_on(checkout, None).await;
        }
        match self.find_obstacle(&mut checkout.server).await {
            Ok(None) if checkout.pool.is_some() => self.move_pooled(checkout, Some(node)).await,
            Ok(None) => self.move_dedicated(checkout, Some(node)).await,
            Ok(Some(_)) => self.resume_on(checkout, None).await,
            Err(error) => self.lose(checkout, &error).await,
        }
    }

    pub(super) async fn find_obstacle(
        &self,
        server: &mut Connection,
    ) -> Result<Option<Obstacle>, QueryError> {
        let is_read_endpoint = self.entry.client.endpoint == Endpoint::Read;
        if is_read_endpoint && matches!(self.hint(), Some(Hint::Node(_))) {
            return Ok(Some(Obstacle::Route));
        }
        let subscriber = self.entry.subscriber.get().filter(|_| is_read_endpoint);
        if subscriber.is_some_and(|subscriber| subscriber.listener().is_some()) {
            return Ok(Some(Obstacle::State("LISTEN")));
        }
        if let Some(pin) = self.entry.pin.get().filter(|pin| Some(*pin) != self.baseline.dedicated)
        {
            return Ok(Some(Obstacle::State(pin)));
        }
        if server.status != b'I' {
            let history = &self.locks.history;
            if server.status != b'T' || history.setup().is_none() {
                return Ok(Some(Obstacle::Transaction));
            }
            let rows = server.ask(include_str!("movable.sql")).await?;
            let is_true = |column: usize| {
                rows.first().and_then(|row| row.get(column)?.as_deref()) == Some("t")
            };
            if !is_true(0) || history.has_read && !is_true(1) {
                return Ok(Some(Obstacle::Transaction));
            }
        }
        if self.baseline.dedicated.is_none() {
            return Ok(None);
        }
        let state = self.session_state(server).await?;
        Ok(state.pin.or((!state.channels.is_empty()).then_some("LISTEN")).map(Obstacle::State))
    }

    async fn session_state(&self, server: &mut Connection) -> Result<SessionState, QueryError> {
        let (names, interner) = (self.custom_names(server), &self.worker.servers.settings);
        session_state::look(server, &self.account.user, &names, interner).await
    }

    /// Rolls back the open transaction, if any, and returns the statements that start it again.
    async fn suspend(&mut self, server: &mut Connection) -> Result<Option<String>, QueryError> {
        let Some(setup) = self.locks.history.setup().filter(|_| server.status != b'I') else {
            return Ok(None);
        };
        let access = if server.guarded { READ_ONLY } else { "" };
        let setup = format!("{setup}{access}");
        server.ask("rollback").await?;
        Ok(Some(setup))
    }

    pub(super) async fn move_pooled(
        &mut self,
        mut checkout: Checkout,
        node: Option<NodeId>,
    ) -> Result<Option<Checkout>, Termination> {
        let mut setup = match self.suspend(&mut checkout.server).await {
            Ok(setup) => setup,
            Err(error) => return self.lose(checkout, &error).await,
        };
        if self.leaves_nothing() && !self.must_sample() {
            self.give_back(checkout);
        } else if let Some(pinned) = self.settle(checkout).await {
            self.locks.obstacle = self.entry.pin.get().map(Obstacle::State);
            return self.resume_on(pinned, setup).await;
        }
        if node.is_some() && self.entry.route.get().to == Endpoint::Write {
            self.entry.route.set(Route { to: Endpoint::Read, guarded: true });
            self.reset_shard_state();
            setup = setup.map(|setup| setup + READ_ONLY);
        } else if node.is_none() && self.reading.shard.is_none() {
            self.route_to_primary();
            self.shards.message = Default::default();
        }
        let only = std::mem::replace(&mut self.reading.only, node);
        let checkout = self.check_out(None).await;
        self.reading.only = only;
        match checkout {
            Ok(checkout) => self.resume_on(checkout, setup).await,
            Err(failure) => {
                if setup.is_some() {
                    self.responder.abort();
                }
                self.locks.responded(true);
                self.refuse(failure);
                Ok(None)
            }
        }
    }

    /// Replaces the connection that the session has for its whole life.
    pub(super) async fn move_dedicated(
        &mut self,
        mut checkout: Checkout,
        node: Option<NodeId>,
    ) -> Result<Option<Checkout>, Termination> {
        let mut server = match self.connect_dedicated(checkout.server.node(), node).await {
            Ok(server) => server,
            Err(failure) => {
                self.locks.obstacle = Some(Obstacle::Unreachable(failure));
                return self.resume_on(checkout, None).await;
            }
        };
        let setup = match self.transfer(&mut checkout.server, &mut server).await {
            Ok(setup) => setup,
            Err(error) => return self.lose(checkout, &error).await,
        };
        self.account_for(None, &checkout.flow, checkout.since);
        // The client continues to cancel with the key that it received at login.
        let _ = self.entry.former_key.set(checkout.server.cancel.data.clone());
        checkout.server.io.part(&[b'X', 0, 0, 0, 4], self.worker.farewell()).await;
        if node.is_none() {
            self.route_to_primary();
        }
        self.stay_at(server.node());
        self.scope = ScopeState::of(&server);
        *self.entry.current.borrow_mut() = Some(server.cancel.clone());
        self.worker
            .routes
            .interrupt_if_misrouted(&self.entry, &self.worker.routes.cluster.state.borrow());
        let (flow, since) = self.flow(&server);
        self.resume_on(Checkout { server, pool: None, flow, since, generation: None }, setup).await
    }

    /// Opens a dedicated connection to node `only`, or else the primary, once it shows what the session has seen.
    async fn connect_dedicated(
        &self,
        current: NodeId,
        only: Option<NodeId>,
    ) -> Result<Box<Connection>, Failure> {
        let routes = &self.worker.routes;
        let endpoint = if only.is_some() { Endpoint::Read } else { Endpoint::Write };
        let reading = ReadState { home: Some(current), only, ..self.reading.clone() };
        let timeout = (Requester::Session, self.worker.config().node_wait(endpoint));
        let opened = reach(routes, endpoint, &reading, timeout, async |address| {
            let parameters = &self.baseline.parameters;
            let opened = connection::open_for(&self.account, &address, parameters, &routes.servers);
            opened.await.map_err(CheckoutError::Connect)
        });
        let mut server = opened.await.map_err(|why| why.failure(endpoint))?.server;
        server.reported_first = Rc::clone(&server.reported);
        Ok(Box::new(server))
    }

    /// Gives a new connection the settings of the old one. Returns the result of [`suspend`](Self::suspend).
    async fn transfer(
        &mut self,
        old: &mut Connection,
        new: &mut Connection,
    ) -> Result<Option<String>, QueryError> {
        let setup = self.suspend(old).await?;
        let wanted = self.session_state(old).await?.wanted(&self.baseline.settings);
        let interner = &self.worker.servers.settings;
        self.wanted = interner.intern(wanted);
        session_state::restore(new, &self.wanted, false, interner).await?;
        Ok(setup)
    }

    /// Starts the suspended transaction again, if there is one, and lets the waiting request continue.
    pub(super) async fn resume_on(
        &mut self,
        mut checkout: Checkout,
        setup: Option<String>,
    ) -> Result<Option<Checkout>, Termination> {
        let has_moved = self.entry.route.get().to == Endpoint::Write;
        if let Some(setup) = &setup {
            if let Err(error) = checkout.server.ask(setup).await {
                // The client is in a transaction, whatever the server has reported.
                checkout.server.status = b'E';
                return self.lose(checkout, &error).await;
            }
            for statement in commits::texts(setup.as_bytes()) {
                self.note_text(statement, Traits::of(statement).flags);
            }
        }
        if has_moved && self.reading.shard.is_none() {
            // A function may take a session-level lock.
            self.traits = self.traits.with(Flags::MAY_HOLD);
        }
        if has_moved || setup.is_some() {
            self.reported.synchronize(&checkout.server, &mut self.unsent);
        }
        if self.keeps_server() {
            downstream::forward_notifications(self, &mut checkout.server);
        }
        self.inbox.set_fresh(true);
        Ok(Some(checkout))
    }

    pub(super) async fn lose(
        &mut self,
        checkout: Checkout,
        error: &QueryError,
    ) -> Result<Option<Checkout>, Termination> {
        Box::pin(self.stopped(StopReason::ServerLost(error.to_string()), checkout)).await
    }
}
