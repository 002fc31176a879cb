//! Relays bytes between a client and its server connection until no request is in progress or an error occurs.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use synapsedb_pg::sql::traits::Flags;

use super::advisory_locks::LockAction;
use super::commit_scope::Commit;
use super::{Checkout, Session, downstream, upstream};
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::servers::account::add;
use crate::servers::connection::Connection;
use crate::servers::session_entry::EndRequest;
use crate::wire::messages::Failure;

/// Why relaying between client and server stops.
pub(super) enum StopReason {
    /// Nothing is under way and no transaction is open.
    Quiet,
    /// A transaction is open that there must not be.
    LeftOpen,
    ServerLost(String),
    ClientLost(EndedBy),
    /// The session is told to end, or to let go of its server, and something is under way.
    Interrupted(EndRequest),
    /// What was taken for a read wanted to write, and its client has seen nothing of that.
    Rerun,
    /// A transaction begins that must wait until the node shows what it must see.
    MustCatchUp,
    /// The next request may take an advisory lock, and is not routed to the primary.
    AdvisoryLock(LockAction),
    /// The next request waits for a move to the owner of this shard, and for its node to catch up with all owners.
    Placement(Option<synapsedb_core::shard::Shard>),
    /// The next request needs an endpoint bracket that its own connection cannot open.
    NeedsBracket,
    /// The next request waits for the replication of a database to start or to stop.
    Database(super::databases::DatabaseWait),
    /// The next message ends a write transaction whose commit scope is not `local`.
    GlobalCommit(Commit),
    Violation(Failure),
}

fn lost(error: io::Error) -> StopReason {
    StopReason::ServerLost(error.to_string())
}

impl Session {
    /// Passes both sides' bytes on until something ends that.
    pub(super) fn poll_relay(
        &mut self,
        cx: &mut Context<'_>,
        checkout: &mut Checkout,
    ) -> Poll<StopReason> {
        let server = &mut *checkout.server;
        loop {
            if let Some(end) = self.entry.told(cx).filter(|_| !self.ending) {
                return Poll::Ready(StopReason::Interrupted(end));
            }
            // Neither a COMMIT nor its answer passes while another node may be taking the writes.
            if self.entry.route.get().to == Endpoint::Write
                && !self.may_write_on(server, &mut checkout.generation)
            {
                self.entry.stalled.update(|since| since.or_else(|| Some(Instant::now())));
                return Poll::Pending;
            }
            self.entry.stalled.set(None);
            // After a global commit, the connection is released before the next request is read.
            let has_responded = std::mem::take(&mut self.scope.has_responded);
            let up = match if has_responded { Ok(true) } else { self.poll_up(cx, server) } {
                Ok(progress) => progress,
                Err(turn) => return Poll::Ready(turn),
            };
            let down = match self.poll_down(cx, server) {
                Ok(progress) => progress,
                Err(turn) => return Poll::Ready(turn),
            };
            self.wrapper.send_end(&mut self.inbox, server);
            if self.scope.finishes_probe(server) {
                self.inbox.set_fresh(true);
            }
            if self.leaves_open(server) {
                return Poll::Ready(StopReason::LeftOpen);
            }
            if self.pacing.must_rerun() && self.is_quiet(server) {
                return Poll::Ready(StopReason::Rerun);
            }
            if self.is_quiet(server)
                && (self.ending || server.is_bracketed || (self.active && self.lets_go()))
            {
                return Poll::Ready(StopReason::Quiet);
            }
            if !up && !down {
                return Poll::Pending;
            }
        }
    }

    /// Whether the permit covers the connection's transaction, which began in `generation`.
    fn may_write_on(&self, server: &Connection, generation: &mut Option<u64>) -> bool {
        let (cluster, database, node) =
            (&self.worker.routes.cluster, &self.account.database, server.node());
        if !cluster.may_write_at(database, node) {
            return false;
        }
        let current = cluster.permit.generation();
        let is_covered = generation.is_none_or(|began| began == current)
            || server.status == b'I' && server.is_quiet()
            || cluster.is_owner(&cluster.state.borrow(), database, node);
        if is_covered {
            *generation = Some(current);
        } else if !self.ending {
            self.entry.tell(EndRequest::PrimaryChanged(Some(node)));
        }
        is_covered
    }

    /// Whether nothing is under way, and no transaction is open.
    pub(super) fn is_quiet(&self, server: &Connection) -> bool {
        server.status == b'I'
            && self.inbox.is_between_requests()
            && !self.inbox.is_fresh()
            && !self.scope.is_probing()
            && server.is_quiet()
    }

