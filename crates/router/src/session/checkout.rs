//! Checks out a server connection for a transaction: either an idle one that has the client's settings, or one that the
//! session waits for and then configures. On a pinned connection, a transaction waits until the node has applied the
//! changes that the session must see.

use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

use super::commit_scope::ScopeState;
use super::{ByteCounts, Checkout, Session, prepared_transaction};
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
use crate::wire::messages::Failure;

impl Session {
    /// A connection for a transaction that begins now, if one is idle that is as the client wants it. If all are in
    /// use, the pool to wait at.
    pub(super) fn try_check_out(&mut self) -> Result<Checkout, Option<Rc<Pool>>> {
        let pool = self.pool_now().ok_or(None)?;
        self.sequences.prefer_own(&pool);
        match pool.take(&self.wanted, self.entry.route.get().guarded) {
            Some(server) => self.accept_if_configured(server, pool).ok_or(None),
            None => Err(Some(pool)),
        }
    }

    /// The pool from which the transaction at hand may take a connection at once.
    fn pool_now(&self) -> Option<Rc<Pool>> {
        let address = self.worker.routes.pick(self.entry.route.get().to, &self.reading).ok()?;
        let is_open = !self.account.is_held() && !self.reading.must_settle(address.node);
        is_open.then(|| self.account.pool(&self.worker.servers, &address))
    }

    /// Whether the session can use a connection as it is.
    fn is_configured(&self, server: &Connection) -> bool {
        server.is_as(&self.wanted, self.entry.route.get().guarded)
            && !self.must_discard_sequences(server)
    }

    /// Rare enough to be done by the long way is what has other settings.
    fn accept_if_configured(
        &mut self,
        server: Box<Connection>,
        pool: Rc<Pool>,
    ) -> Option<Checkout> {
        if self.is_configured(&server) {
            return Some(self.begin_checkout(server, pool));
        }
        pool.give_back(server);
        None
    }

    /// A connection for a transaction that begins now, after those who have asked this pool before; without one, by the
    /// long way.
    ///
    /// # Errors
    /// There is none, or all were in use for too long.
    pub(super) async fn check_out(&mut self, pool: Option<Rc<Pool>>) -> Result<Checkout, Failure> {
        if let Some(pool) = pool
            && let Some(checkout) = self.wait_at(pool).await?
        {
            return Ok(checkout);
        }
        Box::pin(self.check_out_slow()).await
    }

