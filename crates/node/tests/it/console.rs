//! The web console in headless Chromium, and the routes through which it reaches all nodes.

use std::process::Command;

use synapsedb_dev::HttpPort;

/// Fills a node's conflict log to its default limit.
const CONFLICTS: &str = "insert into synapsedb.conflict (at, schema_name, table_name, type, resolution, key)
    select now() - interval '1 h', 'public', 'earlier', 'update_update', 'remote', jsonb_build_object('id', n)
    from generate_series(1, 100000) n";

#[tokio::test(flavor = "multi_thread")]
async fn every_page_and_action_works_in_a_browser() {
    let has_driver =
        Command::new("/usr/bin/python3").args(["-c", "import psycopg, selenium"]).output();
    if !has_driver.is_ok_and(|output| output.status.success())
        || !std::fs::exists("/usr/bin/chromedriver").unwrap()
    {
        return crate::skip(
            "chromium-driver, python3-selenium or python3-psycopg is not installed",
        );
    }
    let cluster = crate::cluster(3).await;
    crate::failover::pause(&cluster).await;
    crate::failover::make_primary(&cluster, 1).await;
    cluster.command(&["config", "set", "node.zone", "eu-west-1a", "--node", "3"]);
    cluster.node(1).agent_server().sql(CONFLICTS).await;
    let nodes = cluster.nodes().iter().map(|node| {
        let sql = crate::privileges::admin(node).url();
        serde_json::json!({ "http": node.url(HttpPort::Raft, "/"), "sql": sql, "pid": node.agent_pid() })
    });
    let output = Command::new("/usr/bin/python3")
        .args(["-c", include_str!("console.py"), &serde_json::Value::from_iter(nodes).to_string()])
        .arg(cluster.binary().path())
        .env("SYNAPSEDB_DATA", cluster.data())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_can_neither_act_nor_read_statements() {
    let cluster = crate::shared().await;
    assert_eq!(cluster.node(1).http(HttpPort::Backup, "/nodes/2/gossip/members").await["node"], 2);
    tokio::task::block_in_place(|| check_access(cluster.node(1)));
}

fn check_access(node: &synapsedb_dev::Node) {
    let (client, url) = (synapsedb_dev::http::client(), |path| node.url(HttpPort::Gossip, path));
    assert_eq!(client.get(url("/nodes/2/activity")).send().unwrap().status(), 200);
    assert_eq!(client.get(url("/nodes/9/ready")).send().unwrap().status(), 404);
    for (name, value) in [
        ("origin", "https://other.example"),
        ("sec-fetch-site", "same-site"),
        ("host", "rebound.example"),
    ] {
        for request in
            [client.post(url("/nodes/2/backup/cancel")), client.get(url("/nodes/2/activity"))]
        {
            let response =
                request.header(name, value).header("accept-language", "en").send().unwrap();
            assert_eq!(response.status(), 401, "{name}: {response:?}");
        }
    }
}
