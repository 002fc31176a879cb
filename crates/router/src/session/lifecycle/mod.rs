//! Drives a session: waits for a request, routes it, checks out a server connection, relays, and releases the
//! connection, until the session terminates or is handed over.

mod checkout;
mod fresh_reads;
mod global_commit;
pub(crate) mod handover;
mod modules;
mod own_backend;
mod owner_start;
mod pooled;
mod pooled_release;
mod relay;
mod release;
mod server_start;
mod termination;
mod transaction_move;

use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use super::backend::OwnBackend;
use super::client::ClientStream;
use super::commit::CommitState;
use super::commit::scope::ScopeState;
use super::completion::Completion;
use super::completion::ready::Hold;
use super::context::SessionContext;
use super::listen;
use super::moves::MoveState;
use super::pooling::sequence_values::SequenceValues;
use super::routing::Routing;
use super::routing::startup_settings::StartupSettings;
use super::settings::ClientSettings;
use super::shards::ShardState;
use super::split::SplitRouting;
use super::statements::SessionStatements;
use super::stop_reason::StopReason;
use super::worker::Worker;
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::servers::account::Account;
use crate::servers::baseline::{Baseline, REPLICATION};
use crate::servers::connection::Connection;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{
    Activity, EndRequest, NO_EFFECT, Route, SessionEntry, Termination,
};
use crate::servers::traffic::Flow;
use crate::wire::request::{Extent, extent};
use crate::wire::socket::Socket;

/// A client's session.
pub(crate) struct Session {
    phase: Phase,
    context: SessionContext,
    client: ClientStream,
    backend: OwnBackend,
    settings: ClientSettings,
    statements: SessionStatements,
    sequences: SequenceValues,
    routing: Routing,
    split: SplitRouting,
    moves: MoveState,
    shards: ShardState,
    commit: CommitState,
    completion: Completion,
}

enum Phase {
    /// The last messages of the login have not been sent.
    Starting(Greeting),
    Serving,
    /// The checkout ends as soon as no request or transaction is in progress.
    Ending,
    /// The servers refuse the session's settings, so no further request can run.
    Failed,
}

/// The result of a login that the session completes.
#[derive(Default)]
pub(crate) struct Greeting {
    /// The client's dedicated connection, and its destination.
    pub(crate) server: Option<(Box<Connection>, Endpoint)>,
}

/// A server connection that is assigned to a session, and the pool that it came from.
struct Checkout {
    server: Box<Connection>,
    /// `None` for a connection that was opened for this session alone.
    pool: Option<Rc<Pool>>,
    flow: Rc<Flow>,
    since: Instant,
    /// The generation of the write permit under which the current transaction runs.
    generation: Option<u64>,
}

/// The connection that a session still has after a step, if any, or the end of the session.
type Continuation = Result<Option<Checkout>, Termination>;

impl Session {
    pub(crate) fn new(
        worker: Rc<Worker>,
        io: Socket,
        account: Rc<Account>,
        baseline: Rc<Baseline>,
        entry: Rc<SessionEntry>,
        greeting: Greeting,
    ) -> Self {
        account.clients.set(account.clients.get() + 1);
        entry.dedicated.set(baseline.dedicated.is_some());
        if let Some((server, to)) = &greeting.server {
            entry.backend_key.get_or_init(|| server.cancel.data.clone());
            // From now on, the session is notified if its node stops being the primary.
            entry.route.set(Route { to: *to, guarded: false });
            *entry.current.borrow_mut() = Some(server.cancel.clone());
        }
        let context = SessionContext { worker, account, baseline, entry };
        Self {
            phase: Phase::Starting(greeting),
            client: ClientStream::new(io),
            backend: OwnBackend::default(),
            settings: ClientSettings::new(&context),
            statements: SessionStatements::new(context.entry.client.pid),
            sequences: SequenceValues::default(),
            routing: Routing::new(&context),
            split: SplitRouting::default(),
            moves: MoveState::default(),
            shards: ShardState::default(),
            commit: CommitState::default(),
            completion: Completion::default(),
            context,
        }
    }

