//! Statement pooling: a server connection is checked out for one request, which must not leave a transaction open.

use super::termination::cancel_if_busy;
use super::{Checkout, Session};
use crate::config::PoolMode;
use crate::metrics::EndedBy;
use crate::servers::connection::Connection;
use crate::servers::session_entry::Termination;
use crate::wire::messages::Failure;

fn not_allowed() -> Failure {
    Failure {
        sqlstate: "0A000",
        message: "transaction blocks are not allowed in statement pooling mode".to_owned(),
        hint: "The transaction was rolled back. Send the whole transaction in one request, from BEGIN to COMMIT, or \
               set router.pool_mode, or the mode of this client's [[router.pools]] entry, to \"transaction\"."
            .to_owned(),
    }
}

impl Session {
    /// Whether a request has left a transaction open that this session may not have. What the client has sent meanwhile
    /// waits for the answer, so that nothing of it runs in that transaction.
    pub(super) fn leaves_open(&self, server: &Connection) -> bool {
        server.status != b'I'
            && !self.wrapper.is_active()
            && self.account.pooling.get().mode == PoolMode::Statement
    }

    /// Rolls back what a request has left open. Its client is told in place of ReadyForQuery, which it has not got.
    ///
    /// # Errors
    /// The server does not answer: the session has ended.
    pub(super) async fn refuse_transaction(
        &mut self,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        let failure = not_allowed();
        if checkout.server.ask("rollback").await.is_err() {
            cancel_if_busy(&checkout.server, &self.worker.servers).await;
            let cut = checkout.server.passing > 0;
            self.close_checkout(checkout);
            let by = EndedBy::Client;
            return Err(if cut {
                Termination::quietly(by)
            } else {
                Termination::telling(by, &failure)
            });
        }
        self.unsent.extend_from_slice(&failure.error());
        self.unsent.extend_from_slice(b"Z\0\0\0\x05I");
        Ok(Some(checkout))
    }
}
