//! Checks out a server connection for a transaction: either an idle one that has the client's settings, or one that the
//! session waits for and then configures. On a pinned connection, a transaction waits until the node has applied the
//! changes that the session must see.

use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

use super::{Checkout, Phase, Session};
use crate::config::Endpoint;
use crate::route::catch_up::{self, Placement};
use crate::route::connect::{ConnectFailure, Requester, reach};
use crate::servers::account::{Account, add};
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::isolation::Claim;
use crate::servers::pool::{CheckoutError, Pool};
use crate::servers::session_entry::{
    Activity, EndRequest, Route, SessionEntry, Termination, canceled, draining, killed,
};
use crate::servers::session_state;
use crate::servers::settings::Settings;
use crate::servers::traffic::Flow;
use crate::session::commit::scope::ScopeState;
use crate::session::routing::{prepared_transaction, router_settings};
use crate::wire::messages::Failure;
use crate::wire::request::only_prepares;

/// The pool for a transaction, and an idle connection that still has to be configured.
type Source = (Rc<Pool>, Option<Box<Connection>>);

impl Session {
    /// Routes the current request, and checks out a connection for it.
    pub(super) async fn route_and_check_out(&mut self) -> Result<Checkout, Failure> {
        // A request whose server was lost gets no response that would end the pause.
        self.client.pacing.resume();
        self.routing.leave_home(&self.context, &self.shards);
        if self.context.has_own_backend() {
            self.route_own().await?;
        } else if let Some(checkout) = self.route_pooled().await? {
            return Ok(checkout);
        }
        let checkout = self.check_out_routed().await?;
        if self.routing.is_fresh { Box::pin(self.refresh(checkout)).await } else { Ok(checkout) }
    }

