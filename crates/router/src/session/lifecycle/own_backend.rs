//! Runs the transactions of a session that has its own backend.
//!
//! Between transactions the backend is idle, and the next transaction is routed like any other. If the route leads to
//! another node, a restorable session gets a new backend there, and a pinned session ends.

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use synapsedb_core::ids::NodeId;

use super::{Checkout, Phase, Session};
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::route::catch_up::{self, Placement};
use crate::route::connect::{ConnectFailure, Requester, reach};
use crate::servers::baseline::SESSION_POOLING;
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::Connection;
use crate::servers::pool::CheckoutError;
use crate::servers::session_entry::{EndRequest, NO_EFFECT, Route, Termination, canceled};
use crate::servers::session_state::{self, SessionState};
use crate::session::backend::proof::LOGIN_TRIGGER;
use crate::session::backend::restoration;
use crate::session::listen;
use crate::session::statements::description::data_identity;
use crate::wire::messages::Failure;

const TERMINATE: &[u8] = b"X\0\0\0\x04";

impl Session {
    /// Takes the backend that the login has opened.
    pub(super) fn adopt_backend(&mut self, server: Box<Connection>) {
        let Self { context, settings, backend, split, routing, .. } = self;
        settings.proof.premises.role_settings.clone_from(&server.role_settings);
        let obstacle = context.baseline.dedicated.filter(|why| *why != SESSION_POOLING);
        if let Some(why) = obstacle.or(server.has_login_trigger.then_some(LOGIN_TRIGGER)) {
            settings.proof.refute(context, why);
        }
        if context.route().to == Endpoint::Write {
            backend.stays_on_primary = true;
            split.stay_on_primary();
        }
        routing.stay_at(context, server.node());
        backend.idle = Some(server);
    }

    /// Chooses the route of the next transaction.
    ///
    /// # Errors
    /// The request has an invalid routing hint, or was canceled.
    pub(super) async fn route_own(&mut self) -> Result<(), Failure> {
        let Self { context, client, settings, statements, routing, split, backend, .. } = self;
        if context.is_pinned() && !split.is_classified() {
            return Ok(());
        }
        if !context.is_pinned() && split.follow_intent(context, settings) {
            backend.stays_on_primary = false;
        }
        if backend.stays_on_primary || !split.is_active() {
            let usual = if backend.stays_on_primary { Endpoint::Write } else { context.policy() };
            context.entry.route.set(Route::at(usual));
            routing.reading.only = None;
            return Ok(());
        }
        if let Some(server) = &mut backend.idle {
            backend.is_lost |= !split.validate_on(context, server).await;
        }
        split.find_route(context, client, settings, statements, routing).await
    }

