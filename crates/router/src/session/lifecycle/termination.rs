//! Handles every end of a session or of a checkout other than the normal end of a transaction.

use std::fmt::Display;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use synapsedb_core::gap::READER_GRACE_MS;
use synapsedb_core::outcome::CommitStatus;
use tokio::time::{sleep, timeout};

use super::{Checkout, Continuation, Phase, Session};
use crate::config::Consistency;
use crate::metrics::EndedBy;
use crate::route::{quorum_waits, terminations};
use crate::servers::connection::Connection;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{
    EndRequest, LOOK, NO_EFFECT, Termination, draining, killed, primary_changed,
};
use crate::servers::traffic::Flow;
use crate::session::client::connection_loss::{self, LostConnection};
use crate::session::commit::endpoint_marker;
use crate::session::commit::resolution::{Doubt, Resolution};
use crate::session::listen;
use crate::session::stop_reason::StopReason;
use crate::wire::messages::Failure;

/// How long the results of a committed transaction may take to arrive from a former primary.
const LATE_RESULTS_WAIT: Duration = Duration::from_millis(100);

impl Session {
    /// Handles every stop other than the normal end of a transaction.
    pub(super) async fn stopped(
        &mut self,
        reason: StopReason,
        mut checkout: Checkout,
    ) -> Continuation {
        match reason {
            StopReason::Quiet => {
                self.close_checkout(checkout);
                Ok(None)
            }
            StopReason::LeftOpen => self.refuse_transaction(checkout).await,
            StopReason::ServerLost(why) => Box::pin(self.lose(checkout, &why)).await,
            StopReason::ClientLost(by) => {
                self.client_lost(checkout, by).await;
                Err(Termination::quietly(by))
            }
            StopReason::Violation(failure) => {
                self.client_lost(checkout, EndedBy::Client).await;
                Err(Termination::telling(EndedBy::Client, &failure))
            }
            StopReason::Rerun => {
                self.run_again(checkout);
                Ok(None)
            }
            StopReason::Interrupted(end) => self.end_within_grace(end, checkout).await,
            StopReason::Move(action) => Box::pin(self.move_for_request(action, checkout)).await,
            StopReason::Database(wait) => {
                let node = checkout.server.node();
                let waited =
                    Box::pin(self.completion.databases.wait(&self.context, wait, node)).await;
                if let Err(failure) = waited {
                    return Box::pin(self.stopped(StopReason::Violation(failure), checkout)).await;
                }
                self.client.resume();
                Ok(Some(checkout))
            }
            StopReason::Placement(wait) => Box::pin(self.place(wait, checkout)).await,
            StopReason::UnconfirmedStart => Box::pin(self.confirm_server_start(checkout)).await,
            StopReason::RowLocks => Box::pin(self.confirm_row_locks(checkout)).await,
            StopReason::NeedsBracket => {
                let opened = endpoint_marker::open_bracket_for(&self.context, &mut checkout.server);
                if let Err(failure) = opened.await {
                    return Box::pin(self.stopped(StopReason::Violation(failure), checkout)).await;
                }
                self.client.resume();
                Ok(Some(checkout))
            }
            StopReason::GlobalCommit(commit) => {
                Box::pin(self.commit_globally(commit, checkout)).await
            }
            StopReason::MustCatchUp if self.routing.must_refresh => {
                Box::pin(self.refresh_in_block(checkout)).await
            }
            StopReason::MustCatchUp => match self.catch_up(&checkout).await {
                Ok(()) => Ok(Some(checkout)),
                Err(ended) => {
                    self.client_lost(checkout, ended.by).await;
                    Err(ended)
                }
            },
        }
    }

