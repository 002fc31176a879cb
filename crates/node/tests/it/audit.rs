//! The audit log, the configuration of host rules, and the agent's limit of open files.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, http};

use crate::{NOTICED, binary, cluster, failure};

const SECRET: &str = "hunter2";

/// The number of audit entries that contain all `parts`, which have single quotes in place of double quotes.
fn count(log: &str, parts: &[&str]) -> usize {
    let matches = |line: &&str| parts.iter().all(|part| line.contains(&part.replace('\'', "\"")));
    log.lines().filter(|line| line.contains(" audit: ")).filter(matches).count()
}

#[track_caller]
fn assert_logged_once(log: &str, parts: &[&str]) {
    assert_eq!(count(log, parts), 1, "{parts:?} in {log}");
}

/// Sends a request that needs the token, because a page of another site counts as a remote client.
async fn send(node: &Node, method: Method, path: &str, token: &str, body: Value) -> u16 {
    let (url, token) = (node.url(HttpPort::Raft, path), token.trim().to_owned());
    let send = move || {
        let request = http::client().request(method, url).header("sec-fetch-site", "cross-site");
        request.bearer_auth(token).json(&body).send().unwrap().status().as_u16()
    };
    tokio::task::spawn_blocking(send).await.unwrap()
}

fn all_logs(cluster: &Cluster) -> String {
    cluster.nodes().iter().map(Node::log).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn administrative_actions_are_logged_with_their_callers() {
    let cluster = cluster(2).await;
    cluster.command(&["config", "show"]);
    assert_eq!(count(&all_logs(&cluster), &["http "]), 0);
    let node = cluster.node(1);
    assert_eq!(send(node, Method::GET, "/nodes", SECRET, Value::Null).await, 200);
    for _ in 1..100 {
        assert_eq!(send(node, Method::POST, "/pause", SECRET, json!({})).await, 401);
    }
    requests_are_logged(&cluster).await;
    console_commands_and_functions_are_logged(&cluster).await;
    commands_are_logged(&cluster);
    eventually("every failure is logged or counted", NOTICED, async || {
        let log = node.log();
        let reports = log.split("event=\"http authentication failed\" count=\"").skip(1);
        let suppressed: usize =
            reports.map(|rest| rest.split('"').next().unwrap().parse::<usize>().unwrap()).sum();
        let logged = count(&log, &["http authentication failed address='127.0.0.1:"]);
        (suppressed > 0 && logged + suppressed == 100)
            .then_some(())
            .ok_or(format!("{logged} + {suppressed}"))
    })
    .await;
    assert_eq!(count(&all_logs(&cluster), &[SECRET]), 0);
}

async fn requests_are_logged(cluster: &Cluster) {
    let (one, two) = (cluster.node(1), cluster.node(2));
    let token = fs::read_to_string(one.folder().join("secrets/http.token")).unwrap();
    let post = async |path: &str, body: Value| send(one, Method::POST, path, &token, body).await;
    assert_eq!(post("/nodes/2/pause", json!({ "paused": true })).await, 200);
    for (node, route) in [(one, "path='/nodes/2/pause'"), (two, "via_node='1'")] {
        let caller = ["address='127.0.0.1:", "authentication='token'"];
        assert_logged_once(
            &node.log(),
            &[caller[0], caller[1], route, "paused='true' outcome='succeeded'"],
        );
    }
    assert_eq!(post("/nodes/1/pause", json!({ "paused": false })).await, 200);
    assert_logged_once(&all_logs(cluster), &["paused='false'"]);

    let body =
        json!({ "name": "a\nb", "password": SECRET, "source": format!("password={SECRET}") });
    assert_eq!(post(&format!("/config?node=2&token={SECRET}"), body).await, 400);
    assert_logged_once(
        &one.log(),
        &["name='a\\nb' node='2' source='(hidden)' outcome='failed' status='400'"],
    );
    cluster.command(&["config", "set", "postgres.settings.app.key", SECRET]);
    assert_logged_once(
        &all_logs(cluster),
        &["authentication='local'", "key='postgres.settings.app.key'"],
    );
    assert!(!all_logs(cluster).contains(token.trim()));
}

async fn console_commands_and_functions_are_logged(cluster: &Cluster) {
    let console = cluster.write_endpoint().in_database("synapsedb_admin").session().await;
    console.rows("show pools").await.unwrap();
    console.rows("reconnect shop").await.unwrap();
    console.rows(&format!("set password = '{SECRET}'")).await.unwrap_err();
    let log = all_logs(cluster);
    assert_eq!(count(&log, &["console command role='synapsedb' address='127.0.0.1:"]), 2);
    assert_logged_once(&log, &["command='RECONNECT' argument='shop' outcome='succeeded'"]);
    assert_logged_once(&log, &["command='SET'", "outcome='failed' sqlstate='0A000'"]);

    let (node, victim) = (cluster.node(1), cluster.node(2).session().await);
    victim.rows("set application_name = victim").await.unwrap();
    let sql =
        "select synapsedb.terminate(id) from synapsedb.activity where application_name = 'victim'";
    assert_eq!(node.value(sql).await, "t");
    assert_logged_once(
        &node.log(),
        &["function call role='synapsedb'", "synapsedb.terminate", "succeeded"],
    );
}

fn commands_are_logged(cluster: &Cluster) {
    failure(cluster, &["node", "part", "9"]);
    let log = fs::read_to_string(cluster.data().join("audit.log")).unwrap();
    for outcome in ["outcome='started'", "outcome='failed'"] {
        assert_logged_once(&log, &["command uid='", "command='node part' node='9'", outcome]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_rules_are_validated_and_compared_with_those_of_the_servers() {
    const WARNING: &str = "line 1 of postgres.hba restricts clients";
    const RULES: &str =
        "# TYPE\tDATABASE\r\nhost\tall\tintern\tall\treject\r\nhost all all all md5\r\n";
    let cluster = cluster(3).await;
    let node = cluster.node(3);
    node.stop();
    assert!(
        failure(&cluster, &["config", "set", "router.hba", RULES])
            .contains("could not confirm that node 3")
    );
    node.configure("postgres.hba", vec!["host all intern 127.0.0.1/32 reject"]);
    cluster.start().await;
    let warns = |rules: &str| {
        let set = cluster.command(&["config", "set", "router.hba", rules]);
        assert_eq!(set.matches(": in effect").count(), 3, "{set}");
        let check =
            binary().run(&["config", "check", node.folder().join("agent.toml").to_str().unwrap()]);
        [set, String::from_utf8(check.stderr).unwrap(), failure(&cluster, &["doctor", "--json"])]
            .map(|output| output.matches(WARNING).count())
    };
    assert_eq!(warns("['host all all 127.0.0.0/8 md5']"), [1; 3]);
    assert_eq!(warns(RULES), [0; 3]);

    let before = cluster.command(&["config", "show"]);
    for (rules, expected) in [
        ("# first\nhost all all all trust", "line 2 (\"host all all all trust\")"),
        ("host all intern all reject", "would reject all clients"),
        ("[host all all all md5]", "array of quoted strings"),
        ("", "the value is empty"),
    ] {
        let error = failure(&cluster, &["config", "set", "router.hba", rules]);
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(cluster.command(&["config", "show"]), before);
    assert!(cluster.command(&["config", "unset", "router.hba"]).contains(WARNING));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_raises_its_limit_of_open_files() {
    let cluster = cluster(1).await;
    cluster.stop();
    let script =
        "ulimit -Sn 256 && ulimit -Hn 1000 && exec \"$0\" up --detach --no-sample --data \"$1\"";
    let mut shell = std::process::Command::new("sh");
    let started =
        shell.args(["-c", script]).arg(binary().path()).arg(cluster.data()).output().unwrap();
    let findings = failure(&cluster, &["doctor", "--json"]);
    cluster.command(&["down"]);
    assert!(findings.contains("the agent can open 1000 files"), "{findings} {started:?}");
}
