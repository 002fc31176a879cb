//! Joins, backups, restores, upgrades and removals while transactions are prepared, by the cluster or by users.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use synapsedb_cluster::http::api::rfc3339;
use synapsedb_dev::client::{Server, words};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, transactions};
use tokio::task::JoinHandle;

use crate::attached::{GOOD, attached, server};
use crate::backup::{done, refused, restore};
use crate::join::takes_part;
use crate::update::{Supervised, UPGRADE};
use crate::{NOTICED, cluster, skip};

const ACCOUNTS: u64 = 20;
/// The shortest and the longest pause of a writer.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A writer pauses this many times as long as its transfer took. A node that catches up applies the transfers of all
/// writers one after another, so they must leave it the same margin on a machine of any speed.
const PAUSE_FACTOR: u32 = 3;
/// The total balance, and the number of accounts whose balance contradicts the ledger.
const AUDIT: &str = "select sum(balance), count(*) filter (where balance <> 100
        + (select count(*) from ledger where payee = a.id) - (select count(*) from ledger where payer = a.id))
    from account a";
const PREPARED: &str = "select gid from pg_prepared_xacts";

/// Writers that commit transfers in scope `majority` through the write endpoint and the read endpoint.
struct Transfers {
    stop: Arc<AtomicBool>,
    commits: Arc<AtomicUsize>,
    writers: Vec<JoinHandle<Vec<u64>>>,
}

impl Transfers {
    async fn start(cluster: &Cluster) -> Self {
        let tables = format!(
            "create table account (id int primary key, balance int not null);
             create table ledger (id bigint primary key, payer int, payee int);
             insert into account select n, 100 from generate_series(0, {ACCOUNTS} - 1) n"
        );
        cluster.node(1).sql(&tables).await;
        cluster.all_show(AUDIT, &["2000|0"]).await;
        let (stop, commits) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let endpoints =
            [cluster.write_endpoint(), cluster.read_endpoint(), cluster.read_endpoint()];
        let writers = endpoints.into_iter().zip(1..).map(|(endpoint, writer)| {
            tokio::spawn(write(endpoint, writer, stop.clone(), commits.clone()))
        });
        let writers = writers.collect();
        let transfers = Self { stop, commits, writers };
        transfers.wait_for_commits().await;
        transfers
    }

    /// Waits until several more transfers have been acknowledged. Each transfer has its own deadline.
    async fn wait_for_commits(&self) {
        let before = self.commits.load(Ordering::Relaxed);
        for goal in before + 1..=before + 20 {
            eventually("transfers commit", NOTICED, async || {
                match self.commits.load(Ordering::Relaxed) {
                    count if count >= goal => Ok(()),
                    count => Err(format!("{count} of {goal}")),
                }
            })
            .await;
        }
    }

    /// Stops the writers, and checks that every node has every acknowledged transfer.
    async fn finish(self, cluster: &Cluster) {
        self.wait_for_commits().await;
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = Vec::new();
        for writer in self.writers {
            acknowledged.extend(writer.await.unwrap());
        }
        let count = format!("select count(*) from ledger where id = any (array{acknowledged:?})");
        cluster.all_show(&count, &[&acknowledged.len().to_string()]).await;
        assert_intact(cluster).await;
    }
}

