//! Checks out a server connection for a transaction: either an idle one that has the client's settings, or one that the
//! session waits for and then configures. On a pinned connection, a transaction waits until the node has applied the
//! changes that the session must see.

use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

use super::{Checkout, Session};
use crate::config::Endpoint;
use crate::route::catch_up::{self, Placement};
use crate::route::connect::{ConnectFailure, Requester, reach};
use crate::servers::account::{Account, add};
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::Connection;
use crate::servers::pool::{CheckoutError, Pool};
use crate::servers::session_entry::{
    Activity, EndRequest, Route, SessionEntry, Termination, draining, killed,
};
use crate::servers::session_state;
use crate::servers::traffic::Flow;
use crate::session::commit::scope::ScopeState;
use crate::session::routing::{prepared_transaction, router_settings};
use crate::wire::messages::Failure;

impl Session {
    /// Routes the current request, and checks out a connection for it.
    pub(super) async fn route_and_check_out(&mut self) -> Result<Checkout, Failure> {
        let Self { context, client, settings, statements, routing, split, shards, .. } = self;
        // A request whose server was lost gets no response that would end the pause.
        client.pacing.resume();
        routing.leave_home(context, shards);
        if split.is_active() {
            split.find_route(context, client, settings, statements, routing).await?;
        } else {
            // An advisory lock may have moved the previous transaction.
            context.entry.route.set(Route::at(context.entry.client.endpoint));
            if shards.is_distributed() && context.entry.client.endpoint == Endpoint::Write {
                return Box::pin(self.check_out_at_owner()).await;
            }
        }
        self.check_out_routed().await
    }

    /// Checks out a connection on the current route.
    pub(super) async fn check_out_routed(&mut self) -> Result<Checkout, Failure> {
        match self.try_check_out() {
            Ok(checkout) => Ok(checkout),
            Err(pool) => self.check_out(pool).await,
        }
    }

    /// A connection for a transaction that begins now, if one is idle that is as the client wants it. If all are in
    /// use, the pool to wait at.
    fn try_check_out(&mut self) -> Result<Checkout, Option<Rc<Pool>>> {
        let pool = self.pool_now().ok_or(None)?;
        self.sequences.prefer_own(&pool);
        match pool.take(self.settings.wanted(), self.context.route().guarded) {
            Some(server) if self.is_configured(&server) => Ok(self.begin_checkout(server, pool)),
            // A connection with other settings is rare, and is left to the slow path.
            Some(server) => {
                pool.give_back(server);
                Err(None)
            }
            None => Err(Some(pool)),
        }
    }

    /// The pool from which the current transaction may take a connection immediately.
    fn pool_now(&self) -> Option<Rc<Pool>> {
        let address =
            self.context.worker.routes.pick(self.context.route().to, &self.routing.reading).ok()?;
        let is_open =
            !self.context.account.is_held() && !self.routing.reading.must_settle(address.node);
        is_open.then(|| self.context.account.pool(&self.context.worker.servers, &address))
    }

    /// Whether the session can use a connection as it is.
    fn is_configured(&self, server: &Connection) -> bool {
        server.is_as(self.settings.wanted(), self.context.route().guarded)
            && !server.must_check_role
            && !self.sequences.must_discard(&self.context, &self.settings, server)
    }

    /// Waits in the queue of `pool`, if there is one, and otherwise takes the slow path.
    ///
    /// # Errors
    /// No node is available, or the wait has timed out.
    pub(super) async fn check_out(&mut self, pool: Option<Rc<Pool>>) -> Result<Checkout, Failure> {
        if let Some(pool) = pool
            && let Some(checkout) = self.wait_at(pool).await?
        {
            return Ok(checkout);
        }
        Box::pin(self.check_out_slow()).await
    }