    /// Chooses the route of a pooled session's transaction. That of a shard owner comes with its connection.
    async fn route_pooled(&mut self) -> Result<Option<Checkout>, Failure> {
        let Self { context, client, settings, statements, routing, split, shards, .. } = self;
        let follows_parse =
            std::mem::replace(&mut statements.is_only_preparing, only_prepares(&client.inbox));
        settings.placeholders.examine(context, statements, &client.inbox, !shards.is_distributed());
        split.follow_intent(context, settings);
        if split.is_active() {
            tokio::select! {
                biased;
                found = split.find_route(context, client, settings, statements, routing) => found?,
                () = context.entry.canceled() => return Err(canceled()),
            }
        } else {
            // An advisory lock may have moved the previous transaction.
            context.entry.route.set(Route::at(context.policy()));
            if shards.is_distributed() && context.policy() == Endpoint::Write {
                return Box::pin(self.check_out_at_owner(follows_parse)).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Checks out a connection on the current route.
    pub(super) async fn check_out_routed(&mut self) -> Result<Checkout, Failure> {
        if self.context.has_own_backend() {
            return self.check_out_own().await;
        }
        let Some(pool) = self.pool_now() else { return self.check_out(None).await };
        self.sequences.prefer_own(&pool);
        let claim = self.claim();
        match pool.take(&claim) {
            Some(server) if self.is_configured(&claim, &server) => {
                Ok(self.begin_pooled_checkout(server, pool))
            }
            idle => self.check_out(Some((pool, idle))).await,
        }
    }

    fn claim(&self) -> Claim {
        self.settings.claim(&self.context, self.context.route().guarded)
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
    fn is_configured(&self, claim: &Claim, server: &Connection) -> bool {
        server.is_as(&claim.wanted, claim.guarded)
            && claim.baseline.values_missing_on(server).is_empty()
            && !claim.needs_reset(server)
            && self.settings.placeholders.names.is_subset(&server.placeholders)
            && !self.sequences.must_discard(&self.context, &self.settings, server)
    }

    /// Extends the session's startup packet if a connection has other role or database settings than the session began
    /// with. Returns whether it did, in which case the session needs another connection.
    fn keeps_initial_values(&mut self, server: &Connection) -> bool {
        let missing = self.context.baseline.values_missing_on(server);
        if missing.is_empty() {
            return false;
        }
        let worker = &self.context.worker;
        let baseline = self.context.baseline.with_parameters(&missing, &worker.servers.settings);
        let mut wanted = Settings::clone(&baseline.settings);
        wanted.extend(Settings::clone(self.settings.wanted()));
        self.settings.set_wanted(worker, wanted);
        self.context.baseline = baseline;
        true
    }

    /// Obtains a connection from `source`, if there is one, and otherwise takes the slow path.
    ///
    /// # Errors
    /// No node is available, or the wait has timed out or was canceled.
    pub(super) async fn check_out(&mut self, source: Option<Source>) -> Result<Checkout, Failure> {
        if self.context.has_own_backend() {
            return Box::pin(self.check_out_own()).await;
        }
        let entry = Rc::clone(&self.context.entry);
        let checkout = async {
            if let Some(source) = source
                && let Some(checkout) = self.wait_at(source).await?
            {
                return Ok(checkout);
            }
            Box::pin(self.check_out_slow()).await
        };
        // A connection that is being configured is closed if the client cancels.
        tokio::select! {
            biased;
            () = entry.canceled() => {}
            result = checkout => return result,
        }
        (self.routing.reading.excused, self.routing.reading.finishes_prepared) = (false, false);
        Err(canceled())
    }

    /// Waits for a connection of this pool; `None` if the transaction must take the slow path.
    async fn wait_at(&mut self, (pool, idle): Source) -> Result<Option<Checkout>, Failure> {
        let (endpoint, since) = (self.context.route().to, Instant::now());
        self.context.entry.activity.set(Activity::Waiting);
        self.context.entry.asked.set(Some(since));
        match self.idle_or_next(&pool, idle).await {
            Ok((server, pool)) if self.may_serve(endpoint, server.node()) => {
                if self.keeps_initial_values(&server) {
                    pool.give_back(server);
                    return Ok(None);
                }
                self.waited(since);
                if self.is_configured(&self.claim(), &server) {
                    return Ok(Some(self.begin_pooled_checkout(server, pool)));
                }
                // Releasing the connection would cost the session its place in the queue.
                let Ok(server) = Box::pin(self.restore(server, &pool)).await else {
                    return Ok(None);
                };
                if self.may_serve(endpoint, server.node()) {
                    return Ok(Some(self.begin_pooled_checkout(server, pool)));
                }
                pool.give_back(server);
                Ok(None)
            }
            Ok((server, pool)) => {
                pool.give_back(server);
                Ok(None)
            }
            Err(CheckoutError::Connect(_)) => Ok(None),
            Err(CheckoutError::Timeout { waited, size }) => {
                Err(ConnectFailure::Busy { waited, size }.failure(endpoint))
            }
            Err(CheckoutError::StatementTimeout) => {
                Err(ConnectFailure::StatementTimeout.failure(endpoint))
            }
        }
    }

    /// Returns a connection and its pool, which can be the reserve of `pool`.
    async fn idle_or_next(
        &self,
        pool: &Rc<Pool>,
        idle: Option<Box<Connection>>,
    ) -> Result<(Box<Connection>, Rc<Pool>), CheckoutError> {
        if let Some(server) = idle {
            return Ok((server, Rc::clone(pool)));
        }
        let (worker, claim) = (&self.context.worker, self.claim());
        let timeout = Duration::from_millis(worker.config().query_wait_timeout_ms);
        let waiting = async {
            match self.statements.is_only_preparing {
                true => Box::pin(pool.wait_briefly(&claim, timeout)).await,
                false => Ok((pool.wait(&claim, timeout).await?, Rc::clone(pool))),
            }
        };
        worker.routes.while_it_serves(self.context.route().to, &pool.address, waiting).await
    }

    fn may_serve(&self, endpoint: Endpoint, node: NodeId) -> bool {
        self.context.worker.routes.may_serve(endpoint, node, &self.routing.reading)
    }

    fn waited(&self, since: Instant) {
        let waited = since.elapsed();
        add(&self.context.account.counters.wait_us, waited.as_micros() as u64);
        self.context.worker.traffic.waited(self.context.entry.client.endpoint, waited);
    }

    fn begin_pooled_checkout(&mut self, mut server: Box<Connection>, pool: Rc<Pool>) -> Checkout {
        self.claim().assign(&mut server);
        if pool.is_reserve() {
            // A pipelined transaction must not occupy the reserve.
            self.client.pacing.pause_after_request();
        }
        pool.lent.set(pool.lent.get() + 1);
        self.begin_checkout(server, Some(pool))
    }

    pub(super) fn begin_checkout(
        &mut self,
        server: Box<Connection>,
        pool: Option<Rc<Pool>>,
    ) -> Checkout {
        if !self.settings.reported.matches(&server) {
            self.settings.reported.synchronize(&server, &mut self.client.unsent);
        }
        if self.context.entry.is_leaving.get() {
            self.context.entry.tell(EndRequest::Draining);
        }
        self.routing.stay_at(&self.context, server.node());
        self.split.note_node(server.node());
        self.settings.custom.assign();
        self.settings.placeholders.assign(&server);
        self.statements.revalidation.reset();
        self.settings.effects.expire_validation();
        self.commit.scope = ScopeState::of(&server);
        *self.context.entry.current.borrow_mut() = Some(server.cancel.clone());
        let (flow, since) = self.begin_flow(&server);
        Checkout { server, pool, flow, since, generation: None }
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
        if !self.context.entry.keeps_checkout() {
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
        let endpoint = self.context.route().to;
        let since = Instant::now();
        self.begin_wait(true).await?;
        let timeout = (Requester::Session, self.context.worker.config().node_wait(endpoint));
        let routes = &self.context.worker.routes;
        let got = reach(routes, endpoint, &self.routing.reading, timeout, async |address| {
            let pool = self.context.account.pool(&self.context.worker.servers, &address);
            let (server, pool) = self.idle_or_next(&pool, pool.take(&self.claim())).await?;
            if !self.may_serve(endpoint, address.node) {
                pool.give_back(server);
                let (address, why) =
                    (address.tcp.clone(), "the node does not accept writes".to_owned());
                return Err(CheckoutError::Connect(ConnectError::Unreachable { address, why }));
            }
            if !self.context.baseline.values_missing_on(&server).is_empty() {
                return Ok((server, pool));
            }
            self.restore(server, &pool).await.map(|server| (server, pool))
        });
        let got = match got.await {
            Ok((server, pool)) if self.keeps_initial_values(&server) => {
                pool.give_back(server);
                return Box::pin(self.check_out_slow()).await;
            }
            got => got,
        };
        self.end_wait(since, got.is_ok());
        if matches!(got, Err(ConnectFailure::Connect(_, ConnectError::Settings { .. }))) {
            self.phase = Phase::Failed;
        }
        let (server, pool) =
            got.map_err(|unreached: ConnectFailure| unreached.failure(endpoint))?;
        Ok(self.begin_pooled_checkout(server, pool))
    }

    /// Starts to wait for a node. A session that `may_pause` first waits while an operator has paused its database.
    pub(super) async fn begin_wait(&mut self, may_pause: bool) -> Result<(), Failure> {
        self.context.entry.activity.set(Activity::Waiting);
        self.context.entry.asked.set(Some(Instant::now()));
        if may_pause && self.context.account.is_held() {
            wait_for_resume(&self.context.account, &self.context.entry).await?;
        }
        self.routing.reading.excused =
            router_settings::asks_only_own(&self.statements, &self.client.inbox);
        self.routing.reading.finishes_prepared =
            prepared_transaction::is_finished_by(&self.client.inbox[..]);
        Ok(())
    }

    pub(super) fn end_wait(&mut self, since: Instant, has_succeeded: bool) {
        self.routing.reading.excused &= has_succeeded;
        if std::mem::take(&mut self.routing.reading.finishes_prepared) && has_succeeded {
            // A pipelined write must not pass a switchover's pause on this connection.
            self.client.pacing.pause_after_request();
        }
        if has_succeeded {
            self.waited(since);
        }
    }

    /// Removes another client's state from a connection, and gives it this client's settings.
    pub(super) async fn restore(
        &self,
        mut server: Box<Connection>,
        pool: &Rc<Pool>,
    ) -> Result<Box<Connection>, CheckoutError> {
        let claim = self.claim();
        if self.is_configured(&claim, &server) {
            return Ok(server);
        }
        let interner = &self.context.worker.servers.settings;
        let is_new = server.usage.is_unused();
        let restored = async {
            if claim.needs_reset(&server) {
                session_state::reset(&mut server, &claim.wanted, interner).await?;
            } else if claim.owns(&server) && !claim.has_settings_of(&server) {
                server.usage.note_changed_settings();
            }
            claim.assign(&mut server);
            if self.sequences.must_discard(&self.context, &self.settings, &server) {
                server.discard_sequences().await?;
            }
            session_state::restore(&mut server, &claim.wanted, claim.guarded, interner).await?;
            server.create_placeholders(&self.settings.placeholders.names).await
        };
        let Err(error) = restored.await else { return Ok(server) };
        pool.close(server);
        let address = pool.address.tcp.clone();
        let why = format!("could not restore session settings: {error}");
        Err(CheckoutError::Connect(match error {
            // For example, the session's role was revoked or dropped.
            QueryError::Refused(refusal)
                if is_new && matches!(&*refusal.sqlstate, "42501" | "42704" | "22023") =>
            {
                let may_lag =
                    self.context.cluster().state.borrow().primary != Some(pool.address.node);
                ConnectError::Settings { why, may_lag }
            }
            QueryError::Refused(_) | QueryError::Broken(_) => {
                ConnectError::Unreachable { address, why }
            }
        }))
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
        Some(EndRequest::Killed | EndRequest::UnconfirmedCommit) => {
            std::task::Poll::Ready(killed())
        }
        Some(
            EndRequest::PrimaryChanged(_)
            | EndRequest::Unsound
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
