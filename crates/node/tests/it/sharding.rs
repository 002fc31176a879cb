//! Distributed tables.

mod databases;
pub(crate) mod faults;
mod histories;
mod local;
mod partial;
mod random;
mod readers;
mod routing;
mod row_locks;
mod table_locks;
mod tables;

use std::time::Instant;

use synapsedb_dev::client::{Session, words};
use synapsedb_dev::{Cluster, eventually, transactions};

use crate::{NOTICED, binary};

/// A cluster with distributed tables, on which a stalled machine causes no failover.
struct Sharded {
    cluster: Cluster,
    /// The primary, then the other nodes.
    nodes: [u16; 3],
    /// For each of `nodes`, an integer key that the node owns.
    keys: [i32; 3],
}

impl Sharded {
    async fn start(setup: &str) -> Self {
        Self::start_in(None, setup).await
    }

    /// Starts the cluster. If `database` is given, the tables are created in that additional database.
    async fn start_in(database: Option<&str>, setup: &str) -> Self {
        let mut cluster = binary().lay_out(3);
        cluster.switch_split_on();
        for node in cluster.nodes() {
            transactions::tolerate_stalls(node);
            node.configure("replication.database_idle_ms", 2_000);
        }
        cluster.start().await;
        crate::failover::pause(&cluster).await;
        if let Some(name) = database {
            cluster.write_endpoint().sql(&format!("create database {name}")).await;
            cluster.use_database(name);
        }
        let session = cluster.write_endpoint().session().await;
        retry(&session, setup).await;
        await_owners(&cluster, 3).await;
        cluster.all_show("select count(distinct owner) from synapsedb.shards", &["3"]).await;
        let primary: u16 =
            retry(&session, "select node from synapsedb.node").await[0].parse().unwrap();
        let (nodes, mut keys) = ([primary, primary % 3 + 1, (primary + 1) % 3 + 1], [0; 3]);
        for (node, key) in nodes.iter().zip(&mut keys) {
            let sql = format!(
                "select min(k) from generate_series(1, 99) k, synapsedb.shards
                where shard = synapsedb.shard_of(k) and owner = {node}"
            );
            *key = retry(&session, &sql).await[0].parse().unwrap();
        }
        Self { cluster, nodes, keys }
    }

    async fn session(&self) -> Session {
        self.cluster.write_endpoint().session().await
    }

    async fn global_commits(&self) -> f64 {
        crate::commit_scope::global_commits(&self.cluster).await
    }

    /// The sum of a counter over all nodes.
    async fn total(&self, counter: &str) -> f64 {
        let name = format!("synapsedb_{counter}_total");
        let values = self.cluster.nodes().iter().map(|node| node.metric(&name, ""));
        futures_util::future::join_all(values).await.into_iter().sum()
    }

    async fn assert_agreement(&self) {
        self.cluster.assert_equal_rows().await;
        let sql =
            "select type from synapsedb.conflict union all select reason from synapsedb.quarantine";
        self.cluster.all_show(sql, &[]).await;
    }
}

async fn await_owners(cluster: &Cluster, count: usize) {
    let sql = "select count(*), max(n) - min(n) <= 1 from (select count(*) n from synapsedb.shards group by owner) x";
    eventually("the shards are spread", NOTICED, async || {
        cluster.write_endpoint().shows(sql, &[&format!("{count}|t")]).await
    })
    .await;
}

/// The rows, or the SQLSTATE and the message.
async fn run(session: &Session, sql: &str) -> Result<Vec<String>, (String, String)> {
    let result = tokio::time::timeout(NOTICED, session.rows(sql))
        .await
        .unwrap_or_else(|_| panic!("no response to {sql}"));
    result.map_err(|error| (error.code().map_or("", |code| code.code()).to_owned(), words(&error)))
}

/// Runs statements one by one, and repeats them after 40001 as an application would. Returns all rows.
async fn attempt(session: &Session, statements: &[&str]) -> Result<Vec<String>, (String, String)> {
    let started = Instant::now();
    'attempts: loop {
        let mut rows = Vec::new();
        for sql in statements {
            match run(session, sql).await {
                Ok(more) => rows.extend(more),
                Err(error) => {
                    drop(run(session, "rollback").await);
                    if error.0.starts_with("40") && started.elapsed() < NOTICED {
                        continue 'attempts;
                    }
                    return Err(error);
                }
            }
        }
        return Ok(rows);
    }
}

async fn retry(session: &Session, sql: &str) -> Vec<String> {
    attempt(session, &[sql]).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"))
}

async fn assert_refused(session: &Session, sql: &str, reason: &str) {
    let result = attempt(session, &[sql]).await;
    assert!(result.as_ref().is_err_and(|error| error.1.contains(reason)), "{sql}: {result:?}");
}
