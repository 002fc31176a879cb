//! How a session, or its hold on a server connection, comes to an end that is not the plain end of a transaction.

use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use synapsedb_pg::sql::traits::Flags;
use tokio::time::sleep;

use super::exchange::Stop;
use super::lost::LostConnection;
use super::{Lent, Session};
use crate::metrics::EndedBy;
use crate::servers::Servers;
use crate::servers::connection::Connection;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{End, Ended, draining, killed, primary_changed};
use crate::servers::traffic::Flow;

impl Session {
    /// What follows from a turn that is no plain end of a transaction.
    pub(super) async fn stopped(
        &mut self,
        turn: Stop,
        mut lent: Lent,
    ) -> Result<Option<Lent>, Ended> {
        match turn {
            Stop::Quiet => {
                self.end_lent(lent);
                Ok(None)
            }
            Stop::LeftOpen => self.refuse_transaction(lent).await,
            Stop::ServerLost(why) if self.repeat() => {
                tracing::debug!(node = %lent.server.node(), "a read is repeated: {why}");
                self.worker.servers.metrics.repeated();
                self.end_lent(lent);
                Ok(None)
            }
            Stop::ServerLost(why) => {
                let lost = LostConnection::new(self, &lent.server);
                self.end_lent(lent);
                let known = Box::pin(self.resolve(&lost)).await;
                let ended = self.server_lost(&lost, &why, known);
                ended.map_or(Ok(None), Err)
            }
            Stop::ClientLost(by) => {
                self.client_lost(lent, by).await;
                Err(Ended::quietly(by))
            }
            Stop::Violation(failure) => {
                self.client_lost(lent, EndedBy::Client).await;
                Err(Ended::telling(EndedBy::Client, &failure))
            }
            Stop::Misjudged => {
                self.run_again(lent);
                Ok(None)
            }
            Stop::Told(end) => self.end_soon(end, lent).await,
            Stop::NeedsBracket => match self.open_bracket_for(&mut lent.server).await {
                Ok(()) => Ok(Some(lent)),
                Err(failure) => Box::pin(self.stopped(Stop::Violation(failure), lent)).await,
            },
            Stop::MustCatchUp => match self.catch_up(&lent).await {
                Ok(()) => Ok(Some(lent)),
                Err(ended) => {
                    self.client_lost(lent, ended.by).await;
                    Err(ended)
                }
            },
        }
    }

    /// Lets what is under way end within the time there is, if that is bounded, and cuts it then.
    pub(super) async fn end_soon(
        &mut self,
        end: End,
        mut lent: Lent,
    ) -> Result<Option<Lent>, Ended> {
        let config = &self.worker.config();
        let (routes, node) = (Rc::clone(&self.worker.routes), lent.server.node());
        let grace = match end {
            End::PrimaryChanged(_) | End::Deaf => Some(config.primary_change_grace_ms),
            End::Draining => Some(config.drain_ms),
            End::Killed => Some(0),
            End::Missed => None,
        };
        self.ending = true;
        let ends = std::future::poll_fn(|cx| match self.entry.told(cx) {
            Some(sooner) if end == End::Missed && sooner != end => Poll::Ready(Stop::Told(sooner)),
            _ => self.poll_exchange(cx, &mut lent),
        });
        let turn = tokio::select! {
            biased;
            stop = ends => Some(stop),
            () = sleep(Duration::from_millis(grace.unwrap_or(0))), if grace.is_some() => None,
            // Nothing more comes from a node that has failed. That may be heard later than of its successor.
            () = routes.failed(node), if matches!(end, End::PrimaryChanged(_)) => None,
        };
        self.ending = false;
        if turn.is_none() {
            lent.server.io.discard_unsent();
        }
        match (turn, end) {
            (Some(Stop::Quiet), End::PrimaryChanged(_)) if !self.keeps_server() => {
                self.entry.settled();
                self.end_lent(lent);
                Ok(None)
            }
            (Some(Stop::Quiet), _) => {
                self.end_lent(lent);
                Err(self.told(end))
            }
            (Some(other), _) => Box::pin(self.stopped(other, lent)).await,
            (None, End::PrimaryChanged(primary)) if !self.keeps_server() => {
                self.entry.settled();
                self.cancel_at(&lent.server).await;
                let mut lost = LostConnection::new(self, &lent.server);
                // A server that had ended would have closed the connection.
                lost.hangs = routes.cluster.server_has_failed(node);
                self.end_lent(lent);
                let known = Box::pin(self.resolve(&lost)).await;
                let why = super::lost::moved(node, primary);
                self.transaction_lost(&lost, &why, known).map_or(Ok(None), Err)
            }
            (None, _) => {
                self.cancel_at(&lent.server).await;
                let cut = lent.server.passing > 0;
                self.end_lent(lent);
                let ended = self.told(end);
                // In the middle of a message there is no way to say anything.
                Err(if cut { Ended::quietly(ended.by) } else { ended })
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

    pub(super) fn told(&self, end: End) -> Ended {
        match end {
            End::PrimaryChanged(primary) => {
                Ended::telling(EndedBy::PrimaryChanged, &primary_changed(primary))
            }
            End::Draining => Ended::telling(EndedBy::Draining, &draining()),
            End::Killed => Ended::telling(EndedBy::Killed, &killed()),
            End::Deaf | End::Missed => self.deafened(),
        }
    }

    /// Closes the connection.
    pub(super) fn end_lent(&mut self, lent: Lent) {
        self.lost_with(lent.server.node());
        self.lent_ended(lent.pool.as_ref(), &lent.flow, lent.since);
    }

    pub(super) fn lent_ended(&mut self, pool: Option<&Rc<Pool>>, flow: &Flow, since: Instant) {
        self.account_for(pool, flow, since);
        self.active = false;
        self.traits = Flags::default();
        self.used.clear();
        (self.marking, self.wrapper, self.warnings) = Default::default();
        self.entry.stalled.set(None);
        self.entry.current.borrow_mut().take();
        if self.baseline.dedicated.is_none() {
            self.entry.pin.set(None);
        }
        if let Some(pool) = pool {
            pool.end();
        }
    }

    /// The client has gone: what the server still does for it is ended, and a clean connection goes back.
    pub(super) async fn client_lost(&mut self, lent: Lent, by: EndedBy) {
        if by == EndedBy::Client && self.is_quiet(&lent.server) && self.leaves_nothing() {
            self.give_back(lent);
            return;
        }
        cancel_if_busy(&lent.server, &self.worker.servers).await;
        // What the session held is free when the client sees its end, as on a connection to the server itself.
        let Lent { server, pool, flow, since } = lent;
        server.io.part(&[b'X', 0, 0, 0, 4], self.worker.farewell()).await;
        self.lent_ended(pool.as_ref(), &flow, since);
    }
}

/// Whatever the server still works on, nobody waits for it any more.
pub(super) async fn cancel_if_busy(server: &Connection, servers: &Servers) {
    if server.expected.cycles() > 0 {
        let _ = server.cancel.send(servers).await;
    }
}
