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

use crate::cluster::Cluster;
use crate::eventually::{eventually, try_eventually};

/// The time within which every prepared transaction must be finished on a node that has caught up.
pub const RESOLUTION_LIMIT: Duration = Duration::from_secs(10);
/// The time allowed for replication and recovery, which must not depend on the load of the machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Lists a node's prepared transactions.
pub const PREPARED: &str = "select gid from pg_prepared_xacts";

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
    let finished = try_eventually(RESOLUTION_LIMIT, async || {
        for node in cluster.nodes() {
            node.shows(PREPARED, &[]).await?;
        }
        Ok(())
    });
    let abandoned = finished.await.err();
    barrier(cluster).await?;
    Ok(abandoned.map(|detail| Violation { check: Check::Prepared, detail }))
}
