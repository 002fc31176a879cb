//! `synapsedb repl` and `conflicts`: accurate lag reporting, and the records of conflicts and quarantined changes.

use std::time::Duration;

use serde_json::{Value, json};
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::bad_input::only_here;
use crate::{NOTICED, agent, binary, cluster};

pub(crate) fn run(cluster: &Cluster, words: &[&str], arguments: &[&str]) -> (i32, String, String) {
    let data = ["--data", cluster.data().to_str().unwrap()];
    let all: Vec<_> = words.iter().chain(&data).chain(arguments).copied().collect();
    let output = binary().run(&all);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn lane(status: &Value, receiver: u64, origin: u64) -> Option<Value> {
    let rows = status["matrix"].as_array()?;
    let row = rows.iter().find(|row| row["node"] == receiver)?;
    row["lanes"].as_array()?.iter().find(|lane| lane["origin"] == origin).cloned()
}

/// Waits until `synapsedb repl` shows every node up to date with every other.
async fn await_no_lag(cluster: &Cluster) {
    eventually("every node is up to date with every other", NOTICED, async || {
        let (code, text, _) = run(cluster, &["repl"], &["-o", "json"]);
        let matrix: Value =
            serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))?;
        for (receiver, origin) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            let lane = lane(&matrix, receiver, origin).ok_or(format!("no lane: {matrix:#}"))?;
            let most = [("lag_bytes", 64 << 10), ("probe_age_ms", 5000), ("lag_ms", 1000)];
            let late =
                most.iter().any(|(name, most)| lane[name].as_u64().is_none_or(|n| n > *most));
            let time = lane["applied_commit_time"].as_str().unwrap_or_default();
            if late || !time.ends_with('Z') || code != 0 {
                return Err(format!("{code} {receiver} from {origin}: {lane}"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_is_measured_between_all_nodes_and_unknown_lag_is_reported_as_unknown() {
    let cluster = cluster(3).await;
    let look =
        async |node: u16| cluster.node(node).http(HttpPort::Raft, "/replication/status").await;
    await_no_lag(&cluster).await;
    eventually("the table shows the lag", NOTICED, async || {
        let (code, text, _) = run(&cluster, &["repl"], &[]);
        let is_shown = code == 0 && text.contains("FROM 3") && text.contains(" ms, ");
        if is_shown { Ok(()) } else { Err(format!("{code} {text}")) }
    })
    .await;

    a_held_sequence_holds_no_lag_up(&cluster).await;
    // A stalled stream: its byte lag and its age grow.
    cluster.node(1).sql("create table lagging (id int primary key, v text)").await;
    cluster.all_show("select count(*) from lagging", &["0"]).await;
    let lock = cluster.node(2).session().await;
    lock.rows("begin; lock table lagging").await.unwrap();
    cluster
        .node(1)
        .sql("insert into lagging select i, repeat('x', 1000) from generate_series(1, 2000) i")
        .await;
    eventually("node 2 says that it is behind node 1", NOTICED, async || {
        let lane = lane(&look(3).await, 2, 1).ok_or("no lane")?;
        let (bytes, lag) = (lane["lag_bytes"].as_u64(), lane["lag_ms"].as_u64());
        if bytes > Some(1_000_000) && lag > Some(3000) { Ok(()) } else { Err(format!("{lane}")) }
    })
    .await;
    eventually("the metric reports the lag", NOTICED, async || {
        let bytes = cluster.node(2).metric("synapsedb_replication_lag_bytes", "origin=\"1\"").await;
        if bytes > 1e6 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
    lock.rows("commit").await.unwrap();
    cluster.all_show("select count(*) from lagging", &["2000"]).await;

    // An origin that is down: its position is unknown, and the age shows that.
    let before = lane(&look(1).await, 1, 3).unwrap();
    cluster.node(3).kill_agent();
    eventually("the lag behind node 3 is unknown and grows old", NOTICED, async || {
        let status = look(1).await;
        let lane = lane(&status, 1, 3).ok_or("no lane")?;
        let row = status["matrix"].as_array().unwrap().iter().find(|row| row["node"] == 3).unwrap();
        let known = !lane["lag_bytes"].is_null()
            || row["lanes"].is_array()
            || !row["unreachable"].is_string();
        if known || lane["probe_age_ms"].as_u64() < Some(6000) {
            return Err(format!("{lane} {row}"));
        }
        if lane["applied_commit_time"].as_str() < before["applied_commit_time"].as_str() {
            return Err(format!("the commit time went back: {lane}"));
        }
        Ok(())
    })
    .await;
    let metrics = cluster.node(1).try_http(HttpPort::Raft, "/metrics").await.unwrap().1;
    assert!(!metrics.contains("synapsedb_replication_lag_bytes{origin=\"3\"}"), "{metrics}");
    assert!(
        cluster.node(1).metric("synapsedb_replication_probe_age_ms", "origin=\"3\"").await > 6000.0
    );
    let (code, text, _) = run(&cluster, &["repl"], &[]);
    assert!(code == 3 && text.contains("unreachable") && text.contains("? B"), "{code} {text}");
}

/// A user's transaction that holds a sequence blocks no node's probe.
async fn a_held_sequence_holds_no_lag_up(cluster: &Cluster) {
    cluster.node(2).sql("create sequence held").await;
    let holder = cluster.node(2).session().await;
    holder.rows("begin; alter sequence held cache 7").await.unwrap();
    // If the probe were blocked, its age would exceed this by now and never decrease.
    tokio::time::sleep(Duration::from_secs(6)).await;
    eventually("the probe goes on", NOTICED, async || {
        let status = cluster.node(1).http(HttpPort::Raft, "/replication/status").await;
        let lane = lane(&status, 1, 2).unwrap();
        if lane["probe_age_ms"].as_u64() < Some(5000) { Ok(()) } else { Err(lane.to_string()) }
    })
    .await;
    holder.rows("rollback").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_of_all_nodes_are_listed_and_filtered() {
    let cluster = cluster(3).await;
    an_agent_keeps_its_sessions(&cluster).await;
    for node in cluster.nodes() {
        let number = node.number();
        let sql = format!(
            "insert into synapsedb.conflict (at, schema_name, table_name, type, resolution, policy, key, local_row,
                 remote_row, local_node, local_time, remote_node, remote_lsn, remote_vector)
             select now() - i * interval '1 hour', 'public', 'clash', case i when 0 then 'insert_insert'
                 else 'update_update' end, 'remote', 'last_write_wins', jsonb_build_object('id', i), '{{\"v\": 1}}',
                 '{{\"v\": 2}}', {number}, now(), 9, '0/ABC', '{{\"1\": 5}}'
             from generate_series(0, 4) i"
        );
        agent(node).sql(&sql).await;
    }
    let list = |arguments: &[&str]| {
        let all: Vec<_> = ["-o", "json"].iter().chain(arguments).copied().collect();
        let (code, text, error) = run(&cluster, &["conflicts", "ls"], &all);
        assert_eq!(code, 0, "{text}{error}");
        serde_json::from_str::<Value>(&text).unwrap()["conflicts"].as_array().unwrap().clone()
    };
    let all = list(&[]);
    assert_eq!(all.len(), 15);
    assert!(all.is_sorted_by(|a, b| a["at"].as_str() >= b["at"].as_str()), "{all:#?}");
    assert_eq!(list(&["--node", "2"]).len(), 5);
    assert_eq!(list(&["--type", "insert_insert"]).len(), 3);
    assert_eq!(list(&["--table", "public.clash", "--since", "90m"]).len(), 6);
    assert_eq!(list(&["--table", "other"]).len(), 0);
    assert_eq!(list(&["--limit", "2"]).len(), 2);
    let (code, text, _) = run(&cluster, &["conflicts", "ls"], &["--node", "3"]);
    assert!(code == 0 && text.contains("3/5") && text.contains("public.clash"), "{text}");
    let (code, text, _) = run(&cluster, &["conflicts", "show"], &["3/5"]);
    let shown: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &shown["remote_row"], &shown["node"]), (0, &json!({"v": 2}), &json!(3)));
    assert_eq!(shown["remote_lsn"], "0/ABC");
    let (code, _, error) = run(&cluster, &["conflicts", "show"], &["3/99"]);
    assert!(code == 1 && error.contains("conflict 99 does not exist"), "{error}");
    let (code, _, error) = run(&cluster, &["conflicts", "ls"], &["--since", "the other day"]);
    assert!(code == 1 && error.contains("the other day"), "{error}");

    // The conflict log is not replicated, so the command reports a node that is down as not included.
    cluster.node(3).kill_agent();
    let (code, text, error) = run(&cluster, &["conflicts", "ls"], &["-o", "json"]);
    let shown: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(shown["conflicts"].as_array().unwrap().len(), 10);
    assert!(code == 3 && error.contains("node 3 is not included"), "{code} {error}");
    assert_eq!(agent(cluster.node(1)).value("select count(*) from synapsedb.conflict").await, "5");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantined_change_is_listed_and_skipped_on_request() {
    let cluster = crate::shared().await;
    let node = cluster.node(2);
    agent(node)
        .sql(
            "insert into synapsedb.quarantine (origin, incarnation, commit_lsn, commit_time, position, schema_name,
                 table_name, kind, new_row, relation, message, reason, sqlstate)
             values (1, 1, '0/AB', now(), 0, 'public', 'sick', 'insert', '{\"id\": 1}', 'r', 'm', 'it is too long',
                 '22001')",
        )
        .await;
    let (code, text, _) = run(&cluster, &["repl", "quarantine"], &["-o", "json"]);
    let shown: Value = serde_json::from_str(&text).unwrap();
    let entry = &shown["quarantined"][0];
    assert_eq!(
        (code, &entry["node"], &entry["sqlstate"]),
        (0, &json!(2), &json!("22001")),
        "{text}"
    );
    let id = format!("2/{}", entry["id"]);
    let (code, text, _) = run(&cluster, &["repl", "quarantine"], &[]);
    assert!(code == 0 && text.contains(&id) && text.contains("it is too long"), "{text}");

    let (code, _, error) = run(&cluster, &["repl", "retry"], &[&id]);
    assert!(code == 1 && error.contains("nothing was changed"), "{error}");
    let (code, _, error) = run(&cluster, &["repl", "skip"], &[&id]);
    assert!(code == 1 && error.contains("--yes"), "{error}");
    let (code, text, error) = run(&cluster, &["repl", "skip"], &[&id, "--yes"]);
    assert!(code == 0 && text.contains("public.sick"), "{text}{error}");
    assert!(node.log().contains("it is too long"), "the log does not keep it");
    let (code, text, _) = run(&cluster, &["repl", "quarantine"], &[]);
    assert!(code == 0 && text.contains("Nothing is in quarantine"), "{text}");
    let (code, _, error) = run(&cluster, &["repl", "skip"], &[&id, "--yes"]);
    assert!(code == 1 && error.contains("does not exist in the quarantine"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_that_outlasts_the_request_timeout_runs_once_and_reports_its_result() {
    let cluster = binary().lay_out(2);
    let peer = cluster.node(2);
    peer.configure("replication.row_timeout_ms", 600_000);
    cluster.start().await;
    let check = |body| {
        format!(
            "create or replace function is_valid(id int) returns bool language plpgsql immutable
             as $$ begin {body}; end $$"
        )
    };
    cluster.node(1).sql(&check("return true")).await;
    cluster.node(1).sql("create table t (id int primary key check (is_valid(id)))").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    only_here(peer, &check("return false")).await;
    cluster.node(1).sql("insert into t values (1), (2)").await;
    eventually("node 2 quarantines the rows", NOTICED, async || {
        peer.shows("select count(*) from synapsedb.quarantine", &["2"]).await
    })
    .await;
    let id = format!("2/{}", peer.value("select min(id) from synapsedb.quarantine").await);

    only_here(peer, &check("perform pg_sleep(11); return false")).await;
    let (code, _, error) = run(&cluster, &["repl", "retry"], &[&id]);
    assert!(code == 1 && error.contains("violates check constraint"), "{error}");
    let retries = "select max(attempts) - min(attempts) from synapsedb.quarantine";
    assert_eq!(peer.value(retries).await, "1");

    only_here(peer, &check("perform pg_sleep(11); return true")).await;
    let data = cluster.data().to_str().unwrap().to_owned();
    let change = id.clone();
    let retry = tokio::task::spawn_blocking(move || {
        binary().run(&["repl", "retry", &change, "--data", &data])
    });
    eventually("the retry runs", NOTICED, async || {
        agent(peer)
            .shows("select count(*) from pg_stat_activity where wait_event = 'PgSleep'", &["1"])
            .await
    })
    .await;
    let (code, _, error) = run(&cluster, &["repl", "skip"], &[&id, "--yes"]);
    assert!(code == 1 && error.contains("is being retried"), "{error}");
    let output = retry.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let (code, text, error) = run(&cluster, &["repl", "retry"], &["--all"]);
    assert!(code == 0 && text.contains("1 changes applied, 0 still"), "{text}{error}");
    assert_eq!(peer.value("select count(*) from t").await, "2");
}

/// A login costs the server about fifty times as much as a statement, and the stream stalls while a table is looked up.
async fn an_agent_keeps_its_sessions(cluster: &Cluster) {
    let node = cluster.node(1);
    node.sql("create table described (id int primary key)").await;
    let publisher = async || {
        let sql = "select pid from pg_stat_activity
                   where application_name = 'synapsedb publisher' and backend_type = 'client backend'";
        node.agent_server().value(sql).await
    };
    let sessions = async || {
        let sql = "select sessions from pg_stat_database where datname = current_database()";
        node.value(sql).await.parse::<i64>().unwrap()
    };
    let mut before = None;
    for id in 1..=5 {
        // The stream describes the table again.
        node.sql("analyze described").await;
        node.sql(&format!("insert into described values ({id})")).await;
        cluster.all_show("select max(id) from described", &[&id.to_string()]).await;
        let now = publisher().await;
        assert_eq!(*before.get_or_insert_with(|| now.clone()), now);
    }
    // An agent reopens its sessions for as long as its server is too slow.
    eventually("hardly anybody logs in", NOTICED, async || {
        let before = sessions().await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        match sessions().await - before {
            ..=5 => Ok(()),
            logins => Err(format!("{logins} in four seconds, two of them this test's own")),
        }
    })
    .await;
}