/// Returns the IDs of the acknowledged transfers. A transfer may fail, because it conflicts or its node restarts.
async fn write(
    endpoint: Server,
    writer: u64,
    stop: Arc<AtomicBool>,
    commits: Arc<AtomicUsize>,
) -> Vec<u64> {
    let (mut acknowledged, mut id) = (Vec::new(), writer * 1_000_000);
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE_MIN).await;
        let Ok(session) = endpoint.try_session().await else { continue };
        let mut result = session.batch_execute("set synapsedb.commit_scope = 'majority'").await;
        while result.is_ok() && !stop.load(Ordering::Relaxed) {
            id += 1;
            let (payer, payee) = (rand::random_range(0..ACCOUNTS), rand::random_range(0..ACCOUNTS));
            let transfer = format!(
                "update account set balance = balance - (id = {payer})::int + (id = {payee})::int
                 where id in ({payer}, {payee});
                 insert into ledger values ({id}, {payer}, {payee})"
            );
            let started = Instant::now();
            for sql in ["begin", &transfer, "commit"] {
                if result.is_ok() {
                    result = session.batch_execute(sql).await;
                }
            }
            match &result {
                Ok(()) => {
                    acknowledged.push(id);
                    commits.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => eprintln!("transfer {id}: {}", words(error)),
            }
            let pause = started.elapsed() * PAUSE_FACTOR;
            tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
    acknowledged
}

async fn assert_intact(cluster: &Cluster) {
    cluster.all_show(PREPARED, &[]).await;
    cluster.assert_equal_rows().await;
    cluster.all_show(AUDIT, &["2000|0"]).await;
}

/// Leaves a user's transaction prepared on a server.
async fn prepare(server: &Server, gid: &str, sql: &str) {
    server.sql(&format!("begin; {sql}; prepare transaction '{gid}'")).await;
}

/// A database of a node's server that is not replicated.
fn other_database(node: &Node) -> Server {
    Server { database: "postgres".to_owned(), keeps_sessions: false, ..node.agent_server() }
}

/// The name of the replication origin of each row that a node has in table `copied`.
const ORIGINS: &str = "select o.roname from copied t, pg_xact_commit_timestamp_origin(t.xmin) c
    join pg_replication_origin o using (roident)";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_and_another_is_reseeded_during_global_commits() {
    let mut cluster = cluster(3).await;
    let transfers = Transfers::start(&cluster).await;
    cluster.join(Some(1));
    takes_part(&cluster, 4).await;
    transfers.wait_for_commits().await;
    cluster.node(3).stop();
    cluster.command(&["node", "reseed", "3", "--yes", "--source", "2", "--timeout", "120"]);
    cluster.node(3).start();
    takes_part(&cluster, 3).await;
    transfers.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_attributes_global_commits_to_their_publisher() {
    let mut cluster = cluster(2).await;
    cluster.node(1).sql("create table copied (id int primary key)").await;
    cluster.all_show("select count(*) from copied", &["0"]).await;
    let insert = "insert into copied values (1) on conflict do nothing";
    transactions::commit_eventually(&cluster.write_endpoint(), insert).await;
    cluster.all_show("select count(*) from copied", &["1"]).await;
    let is_first = cluster.node(1).value(ORIGINS).await == "synapsedb_global";
    let publisher = if is_first { 1 } else { 2 };
    assert_eq!(cluster.node(publisher).value(ORIGINS).await, "synapsedb_global");
    cluster.join(Some(publisher));
    takes_part(&cluster, 3).await;
    assert_eq!(cluster.node(3).value(ORIGINS).await, format!("synapsedb_{publisher}_1_w0"));
    cluster.node(publisher).sql("update copied set id = 2").await;
    cluster.all_show("table copied", &["2"]).await;
    cluster.all_show("select count(*) from synapsedb.conflict", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_taken_during_global_commits_restores_consistently() {
    let cluster = cluster(3).await;
    let transfers = Transfers::start(&cluster).await;
    done(&cluster, &["backup", "now"], &["--node", "2"]);
    assert!(done(&cluster, &["backup", "verify"], &[]).contains("is intact"));
    transfers.wait_for_commits().await;
    let mut targets = Vec::new();
    for is_point in [true, false] {
        // The archiving node has these transfers, so both kinds of target must include them.
        let ids = cluster.node(2).value("select array_agg(id) from ledger").await;
        let soon = SystemTime::now() + Duration::from_millis(50);
        let target = if is_point { "busy".to_owned() } else { rfc3339(soon) };
        if is_point {
            done(&cluster, &["backup", "point"], &[&target]);
        }
        targets.push((
            target,
            format!("select unnest('{ids}'::bigint[]) except select id from ledger"),
        ));
        transfers.wait_for_commits().await;
    }
    assert!(done(&cluster, &["backup", "drill"], &[]).contains("has the same rows"));
    transfers.finish(&cluster).await;
    // This restore point makes the archive reach past the timestamp.
    done(&cluster, &["backup", "point"], &["idle"]);
    for (target, missing) in targets.iter().rev() {
        restore(&cluster, target).await;
        assert_intact(&cluster).await;
        cluster.all_show(missing, &[]).await;
    }
    transactions::commit_eventually(&cluster.write_endpoint(), "update account set balance = 7")
        .await;
    cluster.all_show("select distinct balance from account", &["7"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_roll_back_the_prepared_transactions_of_users() {
    let mut cluster = cluster(2).await;
    let source = cluster.node(1);
    source
        .sql("create table pending (id int primary key); create table locked as select 'kept' as v")
        .await;
    cluster.all_show("table locked", &["kept"]).await;
    prepare(source.server(), "rows", "insert into pending values (1)").await;
    prepare(source.server(), "lock", "lock table locked").await;
    prepare(&other_database(source), "elsewhere", "create table public.t (id int)").await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    done(&cluster, &["backup", "point"], &["in-doubt"]);
    assert!(done(&cluster, &["backup", "dump"], &["in-doubt", "-t", "locked"]).contains("kept"));

    cluster.join(Some(1));
    takes_part(&cluster, 3).await;
    assert_eq!(cluster.node(3).rows(PREPARED).await, [""; 0]);
    let source = cluster.node(1);
    source.sql("commit prepared 'rows'").await;
    source.sql("rollback prepared 'lock'").await;
    other_database(source).sql("rollback prepared 'elsewhere'").await;
    cluster.all_show("table pending", &["1"]).await;

    restore(&cluster, "in-doubt").await;
    cluster.all_show(PREPARED, &[]).await;
    cluster.all_show("table pending", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_loses_no_global_commit() {
    let supervised = Supervised::start(|_| {}).await;
    let cluster = &supervised.cluster;
    let transfers = Transfers::start(cluster).await;
    cluster.command(&["update", "run"]);
    transfers.finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_major_upgrade_waits_for_prepared_transactions() {
    let named = std::env::var(UPGRADE).unwrap_or_default();
    let Some((older, newer)) = named.split_once(':') else {
        return skip(&format!("{UPGRADE} does not name two versions of PostgreSQL"));
    };
    let supervised = Supervised::start(|node| node.configure("postgres.bin_dir", older)).await;
    let cluster = &supervised.cluster;
    // The primary would already wait for the prepared transaction in its switchover.
    let number = cluster.write_endpoint().value("select node % 3 + 1 from synapsedb.node").await;
    let node = cluster.node(number.parse().unwrap());
    let started = node.value("select pg_postmaster_start_time()").await;
    let version = node.value("show server_version_num").await;
    prepare(node.server(), "mine", "insert into kept default values").await;
    eventually("the upgrade names the transaction", NOTICED, async || {
        let arguments = ["--node", &number, "--bin-dir", newer, "--timeout", "2"];
        let error = refused(cluster, &["update", "run"], &arguments);
        if error.contains("prepared transaction \"mine\"") { Ok(()) } else { Err(error) }
    })
    .await;
    assert_eq!(node.value("select pg_postmaster_start_time()").await, started);
    node.sql("commit prepared 'mine'").await;

    let transfers = Transfers::start(cluster).await;
    cluster.command(&["update", "run", "--node", &number, "--bin-dir", newer]);
    assert_ne!(node.value("show server_version_num").await, version);
    transfers.finish(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_server_with_too_few_prepared_transactions_starts_with_a_warning() {
    let server =
        server(&format!("{GOOD}\nmax_connections = 100\nmax_prepared_transactions = 10")).await;
    let cluster = attached(server.server(), "secret");
    let node = cluster.node(1);
    node.start();
    eventually("the node is ready and has a warning", NOTICED, async || {
        let response = node.try_http(HttpPort::Raft, "/ready").await;
        match response.map_err(|error| format!("{error:#}"))? {
            (200, body) if body.contains("SET max_prepared_transactions = 300") => Ok(()),
            (_, body) => Err(body),
        }
    })
    .await;
}