    /// Lets the work in progress finish within the grace period, if there is one, and then aborts it.
    async fn end_within_grace(&mut self, end: EndRequest, mut checkout: Checkout) -> Continuation {
        let config = &self.context.worker.config();
        let (routes, node) = (Rc::clone(&self.context.worker.routes), checkout.server.node());
        let grace = match end {
            EndRequest::PrimaryChanged(_) | EndRequest::Deaf => {
                Some(config.primary_change_grace_ms)
            }
            EndRequest::Draining => Some(config.drain_ms),
            EndRequest::Unsound => Some(READER_GRACE_MS),
            EndRequest::Killed | EndRequest::UnconfirmedCommit => Some(0),
            EndRequest::Missed => None,
        };
        self.phase = Phase::Ending;
        let ends = std::future::poll_fn(|cx| match self.context.entry.told(cx) {
            Some(sooner) if end == EndRequest::Missed && sooner != end => {
                Poll::Ready(StopReason::Interrupted(sooner))
            }
            _ => self.poll_relay(cx, &mut checkout),
        });
        let mut reason = tokio::select! {
            biased;
            stop = ends => Some(stop),
            () = sleep(Duration::from_millis(grace.unwrap_or(0))), if grace.is_some() => None,
            // A failed node will not respond. Its failure may be detected after the change of primary.
            () = routes.failed(node), if matches!(end, EndRequest::PrimaryChanged(_)) => None,
        };
        let resolves =
            matches!(end, EndRequest::PrimaryChanged(_)) && !self.context.is_replication();
        if reason.is_none() {
            checkout.server.io.discard_unsent();
            self.cancel_at(&checkout.server).await;
            if resolves {
                reason = Box::pin(self.await_late_results(&mut checkout)).await;
            }
        }
        self.phase = Phase::Serving;
        match (reason, end) {
            (Some(StopReason::Quiet), EndRequest::PrimaryChanged(_) | EndRequest::Unsound)
                if !self.context.is_pinned() =>
            {
                self.context.entry.settled();
                self.leave_node(end, checkout).await
            }
            (Some(StopReason::Quiet), _) => {
                self.close_checkout(checkout);
                Err(self.termination_for(end, NO_EFFECT))
            }
            (Some(other), _) => Box::pin(self.stopped(other, checkout)).await,
            (None, EndRequest::PrimaryChanged(primary)) if resolves => {
                self.context.entry.settled();
                // A server that had ended would have closed the connection.
                let hangs = routes.cluster.server_has_failed(node);
                let lost = Box::pin(self.resolve_loss(checkout, hangs)).await;
                let why = connection_loss::moved(node, primary);
                let Self { context, client, statements, .. } = self;
                let end = (EndedBy::PrimaryChanged, "57P01");
                client.transaction_lost(context, statements, lost, end, &why).map_or(Ok(None), Err)
            }
            (None, _) => {
                let cut = checkout.server.passing > 0;
                self.close_checkout(checkout);
                let ended = self.termination_for(end, LOOK);
                // No error can be sent in the middle of a message.
                Err(if cut { Termination::quietly(ended.by) } else { ended })
            }
        }
    }

    /// Keeps the connection to a former primary if a commit has been sent behind statements that have not responded.
    /// The cancel request can come too late, and a successful commit is useless to the client without their results.
    async fn await_late_results(&mut self, checkout: &mut Checkout) -> Option<StopReason> {
        let is_due = self.commit.wrapper.lacks_results() || self.commit.requests.lacks_results();
        let resolution =
            self.resolution(&checkout.server).ok().filter(|it| is_due && it.is_final())?;
        let Ok(CommitStatus::Committed(_)) = resolution.run(false).await else { return None };
        timeout(LATE_RESULTS_WAIT, std::future::poll_fn(|cx| self.poll_relay(cx, checkout)))
            .await
            .ok()
    }

    /// Closes the connection after its last transaction. The session ends if it has state that cannot follow it.
    async fn leave_node(&mut self, end: EndRequest, mut checkout: Checkout) -> Continuation {
        if self.settings.may_have_changed() {
            Box::pin(self.finish_own_requests(&mut checkout.server)).await;
            let Some(saved) = Box::pin(self.save_state(checkout)).await else { return Ok(None) };
            checkout = saved;
        }
        let listener = self.context.entry.subscriber.get().and_then(|it| it.listener());
        let has_state = self.context.is_pinned()
            || listener.is_some_and(|it| it.node() == checkout.server.node());
        self.close_checkout(checkout);
        if has_state { Err(self.termination_for(end, NO_EFFECT)) } else { Ok(None) }
    }

