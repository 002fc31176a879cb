//! Transactions that PostgreSQL cannot decode: everything but their unprintable rows is replicated.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::failover::{self, primary, says};
use crate::{NOTICED, binary, databases};

const SCRIPT: &str = include_str!("undecodable.sql");
const LEDGER: &str = "select id from ledger order by id";
const REPORTED: &str =
    "select table_name, substring(reason from 'keys: [(]([0-9]+)') from synapsedb.quarantine
    where kind = 'undecodable' order by id";

/// The part of the script that follows the comment with this number.
fn script(part: usize) -> &'static str {
    SCRIPT.split("\n-- ").nth(part).unwrap().split_once('\n').unwrap().1
}

/// Writes a row that can be replicated and a row that cannot.
fn write(id: u32) -> String {
    format!("insert into bad values ({id}, '1'); insert into ledger values ({id})")
}

async fn cluster() -> Cluster {
    let cluster = binary().cluster(3).await;
    failover::make_primary(&cluster, 1).await;
    cluster.node(1).agent_server().sql(script(0)).await;
    cluster.all_show("select count(*) from ledger", &["0"]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn undecodable_transactions_fail_only_their_own_commits_and_all_nodes_stay_in_service() {
    let cluster = cluster().await;
    let (endpoint, origin) = (cluster.write_endpoint(), cluster.node(1));
    let (open, prepared) = (endpoint.session().await, endpoint.session().await);
    open.rows("begin; insert into ledger values (10)").await.unwrap();
    prepared.rows(&format!("begin; {}; prepare transaction 'p'", write(4))).await.unwrap();
    for id in 1..=3 {
        assert_eq!(endpoint.sqlstate(&write(id)).await, "08007");
    }
    let error = prepared.rows("commit prepared 'p'").await.unwrap_err();
    assert_eq!(error.code().unwrap().code(), "08007");
    open.rows("commit").await.unwrap();
    endpoint.sql(&format!("set synchronous_commit = off; {}", write(5))).await;
    cluster.node(2).sql(&write(6)).await;
    cluster.all_show(LEDGER, &["1", "2", "3", "4", "5", "6", "10"]).await;
    assert_eq!(origin.rows(REPORTED).await, ["bad|1", "bad|2", "bad|3", "bad|4", "bad|5"]);
    assert_eq!(cluster.node(2).rows(REPORTED).await, ["bad|6"]);
    assert_eq!(origin.value("select count(*) from bad").await, "5");
    says(&cluster, &["status"], "are in quarantine").await;
    says(&cluster, &["repl", "quarantine"], "undecodable").await;
    assert_eq!(primary(origin).await, 1);
    cluster.wait_ready().await;

    endpoint.sql("update bad set v = null").await;
    cluster.node(2).sql("delete from bad where id = 6").await;
    cluster.all_show("select count(*) from bad", &["5"]).await;
    cluster.command(&["repl", "skip", "--all", "--node", "1", "--yes"]);
    endpoint.sql("drop table bad").await;
    cluster.all_show(REPORTED, &[]).await;
    an_additional_database_gets_past_the_transaction(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_with_invalid_text_stays_on_its_node() {
    let cluster = cluster().await;
    let origin = cluster.node(1);
    origin.sql("create table coded (code bpchar primary key, v unprintable)").await;
    let insert = r#"insert into coded values ((-23)::"char", '1'), ((-24)::"char", null), ('a', null);
        insert into ledger values (1)"#;
    assert_eq!(cluster.write_endpoint().sqlstate(insert).await, "08007");
    // The server decodes this transaction without an error.
    let insert = r#"insert into ledger values (2); insert into coded values ((-25)::"char")"#;
    assert_eq!(cluster.write_endpoint().sqlstate(insert).await, "08007");
    cluster.all_show(LEDGER, &["1", "2"]).await;
    assert_eq!(cluster.node(2).rows("select code from coded").await, ["a"]);
    let quarantined = "select table_name from synapsedb.quarantine";
    assert_eq!(origin.rows(quarantined).await, ["coded", "coded"]);
    assert!(cluster.node(2).rows(quarantined).await.is_empty());
    cluster.wait_ready().await;
    assert!(!origin.log().contains("panicked"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_other_change_of_the_transaction_is_replicated() {
    let cluster = cluster().await;
    let origin = cluster.node(1);
    origin.sql(script(1)).await;
    origin
        .agent_server()
        .sql(&format!("set wal_compression = on; begin; {} commit", script(2)))
        .await;
    for table in ["created", "wide", "keyless", "emptied", "rewritten", "parted"] {
        let digest = format!("select count(*), sum(hashtext(t::text)) from {table} t");
        cluster.all_show_as(1, &digest).await;
    }
    assert_eq!(cluster.node(2).rows("select id from bad order by id").await, ["1", "3"]);
    assert_eq!(origin.rows(REPORTED).await, ["bad|2"]);
    cluster.all_show("select count(*) from synapsedb.conflict", &["0"]).await;
    replicas_are_incomplete_if_later_ddl_misdirects_rows(&cluster).await;
}

async fn replicas_are_incomplete_if_later_ddl_misdirects_rows(cluster: &Cluster) {
    let migration = "insert into bad values (7, '1'); alter table bad rename to without_gap;
        insert into rewritten values (3); alter table rewritten alter a type int;
        create table copied (a int primary key); insert into copied table created;
        drop table created; alter table copied rename to created;
        insert into wide (id, m) values (7, 'calm');
        alter type mood rename value 'cross' to 'angry'; alter type mood rename value 'calm' to 'cross'";
    assert_eq!(cluster.write_endpoint().sqlstate(migration).await, "08007");
    let (gaps, tables) = (
        "select distinct table_name from synapsedb.gap order by 1",
        ["created", "rewritten", "wide"],
    );
    for replica in &cluster.nodes()[1..] {
        eventually("the gaps are recorded", NOTICED, async || replica.shows(gaps, &tables).await)
            .await;
    }
    cluster.command(&["repl", "skip", "--all", "--node", "1", "--yes"]);
    for table in tables {
        cluster.command(&["verify", table, "--repair", "--from", "1", "--yes"]);
    }
    cluster.all_show(gaps, &[]).await;
    cluster.all_show("select a, m from created, wide where id = 7", &["1|cross"]).await;

    // The gap of a table that only seems to be rewritten closes automatically.
    let migration =
        "create table staged as select 1; drop table staged; grant select on rewritten to public;
        insert into without_gap values (8, '1'); insert into ledger values (8)";
    assert_eq!(cluster.write_endpoint().sqlstate(migration).await, "08007");
    cluster.all_show(LEDGER, &["8"]).await;
    cluster.all_show(gaps, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_transaction_is_reported_only_if_it_commits() {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    node.configure("replication.streaming_threshold_bytes", 65_536);
    cluster.start().await;
    node.agent_server().sql(script(0)).await;
    let session = node.session().await;
    let large =
        format!("begin; {}; insert into ledger select generate_series(100, 5000)", write(1));
    session.rows(&large).await.unwrap();
    cluster
        .write_endpoint()
        .sql("set synchronous_commit = on; insert into ledger values (2)")
        .await;
    session.rows(&format!("rollback; {large}; commit")).await.unwrap();
    cluster.all_show(REPORTED, &["bad|1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_decoding_resumes_without_loss_or_duplicates() {
    let cluster = cluster().await;
    failover::pause(&cluster).await;
    let (origin, admin) = (cluster.node(2), cluster.node(2).agent_server());
    let blocker = admin.session().await;
    blocker.rows("begin; lock synapsedb.quarantine in share mode").await.unwrap();
    origin.sql(&write(1)).await;
    origin.sql(&write(2)).await;
    let cancel = "select pg_cancel_backend(pid) from pg_stat_activity
        where application_name = 'synapsedb fallback decoder' and wait_event_type = 'Lock'";
    eventually("the report waits", NOTICED, async || admin.shows(cancel, &["t"]).await).await;
    assert_eq!(cluster.node(1).value("select count(*) from ledger").await, "0");
    // The second crash returns the slot to a position before the published transactions.
    for (id, expected) in [(3, "3"), (4, "4")] {
        origin.kill_agent();
        origin.kill_postgres();
        origin.start();
        cluster.wait_ready().await;
        origin.sql(&write(id)).await;
        cluster.all_show("select count(*) from ledger", &[expected]).await;
    }
    assert_eq!(origin.rows(REPORTED).await, ["bad|1", "bad|2", "bad|3", "bad|4"]);
    cluster.all_show("select count(*) from synapsedb.conflict", &["0"]).await;
}

/// Stops the supervisor of `synapsedb up`, also after a failed assertion.
struct Supervisor<'a>(&'a Cluster);

impl Drop for Supervisor<'_> {
    fn drop(&mut self) {
        binary().run(&["down", "--data", self.0.data().to_str().unwrap()]);
    }
}

/// A constraint disables the fallback decoder, which leaves each node in the same state as an earlier release.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_recovers_a_cluster_in_which_every_node_is_stuck() {
    let cluster = cluster().await;
    failover::pause(&cluster).await;
    for (id, node) in (1..).zip(cluster.nodes()) {
        only_here(node, "alter table synapsedb.quarantine add constraint stuck check (false)")
            .await;
        let server = if id == 1 { cluster.write_endpoint() } else { node.server().clone() };
        server.sql(&format!("set synchronous_commit = local; {}", write(id))).await;
        node.sql(&format!("insert into ledger values (10 + {id})")).await;
        eventually("the node is stuck", NOTICED, async || {
            let is_stuck = node.log().contains("logical decoding keeps failing");
            if is_stuck { Ok(()) } else { Err(node.log_tail()) }
        })
        .await;
        if id == 1 {
            failover::resume(&cluster).await;
            eventually("the primary is replaced", NOTICED, async || {
                cluster.write_endpoint().shows("select node <> 1 from synapsedb.node", &["t"]).await
            })
            .await;
        }
    }
    cluster.all_show("select count(*) from ledger", &["2"]).await;
    for node in cluster.nodes() {
        node.kill_agent();
        let enable = "set synchronous_commit = local; alter table synapsedb.quarantine drop constraint stuck";
        only_here(node, enable).await;
    }

    let _supervisor = Supervisor(&cluster);
    cluster.command(&["down"]);
    cluster.command(&["up", "--detach", "--no-sample"]);
    cluster.wait_ready().await;
    cluster.write_endpoint().sql("insert into ledger values (20)").await;
    cluster.all_show(LEDGER, &["1", "2", "3", "11", "12", "13", "20"]).await;
    for node in cluster.nodes() {
        assert_eq!(node.rows(REPORTED).await, [format!("bad|{}", node.number())]);
    }
}

async fn an_additional_database_gets_past_the_transaction(cluster: &Cluster) {
    databases::create_shop(cluster).await;
    cluster.node(1).agent_server().in_database("shop").sql(script(0)).await;
    let endpoint = cluster.write_endpoint().in_database("shop");
    assert_eq!(endpoint.sqlstate(&write(1)).await, "08007");
    // Nothing is missing here, so the commit is acknowledged.
    endpoint.sql(&format!("{}; drop table bad", write(2))).await;
    databases::all_show(cluster, "shop", LEDGER, &["1", "2"]).await;
}

/// PostgreSQL 18.6 gives a catalog row the command ID of the rolled-back row whose location it reuses; 15.20 does not.
#[tokio::test(flavor = "multi_thread")]
async fn ddl_that_reuses_rolled_back_catalog_rows_is_replicated() {
    let cluster = cluster().await;
    let (origin, session) = (cluster.node(1), cluster.node(1).session().await);
    let renames =
        "alter table ledger rename to renamed; alter table renamed rename to ledger;".repeat(5);
    origin.agent_server().sql("vacuum (index_cleanup on) pg_class").await;
    session.rows(&format!("begin; savepoint s; {renames} rollback to s")).await.unwrap();
    origin.agent_server().sql("vacuum (index_cleanup on) pg_class").await;
    let rest = format!(
        "comment on table ledger is ''; insert into ledger values (1); {renames} alter table ledger add v int; commit"
    );
    session.rows(&rest).await.unwrap();
    cluster.write_endpoint().sql("insert into ledger values (2, 2)").await;
    cluster.all_show("select id, coalesce(v, 0) from ledger order by id", &["1|0", "2|2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_of_more_than_one_gigabyte_stays_on_its_node() {
    if synapsedb_dev::place::available_bytes().is_some_and(|bytes| bytes < 6 << 30) {
        return crate::skip_on_this_machine("it needs 6 GiB of memory");
    }
    let cluster = cluster().await;
    let origin = cluster.node(1);
    origin.sql("create table large (id int primary key, a text, b text, c text)").await;
    let insert = "set default_toast_compression = lz4; insert into ledger values (1);
        create temporary table compressed as select repeat(repeat('x', 1 << 20), 350) v;
        insert into large select 1, v, v, v from compressed";
    origin.sql(insert).await;
    cluster.write_endpoint().sql("insert into ledger values (2)").await;
    cluster.all_show(LEDGER, &["1", "2"]).await;
    assert_eq!(origin.rows(REPORTED).await, ["large|1"]);
    assert_eq!(origin.value("select octet_length(c) >> 20 from large").await, "350");
}
