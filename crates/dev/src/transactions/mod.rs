//! A workload for global transactions with writers on all nodes, and the checks of its result.
//!
//! The workload consists of transfers, read-modify-write counters, claims of unique names, and parents that are deleted
//! while children are inserted. Every transaction also writes a journal row. The checks compare the journal with the
//! other tables, and with the outcome that each client received.

mod checks;
mod client;
mod operation;
mod workload;

use std::time::Duration;

use anyhow::{Result, anyhow};

pub use checks::{Check, Violation, inspect_cluster};
pub use client::{Client, Outcome, endpoint, separate_endpoints};
pub use operation::Operation;
pub use workload::{Workload, Writers};

use crate::client::Server;
use crate::cluster::Cluster;
use crate::eventually::{eventually, try_eventually};
use crate::{HttpPort, Node};

/// The time within which every prepared transaction must be finished on a node that has caught up.
pub const RESOLUTION_LIMIT: Duration = Duration::from_secs(10);
/// The interval between checks for prepared transactions.
const RESOLUTION_POLL: Duration = Duration::from_millis(200);
/// The time allowed for replication and recovery, which must not depend on the load of the machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Lists a node's prepared transactions.
pub const PREPARED: &str = "select gid from pg_prepared_xacts";

/// A `replication.vote_timeout_ms` that outlasts a stall, and is shorter than the response timeout of a [`Client`].
pub const LONG_VOTE_TIMEOUT_MS: i64 = 40_000;

/// Configures a node so that a stall of several seconds aborts no global transaction. The node then recovers abandoned
/// transactions later than [`RESOLUTION_LIMIT`]. Call this before the cluster starts.
pub fn tolerate_stalls(node: &Node) {
    node.configure("replication.vote_timeout_ms", LONG_VOTE_TIMEOUT_MS);
    // Regardless of that timeout, voters abort a transaction if its origin is suspected or its server is down.
    node.configure("gossip.fresh_ms", 10_000);
    node.configure("postgres.probe_timeout_ms", 20_000);
    node.configure("replication.row_timeout_ms", 600_000);
    node.configure("router.read_wait_ms", 60_000);
    node.configure("router.write_wait_ms", 60_000);
}

/// Repeats `sql` in scope `majority` until a commit is acknowledged. `sql` must be idempotent.
///
/// # Panics
/// If no attempt is acknowledged.
pub async fn commit_eventually(endpoint: &Server, sql: &str) {
    eventually(sql, TIMEOUT, async || {
        let client = Client::connect(endpoint, None, "majority").await;
        match client.map_err(|error| format!("{error:#}"))?.run(sql).await {
            Outcome::Acknowledged => Ok(()),
            outcome => Err(format!("{outcome:?}")),
        }
    })
    .await;
}

/// Commits a first global transaction, which can fail until the Raft leader has reached every member.
///
/// # Panics
/// If no attempt is acknowledged.
pub async fn warm_up(cluster: &Cluster, endpoint: &Server) {
    create(cluster, "select").await;
    commit_eventually(endpoint, "insert into barrier values (gen_random_uuid())").await;
}

/// Runs `sql` on node 1, and waits until every node has applied it. Also creates the table for [`barrier`].
///
/// # Panics
/// If a statement fails or is not replicated.
pub async fn create(cluster: &Cluster, sql: &str) {
    let node = cluster.node(1);
    node.sql("create table if not exists barrier (token uuid primary key)").await;
    node.sql(sql).await;
    let arrived = format!(
        "select count(*) from barrier where token = '{}'",
        node.value("insert into barrier values (gen_random_uuid()) returning token").await
    );
    eventually("every node has the tables", TIMEOUT, async || {
        for node in cluster.nodes() {
            node.shows(&arrived, &["1"]).await?;
        }
        Ok(())
    })
    .await;
}

/// Waits until every node has applied everything that any node has committed so far.
///
/// # Errors
/// A node is down or does not catch up.
pub async fn barrier(cluster: &Cluster) -> Result<()> {
    let mut tokens = Vec::new();
    for node in cluster.nodes() {
        let insert = "insert into barrier values (gen_random_uuid()) returning token";
        tokens.extend(node.server().try_rows(insert).await?);
    }
    let arrived =
        format!("select count(*) from barrier where token = any ('{{{}}}')", tokens.join(","));
    let expected = tokens.len().to_string();
    let caught_up = try_eventually(TIMEOUT, async || {
        for node in cluster.nodes() {
            node.shows(&arrived, &[&expected]).await?;
        }
        Ok(())
    });
    caught_up.await.map_err(|reason| anyhow!("a node has not caught up: {reason}"))
}

/// Waits until the nodes have caught up, then for at most [`RESOLUTION_LIMIT`] until no transaction is prepared, and
/// then until the transactions that were finished meanwhile have been replicated.
///
/// # Errors
/// A node is down or does not catch up. A transaction that remains prepared is returned as a violation instead.
pub async fn quiesce(cluster: &Cluster) -> Result<Option<Violation>> {
    barrier(cluster).await?;
    let abandoned = wait_resolved(cluster).await.err();
    barrier(cluster).await?;
    Ok(abandoned.map(|detail| Violation { check: Check::Prepared, detail }))
}

/// Waits until no transaction is prepared. The time that agents and servers take to respond does not count towards
/// [`RESOLUTION_LIMIT`], because a stalled process cannot finish a transaction.
async fn wait_resolved(cluster: &Cluster) -> Result<(), String> {
    let check = async || {
        for node in cluster.nodes() {
            drop(node.try_http(HttpPort::Raft, "/raft/status").await);
        }
        for node in cluster.nodes() {
            node.shows(PREPARED, &[]).await?;
        }
        Ok(())
    };
    let polls = async {
        let mut waited = Duration::ZERO;
        loop {
            let result = check().await;
            if result.is_ok() || waited >= RESOLUTION_LIMIT {
                return result;
            }
            tokio::time::sleep(RESOLUTION_POLL).await;
            waited += RESOLUTION_POLL;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, polls).await;
    result.unwrap_or_else(|_| Err(format!("no result within {TIMEOUT:?}")))
}