    /// Cancels the running statement. The client does not wait for a failed node, which also cannot tell whether a
    /// commit waits for its quorum.
    async fn cancel_at(&self, server: &Connection) {
        let worker = &self.context.worker;
        if !worker.routes.has_failed(server.node()) {
            self.cancel_if_busy(server).await;
        } else if server.expected.is_running() && !self.context.entry.may_commit.get() {
            let (cancel, servers) = (Rc::clone(&server.cancel), Rc::clone(&worker.servers));
            worker.servers.events.spawn(async move { _ = cancel.send(&servers).await });
        }
    }

    /// The end of the session. `advice` states what has become of its requests.
    pub(super) fn termination_for(&self, end: EndRequest, advice: &str) -> Termination {
        let advising = |failure: Failure| {
            let pin = self.context.entry.pin.get().filter(|_| self.context.has_own_backend());
            let state =
                pin.map(|pin| format!(", and its session state ({pin}) cannot be restored"));
            Failure::new(failure.sqlstate, failure.message + &state.unwrap_or_default(), advice)
        };
        match end {
            EndRequest::PrimaryChanged(primary) => {
                Termination::telling(EndedBy::PrimaryChanged, &advising(primary_changed(primary)))
            }
            EndRequest::Draining => Termination::telling(EndedBy::Draining, &advising(draining())),
            EndRequest::Unsound => Termination::telling(
                EndedBy::Killed,
                &Failure {
                    sqlstate: "57P01",
                    message:
                        "terminating connection because its node has become incomplete or suspect"
                            .to_owned(),
                    hint:
                        "Reconnect to read from another node. `synapsedb status` shows the cause."
                            .to_owned(),
                },
            ),
            EndRequest::Killed => Termination::telling(EndedBy::Killed, &killed()),
            EndRequest::UnconfirmedCommit => {
                Termination::telling(EndedBy::Client, &unconfirmed_commit())
            }
            EndRequest::Deaf | EndRequest::Missed => listen::termination(&self.context),
        }
    }

    /// Closes the connection.
    pub(super) fn close_checkout(&mut self, mut checkout: Checkout) {
        checkout.server.slot = None;
        self.routing.connection_closed(&self.context, checkout.server.node());
        self.checkout_closed(checkout.pool.as_ref(), &checkout.flow, checkout.since);
    }

    fn checkout_closed(&mut self, pool: Option<&Rc<Pool>>, flow: &Flow, since: Instant) {
        self.record_checkout(pool, flow, since);
        self.settings.clear_use();
        self.statements.named.clear_used();
        self.completion.connection_closed(&mut self.client.unsent);
        self.commit.connection_closed();
        self.context.entry.stalled.set(None);
        self.context.entry.may_commit.set(false);
        self.context.entry.note_response();
        self.statements.preamble = Default::default();
        self.moves.responded(true);
        self.reset_modules();
        self.context.entry.current.borrow_mut().take();
        if self.context.baseline.dedicated.is_none() {
            self.context.entry.pin.set(None);
        }
        if let Some(pool) = pool {
            pool.serve_waiting();
        }
    }

    /// Handles a client disconnect: cancels its running statement, and releases the connection if it is clean.
    async fn client_lost(&mut self, checkout: Checkout, by: EndedBy) {
        if by == EndedBy::Client && self.is_quiet(&checkout.server) && self.leaves_nothing() {
            self.release(checkout);
            return;
        }
        self.cancel_if_busy(&checkout.server).await;
        // The session's resources are released before the client sees it end, as on a direct connection.
        let Checkout { mut server, pool, flow, since, .. } = checkout;
        server.slot = None;
        server.io.part(&[b'X', 0, 0, 0, 4], self.context.worker.farewell()).await;
        self.checkout_closed(pool.as_ref(), &flow, since);
    }

    /// The query for the outcome of the commit in progress, if a marker can decide it.
    fn resolution(&self, server: &Connection) -> Result<Resolution, Doubt> {
        if self.commit.wrapper.withholds_commit() {
            Err(Doubt::NoMarker)
        } else if self.completion.publication.may_have_globals() {
            Err(Doubt::Globals)
        } else {
            self.commit.requests.resolution(&self.context, server)
        }
    }

