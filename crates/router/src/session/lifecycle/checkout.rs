//! Begins and records a checkout, which gives a transaction its server connection: the session's `own_backend`, or a
//! `pooled` one. On a pinned connection, a transaction waits until the node has the changes that the session must see.

use std::rc::Rc;
use std::time::Instant;

use super::{Checkout, Session};
use crate::route::catch_up::{self, Placement};
use crate::route::connect::ConnectFailure;
use crate::servers::account::{Account, add};
use crate::servers::connection::Connection;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{
    Activity, EndRequest, SessionEntry, Termination, draining, killed,
};
use crate::servers::traffic::Flow;
use crate::session::commit::scope::ScopeState;
use crate::session::routing::{prepared_transaction, router_settings};
use crate::wire::messages::Failure;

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

    /// Checks out a connection on the current route.
    pub(super) async fn check_out_routed(&mut self) -> Result<Checkout, Failure> {
        match self.context.has_own_backend() {
            true => self.check_out_own().await,
            false => self.check_out_pooled().await,
        }
    }

    /// Like [`Self::check_out_routed`] for a transaction that has left its connection.
    pub(super) async fn check_out_after_move(&mut self) -> Result<Checkout, Failure> {
        match self.context.has_own_backend() {
            true => Box::pin(self.check_out_own()).await,
            false => self.check_out(None).await,
        }
    }

    pub(super) fn waited(&self, since: Instant) {
        let waited = since.elapsed();
        add(&self.context.account.counters.wait_us, waited.as_micros() as u64);
        self.context.worker.traffic.waited(self.context.entry.client.endpoint, waited);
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
        self.statements.descriptions.reset();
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
