//! Moves a session that requests an advisory lock to the primary, so that all such locks exclude each other.
//!
//! An open transaction moves too if it can be started again without a visible difference: it is rolled back, and its
//! BEGIN, SET and SAVEPOINT statements are repeated on the primary. Otherwise the request is refused. A transaction
//! moves to the owner of a shard in the same way.

use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::traits::{Flags, Traits};
use synapsedb_pg::sql::{advisory, commits};

use super::commit_scope::ScopeState;
use super::lock_functions::LockFunctions;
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
/// A query with one of these traits may have had an effect that another server lacks.
const EFFECTS: Flags = Flags::WRITES
    .with(Flags::CALLS)
    .with(Flags::UTILITY)
    .with(Flags::MAY_SET)
    .with(Flags::SETS_LOCALLY)
    .with(Flags::MAY_HOLD)
    .with(Flags::CHANNELS);

/// The state of a session whose requests are not routed to the primary.
pub(super) struct LockRouting {
    pub(super) functions: Rc<LockFunctions>,
    pub(super) history: History,
    /// What must be done before the client's next request.
    pub(super) due: Option<LockAction>,
    /// Why the current request could not be moved.
    pub(super) obstacle: Option<Obstacle>,
    /// The functions were loaded for the current request.
    pub(super) has_loaded: bool,
    /// A lock was refused, so the next transaction starts on the primary.
    pub(super) retries_on_primary: bool,
}

/// Work that needs a server connection without a request in progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum LockAction {
    LoadFunctions,
    MoveToPrimary,
}

/// Why a session cannot move to the primary.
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

    fn note_query(&mut self, traits: Flags) {
        self.has_read = true;
        self.has_effects |= traits.has(EFFECTS);
    }

    fn setup(&self) -> Option<&str> {
        std::str::from_utf8(&self.setup).ok().filter(|setup| !setup.is_empty() && !self.has_effects)
    }
}

impl LockRouting {
    pub(super) fn new(functions: Rc<LockFunctions>) -> Self {
        Self {
            functions,
            history: History::default(),
            due: None,
            obstacle: None,
            has_loaded: false,
            retries_on_primary: false,
        }
    }

    /// A request has ended. If the session `is_idle`, no transaction is open and no other request is in progress.
    pub(super) fn responded(&mut self, is_idle: bool) {
        (self.obstacle, self.has_loaded) = (None, false);
        if is_idle {
            self.history = History::default();
        }
    }
}

impl Session {
    /// Routes the next transaction as the endpoint does, although an advisory lock has moved the previous one.
    pub(super) fn reset_route(&self) {
        if self.split.is_none() {
            self.entry.route.set(Route::at(self.entry.client.endpoint));
        }
    }

    /// If the connection is a writable one to the primary, makes the session one that the primary's lease protects and
    /// that a change of the primary ends. Returns whether it did.
    pub(super) fn stays_on_primary(&mut self, server: &Connection) -> bool {
        let primary = self.worker.routes.cluster.state.borrow().primary;
        let stays = primary == Some(server.node()) && !self.entry.route.get().guarded;
        if stays {
            self.entry.route.set(Route::at(Endpoint::Write));
            // A function may take a session-level lock.
            self.traits = self.traits.with(Flags::MAY_HOLD);
        }
        stays
    }

    /// Does what the client's next request waits for.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn prepare_for_lock(
        &mut self,
        action: LockAction,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        // The request has not been sent.
        self.retry.forbid();
        let (moves, server) = (matches!(action, LockAction::MoveToPrimary), &mut checkout.server);
        let found = if moves {
            self.find_obstacle(server).await
        } else {
            self.locks.has_loaded = true;
            let loaded = self.locks.functions.load(&self.worker, server).await;
            loaded.map(|()| None).map_err(QueryError::Broken)
        };
        match found {
            Ok(None) if moves && checkout.pool.is_some() => self.move_pooled(checkout).await,
            Ok(None) if moves => self.move_dedicated(checkout).await,
            Ok(obstacle) => {
                self.locks.obstacle = obstacle;
                self.resume_on(checkout, None).await
            }
            Err(error) => self.lose(checkout, &error).await,
        }
    }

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
        self.reading.shard = Some(shard);
        self.leave_home();
        let moved = self.move_pooled(checkout).await;
        self.reading.shard = None;
        moved
    }

    async fn find_obstacle(&self, server: &mut Connection) -> Result<Option<Obstacle>, QueryError> {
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
            server.unnamed = None;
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
        server.unnamed = None;
        session_state::look(server, &self.account.user, &names, interner).await
    }

    /// Rolls back the open transaction, if any, and returns the statements that start it again.
    async fn suspend(&mut self, server: &mut Connection) -> Result<Option<String>, QueryError> {
        let Some(setup) = self.locks.history.setup().filter(|_| server.status != b'I') else {
            return Ok(None);
        };
        let access = if server.guarded { "set transaction read only" } else { "" };
        let setup = format!("{setup}{access}");
        server.unnamed = None;
        server.ask("rollback").await?;
        Ok(Some(setup))
    }

    async fn move_pooled(
        &mut self,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let setup = match self.suspend(&mut checkout.server).await {
            Ok(setup) => setup,
            Err(error) => return self.lose(checkout, &error).await,
        };
        if self.leaves_nothing() && !self.must_sample() {
            self.give_back(checkout);
        } else if let Some(pinned) = self.settle(checkout).await {
            self.locks.obstacle = self.entry.pin.get().map(Obstacle::State);
            return self.resume_on(pinned, setup).await;
        }
        if self.reading.shard.is_none() {
            self.route_to_primary();
            self.shards.message = Default::default();
        }
        match self.check_out(None).await {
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
    async fn move_dedicated(
        &mut self,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let mut server = match self.connect_to_primary(checkout.server.node()).await {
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
        self.route_to_primary();
        self.stay_at(server.node());
        self.scope = ScopeState::of(&server);
        *self.entry.current.borrow_mut() = Some(server.cancel.clone());
        self.entry.primary_is(Some(&self.worker.routes.cluster.state.borrow()));
        let (flow, since) = self.flow(&server);
        self.resume_on(Checkout { server, pool: None, flow, since }, setup).await
    }

    /// Opens a dedicated connection once the primary shows what the session has seen on its current node.
    async fn connect_to_primary(&self, current: NodeId) -> Result<Box<Connection>, Failure> {
        let (routes, keys) = (&self.worker.routes, self.account.keys());
        let reading = ReadState { home: Some(current), only: None, ..self.reading.clone() };
        let timeout = (Requester::Session, self.worker.config().node_wait(Endpoint::Write));
        let opened = reach(routes, Endpoint::Write, &reading, timeout, async |address| {
            let parameters = &self.baseline.parameters;
            let opened = connection::open(&address, parameters, keys.as_ref(), &routes.servers);
            opened.await.map_err(CheckoutError::Connect)
        });
        let mut server = opened.await.map_err(|why| why.failure(Endpoint::Write))?.server;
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
    async fn resume_on(
        &mut self,
        mut checkout: Checkout,
        setup: Option<String>,
    ) -> Result<Option<Checkout>, Termination> {
        let has_moved = self.entry.route.get().to == Endpoint::Write;
        if let Some(setup) = &setup {
            checkout.server.unnamed = None;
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

    async fn lose(
        &mut self,
        checkout: Checkout,
        error: &QueryError,
    ) -> Result<Option<Checkout>, Termination> {
        Box::pin(self.stopped(StopReason::ServerLost(error.to_string()), checkout)).await
    }
}