    /// Applies the router's own settings from the startup packet, which have been validated.
    pub(crate) fn begin_with(&mut self, settings: StartupSettings) {
        self.routing.begin_with(&self.context, &mut self.split, settings);
        self.split.follow_intent(&self.context, &self.settings);
    }

    /// Serves the client until either side ends the session.
    pub(crate) async fn run(mut self: Box<Self>) {
        tracing::debug!(
            endpoint = self.context.entry.client.endpoint.name(),
            user = self.context.account.user,
            database = self.context.account.database,
            pid = self.context.entry.client.pid,
            "session opened"
        );
        let Err(ended) = self.serve().await;
        tracing::debug!(pid = self.context.entry.client.pid, by = ended.by.name(), "session ended");
        Box::pin(self.end_backend()).await;
        self.context.worker.servers.metrics.ended(ended.by);
        self.context.account.clients.set(self.context.account.clients.get().saturating_sub(1));
        self.context.worker.sessions.borrow_mut().remove(&self.context.entry.client.pid);
        self.routing.release_home();
        if let Some(subscriber) = self.context.entry.subscriber.get() {
            subscriber.leave();
        }
        if ended.moves {
            return self.hand_over().unwrap_or_else(|error| {
                tracing::warn!("could not hand over a session: {error:#}")
            });
        }
        let mut last = std::mem::take(&mut self.client.unsent);
        last.extend_from_slice(&ended.last);
        self.client.into_socket().part(&last, self.context.worker.farewell()).await;
    }

    async fn serve(&mut self) -> Result<Infallible, Termination> {
        let greeted = Box::pin(self.greet()).await;
        let mut kept = greeted.map_err(|_| Termination::quietly(EndedBy::ClientLost))?;
        loop {
            let mut checkout = match kept.take() {
                Some(checkout) => checkout,
                None => {
                    std::future::poll_fn(|cx| self.poll_request(cx)).await?;
                    if self.backend.is_lost {
                        Box::pin(self.handle_lost_backend()).await?;
                        continue;
                    }
                    match self.route_and_check_out().await {
                        Ok(checkout) => checkout,
                        Err(failure) if matches!(self.phase, Phase::Failed) => {
                            return Err(Termination::telling(EndedBy::Server, &failure));
                        }
                        Err(failure) => {
                            std::future::poll_fn(|cx| self.poll_followers(cx)).await?;
                            self.client.refuse(failure);
                            continue;
                        }
                    }
                }
            };
            self.context.entry.activity.set(Activity::Active);
            if self.must_take_channels() || self.settings.effects.is_deferred() {
                checkout = Box::pin(self.resume_state(checkout)).await?;
            }
            let reason = std::future::poll_fn(|cx| self.poll_relay(cx, &mut checkout)).await;
            let is_open = checkout.server.is_bracketed || checkout.server.trailing_call.is_some();
            if is_open && matches!(reason, StopReason::Quiet | StopReason::Rerun) {
                Box::pin(self.finish_own_requests(&mut checkout.server)).await;
            }
            if self.completion.ready.waits_for(Hold::Ddl) {
                Box::pin(self.completion.announce_ddl(&self.context, &mut self.client.unsent))
                    .await;
            }
            let delay = self.completion.flow.take_delay();
            kept = match reason {
                StopReason::Quiet if !self.may_release() && !self.is_ending() => {
                    let out = &mut self.client.unsent;
                    listen::forward_notifications(&self.context, out, &mut checkout.server);
                    Some(checkout)
                }
                StopReason::Quiet if self.needs_no_inspection() => {
                    self.release(checkout);
                    None
                }
                StopReason::Quiet if !self.is_ending() => {
                    Box::pin(self.save_and_release(checkout)).await
                }
                other => Box::pin(self.stopped(other, checkout)).await?,
            };
            if let Some(delay) = delay {
                Box::pin(tokio::time::sleep(delay)).await;
                self.completion.ready.release(Hold::Flow, &mut self.client.unsent);
            }
        }
    }