    /// Waits for a connection of this pool; `None` if the transaction must take the slow path.
    async fn wait_at(&mut self, pool: Rc<Pool>) -> Result<Option<Checkout>, Failure> {
        let (Route { to: endpoint, guarded }, since) = (self.context.route(), Instant::now());
        self.context.entry.activity.set(Activity::Waiting);
        self.context.entry.asked.set(Some(since));
        let timeout = Duration::from_millis(self.context.worker.config().query_wait_timeout_ms);
        let waiting = pool.wait(&self.context.baseline, (self.settings.wanted(), guarded), timeout);
        match self.context.worker.routes.while_it_serves(endpoint, &pool.address, waiting).await {
            Ok(server) if self.may_serve(endpoint, server.node()) => {
                self.waited(since);
                if self.is_configured(&server) {
                    return Ok(Some(self.begin_checkout(server, pool)));
                }
                // Releasing the connection would cost the session its place in the queue.
                let Ok(server) = Box::pin(self.restore(server, &pool)).await else {
                    return Ok(None);
                };
                if self.may_serve(endpoint, server.node()) {
                    return Ok(Some(self.begin_checkout(server, pool)));
                }
                pool.give_back(server);
                Ok(None)
            }
            Ok(server) => {
                pool.give_back(server);
                Ok(None)
            }
            Err(CheckoutError::Connect(_)) => Ok(None),
            Err(CheckoutError::Timeout { waited, size }) => {
                Err(ConnectFailure::Busy { waited, size }.failure(endpoint))
            }
        }
    }

    fn may_serve(&self, endpoint: Endpoint, node: NodeId) -> bool {
        self.context.worker.routes.may_serve(endpoint, node, &self.routing.reading)
    }

    fn waited(&self, since: Instant) {
        let waited = since.elapsed();
        add(&self.context.account.counters.wait_us, waited.as_micros() as u64);
        self.context.worker.traffic.waited(self.context.entry.client.endpoint, waited);
    }

    fn begin_checkout(&mut self, server: Box<Connection>, pool: Rc<Pool>) -> Checkout {
        if !self.settings.reported.matches(&server) {
            self.settings.reported.synchronize(&server, &mut self.client.unsent);
        }
        if self.context.entry.is_leaving.get() {
            self.context.entry.tell(EndRequest::Draining);
        }
        pool.lent.set(pool.lent.get() + 1);
        self.routing.stay_at(&self.context, server.node());
        self.split.note_node(server.node());
        self.settings.custom.assign();
        self.settings.effects.expire_validation();
        self.commit.scope = ScopeState::of(&server);
        *self.context.entry.current.borrow_mut() = Some(server.cancel.clone());
        let (flow, since) = self.begin_flow(&server);
        Checkout { server, pool: Some(pool), flow, since, generation: None }
    }

    /// Records the start of a checkout in the statistics.
    pub(super) fn begin_flow(&self, server: &Connection) -> (Rc<Flow>, Instant) {
        let since = Instant::now();
        self.context.entry.asked.set(Some(since));
        add(&self.context.account.counters.assignments, 1);
        let flow =
            self.context.worker.traffic.flow(self.context.entry.client.endpoint, server.node());
        flow.begin();
        (flow, since)
    }

    /// Records the end of a checkout in the statistics. Returns the current time.
    pub(super) fn record_checkout(
        &mut self,
        pool: Option<&Rc<Pool>>,
        flow: &Flow,
        since: Instant,
    ) -> Instant {
        let now = Instant::now();
        let took = now.saturating_duration_since(since);
        add(&self.context.account.counters.transaction_us, took.as_micros() as u64);
        if !self.context.keeps_server() {
            flow.note(took);
        }
        self.client.end_flow(flow);
        self.context.entry.prepared.set(self.statements.named.len());
        if let Some(pool) = pool {
            pool.lent.set(pool.lent.get().saturating_sub(1));
        }
        now
    }

