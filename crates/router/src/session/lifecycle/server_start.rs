//! Keeps the write endpoint from using a server that has restarted with commits that a majority still lacks.

use std::time::{Duration, Instant};

use super::{Checkout, Continuation, Session};
use crate::servers::session_entry::canceled;
use crate::wire::messages::Failure;

/// The pause after a call that has failed.
const PAUSE: Duration = Duration::from_millis(20);

impl Session {
    /// Waits until the start of the connection's server is confirmed, or the server may no longer be written.
    ///
    /// # Errors
    /// The wait has failed, and the session cannot continue without the connection.
    pub(super) async fn confirm_server_start(&mut self, mut checkout: Checkout) -> Continuation {
        let (cluster, database) = (self.context.cluster(), &self.context.account.database);
        let (node, start) = (checkout.server.node(), checkout.server.start.clone());
        let replication = cluster.replication_of(database).filter(|replication| {
            cluster.database_id(database).is_some()
                && replication.promises_quorum()
                && replication.majority_epoch().is_some()
        });
        let Some(replication) = replication else {
            checkout.server.is_start_confirmed = true;
            return Ok(Some(checkout));
        };
        let limit = Duration::from_millis(self.context.worker.config().write_wait_ms);
        let deadline = Instant::now() + limit;
        let confirmed = async {
            while !replication.confirm_start(node, start.clone()).await {
                if !cluster.may_write_at(database, node) {
                    return Ok(false);
                } else if Instant::now() >= deadline {
                    return Err(unconfirmed(&checkout));
                }
                tokio::time::sleep(PAUSE).await;
            }
            Ok(true)
        };
        let confirmed = tokio::select! {
            confirmed = confirmed => confirmed,
            () = self.context.entry.canceled() => Err(canceled()),
        };
        match confirmed {
            Ok(is_confirmed) => {
                checkout.server.is_start_confirmed = is_confirmed;
                Ok(Some(checkout))
            }
            Err(failure) => {
                let kept = self.lose(checkout, &failure.message).await?;
                self.client.refuse(failure);
                Ok(kept)
            }
        }
    }
}

fn unconfirmed(checkout: &Checkout) -> Failure {
    let message = format!(
        "the server of node {} has restarted, and a majority has not confirmed its last commits yet",
        checkout.server.node()
    );
    Failure::new(
        "57P03",
        message,
        "The request was not executed. Retry it, and check `synapsedb status`.",
    )
}