    /// Closes a connection that was lost or `hangs`, and determines the outcome of its commit, if any.
    async fn resolve_loss(&mut self, checkout: Checkout, hangs: bool) -> LostConnection {
        let resolution = self.resolution(&checkout.server);
        let Self { context, commit, settings, completion, .. } = self;
        let server = &checkout.server;
        let has_sequences = completion.publication.may_have_sequences();
        let mut lost = LostConnection::new(context, commit, settings, server);
        self.close_checkout(checkout);
        let outcome = async {
            let resolution = resolution?;
            let is_all = resolution.is_all();
            match resolution.run(hangs).await? {
                CommitStatus::Committed(_) if has_sequences => Err(Doubt::Sequences),
                CommitStatus::Committed(_) if !is_all => Err(Doubt::SeveralCommits),
                status @ (CommitStatus::Committed(_)
                | CommitStatus::Aborted
                | CommitStatus::Unknown) => Ok(status),
            }
        };
        match outcome.await {
            Ok(status) => lost.marked = status,
            Err(doubt) => lost.doubt = doubt,
        }
        let reading = &mut self.routing.reading;
        if let (CommitStatus::Committed(lsn), Consistency::Session | Consistency::Fresh) =
            (lost.marked, reading.consistency)
        {
            // The session's next read must see this commit.
            reading.token.advance(lost.node, lsn);
        }
        lost
    }

    /// The end of the session with the server's error, if a user has caused the loss of this connection.
    pub(super) async fn deliberate_end(&self, server: &Connection) -> Option<Termination> {
        let (cluster, is_private) = (self.context.cluster(), self.context.keeps_server());
        let is_deliberate = terminations::is_deliberate(cluster, server, is_private).await;
        let last = server.fatal.clone().filter(|_| is_deliberate)?;
        Some(Termination { by: EndedBy::Killed, last, moves: false })
    }

    /// Handles a lost server connection: ends the session if a user has terminated it, retries a read, or reports the
    /// transaction's outcome.
    pub(super) async fn lose(&mut self, checkout: Checkout, why: &dyn Display) -> Continuation {
        self.note_loss_in_modules();
        if self.context.is_replication() {
            // The client has received the server's error, if there was one.
            self.close_checkout(checkout);
            return Err(Termination::quietly(EndedBy::ServerLost));
        }
        if let Some(ended) = Box::pin(self.deliberate_end(&checkout.server)).await {
            self.close_checkout(checkout);
            return Err(ended);
        }
        if !self.commit.marking.hides_write(&self.context)
            && self.client.requeue_read(&self.context, self.settings.traits())
        {
            self.statements.named.take_back();
            self.routing.reading.leaves = true;
            tracing::debug!(node = %checkout.server.node(), "retrying a read: {why}");
            self.context.worker.servers.metrics.repeated();
            self.close_checkout(checkout);
            return Ok(None);
        }
        let lost = Box::pin(self.resolve_loss(checkout, false)).await;
        let ended =
            self.client.server_lost(&self.context, &mut self.statements, lost, &why.to_string());
        ended.map_or(Ok(None), Err)
    }

    /// Cancels the running statement, if any. A commit keeps waiting for other members.
    pub(super) async fn cancel_if_busy(&self, server: &Connection) {
        if !server.expected.is_running() {
            return;
        }
        let is_waiting = self.context.entry.may_commit.get()
            && quorum_waits::waiting_commit(self.context.cluster(), &server.cancel).await
                != quorum_waits::QuorumWait::No;
        if !is_waiting {
            let _ = server.cancel.send(&self.context.worker.servers).await;
        }
    }
}

fn unconfirmed_commit() -> Failure {
    Failure::new(
        "08007",
        "terminating connection because its commit cannot be canceled while it waits for other members; it is unknown \
         whether the transaction will take effect",
        "Reconnect. Retry the transaction only with an idempotency key. `synapsedb status` shows the missing members.",
    )
}
