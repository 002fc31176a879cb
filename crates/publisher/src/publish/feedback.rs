//! Sends standby status updates to the server, and detects a server that is trying to shut down.

use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_core::database::commits::Positions;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::replication::Stream;
use synapsedb_replica::this_node::scope::Scope;
use tokio::time::Instant;

use super::new_databases::DatabaseDetector;
use crate::durability::gate::Gate;

/// More reply requests than this within [`REQUEST_WINDOW`] mean that the server is shutting down.
const REQUESTS_MAX: u32 = 100;

/// See [`REQUESTS_MAX`].
const REQUEST_WINDOW: Duration = Duration::from_secs(1);

/// The positions that the publisher reports to its server.
pub(super) struct Feedback<'a> {
    /// The end of the WAL that is durable in the local spool.
    durable: Lsn,
    /// Decides how much of that WAL may be reported.
    pub(super) gate: Gate<'a>,
    pub(super) detector: Option<DatabaseDetector<'a>>,
    reported: Positions,
    /// Where the stream began. The slot must not move back from there.
    from: Lsn,
    /// The end of the last transaction that was spooled.
    spooled: Lsn,
    /// Whether all earlier commits had been released when that transaction was spooled.
    is_only_waiter: bool,
    /// Counts the reply requests that have arrived since `requests_since` with no data between them.
    requests: u32,
    requests_since: Instant,
}

impl<'a> Feedback<'a> {
    pub(super) fn new(gate: Gate<'a>, durable: Lsn) -> Self {
        let (reported, requests_since) = (Positions::default(), Instant::now());
        Self {
            durable,
            gate,
            detector: None,
            from: durable,
            spooled: Lsn::ZERO,
            is_only_waiter: false,
            reported,
            requests: 0,
            requests_since,
        }
    }

    /// The end of the WAL that is durable in the local spool.
    pub(super) fn durable(&self) -> Lsn {
        self.durable
    }

    /// Records that the spool is durable up to `end_lsn`.
    pub(super) fn synced(&mut self, end_lsn: Lsn) {
        self.durable = self.durable.max(end_lsn);
    }

    /// Records that a local transaction was spooled.
    pub(super) fn committed(&mut self, commit_lsn: Lsn, end_lsn: Lsn) {
        self.gate.committed(commit_lsn, end_lsn);
        self.is_only_waiter = self.reported.flush >= self.spooled;
        self.spooled = end_lsn;
    }

    /// Whether the last commit is the only one waiting. Background syncs are better for concurrent commits.
    pub(super) fn is_only_waiter(&self) -> bool {
        self.is_only_waiter
    }

    /// Records that the server sent data.
    pub(super) fn data_received(&mut self) {
        self.requests = 0;
    }

    /// Counts a keepalive message that requests a reply.
    ///
    /// # Errors
    /// The server is shutting down. It then repeats the request until all WAL is confirmed, which could wait for lost
    /// members indefinitely.
    pub(super) fn reply_requested(&mut self) -> Result<()> {
        if self.requests == 0 || self.requests_since.elapsed() > REQUEST_WINDOW {
            (self.requests, self.requests_since) = (0, Instant::now());
        }
        self.requests += 1;
        if self.requests > REQUESTS_MAX {
            bail!("the server is shutting down; closing the replication connection");
        }
        Ok(())
    }

    /// The positions for the server, once the stream has been read up to `read`. Only the main database's stream
    /// is a synchronous standby, so an additional database releases its commits through the ledger.
    fn positions(&mut self, scope: &Scope, read: Lsn) -> Positions {
        let (safe, limit) = if scope.database.is_main() {
            (self.gate.positions(self.durable), scope.server.ledger.lock().limit())
        } else {
            let safe =
                self.gate.positions(if self.spooled <= self.durable { read } else { self.durable });
            scope.release(safe);
            // After a restart, the ledger is rebuilt from the position of the slot.
            let slot = safe.apply.min(self.durable);
            (safe, Positions { flush: slot, apply: slot })
        };
        match safe.flush.min(limit.flush) {
            flush if flush < self.from => self.reported,
            flush => Positions {
                flush: flush.max(self.reported.flush),
                apply: safe.apply.min(limit.apply).max(self.reported.apply),
            },
        }
    }

    /// Reports the safe positions to the server if they have changed or a reply `is_required`.
    pub(super) async fn send(
        &mut self,
        stream: &mut Stream,
        scope: &Scope,
        read: Lsn,
        is_required: bool,
    ) -> Result<()> {
        if let Some(detector) = &mut self.detector {
            detector.check(self.durable, read).await;
        }
        let positions = self.positions(scope, read);
        if is_required || positions != self.reported {
            self.reported = positions;
            let Positions { flush, apply } = positions;
            stream.confirm(flush, flush, apply).await?;
            if scope.database.is_main() {
                let mut ledger = scope.server.ledger.lock();
                ledger.acknowledged = ledger.acknowledged.max(flush);
            }
        }
        Ok(())
    }
}
