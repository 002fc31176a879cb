//! Clusters for global transactions, and the steps that stop a commit at a chosen point.

use synapsedb_dev::client::Session;
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::transactions::{self, Client, Outcome, PREPARED};
use synapsedb_dev::{Cluster, Node, Shared, eventually};
use tokio::task::JoinHandle;

use crate::{NOTICED, binary, failover};

/// The attempts to bring a transaction to a certain step. On a saturated machine, a vote can time out first.
pub const ATTEMPTS: usize = 5;

static CLUSTER: Shared = Shared::new();
static TOLERANT_CLUSTER: Shared = Shared::new();

/// Waits for the shared cluster with the default timeouts, in which failover is paused. Any commit can fail there.
pub async fn exclusive() -> Exclusive {
    let cluster = CLUSTER.exclusive(binary(), configure_default).await;
    cluster.wait_ready().await;
    failover::pause(&cluster).await;
    transactions::warm_up(&cluster, &transactions::endpoint(&cluster, 1)).await;
    cluster
}

/// Waits for the shared cluster that [tolerates stalls](transactions::tolerate_stalls), in which failover is paused.
pub async fn exclusive_tolerant() -> Exclusive {
    let cluster = TOLERANT_CLUSTER.exclusive(binary(), configure_tolerant).await;
    cluster.wait_ready().await;
    failover::pause(&cluster).await;
    transactions::warm_up(&cluster, &transactions::endpoint(&cluster, 1)).await;
    cluster
}

/// The configuration of the cluster of [`exclusive`].
pub fn configure_default(cluster: &Cluster) {
    transactions::separate_endpoints(cluster);
    for node in cluster.nodes() {
        node.configure("router.read_wait_ms", 20_000);
    }
}

fn configure_tolerant(cluster: &Cluster) {
    transactions::separate_endpoints(cluster);
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
}

/// A new cluster of three nodes with the default timeouts.
pub async fn private() -> Cluster {
    let cluster = binary().lay_out(3);
    transactions::separate_endpoints(&cluster);
    cluster.start().await;
    cluster
}

/// A new cluster of three nodes that tolerates stalls, in which failover is paused.
pub async fn private_tolerant() -> Cluster {
    let cluster = binary().lay_out(3);
    configure_tolerant(&cluster);
    cluster.start().await;
    failover::pause(&cluster).await;
    cluster
}

/// A client that writes on `node` through that node's router.
pub async fn client(cluster: &Cluster, node: u16, scope: &str) -> Client {
    Client::connect(&transactions::endpoint(cluster, node), Some(node), scope).await.unwrap()
}

/// Commits a transaction exactly once, and repeats it after a transient failure as an application would.
pub async fn commit_with_retries(client: &Client, sql: &str) {
    // The token makes a retry fail if an attempt with an unknown outcome has committed.
    let sql = format!("insert into barrier values ('{:032x}'); {sql}", rand::random::<u128>());
    let mut is_in_doubt = false;
    eventually("the transaction commits", NOTICED, async || {
        let outcome = client.run(&sql).await;
        match (&outcome, outcome.sqlstate()) {
            (Outcome::Acknowledged, _) => return Ok(()),
            (_, Some("23505")) if is_in_doubt => return Ok(()),
            (Outcome::Unknown(reason), _) if reason.contains("08007") => is_in_doubt = true,
            // The first global transaction fails with 55000 until the Raft leader has reached every member.
            (_, Some("40001" | "55000")) => {}
            _ => panic!("{sql}: {outcome:?}"),
        }
        Err(format!("{outcome:?}"))
    })
    .await;
}

/// Runs `sql` in a transaction, and sends COMMIT without waiting for the response.
pub async fn start_commit(client: Client, sql: &str) -> JoinHandle<Outcome> {
    client.begin(sql).await.unwrap();
    tokio::spawn(async move { client.commit().await })
}

/// Kills the agent and the server of a node.
pub fn crash(node: &Node) {
    node.kill_agent();
    node.kill_postgres();
}

/// Waits until `sql` returns these rows on a node.
pub async fn wait_for(node: &Node, sql: &str, expected: &[&str]) {
    eventually(sql, NOTICED, async || node.shows(sql, expected).await).await;
}

/// Waits until `sql` returns true on a node. Returns false if the commit ends first.
async fn reaches(node: &Node, sql: &str, commit: &JoinHandle<Outcome>) -> bool {
    eventually(sql, NOTICED, async || match commit.is_finished() {
        true => Ok(()),
        false => node.shows(sql, &["t"]).await,
    })
    .await;
    !commit.is_finished()
}

/// A direct session that locks all rows of a table, and thereby blocks votes and apply workers on its node.
pub struct RowLock {
    session: Session,
    pid: String,
}