    /// Waits for a connection, and gives it the client's settings.
    async fn check_out_slow(&mut self) -> Result<Checkout, Failure> {
        let Route { to: endpoint, guarded } = self.context.route();
        let since = Instant::now();
        self.context.entry.activity.set(Activity::Waiting);
        self.context.entry.asked.set(Some(since));
        if self.context.account.is_held() {
            wait_for_resume(&self.context.account, &self.context.entry).await?;
        }
        let timeout = self.context.worker.config().node_wait(endpoint);
        let wait_max = Duration::from_millis(self.context.worker.config().query_wait_timeout_ms);
        self.routing.reading.excused =
            router_settings::asks_only_own(&self.statements, &self.client.inbox);
        self.routing.reading.finishes_prepared =
            prepared_transaction::is_finished_by(&self.client.inbox[..]);
        let timeout = (Requester::Session, timeout);
        let (routes, wanted) = (&self.context.worker.routes, self.settings.wanted());
        let got = reach(routes, endpoint, &self.routing.reading, timeout, async |address| {
            let pool = self.context.account.pool(&self.context.worker.servers, &address);
            let server = match pool.take(wanted, guarded) {
                Some(server) => server,
                None => {
                    let waiting = pool.wait(&self.context.baseline, (wanted, guarded), wait_max);
                    routes.while_it_serves(endpoint, &address, waiting).await?
                }
            };
            if !self.may_serve(endpoint, address.node) {
                pool.give_back(server);
                let (address, why) =
                    (address.tcp.clone(), "the node does not accept writes".to_owned());
                return Err(CheckoutError::Connect(ConnectError::Unreachable { address, why }));
            }
            self.restore(server, &pool).await.map(|server| (server, pool))
        });
        let got = got.await;
        self.routing.reading.excused &= got.is_ok();
        if std::mem::take(&mut self.routing.reading.finishes_prepared) && got.is_ok() {
            // A pipelined write must not pass a switchover's pause on this connection.
            self.client.pacing.pause_after_request();
        }
        let (server, pool) =
            got.map_err(|unreached: ConnectFailure| unreached.failure(endpoint))?;
        self.waited(since);
        Ok(self.begin_checkout(server, pool))
    }

    /// Gives a connection the client's settings.
    pub(super) async fn restore(
        &self,
        mut server: Box<Connection>,
        pool: &Rc<Pool>,
    ) -> Result<Box<Connection>, CheckoutError> {
        let guarded = self.context.route().guarded;
        if self.is_configured(&server) {
            return Ok(server);
        }
        let interner = &self.context.worker.servers.settings;
        let restored = async {
            if std::mem::take(&mut server.must_check_role) {
                // This fails if the role was dropped.
                server.ask("select session_user").await.inspect_err(|_| pool.renew())?;
            }
            if self.sequences.must_discard(&self.context, &self.settings, &server) {
                server.discard_sequences().await?;
            }
            session_state::restore(&mut server, self.settings.wanted(), guarded, interner).await
        };
        match restored.await {
            Ok(()) => Ok(server),
            Err(error) => {
                pool.end();
                let address = server.cancel.address.tcp.clone();
                let why = format!("could not restore session settings: {error}");
                Err(CheckoutError::Connect(ConnectError::Unreachable { address, why }))
            }
        }
    }

    /// Waits until the node has applied the changes that the request must see. Refuses requests that time out.
    ///
    /// # Errors
    /// The session has ended meanwhile.
    pub(super) async fn catch_up(&mut self, checkout: &Checkout) -> Result<(), Termination> {
        let endpoint = self.context.route().to;
        let address = &checkout.server.cancel.address;
        loop {
            if router_settings::asks_only_own(&self.statements, &self.client.inbox) {
                self.client.inbox.set_fresh(true);
                return Ok(());
            }
            let deadline =
                tokio::time::Instant::now() + self.context.worker.config().node_wait(endpoint);
            self.context.entry.activity.set(Activity::Waiting);
            self.context.entry.asked.set(Some(Instant::now()));
            let there = Placement::Only(Rc::clone(address));
            match catch_up::find(
                &self.context.worker.routes,
                &self.routing.reading,
                there,
                deadline,
            )
            .await
            {
                Ok(_) => {
                    self.routing.stay_at(&self.context, address.node);
                    self.client.inbox.set_fresh(true);
                    self.context.entry.activity.set(Activity::Active);
                    return Ok(());
                }
                Err(why) => {
                    self.context.worker.servers.metrics.not_shown();
                    self.client.refuse(ConnectFailure::Nobody(why).failure(endpoint));
                }
            }
            std::future::poll_fn(|cx| self.poll_request(cx)).await?;
        }
    }
}

/// Waits until a transaction may begin in a paused database.
///
/// # Errors
/// The session must end.
async fn wait_for_resume(account: &Account, entry: &SessionEntry) -> Result<(), Failure> {
    let told = std::future::poll_fn(|cx| match entry.told(cx) {
        Some(EndRequest::Draining) => std::task::Poll::Ready(draining()),
        Some(EndRequest::Killed) => std::task::Poll::Ready(killed()),
        Some(
            EndRequest::PrimaryChanged(_)
            | EndRequest::Incomplete
            | EndRequest::Deaf
            | EndRequest::Missed,
        )
        | None => std::task::Poll::Pending,
    });
    tokio::select! {
        failure = told => Err(failure),
        () = account.resumed() => Ok(()),
    }
}
