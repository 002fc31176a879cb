//! Transactions are applied exactly once at any server age, and the agent's slots do not prevent freezing.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Cluster, Node, eventually};

use crate::databases::{all_show, await_state};
use crate::{NOTICED, binary, cluster_on_18, disable_verification, failure, postgresql_18};

/// `unrecorded` loses its verified progress, like a database that an earlier release has suspended.
const DATABASES: [&str; 4] = ["synapsedb", "active", "suspended", "unrecorded"];
/// The table has no key, so a transaction that is applied twice leaves two rows.
const CREATE: &str = "create table log (n int)";
const INSERT: &str = "insert into log values (1)";
const COUNT: &str = "select count(*) from log";
const EPOCH: &str = "select txid_current() >> 32";

#[tokio::test(flavor = "multi_thread")]
async fn active_and_suspended_databases_survive_wraparound_and_freezing() {
    let cluster = near_wraparound().await;
    cluster.write_endpoint().sql("create database closed").await;
    for database in DATABASES {
        if database != "synapsedb" {
            cluster.write_endpoint().sql(&format!("create database {database}")).await;
        }
        cluster.write_endpoint().in_database(database).sql(CREATE).await;
        insert_on_all_nodes(&cluster, database, 0).await;
    }
    for node in cluster.nodes() {
        await_state(node, "closed", "suspended").await;
        await_state(node, "suspended", "suspended").await;
        await_state(node, "unrecorded", "suspended").await;
        assert_eq!(node.value(EPOCH).await, "0");
    }
    // The archiver's slot, and a client's slot whose age every new slot inherits.
    cluster.command(&["backup", "now", "--node", "1"]);
    let superuser = cluster.node(1).agent_server();
    superuser.sql("select pg_create_logical_replication_slot('stale', 'pgoutput')").await;
    superuser.sql("alter database closed allow_connections false").await;

    let rows = write_across_wraparound(&cluster).await;
    await_closed_again(cluster.node(1)).await;
    for node in cluster.nodes() {
        await_young_slots(node).await;
    }
    let findings = failure(&cluster, &["doctor", "--json"]);
    assert_eq!(findings.matches("prevents freezing").count(), 1, "{findings}");
    assert!(findings.contains("stale"), "{findings}");
    cluster.node(1).stop();
    cluster.node(1).start();
    cluster.wait_ready().await;
    for name in ["xid_age", "slot_xid_age", "freeze_max_age"] {
        eventually(name, NOTICED, async || {
            let age = cluster.node(1).metric(&format!("synapsedb_postgres_{name}"), "").await;
            if age >= 100_000.0 { Ok(()) } else { Err(age.to_string()) }
        })
        .await;
    }
    superuser.sql("select pg_drop_replication_slot('stale')").await;

    for node in cluster.nodes() {
        freeze_and_restart(node).await;
        cluster.wait_ready().await;
    }
    for (database, rows) in DATABASES.into_iter().zip([rows, rows, 2, 2]) {
        insert_on_all_nodes(&cluster, database, rows).await;
        let migration = "alter table log add m int; update log set m = 1";
        cluster.write_endpoint().in_database(database).sql(migration).await;
        all_show(&cluster, database, "select sum(m) from log", &[&(rows + 2).to_string()]).await;
    }
    for node in cluster.nodes() {
        assert!(!node.log().contains("could not verify transaction"), "{}", node.log_tail());
    }
}

/// Node 2 inherits a record that none of its transactions are applied. On a copy of node 2, that record is false.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_joined_node_does_not_repeat_its_transactions() {
    let Some(mut cluster) = cluster_on_18(1, |_| {}).await else { return };
    // New nodes take their binaries from the layout.
    let path = cluster.data().join("cluster.json");
    let mut layout: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    layout["bin_dir"] = serde_json::json!(postgresql_18());
    std::fs::write(&path, layout.to_string()).unwrap();
    cluster.node(1).sql(CREATE).await;
    for (source, rows) in [(1, 0), (2, 2)] {
        cluster.join(Some(source));
        cluster.wait_ready().await;
        insert_on_all_nodes(&cluster, "synapsedb", rows).await;
    }
}