    /// Waits for a connection of this pool; `None` if the transaction must go the long way.
    async fn wait_at(&mut self, pool: Rc<Pool>) -> Result<Option<Checkout>, Failure> {
        let (Route { to: endpoint, guarded }, since) = (self.entry.route.get(), Instant::now());
        self.entry.activity.set(Activity::Waiting);
        self.entry.asked.set(Some(since));
        let timeout = Duration::from_millis(self.worker.config().query_wait_timeout_ms);
        let waiting = pool.wait(&self.baseline, (&self.wanted, guarded), timeout);
        match self.worker.routes.while_it_serves(endpoint, &pool.address, waiting).await {
            Ok(server) if self.worker.routes.may_serve(endpoint, server.node(), &self.reading) => {
                self.waited(since);
                if self.is_configured(&server) {
                    return Ok(Some(self.begin_checkout(server, pool)));
                }
                // Releasing the connection would cost the session its place in the queue.
                let Ok(server) = Box::pin(self.restore(server, &pool)).await else {
                    return Ok(None);
                };
                if self.worker.routes.may_serve(endpoint, server.node(), &self.reading) {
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

    fn waited(&self, since: Instant) {
        let waited = since.elapsed();
        add(&self.account.counters.wait_us, waited.as_micros() as u64);
        self.worker.traffic.waited(self.entry.client.endpoint, waited);
    }

    pub(super) fn begin_checkout(&mut self, server: Box<Connection>, pool: Rc<Pool>) -> Checkout {
        if !self.reported.matches(&server) {
            self.reported.synchronize(&server, &mut self.unsent);
        }
        if self.entry.is_leaving.get() {
            self.entry.tell(EndRequest::Draining);
        }
        pool.lent.set(pool.lent.get() + 1);
        self.stay_at(server.node());
        self.went_to(server.node());
        self.custom.assign(server.node());
        self.scope = ScopeState::of(&server);
        *self.entry.current.borrow_mut() = Some(server.cancel.clone());
        let (flow, since) = self.flow(&server);
        Checkout { server, pool: Some(pool), flow, since, generation: None }
    }

    /// Counts that a connection is lent.
    pub(super) fn flow(&self, server: &Connection) -> (Rc<Flow>, Instant) {
        let since = Instant::now();
        self.entry.asked.set(Some(since));
        add(&self.account.counters.assignments, 1);
        let flow = self.worker.traffic.flow(self.entry.client.endpoint, server.node());
        flow.begin();
        (flow, since)
    }

    /// Counts what was done on a connection that was lent, until now; answers when that is.
    pub(super) fn account_for(
        &mut self,
        pool: Option<&Rc<Pool>>,
        flow: &Flow,
        since: Instant,
    ) -> Instant {
        let now = Instant::now();
        let took = now.saturating_duration_since(since);
        add(&self.account.counters.transaction_us, took.as_micros() as u64);
        if !self.keeps_server() {
            flow.note(took);
        }
        let ByteCounts { received, sent } = std::mem::take(&mut self.transferred);
        flow.end(received, sent);
        self.entry.prepared.set(self.prepared.len());
        if let Some(pool) = pool {
            pool.lent.set(pool.lent.get().saturating_sub(1));
        }
        now
    }

    /// The session is at this node from now on, and the node shows what the session must see.
    pub(super) fn stay_at(&mut self, node: NodeId) {
        // One that is excused has seen nothing there, and what follows it is not excused.
        self.cleared = !std::mem::take(&mut self.reading.excused);
        if !self.cleared {
            return;
        }
        (self.reading.settled, self.reading.leaves) = (true, false);
        self.reading.roams = self.roams();
        if self.reading.home.replace(node) == Some(node) {
            return;
        }
        let homed = self.worker.routes.homed(node);
        homed.set(homed.get() + 1);
        if let Some(left) = self.home.replace(homed) {
            left.set(left.get().saturating_sub(1));
        }
    }

    /// Waits for a connection, and gives it the client's settings.
    async fn check_out_slow(&mut self) -> Result<Checkout, Failure> {
        let Route { to: endpoint, guarded } = self.entry.route.get();
        let since = Instant::now();
        self.entry.activity.set(Activity::Waiting);
        self.entry.asked.set(Some(since));
        if self.account.is_held() {
            wait_for_resume(&self.account, &self.entry).await?;
        }
        let timeout = self.worker.config().node_wait(endpoint);
        let wait_max = Duration::from_millis(self.worker.config().query_wait_timeout_ms);
        self.reading.excused = self.asks_only_own();
        self.reading.finishes_prepared = prepared_transaction::is_finished_by(&self.inbox[..]);
        let timeout = (Requester::Session, timeout);
        let got = reach(&self.worker.routes, endpoint, &self.reading, timeout, async |address| {
            let pool = self.account.pool(&self.worker.servers, &address);
            let server = match pool.take(&self.wanted, guarded) {
                Some(server) => server,
                None => {
                    let waiting = pool.wait(&self.baseline, (&self.wanted, guarded), wait_max);
                    self.worker.routes.while_it_serves(endpoint, &address, waiting).await?
                }
            };
            if !self.worker.routes.may_serve(endpoint, address.node, &self.reading) {
                pool.give_back(server);
                let (address, why) =
                    (address.tcp.clone(), "the node does not accept writes".to_owned());
                return Err(CheckoutError::Connect(ConnectError::Unreachable { address, why }));
            }
            self.restore(server, &pool).await.map(|server| (server, pool))
        });
        let got = got.await;
        self.reading.excused &= got.is_ok();
        if std::mem::take(&mut self.reading.finishes_prepared) && got.is_ok() {
            // A pipelined write must not pass a switchover's pause on this connection.
            self.pacing.pause_after_request();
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
        let guarded = self.entry.route.get().guarded;
        if self.is_configured(&server) {
            return Ok(server);
        }
        let interner = &self.worker.servers.settings;
        let restored = async {
            if self.must_discard_sequences(&server) {
                server.discard_sequences().await?;
            }
            session_state::restore(&mut server, &self.wanted, guarded, interner).await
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

    /// Whether what the client says next begins a transaction that may not begin at once: not before all that it has
    /// asked until now is answered, and the node shows what it must.
    pub(super) fn must_catch_up(&self, server: &Connection) -> bool {
        !self.cleared
            && !self.inbox.is_fresh()
            && self.reading.must_settle(server.node())
            // What belongs to a request that has begun goes on.
            && self.inbox.is_between_requests()
            && !server.expected.is_copying()
    }

    /// A transaction has ended, and another may follow on the same connection.
    pub(super) fn transaction_ended(&mut self) {
        self.cleared = false;
    }

    /// Waits until the node shows what the request at hand must see. Requests are refused until one may begin.
    ///
    /// # Errors
    /// The session has ended meanwhile.
    pub(super) async fn catch_up(&mut self, checkout: &Checkout) -> Result<(), Termination> {
        let endpoint = self.entry.route.get().to;
        let address = &checkout.server.cancel.address;
        loop {
            if self.asks_only_own() {
                self.inbox.set_fresh(true);
                return Ok(());
            }
            let deadline = tokio::time::Instant::now() + self.worker.config().node_wait(endpoint);
            self.entry.activity.set(Activity::Waiting);
            self.entry.asked.set(Some(Instant::now()));
            let there = Placement::Only(Rc::clone(address));
            match catch_up::find(&self.worker.routes, &self.reading, there, deadline).await {
                Ok(_) => {
                    self.stay_at(address.node);
                    self.inbox.set_fresh(true);
                    self.entry.activity.set(Activity::Active);
                    return Ok(());
                }
                Err(why) => {
                    self.worker.servers.metrics.not_shown();
                    self.refuse(ConnectFailure::Nobody(why).failure(endpoint));
                }
            }
            if let Some(ended) = std::future::poll_fn(|cx| self.poll_request(cx)).await {
                return Err(ended);
            }
        }
    }
}

/// Waits until a transaction may begin in a paused database.
///
/// # Errors
/// The session must end.
pub(super) async fn wait_for_resume(
    account: &Account,
    entry: &SessionEntry,
) -> Result<(), Failure> {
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
