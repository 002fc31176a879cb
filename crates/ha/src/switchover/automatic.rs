//! Performs the switchovers that [`synapsedb_core::switchover`] plans on the Raft leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_core::switchover::{Plan, Reason};

use super::{Switchover, SwitchoverError, SwitchoverRequest};

/// The delay after a failed switchover. It doubles, because every attempt pauses the writers.
const RETRY_MIN: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Performs each planned switchover. Never returns.
pub(super) async fn run(switchover: Arc<Switchover>) {
    let (failover, mut delay) = (&switchover.failover, RETRY_MIN);
    loop {
        let idle_since = Instant::now();
        let Plan { from, to, reason } = failover.next_switchover().await;
        if idle_since.elapsed() > RETRY_MAX {
            delay = RETRY_MIN;
        }
        let cause = match reason {
            Reason::SlowDisk => format!("the disk of node {from} is slow"),
            Reason::Failback => format!("node {to} has a higher priority"),
        };
        let message = format!("switching over from node {from} to node {to}: {cause}");
        tracing::info!("{message}");
        failover.note(message);
        let request = SwitchoverRequest {
            from: Some(from),
            to: Some(to),
            force: false,
            reason: Some(reason),
        };
        let result = switchover.switch(request).await;
        let has_paused_in_vain = matches!(result, Err(SwitchoverError::Failed(_)));
        if let Err(error) = result {
            let message = format!("could not switch over to node {to}: {error}");
            tracing::warn!("{message}");
            failover.note(message);
        } else {
            delay = RETRY_MIN;
        }
        tokio::time::sleep(delay).await;
        if has_paused_in_vain {
            delay = RETRY_MAX.min(2 * delay);
        }
    }
}