/// Prefers PostgreSQL 18, because the progress of version 15 needs no verification.
async fn near_wraparound() -> Cluster {
    let cluster = binary().lay_out(2);
    let real = postgresql_18().unwrap_or_else(|| programs(None).unwrap());
    let bin_dir = cluster.data().join("aged");
    std::fs::create_dir(&bin_dir).unwrap();
    for program in real.read_dir().unwrap().flatten().filter(|entry| entry.file_name() != "initdb")
    {
        symlink(program.path(), bin_dir.join(program.file_name())).unwrap();
    }
    let initdb = bin_dir.join("initdb");
    std::fs::write(&initdb, include_str!("freezing/initdb.sh")).unwrap();
    std::fs::set_permissions(&initdb, std::fs::Permissions::from_mode(0o755)).unwrap();
    // Verification would resume the suspended databases.
    disable_verification(&cluster);
    for node in cluster.nodes() {
        synapsedb_dev::transactions::tolerate_stalls(node);
        node.configure("postgres.bin_dir", bin_dir.to_str().unwrap());
        node.configure("postgres.settings.autovacuum", false);
        node.configure("postgres.settings.autovacuum_freeze_max_age", 100_000);
        node.configure("replication.database_idle_ms", 2_000);
    }
    cluster.start().await;
    cluster
}

async fn insert_on_all_nodes(cluster: &Cluster, database: &str, rows: usize) {
    all_show(cluster, database, COUNT, &[&rows.to_string()]).await;
    for node in cluster.nodes() {
        node.server().in_database(database).sql(INSERT).await;
    }
    all_show(cluster, database, COUNT, &[&(rows + cluster.nodes().len()).to_string()]).await;
}

/// Uses 110,000 transaction IDs on each node. Returns the number of rows in each active database.
async fn write_across_wraparound(cluster: &Cluster) -> usize {
    // The global transaction starts a decoder with a temporary slot.
    let global = cluster.write_endpoint().session().await;
    global.rows("set synapsedb.commit_scope = 'all'").await.unwrap();
    global.rows("update log set n = 2").await.unwrap();
    let load = format!(
        "do $$ begin for i in 1..5500 loop
            if i % 100 = 0 then set local synchronous_commit = off; {INSERT}; commit;
            else perform txid_current(); rollback; end if;
        end loop; end $$"
    );
    for _ in 0..10 {
        for node in cluster.nodes() {
            let active = node.server().in_database("active");
            tokio::join!(node.sql(&load), active.sql(&load));
        }
    }
    for node in cluster.nodes() {
        assert_eq!(node.value(EPOCH).await, "1");
    }
    2 + 10 * 2 * 55
}

/// The agent opens database `closed` only to advance its slot. The manual freeze then needs a login too.
async fn await_closed_again(node: &Node) {
    let state = "checkpoint; select datallowconn, age(catalog_xmin) < 50000
        from pg_database join pg_replication_slots on datoid = oid where datname = 'closed'";
    let superuser = node.agent_server();
    eventually("the database is closed", NOTICED, async || superuser.shows(state, &["f|t"]).await)
        .await;
    superuser.sql("alter database closed allow_connections true").await;
}

async fn await_young_slots(node: &Node) {
    let old = "checkpoint; select slot_name from pg_replication_slots
        where slot_name <> 'stale' and greatest(age(xmin), age(catalog_xmin)) > 30000";
    eventually("the slots permit freezing", NOTICED, async || {
        node.agent_server().shows(old, &[]).await
    })
    .await;
}

async fn freeze_and_restart(node: &Node) {
    await_young_slots(node).await;
    node.kill_agent();
    let superuser = node.agent_server();
    let session = superuser.session().await;
    session
        .rows("set synchronous_commit = local; set session_replication_role = replica")
        .await
        .unwrap();
    let allow =
        |is_allowed: bool| format!("alter database template0 allow_connections {is_allowed}");
    session.rows(&allow(true)).await.unwrap();
    eventually("the commit timestamps are removed", NOTICED, async || {
        for database in superuser.rows("select datname from pg_database").await {
            let vacuum = superuser.in_database(&database).session().await;
            vacuum.rows("set synchronous_commit = local").await.unwrap();
            vacuum.rows("vacuum freeze").await.unwrap();
        }
        let known = "select count(pg_xact_commit_timestamp(xmin)) from public.log";
        superuser.in_database("suspended").shows(known, &["0"]).await
    })
    .await;
    session.rows(&allow(false)).await.unwrap();
    let forget = "update synapsedb.verified_progress set origin = 'dropped' from synapsedb.database
        where name = 'unrecorded' and origin like '%d' || id";
    session.rows(forget).await.unwrap();
    node.start();
}
