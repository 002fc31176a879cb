//! Deletes the lock requests of committed transactions that no router has taken, such as those of direct connections,
//! and the old records of table locks.

use std::time::Duration;

use crate::agent::Agent;

const INTERVAL: Duration = Duration::from_secs(60);

/// Never returns.
pub(crate) async fn sweep(agent: &Agent) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if agent.is_sharded()
            && let Ok(client) = agent.replication.shared_sql().await
            && let Err(error) = client.query_again(include_str!("sql/sweep_locks.sql"), &[]).await
        {
            tracing::debug!("could not delete old lock requests: {error:#}");
        }
    }
}