    /// Whether the connection need not, or may not be needed to, stay with the client.
    pub(super) fn lets_go(&self) -> bool {
        !self.keeps_server()
            || self.token_report.keeps_ready()
            || self.ddl.due.is_some()
            || self.flow.due.is_some()
            || self.entry.pin.get() == Some(super::listen::BORROWED)
            || (self.baseline.dedicated.is_none() && self.may_have_changed())
    }

    pub(super) fn may_have_changed(&self) -> bool {
        self.traits.has(Flags::MAY_SET.with(Flags::MAY_HOLD).with(Flags::MAY_RELEASE))
    }

    /// Whether the session keeps its server connection between transactions.
    pub(super) fn keeps_server(&self) -> bool {
        self.entry.pin.get().is_some()
    }

    /// Whether the transaction that ended can have left nothing on the connection.
    pub(super) fn leaves_nothing(&self) -> bool {
        !self.keeps_server()
            && !self.traits.has(Flags::MAY_SET.with(Flags::MAY_HOLD))
            && !self.sequences.is_pending()
            && !self.ending
    }

    /// The end of a request has been sent.
    pub(super) fn sent_one(&mut self) {
        self.pacing.request_sent(self.account.pooling.get().mode);
    }

    /// The server has begun or given up a COPY of the client's data: what waits may not need to any more.
    pub(super) fn may_go_on(&mut self, server: &Connection) {
        if self.pacing.is_paused() && !self.inbox.is_empty() && !self.pacing.holds_back(server) {
            self.inbox.set_fresh(true);
        }
    }

    /// From the client to the server. Whether anything was done. Behind what a lost server does not get, the client's
    /// next request is kept.
    pub(super) fn poll_up(
        &mut self,
        cx: &mut Context<'_>,
        server: &mut Connection,
    ) -> Result<bool, StopReason> {
        if !self.may_go_up(cx, server)? {
            return Ok(false);
        }
        let worker = Rc::clone(&self.worker);
        let mut spliced = worker.spliced.borrow_mut();
        spliced.clear();
        if !self.inbox.is_passing() && self.holds_back(server) {
            return self.collect(cx);
        }
        let must_catch_up = self.must_catch_up(server);
        if must_catch_up && !self.is_quiet(server) {
            return Ok(false);
        }
        let left = self.pacing.take_backlog();
        let fresh = self.inbox.take_fresh() || left;
        if !fresh && (self.ending && self.is_between_requests(server)) {
            return Ok(false);
        }
        let mut scratch = worker.scratch.borrow_mut();
        let mut inbox = self.inbox.take();
        let mut read = 0;
        if !fresh {
            match self.poll_client(cx, &mut scratch)? {
                Some(more) => read = more,
                None => {
                    self.inbox.put_back(inbox);
                    return Ok(false);
                }
            }
            if !inbox.is_empty() {
                inbox.extend_from_slice(&scratch[..read]);
            }
        }
        if must_catch_up {
            if inbox.is_empty() {
                inbox.extend_from_slice(&scratch[..read]);
            }
            self.inbox.put_back(inbox);
            return Err(StopReason::MustCatchUp);
        }
        let data = if inbox.is_empty() { &scratch[..read] } else { &inbox[..] };
        self.active = true;
        self.keep_for_retry(server, fresh, data, &scratch[..read]);
        let taken =
            upstream::take(self, server, data, &mut spliced).map_err(StopReason::Violation)?;
        let (used, terminated) = (taken.used, taken.terminated);
        let sent = server.io.send(cx, taken.onward, &mut server.unsent);
        if inbox.is_empty() {
            self.inbox.push(&data[used..]);
        } else {
            self.inbox.put_back_rest(inbox, used);
        }
        sent.map_err(lost)?;
        if terminated {
            return Err(StopReason::ClientLost(EndedBy::Client));
        }
        self.take_due().map_or(Ok(true), Err)
    }

    /// What the client's next message waits for.
    fn take_due(&mut self) -> Option<StopReason> {
        if let Some(wait) = self.databases.due.take() {
            return Some(StopReason::Database(wait));
        }
        if let Some(shard) = self.shards.message.due.take() {
            return Some(StopReason::Placement(shard));
        }
        if let Some(action) = self.locks.due.take() {
            return Some(StopReason::AdvisoryLock(action));
        }
        if std::mem::take(&mut self.marking.awaits_bracket) {
            return Some(StopReason::NeedsBracket);
        }
        self.scope.commit.take().map(StopReason::GlobalCommit)
    }

    /// Whether the client's next message must wait.
    pub(super) fn holds_back(&self, server: &Connection) -> bool {
        self.pacing.holds_back(server)
            || self.scope.is_probing()
            || self.wrapper.must_resubmit()
            || server.trailing_call.is_some()
    }

