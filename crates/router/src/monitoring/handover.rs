//! The router operations with which an agent hands its clients over to its replacement.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use uuid::Uuid;

use super::Handle;
use crate::servers::workers::AdminCommand;
use crate::wire::handover::{self, Clients};

/// A transaction or login that takes longer than this counts as long-running.
const SHORT: Duration = Duration::from_millis(100);
/// How long to wait for a time without long-running transactions.
const CALM_WITHIN: Duration = Duration::from_secs(10);
/// The timeout for the transactions still open after that wait. Delaying other clients is better than failing one.
const ENDED_WITHIN: Duration = Duration::from_secs(10);
const LOOKED_EVERY: Duration = Duration::from_millis(3);

impl Handle {
    /// Detaches each client when its transaction has ended. Detached clients wait for the others, so the handover
    /// starts when only short transactions are open.
    pub async fn hand_over(&self) -> Clients {
        let (overview, asked) = (&self.overview, Instant::now());
        while asked.elapsed() < CALM_WITHIN
            && overview.workers.order(&AdminCommand::Lasting(SHORT)).await > 0
        {
            sleep(SHORT / 4).await;
        }
        overview.cluster.handover.begun.cancel();
        let (begun, admission) = (Instant::now(), &overview.admission);
        // A worker has closed its listeners by the time it responds.
        overview.workers.look().await;
        while begun.elapsed() < ENDED_WITHIN {
            sleep(LOOKED_EVERY).await;
            if admission.clients.taken() == 0
                && (admission.startups.taken() == 0 || begun.elapsed() > 2 * SHORT)
            {
                break;
            }
        }
        if admission.clients.taken() > 0 {
            overview.workers.order(&AdminCommand::Kill(None)).await;
            // The remaining clients receive an error.
            sleep(SHORT).await;
        }
        overview.cluster.handover.take()
    }

    /// Serves any clients that the previous agent of this node has handed over.
    pub fn take_over(&self, node: Uuid) {
        let workers = self.overview.workers.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) =
                handover::receive(node, |ticket, client| workers.adopt(ticket, client))
            {
                tracing::warn!(
                    "could not take over all clients from the previous agent: {error:#}"
                );
            }
        });
    }
}
