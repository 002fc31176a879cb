//! `synapsedb import` from a plain server.

mod sources;

use std::path::Path;

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{Postgres, programs};
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::{NOTICED, failover, failure};

const PASSWORD: &str = "source-s3cret";
const REMAINS: &str =
    "select slot_name from pg_replication_slots union all select pubname from pg_publication";
const ORDERS: &str = r#""Sh op"."Or""der""#;
const CUTOVER: [&str; 3] = ["import", "cutover", "--yes"];

async fn source() -> Postgres {
    Postgres::start(
        "source",
        &programs(None).unwrap(),
        "wal_level = logical\nfsync = off",
        PASSWORD,
    )
    .await
    .unwrap()
}

/// Writes until the source refuses, and returns the last acknowledged order.
async fn write_orders(source: Server) -> String {
    let (session, mut last) = (source.session().await, String::new());
    let sql = format!(
        "update wide set c1 = c1 + 1 where id = 7; insert into {ORDERS} (note) values ('x') returning id"
    );
    while let Ok(rows) = session.rows(&sql).await {
        last = rows.concat();
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    last
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_under_load_is_imported_while_a_node_is_down_and_the_primary_changes() {
    let (cluster, postgres) = (failover::patient_cluster().await, source().await);
    let (source, url) = (postgres.server(), postgres.server().url());
    failover::make_primary(&cluster, 1).await;
    source.sql(include_str!("import/source.sql")).await;
    let refused = failure(&cluster, &["import", "--from", &url]);
    assert!(
        refused.contains("REPLICA IDENTITY FULL: \"Sh op\".audit")
            && refused.contains("Nothing was"),
        "{refused}"
    );
    source.sql("alter table audit replica identity full").await;

    let writer = tokio::spawn(write_orders(source.clone()));
    cluster.node(3).stop();
    let started = cluster.command(&["import", "--from", &url]);
    assert!(started.contains("unlogged tables are not copied: \"Sh op\".cache"), "{started}");
    failover::make_primary(&cluster, 2).await;
    differences_prevent_the_cutover(&cluster, source).await;
    assert!(!writer.is_finished());
    source.sql("grant pg_monitor to readers; alter database postgres set app.key = 'x'").await;
    source.sql("create role late login password 'secret'").await;
    let cutover = cluster.command(&CUTOVER);
    let changes = "\"app.key\", ALTER ROLE late, CREATE ROLE late, GRANT pg_monitor TO readers.\n";
    assert!(cutover.contains(changes), "{cutover}");

    let last: i64 = writer.await.unwrap().parse().unwrap();
    for write in [
        "delete from audit",
        "begin read write; insert into reading default values",
        "truncate reading_low",
        "set session_replication_role = replica; delete from audit",
    ] {
        assert_eq!(source.sqlstate(write).await, "25006", "{write}");
    }
    assert_eq!(source.rows(REMAINS).await, [""; 0]);
    let app =
        Server { user: "App's".into(), password: "app secret".into(), ..cluster.write_endpoint() };
    for table in [ORDERS, "audit", "reading", "summary", "wide"] {
        let sql =
            format!("set timezone = utc; select count(*), sum(hashtext(t::text)) from {table} t");
        assert_eq!(app.rows(&sql).await, source.rows(&sql).await, "{table}");
    }
    let next: i64 = app
        .value(&format!("insert into {ORDERS} default values returning id"))
        .await
        .parse()
        .unwrap();
    assert!(next > last, "{next} after {last}");
    let others = "select current_setting('work_mem'), pg_has_role('readers', 'usage'), nextval('unused') >= 77,
        encode(lo_get(4242), 'escape')";
    assert_eq!(app.value(others).await, "7MB|t|t|document");
    cluster.node(3).start();
    cluster.wait_ready().await;
    crate::sharding::faults::command(&cluster, &["verify"]).await;
    cluster
        .all_show(
            "select reason from synapsedb.quarantine union all select type from synapsedb.conflict",
            &[],
        )
        .await;
    assert_secret(&cluster, PASSWORD).await;
}

async fn differences_prevent_the_cutover(cluster: &Cluster, source: &Server) {
    let target = cluster.node(1).agent_server();
    let negate = "update \"Sh op\".reading set v = -v where id = 9";
    let subscribe = "create subscription feed connection 'host=/nonexistent' publication p with (connect = false);
        alter subscription feed enable";
    let unsubscribe =
        "alter subscription feed disable; alter subscription feed set (slot_name = none);
        drop subscription feed";
    for (server, change, undo, message) in [
        (
            source,
            "create index later on reading_low (v)",
            "drop index later",
            "differs at \"CREATE INDEX later",
        ),
        (source, subscribe, unsubscribe, "cannot stop the writes of these subscriptions: feed"),
        (&target, negate, negate, "differ from the source: \"Sh op\".reading_low"),
    ] {
        server.sql(change).await;
        let refused = failure(cluster, &CUTOVER);
        assert!(refused.contains(message), "{refused}");
        server.sql(undo).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_resumes_after_a_kill_and_a_canceled_one_leaves_no_slot() {
    let (mut cluster, postgres) = (crate::cluster(3).await, source().await);
    let (source, url) = (postgres.server(), postgres.server().url());
    failover::pause(&cluster).await;
    failover::make_primary(&cluster, 1).await;
    cluster.write_endpoint().sql("create database shop").await;
    cluster.use_database("shop");
    // The copy of table `held` waits for a lock that the test holds in the cluster.
    let tables = "create table t as select generate_series(1, 20000) as id; alter table t add primary key (id);
        create table held (id int primary key check (pg_advisory_xact_lock_shared(1)::text = ''));
        insert into held values (1); grant all on t to public";
    source.sql(tables).await;
    let holder = cluster.node(1).session().await;
    holder.rows("select pg_advisory_lock(1)").await.unwrap();
    let data = cluster.data().to_str().unwrap().to_owned();
    let import = ["import", "--from", &url, "--database", "shop"];
    let mut command = std::process::Command::new(cluster.binary().path())
        .args(import)
        .args(["--data", &data])
        .spawn()
        .unwrap();
    cluster.all_show("select count(*) from t", &["20000"]).await;
    cluster.node(1).kill_agent();
    source.sql("delete from t where id <= 1000").await;
    drop(holder);
    cluster.node(1).start();
    assert!(command.wait().unwrap().success());
    cluster.join(Some(1));
    cluster.use_database("shop");
    cluster.wait_ready().await;
    source.sql("insert into t values (0)").await;
    cluster.all_show("select count(*) from t", &["19001"]).await;
    let subscriptions = "select count(subname) from pg_subscription";
    assert_eq!(cluster.node(4).value(subscriptions).await, "0");

    failover::make_primary(&cluster, 2).await;
    cluster.node(1).kill_agent();
    cluster.command(&["import", "cancel"]);
    assert_eq!(source.rows(REMAINS).await, [""; 0]);
    assert!(failure(&cluster, &import).contains("The cluster has these tables"));
    cluster.node(1).start();
    eventually("the subscription is gone", NOTICED, async || {
        cluster.node(1).shows(subscriptions, &["0"]).await
    })
    .await;
    cluster.command(&[&import[..], &["--clean", "--yes"]].concat());
    assert!(cluster.command(&CUTOVER).contains("Verified 19002 rows in 2 tables"));
    assert_secret(&cluster, PASSWORD).await;
}

/// Checks that a password is in no response, and in no file outside the servers' data directories.
pub(crate) async fn assert_secret(cluster: &Cluster, password: &str) {
    for route in ["/jobs", "/links", "/status", "/activity"] {
        let body = cluster.node(2).http(HttpPort::Raft, route).await.to_string();
        assert!(!body.contains(password), "{body}");
    }
    assert_eq!(files_with(cluster.data(), password), "");
}

fn files_with(dir: &Path, text: &str) -> String {
    let output = std::process::Command::new("grep")
        .args(["-rlsF", "--exclude-dir=pgdata", text])
        .arg(dir)
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}
