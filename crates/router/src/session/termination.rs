//! Handles every end of a session or of a checkout other than the normal end of a transaction.

use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use synapsedb_core::gap::READER_GRACE_MS;
use synapsedb_pg::sql::traits::Flags;
use tokio::time::sleep;

use super::connection_loss::LostConnection;
use super::relay::StopReason;
use super::{Checkout, Session};
use crate::metrics::EndedBy;
use crate::servers::Servers;
use crate::servers::connection::Connection;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{EndRequest, Termination, draining, killed, primary_changed};
use crate::servers::traffic::Flow;
use crate::wire::messages::Failure;

impl Session {
    /// What follows from a turn that is no plain end of a transaction.
    pub(super) async fn stopped(
        &mut self,
        turn: StopReason,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        match turn {
            StopReason::Quiet => {
                self.close_checkout(checkout);
                Ok(None)
            }
            StopReason::LeftOpen => self.refuse_transaction(checkout).await,
            StopReason::ServerLost(why) if self.retry() => {
                tracing::debug!(node = %checkout.server.node(), "retrying a read: {why}");
                self.worker.servers.metrics.repeated();
                self.close_checkout(checkout);
                Ok(None)
            }
            StopReason::ServerLost(why) => {
                let lost = LostConnection::new(self, &checkout.server);
                self.close_checkout(checkout);
                let known =
                    Box::pin(self.requests.resolve(&self.worker, &lost, &mut self.reading)).await;
                let ended = self.server_lost(&lost, &why, known);
                ended.map_or(Ok(None), Err)
            }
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
            StopReason::Interrupted(end) => self.end_soon(end, checkout).await,
            StopReason::AdvisoryLock(action) => {
                Box::pin(self.prepare_for_lock(action, checkout)).await
            }
            StopReason::Database(wait) => {
                Box::pin(self.await_database(wait, checkout.server.node())).await;
                Ok(Some(checkout))
            }
            StopReason::Placement(shard) => Box::pin(self.place(shard, checkout)).await,
            StopReason::NeedsBracket => match self.open_bracket_for(&mut checkout.server).await {
                Ok(()) => Ok(Some(checkout)),
                Err(failure) => {
                    Box::pin(self.stopped(StopReason::Violation(failure), checkout)).await
                }
            },
            StopReason::GlobalCommit(commit) => {
                Box::pin(self.commit_globally(commit, checkout)).await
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

    /// Lets what is under way end within the time there is, if that is bounded, and cuts it then.
    pub(super) async fn end_soon(
        &mut self,
        end: EndRequest,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let config = &self.worker.config();
        let (routes, node) = (Rc::clone(&self.worker.routes), checkout.server.node());
        let grace = match end {
            EndRequest::PrimaryChanged(_) | EndRequest::Deaf => {
                Some(config.primary_change_grace_ms)
            }
            EndRequest::Draining => Some(config.drain_ms),
            EndRequest::Incomplete => Some(READER_GRACE_MS),
            EndRequest::Killed => Some(0),
            EndRequest::Missed => None,
        };
        self.ending = true;
        let ends = std::future::poll_fn(|cx| match self.entry.told(cx) {
            Some(sooner) if end == EndRequest::Missed && sooner != end => {
                Poll::Ready(StopReason::Interrupted(sooner))
            }
            _ => self.poll_relay(cx, &mut checkout),
        });
        let turn = tokio::select! {
            biased;
            stop = ends => Some(stop),
            () = sleep(Duration::from_millis(grace.unwrap_or(0))), if grace.is_some() => None,
            // Nothing more comes from a node that has failed. That may be heard later than of its successor.
            () = routes.failed(node), if matches!(end, EndRequest::PrimaryChanged(_)) => None,
        };
        self.ending = false;
        if turn.is_none() {
            checkout.server.io.discard_unsent();
        }
        match (turn, end) {
            (Some(StopReason::Quiet), EndRequest::PrimaryChanged(_) | EndRequest::Incomplete)
                if !self.keeps_server() =>
            {
                self.entry.settled();
                self.close_checkout(checkout);
                Ok(None)
            }
            (Some(StopReason::Quiet), _) => {
                self.close_checkout(checkout);
                Err(self.told(end))
            }
            (Some(other), _) => Box::pin(self.stopped(other, checkout)).await,
            (None, EndRequest::PrimaryChanged(primary)) if !self.keeps_server() => {
                self.entry.settled();
                self.cancel_at(&checkout.server).await;
                let mut lost = LostConnection::new(self, &checkout.server);
                // A server that had ended would have closed the connection.
                lost.hangs = routes.cluster.server_has_failed(node);
                self.close_checkout(checkout);
                let known =
                    Box::pin(self.requests.resolve(&self.worker, &lost, &mut self.reading)).await;
                let why = super::connection_loss::moved(node, primary);
                self.transaction_lost(&lost, &why, known).map_or(Ok(None), Err)
            }
            (None, _) => {
                self.cancel_at(&checkout.server).await;
                let cut = checkout.server.passing > 0;
                self.close_checkout(checkout);
                let ended = self.told(end);
                // In the middle of a message there is no way to say anything.
                Err(if cut { Termination::quietly(ended.by) } else { ended })
            }
        }
    }

    /// Cancels what a server still works on. The client does not wait for one that has failed.
    async fn cancel_at(&self, server: &Connection) {
        if !self.worker.routes.has_failed(server.node()) {
            cancel_if_busy(server, &self.worker.servers).await;
        } else if server.expected.cycles() > 0 {
            let (cancel, servers) = (Rc::clone(&server.cancel), Rc::clone(&self.worker.servers));
            self.worker.servers.events.spawn(async move { _ = cancel.send(&servers).await });
        }
    }

    pub(super) fn told(&self, end: EndRequest) -> Termination {
        match end {
            EndRequest::PrimaryChanged(primary) => {
                Termination::telling(EndedBy::PrimaryChanged, &primary_changed(primary))
            }
            EndRequest::Draining => Termination::telling(EndedBy::Draining, &draining()),
            EndRequest::Incomplete => Termination::telling(
                EndedBy::Killed,
                &Failure {
                    sqlstate: "57P01",
                    message: "terminating connection because its node has become incomplete"
                        .to_owned(),
                    hint:
                        "Reconnect to read from another node. `synapsedb status` shows the cause."
                            .to_owned(),
                },
            ),
            EndRequest::Killed => Termination::telling(EndedBy::Killed, &killed()),
            EndRequest::Deaf | EndRequest::Missed => self.deafened(),
        }
    }

    /// Closes the connection.
    pub(super) fn close_checkout(&mut self, mut checkout: Checkout) {
        checkout.server.exemption = None;
        self.lost_with(checkout.server.node());
        self.checkout_closed(checkout.pool.as_ref(), &checkout.flow, checkout.since);
    }

    pub(super) fn checkout_closed(&mut self, pool: Option<&Rc<Pool>>, flow: &Flow, since: Instant) {
        self.account_for(pool, flow, since);
        self.active = false;
        self.traits = Flags::default();
        self.prepared.clear_used();
        self.sequences.lose();
        self.release_ddl_response();
        (self.marking, self.wrapper, self.warnings, self.scope) = Default::default();
        self.entry.stalled.set(None);
        (self.preamble, self.maintenance, self.databases) = Default::default();
        self.locks.responded(true);
        self.reset_shard_state();
        self.entry.current.borrow_mut().take();
        if self.baseline.dedicated.is_none() {
            self.entry.pin.set(None);
        }
        if let Some(pool) = pool {
            pool.end();
        }
    }

    /// The client has gone: what the server still does for it is ended, and a clean connection goes back.
    pub(super) async fn client_lost(&mut self, checkout: Checkout, by: EndedBy) {
        if by == EndedBy::Client && self.is_quiet(&checkout.server) && self.leaves_nothing() {
            self.give_back(checkout);
            return;
        }
        cancel_if_busy(&checkout.server, &self.worker.servers).await;
        // What the session held is free when the client sees its end, as on a connection to the server itself.
        let Checkout { mut server, pool, flow, since, .. } = checkout;
        server.exemption = None;
        server.io.part(&[b'X', 0, 0, 0, 4], self.worker.farewell()).await;
        self.checkout_closed(pool.as_ref(), &flow, since);
    }
}

/// Whatever the server still works on, nobody waits for it any more.
pub(super) async fn cancel_if_busy(server: &Connection, servers: &Servers) {
    if server.expected.cycles() > 0 {
        let _ = server.cancel.send(servers).await;
    }
}
