//! Delays the ReadyForQuery that follows a committed write while replication's flow control is active.

use std::time::Duration;

use synapsedb_pg::sql::traits::Flags;

use crate::config::Endpoint;
use crate::session::context::SessionContext;

/// Whether the current transaction has written, and the delay that follows its commit.
#[derive(Default)]
pub(crate) struct FlowState {
    may_write: bool,
    has_written: bool,
    delay: Option<Duration>,
}

impl FlowState {
    pub(crate) fn note_statement(&mut self, traits: Flags) {
        self.may_write |= traits.has(Flags::WRITES.with(Flags::CALLS));
    }

    /// Takes the body of a CommandComplete.
    pub(super) fn note_completion(&mut self, body: &[u8]) {
        self.has_written = self.may_write && body != b"ROLLBACK\0";
    }

    /// Returns whether a delay follows the transaction.
    pub(crate) fn transaction_ended(&mut self, context: &SessionContext, may_delay: bool) -> bool {
        self.may_write = false;
        let has_written = std::mem::take(&mut self.has_written);
        if !has_written || !may_delay || context.route().to != Endpoint::Write {
            return false;
        }
        let delay = context.worker.markers.commit_delay(&context.account.database);
        if !delay.is_zero() {
            self.delay = Some(delay);
        }
        !delay.is_zero()
    }

    /// The delay, which begins when the server connection has been released.
    pub(crate) fn take_delay(&mut self) -> Option<Duration> {
        self.delay.take()
    }
}
