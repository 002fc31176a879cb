//! Delays the ReadyForQuery that follows a committed write while replication's flow control is active.

use std::time::Duration;

use synapsedb_pg::sql::traits::Flags;

use super::Session;
use super::token_report::READY;
use crate::config::Endpoint;
use crate::servers::connection::Connection;

/// Whether the current transaction has written, and the delay that follows its commit.
#[derive(Default)]
pub(super) struct FlowState {
    may_write: bool,
    has_written: bool,
    pub(super) due: Option<CommitDelay>,
}

/// A delay that begins when the server connection has been released.
pub(super) struct CommitDelay {
    duration: Duration,
    /// Whether the ReadyForQuery is withheld for this delay alone.
    holds_ready: bool,
}

impl FlowState {
    pub(super) fn note_statement(&mut self, traits: Flags) {
        self.may_write |= traits.has(Flags::WRITES.with(Flags::CALLS));
    }

    /// Takes the body of a CommandComplete.
    pub(super) fn note_completion(&mut self, body: &[u8]) {
        self.has_written = self.may_write && body != b"ROLLBACK\0";
    }
}

impl Session {
    /// Takes a ReadyForQuery, which may be withheld already. Returns whether it is withheld now.
    pub(super) fn withholds_for_flow(&mut self, server: &Connection, is_withheld: bool) -> bool {
        if server.status != b'I' || !server.expected.is_settled() {
            return is_withheld;
        }
        let is_last = self.inbox.is_between_requests()
            && self.inbox.is_empty()
            && !self.inbox.is_fresh()
            && !self.ending;
        // A global commit has already waited until its voters caught up.
        let applies = std::mem::take(&mut self.flow).has_written
            && is_last
            && !self.scope.has_responded
            && self.entry.route.get().to == Endpoint::Write;
        if applies {
            let duration = self.worker.markers.commit_delay(&self.account.database);
            self.flow.due = (!duration.is_zero())
                .then_some(CommitDelay { duration, holds_ready: !is_withheld });
        }
        is_withheld || self.flow.due.is_some()
    }

    pub(super) async fn delay_response(&mut self, delay: CommitDelay) {
        tokio::time::sleep(delay.duration).await;
        if delay.holds_ready {
            self.unsent.extend_from_slice(&READY);
        }
    }
}
