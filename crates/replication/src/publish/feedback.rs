//! Sends standby status updates to the server, and detects a server that is trying to shut down.

use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::replication::Stream;
use tokio::time::Instant;

use crate::durability::gate::{Gate, Positions};

/// More reply requests than this within [`REQUEST_WINDOW`] mean that the server is shutting down.
const REQUESTS_MAX: u32 = 100;

/// See [`REQUESTS_MAX`].
const REQUEST_WINDOW: Duration = Duration::from_secs(1);

/// The positions that the publisher reports to its server.
pub(super) struct Feedback<'a> {
    /// The end of the WAL that is durable in the local spool.
    durable: Lsn,
    /// Decides how much of that WAL may be reported.
    gate: Gate<'a>,
    reported: Positions,
    /// Counts the reply requests that have arrived since `requests_since` with no data between them.
    requests: u32,
    requests_since: Instant,
}

impl<'a> Feedback<'a> {
    pub(super) fn new(gate: Gate<'a>, durable: Lsn) -> Self {
        let (reported, requests_since) = (Positions::default(), Instant::now());
        Self { durable, gate, reported, requests: 0, requests_since }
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

    /// Reports the safe positions to the server if they have changed or a reply `is_required`.
    pub(super) async fn send(&mut self, stream: &mut Stream, is_required: bool) -> Result<()> {
        let positions = self.gate.positions(self.durable);
        if is_required || positions != self.reported {
            self.reported = positions;
            let Positions { flush, apply } = positions;
            stream.confirm(flush, flush, apply).await?;
        }
        Ok(())
    }
}
