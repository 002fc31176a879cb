//! Pruning of two-phase commit decisions, `GET /transactions` and `synapsedb txn`.

use serde_json::{Value, json};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, transactions};

use crate::failover::{says, tolerate_silence};
use crate::{NOTICED, binary};

const RECORDS: &str = "select count(*) from synapsedb.global_commit";
const PREPARED: &str = "select count(*) from pg_prepared_xacts";

/// Runs a `txn` command with `--json`. Returns its exit code, its output and its error message.
fn txn(cluster: &Cluster, arguments: &[&str]) -> (i32, Value, String) {
    let data = cluster.data().to_string_lossy();
    let output =
        cluster.binary().run(&[&["txn"], arguments, &["--json", "--data", &data]].concat());
    let body = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code().unwrap(), body, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
fn assert_refused(cluster: &Cluster, arguments: &[&str], expected: &str) {
    let (code, _, message) = txn(cluster, arguments);
    assert!(code == 1 && message.contains(expected), "{code}: {message}");
}

async fn with_table() -> Cluster {
    let cluster = binary().lay_out(3);
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.nodes().iter().for_each(tolerate_silence);
    cluster.start().await;
    cluster.write_endpoint().sql("create table t (id int primary key)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    cluster
}

/// Inserts or rewrites a row in a global transaction.
async fn commit_globally(cluster: &Cluster, id: u32) {
    let sql = format!("insert into t values ({id}) on conflict (id) do update set id = {id}");
    transactions::commit_eventually(&cluster.write_endpoint(), &sql).await;
}

/// Repeats a `txn` command until its exit code and output meet a condition. A node that responds late is omitted.
async fn await_output(
    cluster: &Cluster,
    arguments: &[&str],
    is_expected: impl Fn(i32, &Value) -> bool,
) {
    eventually(&format!("txn {arguments:?} has the expected output"), NOTICED, async || {
        let (code, body, message) = txn(cluster, arguments);
        if is_expected(code, &body) { Ok(()) } else { Err(format!("{code}: {body} {message}")) }
    })
    .await;
}

async fn prepare(node: &Node, id: u32, gid: &str) {
    let session = node.session().await;
    session.rows(&format!("begin; insert into t values ({id})")).await.unwrap();
    session.rows(&format!("prepare transaction $${gid}$$")).await.unwrap();
}

/// Waits until the node has neither decisions nor records of commits.
async fn await_pruned(node: &Node) {
    eventually("the decisions are pruned", NOTICED, async || {
        let retained = &node.http(HttpPort::Raft, "/transactions").await["retained_decisions"];
        if *retained != 0 {
            return Err(format!("{retained} are retained"));
        }
        node.agent_server().shows(RECORDS, &["0"]).await
    })
    .await;
}

/// A member other than the primary and node 1, which the tests query.
async fn secondary(cluster: &Cluster) -> u16 {
    let status = cluster.node(1).http(HttpPort::Raft, "/raft/status").await;
    if status["state"]["primary"] == 3 { 2 } else { 3 }
}

#[tokio::test(flavor = "multi_thread")]
async fn decisions_are_pruned_while_a_node_is_down() {
    let cluster = with_table().await;
    let (first, down) = (cluster.node(1), cluster.node(secondary(&cluster).await));
    commit_globally(&cluster, 0).await;
    cluster.all_show("select count(*) from t", &["1"]).await;
    down.stop();
    for id in 1..=10 {
        commit_globally(&cluster, id).await;
    }
    eventually("the decisions are counted", NOTICED, async || {
        // The earlier decisions may have been pruned during a stall.
        commit_globally(&cluster, 10).await;
        let retained = first.metric("synapsedb_transactions_retained_decisions", "").await;
        if retained > 0.0 { Ok(()) } else { Err("none is retained".to_owned()) }
    })
    .await;
    await_output(&cluster, &["ls"], |code, list| {
        code == 3 && list["missing"][0]["node"] == down.number()
    })
    .await;
    await_pruned(first).await;

    // The node applies the expired transactions from the stream, and then deletes their records.
    down.start();
    cluster.wait_ready().await;
    cluster.all_show("select count(*) from t", &["11"]).await;
    for node in cluster.nodes() {
        await_pruned(node).await;
    }
    cluster.all_show(PREPARED, &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resolve_never_contradicts_a_decision() {
    let cluster = with_table().await;
    let first = cluster.node(1);
    // A decision is retained only briefly, so each attempt commits a new transaction.
    eventually("the commands report the decision", NOTICED, async || {
        commit_globally(&cluster, 1).await;
        cluster.all_show(PREPARED, &["0"]).await;
        let latest = "select gid from synapsedb.global_commit order by gid desc limit 1";
        let gid = first.agent_server().rows(latest).await.pop().ok_or("there is no record")?;
        let (code, resolved, message) = txn(&cluster, &["resolve", &gid]);
        let (_, shown, _) = txn(&cluster, &["show", &gid]);
        let shown = &shown["global"][0];
        let states = [&resolved["decision"], &shown["decision"], &shown["nodes"][0]["state"]];
        assert!(states.iter().all(|state| **state != "aborted"), "{resolved} {shown}");
        let (refused, _, reason) = txn(&cluster, &["resolve", &gid, "--commit"]);
        assert_eq!(refused, 1, "{reason}");
        let is_reported = code == 0
            && states.iter().all(|state| **state == "committed")
            && reason.contains("is a global transaction");
        if is_reported { Ok(()) } else { Err(format!("{resolved} {message} {shown} {reason}")) }
    })
    .await;

    // A GID in the future cannot expire, and no coordinator knows it.
    let abandoned = "synapsedb1:9000000000000000:1:00010000000000000001000000000002:synapsedb";
    assert_refused(&cluster, &["resolve", abandoned], "could not find transaction");
    prepare(first, 2, abandoned).await;
    let (code, resolved, message) = txn(&cluster, &["resolve", abandoned]);
    assert_eq!((code, &resolved["decision"]), (0, &json!("aborted")), "{message}");
    cluster.all_show(PREPARED, &["0"]).await;
    cluster.all_show("select id from t", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_prepared_transactions_are_listed_and_finished() {
    let cluster = with_table().await;
    prepare(cluster.node(2), 1, "it's mine").await;
    prepare(cluster.node(1), 2, "twice").await;
    prepare(cluster.node(3), 3, "twice").await;
    await_output(&cluster, &["ls"], |code, list| {
        code == 0 && list["user"].as_array().map(Vec::len) == Some(3)
    })
    .await;
    await_output(&cluster, &["show", "it's mine"], |_, shown| {
        shown["user"][0]["node"] == 2 && shown["user"][0]["owner"] == cluster.node(2).server().user
    })
    .await;
    says(&cluster, &["txn", "ls"], "it's mine").await;
    eventually("the transaction is counted", NOTICED, async || {
        let count = cluster.node(2).metric("synapsedb_transactions_prepared", "user").await;
        if count == 1.0 { Ok(()) } else { Err(format!("the metric is {count}")) }
    })
    .await;

    assert_refused(&cluster, &["resolve", "it's mine"], "Specify --commit or --rollback");
    assert_refused(&cluster, &["resolve", "twice", "--commit"], "Specify the node");
    assert_refused(&cluster, &["resolve", "other", "--commit"], "could not find transaction");
    assert_refused(&cluster, &["show", "other"], "is not prepared");
    cluster.command(&["txn", "resolve", "it's mine", "--commit"]);
    cluster.command(&["txn", "resolve", "twice", "--rollback", "--node", "1"]);
    cluster.command(&["txn", "resolve", "twice", "--commit"]);
    cluster.all_show("select id from t order by id", &["1", "3"]).await;
    says(&cluster, &["txn", "ls"], "There are no prepared transactions").await;
}
