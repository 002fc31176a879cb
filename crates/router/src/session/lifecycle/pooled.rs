//! Checks out a pooled connection for a transaction: either an idle one that has the client's settings, or one that the
//! session waits for and then configures.

use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

use super::{Checkout, Phase, Session};
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::route::connect::{ConnectFailure, Requester, reach};
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::isolation::Claim;
use crate::servers::pool::{CheckoutError, Pool};
use crate::servers::session_entry::{Activity, Route, Termination, canceled};
use crate::servers::session_state;
use crate::servers::settings::Settings;
use crate::session::client::connection_loss;
use crate::session::listen::ChannelTransfer;
use crate::session::pooling::channel_use::ChannelUse;
use crate::wire::messages::Failure;
use crate::wire::request::only_prepares;

/// The pool for a transaction, and an idle connection that still has to be configured.
type Source = (Rc<Pool>, Option<Box<Connection>>);

impl Session {
    /// Chooses the route of a pooled session's transaction. That of a shard owner comes with its connection.
    pub(super) async fn route_pooled(&mut self) -> Result<Option<Checkout>, Failure> {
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

    /// Checks out a connection of a pool on the current route.
    pub(super) async fn check_out_pooled(&mut self) -> Result<Checkout, Failure> {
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

    fn begin_pooled_checkout(&mut self, mut server: Box<Connection>, pool: Rc<Pool>) -> Checkout {
        self.claim().assign(&mut server);
        if pool.is_reserve() {
            // A pipelined transaction must not occupy the reserve.
            self.client.pacing.pause_after_request();
        }
        pool.lent.set(pool.lent.get() + 1);
        self.begin_checkout(server, Some(pool))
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

    pub(super) fn must_take_channels(&self) -> bool {
        let Self { context, statements, settings, client, .. } = self;
        ChannelUse { context, statements, effects: &settings.effects }
            .must_take_channels(&client.inbox)
    }

    /// Checks that the session has lost no settings, and transfers its channels to the connection.
    pub(super) async fn resume_state(
        &mut self,
        mut checkout: Checkout,
    ) -> Result<Checkout, Termination> {
        let Self { context, settings, .. } = self;
        if settings.effects.is_deferred()
            && self.client.is_between_requests(&checkout.server)
            && checkout.server.is_quiet()
            && settings.effects.has_lost_state(&context.worker, &mut checkout.server).await
        {
            self.close_checkout(checkout);
            return Err(Termination::telling(
                EndedBy::ServerLost,
                &connection_loss::settings_lost(),
            ));
        }
        if self.must_take_channels()
            && let Err(ended) = self.channels().take_channels(&mut checkout.server).await
        {
            self.close_checkout(checkout);
            return Err(ended);
        }
        Ok(checkout)
    }

    pub(super) fn channels(&mut self) -> ChannelTransfer<'_> {
        ChannelTransfer {
            context: &self.context,
            encoding: self.settings.reported.values().get("client_encoding"),
            listens: &mut self.routing.reading.listens,
            out: &mut self.client.unsent,
        }
    }
}