impl RowLock {
    pub async fn take(node: &Node, table: &str) -> Self {
        let session = node.session().await;
        session.batch_execute(&format!("begin; select from {table} for update")).await.unwrap();
        let pid = session.rows("select pg_backend_pid()").await.unwrap().remove(0);
        Self { session, pid }
    }

    pub async fn release(self) {
        self.session.batch_execute("rollback").await.unwrap();
    }

    /// A query for whether a session waits for this lock.
    fn is_awaited(&self) -> String {
        let pid = &self.pid;
        format!(
            "select exists (select from pg_locks where not granted and {pid} = any (pg_blocking_pids(pid)))"
        )
    }
}

/// A transaction that is prepared and decoded on node 1, and whose votes wait for row locks.
pub struct HeldCommit {
    pub commit: JoinHandle<Outcome>,
    /// The locks on nodes 2 and 3.
    pub locks: [RowLock; 2],
}

impl HeldCommit {
    /// Commits `sql`, which must update a row of `table` on node 1, up to the point at which both votes wait.
    pub async fn start(
        cluster: &Cluster,
        connect: impl AsyncFn() -> Client,
        table: &str,
        sql: &str,
    ) -> Self {
        let voters = [cluster.node(2), cluster.node(3)];
        let mut failures = Vec::new();
        while failures.len() < ATTEMPTS {
            let locks =
                [RowLock::take(voters[0], table).await, RowLock::take(voters[1], table).await];
            let commit = start_commit(connect().await, sql).await;
            if reaches(voters[0], &locks[0].is_awaited(), &commit).await
                && reaches(voters[1], &locks[1].is_awaited(), &commit).await
            {
                return Self { commit, locks };
            }
            let outcome = commit.await.unwrap();
            assert_eq!(outcome.sqlstate(), Some("40001"), "no node has voted: {outcome:?}");
            failures.push(outcome);
        }
        panic!("the votes never waited for the row locks: {failures:?}");
    }
}

/// Commits `sql` on node 1 in scope `all`, up to the point at which node 2 has prepared the transaction and the vote of
/// node 3 waits for the returned lock on `table`.
pub async fn prepare_on_node_2(
    cluster: &Cluster,
    table: &str,
    sql: &str,
) -> (JoinHandle<Outcome>, RowLock) {
    let mut failures = Vec::new();
    while failures.len() < ATTEMPTS {
        cluster.all_show(PREPARED, &[]).await;
        let lock = RowLock::take(cluster.node(3), table).await;
        let commit = start_commit(client(cluster, 1, "all").await, sql).await;
        if reaches(cluster.node(2), "select count(*) = 1 from pg_prepared_xacts", &commit).await {
            return (commit, lock);
        }
        let outcome = commit.await.unwrap();
        assert_eq!(outcome.sqlstate(), Some("40001"), "node 3 has not voted: {outcome:?}");
        failures.push(outcome);
    }
    panic!("node 2 never prepared the transaction: {failures:?}");
}

/// Waits until the cluster is quiescent. All nodes must then be equal, without conflicts or prepared transactions, and
/// return these rows.
pub async fn assert_result(cluster: &Cluster, sql: &str, expected: &[&str]) {
    cluster.wait_ready().await;
    let mut violations = Vec::from_iter(transactions::quiesce(cluster).await.unwrap());
    violations.extend(transactions::inspect_cluster(cluster).await.unwrap());
    assert!(violations.is_empty(), "{violations:#?}");
    for node in cluster.nodes() {
        assert_eq!(node.rows(sql).await, expected, "node {}: {sql}", node.number());
    }
}

/// A counter, and a log without a primary key in which a transaction that is applied twice leaves two rows.
pub struct Counter {
    pub table: &'static str,
    /// The statements that increment the counter and append to the log.
    pub increment: String,
}

impl Counter {
    pub async fn create(cluster: &Cluster, table: &'static str) -> Self {
        let tables = format!(
            "create table {table} (id int primary key, value int); create table {table}_log (entry int);
             insert into {table} values (1, 0)"
        );
        transactions::create(cluster, &tables).await;
        let increment =
            format!("update {table} set value = value + 1; insert into {table}_log values (1)");
        Self { table, increment }
    }

    /// Waits until a node has applied this many increments.
    pub async fn wait_for(&self, node: &Node, count: usize) {
        wait_for(node, &format!("select value from {}", self.table), &[&count.to_string()]).await;
    }

    /// [`assert_result`] for this many increments.
    pub async fn assert_value(&self, cluster: &Cluster, count: usize) {
        let sql = format!("select value, (select count(*) from {0}_log) from {0}", self.table);
        assert_result(cluster, &sql, &[&format!("{count}|{count}")]).await;
    }
}