    /// Whether there may be something to pass on to the server, and room for it there.
    fn may_go_up(&self, cx: &mut Context<'_>, server: &mut Connection) -> Result<bool, StopReason> {
        if !server.unsent.is_empty() || server.io.holds_back() {
            match server.io.poll_unsent(cx, &mut server.unsent) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Err(lost(error)),
                Poll::Pending => return Ok(false),
            }
        }
        Ok(self.inbox.is_fresh()
            || self.pacing.has_backlog()
            || self.io.poll_readable(cx).is_ready())
    }

    /// Keeps what the client sends while its request is under way alone. Whether anything came.
    fn collect(&mut self, cx: &mut Context<'_>) -> Result<bool, StopReason> {
        if self.inbox.len() >= self.worker.query_bytes_max() {
            return Ok(false);
        }
        let worker = Rc::clone(&self.worker);
        let mut scratch = worker.scratch.borrow_mut();
        let Some(read) = self.poll_client(cx, &mut scratch)? else { return Ok(false) };
        self.inbox.push(&scratch[..read]);
        Ok(true)
    }

    /// Reads what the client has sent, and answers how much; `None` while there is nothing.
    fn poll_client(
        &mut self,
        cx: &mut Context<'_>,
        scratch: &mut [u8],
    ) -> Result<Option<usize>, StopReason> {
        match self.io.poll_take(cx, scratch) {
            Poll::Ready(Ok(0)) => Err(StopReason::ClientLost(EndedBy::Client)),
            Poll::Ready(Ok(read)) => {
                add(&self.account.counters.received, read as u64);
                self.transferred.received += read as u64;
                Ok(Some(read))
            }
            Poll::Ready(Err(error)) => {
                tracing::debug!("lost the client connection: {error}");
                Err(StopReason::ClientLost(EndedBy::ClientLost))
            }
            Poll::Pending => Ok(None),
        }
    }

    /// Whether the client is not in the middle of anything that a Sync must end.
    pub(super) fn is_between_requests(&self, server: &Connection) -> bool {
        server.status == b'I' && self.inbox.is_between_requests()
    }

    /// From the server to the client. Whether anything was done.
    pub(super) fn poll_down(
        &mut self,
        cx: &mut Context<'_>,
        server: &mut Connection,
    ) -> Result<bool, StopReason> {
        let client_lost = |error: io::Error| {
            tracing::debug!("lost the client connection: {error}");
            StopReason::ClientLost(EndedBy::ClientLost)
        };
        if !self.unsent.is_empty() || self.io.holds_back() {
            match self.io.poll_unsent(cx, &mut self.unsent) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Err(client_lost(error)),
                Poll::Pending => return Ok(false),
            }
        }
        let Poll::Ready(resumes) = self.warnings.poll_confirmation(cx) else { return Ok(false) };
        if !resumes && server.io.poll_readable(cx).is_pending() {
            return Ok(false);
        }
        let worker = Rc::clone(&self.worker);
        let mut spliced = worker.spliced.borrow_mut();
        spliced.clear();
        let mut scratch = worker.scratch.borrow_mut();
        let read = match server.io.poll_take(cx, &mut scratch) {
            Poll::Ready(Ok(0)) => {
                return Err(StopReason::ServerLost("the server closed the connection".to_owned()));
            }
            Poll::Ready(Ok(read)) => read,
            Poll::Ready(Err(error)) => return Err(lost(error)),
            Poll::Pending if resumes => 0,
            Poll::Pending => return Ok(false),
        };
        let mut inbox = std::mem::take(&mut server.inbox);
        if !inbox.is_empty() {
            inbox.extend_from_slice(&scratch[..read]);
        }
        let data = if inbox.is_empty() { &scratch[..read] } else { &inbox[..] };
        let whole = server.passing == 0;
        let taken = downstream::take(self, server, data, &mut spliced)
            .map_err(|error| StopReason::ServerLost(error.to_string()))?;
        let used = taken.used;
        // Of one that is run again nothing was passed on before, and nothing is now.
        let onward = if self.pacing.must_rerun() { &[] } else { taken.onward };
        if !onward.is_empty() {
            self.retry.forbid();
        }
        add(&self.account.counters.sent, onward.len() as u64);
        self.transferred.sent += onward.len() as u64;
        if self.requests.keeps_back(onward, whole, &mut self.unsent) {
            // It goes on with what ends it.
        } else if self.unsent.is_empty() {
            self.io.send(cx, onward, &mut self.unsent).map_err(client_lost)?;
        } else {
            self.unsent.extend_from_slice(onward);
            if let Poll::Ready(Err(error)) = self.io.poll_unsent(cx, &mut self.unsent) {
                return Err(client_lost(error));
            }
        }
        server.inbox.extend_from_slice(&data[used..]);
        Ok(true)
    }
}