    /// The last messages of the login.
    async fn greet(&mut self) -> io::Result<Option<Checkout>> {
        let Phase::Starting(greeting) = std::mem::replace(&mut self.phase, Phase::Serving) else {
            return Ok(None);
        };
        let (pid, secret) =
            (self.context.entry.client.pid.to_be_bytes(), self.context.entry.secret);
        let own = [pid, secret].concat();
        // A client with a dedicated connection receives that backend's process ID, as without the router.
        let key = greeting.server.as_ref().map_or(&own[..], |(server, _)| &server.cancel.data);
        let (pid, secret) = key.split_first_chunk().unwrap_or((&pid, &[]));
        let hello = self.context.baseline.hello(u32::from_be_bytes(*pid), secret);
        self.client.greet(&hello).await?;
        let Some((server, _)) = greeting.server else { return Ok(None) };
        if self.context.has_own_backend() {
            self.adopt_backend(server);
            return Ok(None);
        }
        self.context.pin(REPLICATION);
        self.commit.scope = ScopeState::of(&server);
        let (flow, since) = self.begin_flow(&server);
        Ok(Some(Checkout { server, pool: None, flow, since, generation: None }))
    }

    /// Waits for a request that needs a server or for the loss of the idle backend. Responds to other requests.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Termination>> {
        self.context.entry.activity.set(Activity::Idle);
        // The session's server was lost before the token was known.
        self.completion.ready.release(Hold::Token, &mut self.client.unsent);
        match self.context.entry.told(cx) {
            Some(
                end @ (EndRequest::Draining
                | EndRequest::Killed
                | EndRequest::UnconfirmedCommit
                | EndRequest::Deaf
                | EndRequest::Missed),
            ) => return Poll::Ready(Err(self.termination_for(end, NO_EFFECT))),
            end @ (Some(EndRequest::PrimaryChanged(_) | EndRequest::Unsound) | None) => {
                self.leave_if_required(end)?;
                self.context.entry.settled();
            }
        }
        loop {
            self.watch_backend(cx);
            if self.backend.is_lost {
                return Poll::Ready(Ok(()));
            }
            if self.must_hand_over() {
                return Poll::Ready(Err(Termination {
                    moves: true,
                    ..Termination::quietly(EndedBy::Draining)
                }));
            }
            if self.needs_server()? {
                self.client.inbox.set_fresh(true);
                return Poll::Ready(Ok(()));
            }
            listen::deliver_notifications(&self.context, &mut self.client);
            match std::task::ready!(self.client.poll_flush(cx)) {
                Ok(true)
                    if listen::has_notifications(&self.context) || self.backend.idle.is_some() =>
                {
                    continue;
                }
                Ok(_) => {}
                Err(_) => return Poll::Ready(Err(Termination::quietly(EndedBy::ClientLost))),
            }
            if !self.client.buffer_input(&self.context, cx).map_err(Termination::quietly)? {
                return Poll::Pending;
            }
        }
    }

    /// Reads the requests that have arrived during a wait. They were sent before the client could see it fail.
    fn poll_followers(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Termination>> {
        if self.client.inbox.len() < self.context.worker.query_bytes_max() {
            self.client.buffer_input(&self.context, cx).map_err(Termination::quietly)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Whether a request is waiting that needs a server. Responds to those that need none.
    fn needs_server(&mut self) -> Result<bool, Termination> {
        let (worker, is_classified) = (&self.context.worker, self.split.is_classified());
        // An incomplete request must not occupy a server connection.
        let has_arrived = |input: &[u8], message_bytes: usize| {
            let max = worker.query_bytes_max();
            input.len() >= message_bytes.min(max)
                && (!is_classified || extent(input, max) != Extent::Partial)
        };
        self.client.responder.needs_server(
            &mut self.client.inbox,
            &mut self.statements,
            &mut self.client.unsent,
            has_arrived,
        )
    }

    fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::Ending)
    }
}
