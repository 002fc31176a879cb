//! Holds a parallel apply worker of node 2 at an exact point of its commit, while later transactions proceed.

use std::time::Duration;

use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, Node, try_eventually};

use super::fixture::{DEPOSIT, warm_up};

/// The maximum number of attempts to hold the test's transactions. They are repeated if an agent's own transaction,
/// which must be applied alone, commits between them.
const ATTEMPTS: usize = 5;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

const WORKERS: &str = "pg_stat_activity where application_name = 'synapsedb apply 1 parallel'";

/// The point at which the worker is held. The values are the advisory lock keys of `gate.sql`.
#[derive(Clone, Copy)]
pub enum Point {
    /// The worker has written its rows, and has not acquired the replication origin yet.
    BeforeOrigin = 1,
    /// The worker has set the origin's position, and `COMMIT` follows in its pipeline.
    BeforeCommit = 2,
}

/// Holds the worker until the gate is dropped.
pub struct Gate {
    session: Session,
}

impl Gate {
    /// Installs the gate on a replica. Must be called before the first parallel apply worker starts.
    pub async fn install(replica: &Node) {
        crate::bad_input::only_here(replica, include_str!("gate.sql")).await;
    }

    /// Commits transactions on node 1, which must be repeatable. Returns when the first is held on node 2, and all
    /// others have run as far as they can, each in its own worker.
    pub async fn hold(cluster: &Cluster, point: Point, transactions: &[&str]) -> Self {
        let sql: Vec<_> = transactions.iter().map(|sql| format!("begin; {sql}; commit")).collect();
        let (replica, mut result) = (cluster.node(2).agent_server(), Ok(()));
        for _ in 0..ATTEMPTS {
            warm_up(cluster, transactions[0]).await;
            let session = replica.session().await;
            let lock = format!("select now() from pg_advisory_lock(4711, {})", point as u8);
            let now = session.rows(&lock).await.unwrap().concat();
            cluster.node(1).sql(&sql.join("; ")).await;
            let is_held = format!(
                "select bool_or(wait_event = 'advisory') and count(*) >= {} from {WORKERS} and query_start > '{now}'
                 and (wait_event = 'advisory' or state = 'idle in transaction' or query = 'rollback')",
                transactions.len()
            );
            result =
                try_eventually(ATTEMPT_TIMEOUT, async || replica.shows(&is_held, &["t"]).await)
                    .await;
            if result.is_ok() {
                return Self { session };
            }
        }
        panic!("the workers did not run {transactions:?} concurrently: {result:?}");
    }

    /// Holds the first of three deposits.
    pub async fn hold_deposits(cluster: &Cluster, point: Point) -> Self {
        Self::hold(cluster, point, &[DEPOSIT; 3]).await
    }

    /// Calls `pg_cancel_backend` or `pg_terminate_backend` for the held worker.
    pub async fn signal(&self, function: &str) {
        let sql = format!("select {function}(pid) from {WORKERS} and wait_event = 'advisory'");
        assert_eq!(self.session.rows(&sql).await.unwrap(), ["t"]);
    }
}