    /// Checks out the session's backend on the current route, or one that replaces it.
    ///
    /// # Errors
    /// No node is available, the client has canceled the wait, or the session must end.
    pub(super) async fn check_out_own(&mut self) -> Result<Checkout, Failure> {
        if std::mem::take(&mut self.routing.is_rerun_canceled) {
            return Err(canceled());
        }
        let mut is_awaited = false;
        loop {
            if let Some(node) = self.idle_node()
                && (is_awaited || self.may_begin_at(node))
                && let Some(mut server) = self.backend.idle.take()
            {
                let guarded = self.context.route().guarded;
                if server.guarded == guarded || Box::pin(self.switch_guard(&mut server)).await {
                    return Ok(self.begin_own_checkout(server));
                }
                self.close_backend(server);
            }
            if let Some(lost) = self.backend.idle.take_if(|_| self.backend.is_lost) {
                self.close_backend(lost);
            }
            let entry = Rc::clone(&self.context.entry);
            tokio::select! {
                biased;
                () = entry.canceled() => {}
                found = Box::pin(self.await_backend()) => {
                    found?;
                    // The backend may have ended during the wait.
                    let watch = |cx: &mut Context<'_>| {
                        self.watch_backend(cx);
                        Poll::Ready(())
                    };
                    std::future::poll_fn(watch).await;
                    is_awaited = true;
                    continue;
                }
            }
            self.end_wait(Instant::now(), false);
            return Err(canceled());
        }
    }

    fn idle_node(&self) -> Option<NodeId> {
        let server = self.backend.idle.as_ref().filter(|_| !self.backend.is_lost);
        server.map(|server| server.node())
    }

    /// A pinned session reads on its node for as long as the backend lasts.
    fn is_tied_to_reader(&self) -> bool {
        self.context.is_pinned() && self.context.route().to == Endpoint::Read
    }

    fn may_begin_at(&self, node: NodeId) -> bool {
        let (context, reading) = (&self.context, &self.routing.reading);
        let is_chosen = || {
            context.worker.routes.pick(context.route().to, reading).is_ok_and(|it| it.node == node)
        };
        (context.is_pinned() || !context.account.is_held())
            && !reading.must_settle(node)
            && (self.is_tied_to_reader() || is_chosen())
    }

    /// Makes the backend read-only or writable, as the route requires. Returns false if the connection is lost.
    async fn switch_guard(&self, server: &mut Connection) -> bool {
        let (wanted, interner) =
            (Rc::clone(&server.applied), &self.context.worker.servers.settings);
        session_state::restore(server, &wanted, self.context.route().guarded, interner)
            .await
            .is_ok()
    }

    fn begin_own_checkout(&mut self, server: Box<Connection>) -> Checkout {
        // Reads that the router sends to a replica exchange no OIDs.
        if !self.client.pacing.is_guess() && self.backend.oids_noted != Some(server.opened) {
            self.backend.oids_noted = Some(server.opened);
            let data = data_identity(&self.context, &server).unwrap_or_default();
            self.settings.proof.note_oids_of(data);
        }
        self.begin_checkout(server, None)
    }

    /// Waits until the route leads to a node that can serve the transaction, and makes the session's backend one there.
    async fn await_backend(&mut self) -> Result<(), Failure> {
        let (to, since) = (self.context.route().to, Instant::now());
        let current = self.backend.idle.as_ref().map(|server| Rc::clone(&server.cancel.address));
        let pin = self.context.entry.pin.get();
        if let (Some(pin), None) = (pin, &current) {
            return Err(
                self.end_with(format!("its session state ({pin}) was lost with its backend"))
            );
        }
        self.begin_wait(pin.is_none()).await?;
        let Self { context, settings, statements, routing, .. } = &*self;
        let (routes, timeout) = (&context.worker.routes, context.worker.config().node_wait(to));
        let found = match current.clone().filter(|_| self.is_tied_to_reader()) {
            Some(_) if routing.reading.excused => Ok(None),
            Some(address) => {
                let (place, deadline) = (Placement::Only(address), (since + timeout).into());
                let found = catch_up::find(routes, &routing.reading, place, deadline).await;
                found.map(|_| None).map_err(ConnectFailure::Nobody)
            }
            None => {
                reach(
                    routes,
                    to,
                    &routing.reading,
                    (Requester::Session, timeout),
                    async |address| {
                        if current.as_ref().is_some_and(|it| it.node == address.node) {
                            return Ok(None);
                        } else if let Some(pin) = pin {
                            let why = format!("on node {}: it has state ({pin})", address.node);
                            return Err(CheckoutError::Connect(ConnectError::Settings {
                                why,
                                may_lag: false,
                            }));
                        }
                        let opened = restoration::open(context, settings, statements, &address);
                        let opened =
                            async { opened.await.map(Some).map_err(CheckoutError::Connect) };
                        routes.while_it_serves(to, &address, opened).await
                    },
                )
                .await
            }
        };
        self.end_wait(since, found.is_ok());
        match found {
            Ok(None) => Ok(()),
            Ok(Some(server)) => {
                if let Some(former) = self.backend.idle.take() {
                    self.close_backend(former);
                }
                self.context.entry.settled();
                *self.context.entry.current.borrow_mut() = Some(Rc::clone(&server.cancel));
                self.backend.idle = Some(server);
                Ok(())
            }
            Err(ConnectFailure::Connect(_, ConnectError::Settings { why, .. })) => {
                Err(self.end_with(format!("the session cannot continue {why}")))
            }
            Err(failure) => Err(failure.failure(to)),
        }
    }

    fn end_with(&mut self, why: String) -> Failure {
        self.phase = Phase::Failed;
        Failure::new("57P01", format!("terminating connection because {why}"), NO_EFFECT)
    }

    /// Keeps the backend for the next transaction.
    pub(super) fn keep_backend(&mut self, server: Box<Connection>) {
        if self.context.route().to == Endpoint::Write {
            self.backend.stays_on_primary = true;
            self.split.stay_on_primary();
        }
        if self.settings.placeholders.is_full() {
            self.settings.proof.refute(&self.context, "too many custom parameters");
        }
        self.backend.idle = Some(server);
    }

    /// Takes the state that the backend has reported.
    pub(super) fn note_own_state(&mut self, server: &mut Connection, found: &SessionState) {
        server.applied = Rc::clone(self.settings.wanted());
        let listens = (!found.channels.is_empty()).then_some("LISTEN");
        self.context.entry.pin.set(found.pin.or(listens));
        if found.prepared < self.statements.named.len() {
            self.settings.proof.refute(&self.context, "DEALLOCATE in stored code");
        }
    }

    /// Ends a backend that is not checked out.
    fn close_backend(&mut self, server: Box<Connection>) {
        self.backend.is_lost = false;
        self.context.entry.current.take();
        let (worker, farewell) = (&self.context.worker, self.context.worker.farewell());
        worker.servers.events.spawn(server.io.part(TERMINATE, farewell));
    }

    /// Forwards the notifications of the idle backend, and notices its end.
    pub(super) fn watch_backend(&mut self, cx: &mut Context<'_>) {
        let Self { context, backend, client, .. } = self;
        let Some(server) = &mut backend.idle else { return };
        if client.unsent.is_empty() {
            backend.is_lost |= !server.poll_idle(cx, &mut context.worker.scratch.borrow_mut());
            listen::forward_notifications(context, &mut client.unsent, server);
        }
    }

    /// Closes the idle backend if its node no longer serves the session, or if the database is paused.
    ///
    /// # Errors
    /// The session is pinned.
    pub(super) fn leave_if_required(&mut self, end: Option<EndRequest>) -> Result<(), Termination> {
        let is_paused = self.context.account.is_held() && !self.context.is_pinned();
        let Some(server) = self.backend.idle.take_if(|_| end.is_some() || is_paused) else {
            return Ok(());
        };
        self.close_backend(server);
        match end.filter(|_| self.context.is_pinned()) {
            Some(end) => Err(self.termination_for(end, NO_EFFECT)),
            None => Ok(()),
        }
    }

    /// Handles the loss of the idle backend. A restorable session gets a new one with its next request.
    ///
    /// # Errors
    /// The session is pinned, or a user has ended it.
    pub(super) async fn handle_lost_backend(&mut self) -> Result<(), Termination> {
        let Some(server) = self.backend.idle.take() else { return Ok(()) };
        let (deliberate, node) = (self.deliberate_end(&server).await, server.node());
        self.close_backend(server);
        self.routing.reading.leaves = true;
        let lost = self.context.entry.pin.get().map(|pin| {
            let why = format!("its session state ({pin}) was lost with its backend on node {node}");
            Termination::telling(EndedBy::ServerLost, &self.end_with(why))
        });
        deliberate.or(lost).map_or(Ok(()), Err)
    }

    /// Ends the backend before the client sees its session end, so that its locks are released as on a server.
    pub(super) async fn end_backend(&mut self) {
        if let Some(server) = self.backend.idle.take() {
            server.io.part(TERMINATE, self.context.worker.farewell()).await;
        }
    }
}
