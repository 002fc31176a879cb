//! Backups are complete, detect corruption, and restore all nodes to the requested point in time.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use synapsedb_cluster::http::api::rfc3339;
use synapsedb_dev::disk::SmallDisk;
use synapsedb_dev::s3::{self, S3};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::cli::{Place, succeeded};
use crate::repl::run;
use crate::{NOTICED, cluster, skip};

mod archive;
mod bucket;
mod copied_store;
mod pending_transactions;

/// Runs a command that must succeed, and returns its output.
pub(crate) fn done(cluster: &Cluster, words: &[&str], arguments: &[&str]) -> String {
    let (code, text, error) = run(cluster, words, arguments);
    assert_eq!(code, 0, "{words:?}: {text}{error}");
    text
}

/// Runs a command that must fail, and returns its error message.
pub(crate) fn refused(cluster: &Cluster, words: &[&str], arguments: &[&str]) -> String {
    let (code, text, error) = run(cluster, words, arguments);
    assert_eq!(code, 1, "{words:?}: {text}{error}");
    error
}

/// The names of the backups, the newest first.
pub(crate) fn names(cluster: &Cluster) -> Vec<String> {
    let all: Value =
        serde_json::from_str(&done(cluster, &["backup", "ls"], &["-o", "json"])).unwrap();
    let all = all["backups"].as_array().unwrap().iter();
    all.map(|backup| backup["id"].as_str().unwrap().to_owned()).collect()
}

/// Restores the stopped cluster to `what`, and starts it.
pub(crate) async fn restore(cluster: &Cluster, what: &str) {
    cluster.stop();
    done(cluster, &["restore"], &[what, "--yes"]);
    cluster.start().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_to_a_backup_and_to_a_point_in_time() {
    let cluster = cluster(3).await;
    let first = cluster.node(1);
    first
        .sql(
            "create table kept (id serial primary key, v text);
             insert into kept (v) select 'old' from generate_series(1, 100);
             select synapsedb.set_policy('kept', 'merge_columns')",
        )
        .await;
    first.agent_server().sql("create role reader; grant select on kept to reader").await;
    cluster.all_show("select count(*) from kept", &["100"]).await;
    assert!(done(&cluster, &["backup", "now"], &["--node", "2"]).contains("is complete"));
    let backup = names(&cluster).remove(0);
    assert!(done(&cluster, &["backup", "verify"], &[]).contains("is intact"));

    // Each node's writes after the backup are restored up to the recovery target, and no later ones.
    for node in cluster.nodes() {
        let sql = format!("insert into kept (v) values ('node {}')", node.number());
        node.sql(&format!("{sql}; select lo_from_bytea(0, 'object')")).await;
    }
    cluster.all_show("select count(*) from kept", &["103"]).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let moment = rfc3339(SystemTime::now());
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.node(3).sql("delete from kept").await;
    cluster.all_show("select count(*) from kept", &["0"]).await;
    let plan = done(&cluster, &["restore"], &[&moment, "--plan"]);
    assert!(plan.contains(&backup) && plan.contains("Nothing was changed"), "{plan}");
    restore(&cluster, &moment).await;
    cluster.all_show("select count(*), max(v) from kept", &["103|old"]).await;
    cluster.node(3).sql("select lo_from_bytea(0, 'object')").await;
    cluster.all_show("select lo_get(oid) = 'object' from pg_largeobject_metadata", &["t"; 4]).await;

    // The cluster works as before: all nodes write, no sequence value repeats, policies and privileges exist.
    for node in cluster.nodes() {
        node.sql("insert into kept (v) select 'new' from generate_series(1, 10)").await;
    }
    cluster.all_show("select count(*) from kept where v = 'new'", &["30"]).await;
    // Nodes 1 and 3 can have used the second round of blocks before node 2 received their reservations.
    let skipped = "select count(*) >= 20 from kept where v = 'new' and id > 2 * 16 * 65536";
    cluster.all_show(skipped, &["t"]).await;
    let policy = "select policy from synapsedb.policies() where relation = to_regclass('kept')";
    cluster.all_show(policy, &["merge_columns"]).await;
    cluster.all_show("select has_table_privilege('reader', 'kept', 'select')", &["t"]).await;
    cluster.assert_equal_rows().await;

    // A named restore point includes everything that any node had committed when it was created.
    done(&cluster, &["backup", "now"], &[]);
    cluster.node(3).sql("insert into kept (v) values ('just before')").await;
    done(&cluster, &["backup", "point"], &["before-mistake"]);
    let error = refused(&cluster, &["backup", "point"], &["before-mistake"]);
    assert!(error.contains("already"), "{error}");
    cluster.node(1).sql("drop table kept").await;
    let sql = done(&cluster, &["backup", "dump"], &["before-mistake", "--table", "kept"]);
    assert!(sql.contains("CREATE TABLE public.kept") && sql.contains("just before"), "{sql}");
    restore(&cluster, "before-mistake").await;
    cluster.all_show("select count(*) from kept where v = 'just before'", &["1"]).await;

    // A restored incarnation has its own archive, so the older backup remains usable.
    restore(&cluster, &backup).await;
    cluster.all_show("select count(*), max(v) from kept", &["100|old"]).await;
    an_interrupted_restore_is_repeated(&cluster, &backup).await;
}

/// No agent starts after a restore that was interrupted while the nodes received their data.
async fn an_interrupted_restore_is_repeated(cluster: &Cluster, backup: &str) {
    cluster.stop();
    std::fs::write(cluster.data().join("restore.unfinished"), backup).unwrap();
    std::fs::remove_dir_all(cluster.node(3).pgdata()).unwrap();
    let error = refused(cluster, &["up"], &["--detach"]);
    assert!(error.contains(&format!("synapsedb restore {backup}")), "{error}");
    restore(cluster, backup).await;
    cluster.node(2).sql("insert into kept (v) values ('again')").await;
    cluster.all_show("select count(*) from kept", &["101"]).await;
    cluster.assert_equal_rows().await;
}

/// The WAL of the copied node contains the other nodes' commits only once it has applied them.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_includes_transactions_that_the_archiving_node_had_not_applied() {
    let cluster = cluster(3).await;
    let first = cluster.node(1);
    first
        .sql(
            "create table late (id int primary key, v text);
             create table other (id int primary key, large text);
             insert into late values (1, 'one')",
        )
        .await;
    cluster.all_show("select count(*) from late", &["1"]).await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);

    // Node 1 has the following transactions only in its spools.
    let session = first.server().session().await;
    session.rows("begin").await.unwrap();
    session.rows("lock table late in exclusive mode").await.unwrap();
    cluster.node(2).sql("insert into late values (2, 'two')").await;
    let two = async || cluster.node(3).shows("select count(*) from late", &["2"]).await;
    eventually("node 3 has the second row", NOTICED, two).await;
    cluster
        .node(3)
        .sql("update late set v = v || '!'; create table made (id int primary key)")
        .await;
    cluster.node(3).sql("insert into made values (1)").await;
    cluster.node(3).sql("insert into other values (1, repeat('x', 10000000))").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let moment = rfc3339(SystemTime::now());
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.node(3).sql("insert into late values (3, 'after')").await;
    let text = "select string_agg(id || v, ' ' order by id) from late";
    let all = async || cluster.node(2).shows(text, &["1one! 2two! 3after"]).await;
    eventually("node 2 has all rows", NOTICED, all).await;
    assert_eq!(first.rows(text).await, ["1one"]);
    // The archive reaches the present time, and includes everything that was received by then.
    done(&cluster, &["restore"], &["latest", "--plan"]);
    drop(session);

    restore(&cluster, &moment).await;
    cluster.all_show(text, &["1one! 2two!"]).await;
    cluster.all_show("select id from made", &["1"]).await;
    cluster.all_show("select octet_length(large) from other", &["10000000"]).await;
    for node in cluster.nodes() {
        let number = node.number();
        node.sql(&format!("insert into made values (1{number}); update late set v = '{number}'"))
            .await;
        cluster.all_show("select min(v) from late", &[&number.to_string()]).await;
    }
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_passes_postgresql_verification_and_corruption_is_detected() {
    let cluster = cluster(2).await;
    cluster
        .node(1)
        .sql("create table copied (id int primary key); insert into copied values (7)")
        .await;
    cluster.all_show("select count(*) from copied", &["1"]).await;
    done(&cluster, &["backup", "now"], &[]);
    let backup = names(&cluster).remove(0);

    // PostgreSQL's own tool finds no errors in the extracted backup.
    let dir = cluster.data().join("extracted");
    done(&cluster, &["backup", "extract"], &[&backup, dir.to_str().unwrap()]);
    let programs = synapsedb_cluster::postgres::Binaries::find(None, None).unwrap();
    let checked = Command::new(programs.program("pg_verifybackup"))
        .args([
            "--ignore=postgresql.auto.conf",
            "--ignore=recovery.signal",
            "--ignore=synapsedb.conf",
        ])
        .arg(&dir)
        .output()
        .unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));

    let folder =
        cluster.data().join("backups").join(cluster_id(&cluster)).join("base").join(&backup);
    let part = folder.join("part-00001.tar.zst");
    let whole = std::fs::read(&part).unwrap();
    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 1;
    std::fs::write(&part, &changed).unwrap();
    let error = refused(&cluster, &["backup", "verify"], &[]);
    assert!(error.contains("part-00001.tar.zst of the backup is damaged"), "{error}");
    std::fs::write(&part, &whole[..whole.len() - 1]).unwrap();
    for (words, arguments) in
        [(vec!["backup", "verify"], vec![]), (vec!["restore"], vec![backup.as_str(), "--plan"])]
    {
        let error = refused(&cluster, &words, &arguments);
        assert!(error.contains("part-00001.tar.zst"), "{error}");
    }
    std::fs::write(&part, &whole).unwrap();
    done(&cluster, &["backup", "verify"], &[]);

    // An expired backup can no longer be restored, and the newest backup is always retained.
    done(&cluster, &["backup", "now"], &[]);
    assert_eq!(names(&cluster).len(), 2);
    done(&cluster, &["backup", "expire"], &["--keep", "1", "--yes"]);
    assert_eq!(names(&cluster).len(), 1);
    assert!(!folder.exists() || is_empty(&folder), "{} is left", folder.display());
    let error = refused(&cluster, &["restore"], &[&backup, "--yes"]);
    assert!(error.contains("not a backup or restore point"), "{error}");

    // A node is reseeded from the store.
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    cluster.node(1).sql("insert into copied values (8)").await;
    let store = cluster.data().join("backups");
    let store = ["--from", store.to_str().unwrap(), "--yes"];
    let error = refused(&cluster, &["node", "reseed"], &[&["1"], &store[..]].concat());
    assert!(error.contains("was taken of the same node"), "{error}");
    cluster.node(2).stop();
    done(&cluster, &["node", "reseed"], &[&["2"], &store[..]].concat());
    cluster.node(2).start();
    cluster.wait_ready().await;
    cluster.node(2).sql("insert into copied values (9)").await;
    cluster.all_show("select id from copied order by id", &["7", "8", "9"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_test_compares_rows_during_writes_and_protects_its_backup_from_expiry() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    node.sql(
        r#"create table "a ""busy"" one" (id serial primary key); create table waited as select 1 as v;
           create table quiet as select 'as it was written' as v"#,
    )
    .await;
    done(&cluster, &["backup", "now"], &[]);
    let writer = node.session().await;
    let writing = tokio::spawn(async move {
        while writer
            .rows(r#"insert into "a ""busy"" one" default values; select pg_sleep(0.002)"#)
            .await
            .is_ok()
        {}
    });
    let said = done(&cluster, &["backup", "drill"], &[]);
    writing.abort();
    assert!(
        said.contains("index is intact")
            && said.contains("same rows as node 1")
            && said.contains("in 3 tables"),
        "{said}"
    );
    assert!(node.metric("synapsedb_backup_drill_rows", "").await > 2.0);

    // A change that bypasses the WAL.
    let admin = node.agent_server();
    let file = node.pgdata().join(admin.value("select pg_relation_filepath('public.quiet')").await);
    node.stop();
    std::fs::write(file, "").unwrap();
    assert!(done(&cluster, &["backup", "drill"], &[]).contains("The rows were not compared"));
    cluster.start().await;
    crate::failover::says(&cluster, &["backup", "drill"], "public.quiet has 1 rows instead of 0")
        .await;
    assert_eq!(node.metric("synapsedb_backup_drill_succeeded", "").await, 0.0);
    crate::failover::says(&cluster, &["status"], "public.quiet has 1 rows").await;

    // This restore test waits for an open transaction, and its backup becomes due for expiry meanwhile.
    let open = node.session().await;
    open.rows("begin; insert into waited values (2)").await.unwrap();
    let mut drill = Command::new(crate::binary().path());
    drill.args(["backup", "drill", "--data"]).arg(cluster.data());
    let drill = tokio::task::spawn_blocking(move || drill.output().unwrap());
    let counts = "select count(*) from pg_replication_slots where temporary";
    eventually("the drill has begun", NOTICED, async || admin.shows(counts, &["1"]).await).await;
    done(&cluster, &["backup", "now"], &[]);
    let expire = || done(&cluster, &["backup", "expire"], &["--keep", "1", "--yes"]);
    assert!(expire().starts_with("0 backups removed"));
    drop(open);
    drill.await.unwrap();
    assert!(expire().starts_with("1 backups removed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unarchived_wal_is_discarded_before_the_disk_is_full() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    done(&cluster, &["backup", "now"], &[]);
    node.stop();
    let disk = match SmallDisk::mount(&node.folder().join("spool"), 64 << 20) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("{reason:#}")),
    };
    let store = cluster.data().join("backups").join(cluster_id(&cluster));
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::write(&store, "").unwrap();
    cluster.start().await;
    for _ in 0..4 {
        node.agent_server()
            .sql("select pg_logical_emit_message(true, '', ''), pg_switch_wal()")
            .await;
    }
    let kept = "select count(*) from pg_replication_slots where slot_type = 'physical'";
    assert_eq!(node.value(kept).await, "1");
    disk.fill(2 << 20).unwrap();
    crate::failover::says(
        &cluster,
        &["status"],
        "waiting for the backup store, and the disk is nearly full",
    )
    .await;
    assert_eq!(node.value(kept).await, "0");
    // A mount point cannot be removed with the rest of the node.
    drop(disk);
    drop(cluster);
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

fn cluster_id(cluster: &Cluster) -> String {
    let text = std::fs::read_to_string(cluster.data().join("cluster.json")).unwrap();
    let layout: Value = serde_json::from_str(&text).unwrap();
    layout["cluster_id"].as_str().unwrap().to_owned()
}

/// While the store rejects writes, the backup fails with the reason and leaves nothing that looks like a backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_fails_while_the_store_is_unavailable() {
    let cluster = cluster(2).await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    // An agent that starts without the store resumes where it stopped, because its server has kept the WAL.
    let store = cluster.data().join("backups").join(cluster_id(&cluster));
    let away = store.with_extension("away");
    let node = cluster.node(1);
    node.stop();
    std::fs::rename(&store, &away).unwrap();
    std::fs::write(&store, "").unwrap();
    cluster.start().await;
    for number in 1..=3 {
        node.agent_server().sql(&format!("create table unarchived_{number} ()")).await;
        node.agent_server().sql("select pg_switch_wal()").await;
        node.agent_server().sql("checkpoint").await;
    }
    std::fs::remove_file(&store).unwrap();
    std::fs::rename(&away, &store).unwrap();
    eventually("the WAL is archived again", NOTICED, async || {
        match run(&cluster, &["backup", "point"], &["later"]) {
            (0, ..) => Ok(()),
            (_, _, error) => Err(error),
        }
    })
    .await;
    assert!(done(&cluster, &["restore"], &["later", "--plan"]).contains("takes roughly"));

    let (base, aside) = (store.join("base"), store.join("aside"));
    std::fs::rename(&base, &aside).unwrap();
    // A file occupies the path at which a directory is needed.
    std::fs::write(&base, "").unwrap();
    let error = refused(&cluster, &["backup", "now"], &["--node", "1"]);
    assert!(error.contains(" failed: "), "{error}");
    eventually("the node warns of it", NOTICED, async || {
        let (status, text) = cluster.node(1).try_http(HttpPort::Raft, "/ready").await.unwrap();
        if status == 200 && text.contains(" failed: ") { Ok(()) } else { Err(text) }
    })
    .await;
    std::fs::remove_file(&base).unwrap();
    std::fs::rename(&aside, &base).unwrap();
    assert_eq!(names(&cluster).len(), 1);
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    assert_eq!(names(&cluster).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_backup_leaves_nothing_behind() {
    let cluster = cluster(2).await;
    let node = cluster.node(1);
    cluster.stop();
    let key = cluster.data().join("backup.key");
    std::fs::write(&key, "0123456789ABCDEF".repeat(4) + "\r\n").unwrap();
    for node in cluster.nodes() {
        node.configure("backup.key_file", key.to_str().unwrap());
    }
    node.configure("backup.rate_mb", 1);
    cluster.start().await;
    done(&cluster, &["backup", "now"], &["--node", "1", "--detach"]);
    let error = refused(&cluster, &["backup", "now"], &["--node", "1"]);
    assert!(error.contains("is already in progress on this node"), "{error}");
    let base = cluster.data().join("backups").join(cluster_id(&cluster)).join("base");
    eventually("something of it is in the store", NOTICED, async || {
        if base.exists() { Ok(()) } else { Err("nothing is".to_owned()) }
    })
    .await;
    // A backup can be cancelled by its initiator, and it does not outlive its server.
    let running = node.http(HttpPort::Backup, "/backup/status").await["running"]["id"].clone();
    assert_eq!(post(node, "/backup/cancel").await["id"], running);
    not_running(node).await;
    done(&cluster, &["backup", "now"], &["--node", "1", "--detach"]);
    // A backup whose copy has not begun would continue with the restarted server.
    eventually("the copy has begun", NOTICED, async || {
        let running = node.http(HttpPort::Backup, "/backup/status").await["running"].take();
        if running["bytes"].as_u64() > Some(0) { Ok(()) } else { Err(running.to_string()) }
    })
    .await;
    node.kill_postgres();
    not_running(node).await;
    cluster.wait_ready().await;
    assert!(names(&cluster).is_empty());
    done(&cluster, &["backup", "now"], &["--node", "1", "--detach"]);
    node.kill_agent();
    node.configure("backup.rate_mb", 0);
    cluster.start().await;
    assert!(names(&cluster).is_empty());
    eventually("what there was of it is gone", NOTICED, async || {
        let left = || std::fs::read_dir(&base).into_iter().flatten().flatten();
        match left().all(|folder| is_empty(&folder.path())) {
            true => Ok(()),
            false => Err(format!("{:?}", left().map(|folder| folder.path()).collect::<Vec<_>>())),
        }
    })
    .await;
    node.sql("create table sealed (v text); insert into sealed values ('secret')").await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    done(&cluster, &["backup", "verify"], &[]);
    assert!(
        done(&cluster, &["backup", "dump"], &["latest", "--table", "sealed"]).contains("secret")
    );
    // The backup cannot be read with another key.
    std::fs::write(&key, "f".repeat(64)).unwrap();
    let error = refused(&cluster, &["backup", "verify"], &[]);
    assert!(error.contains("with a key that is not in the key file"), "{error}");
}

/// Incremental backups require PostgreSQL 17 or later.
#[tokio::test(flavor = "multi_thread")]
async fn incremental_backups_copy_only_changed_data() {
    let started = crate::cluster_on_18(2, |node| node.configure("backup.whole_every", 3));
    let Some(cluster) = started.await else { return };
    let node = cluster.node(1);
    node.sql("create table changing (id int primary key, v text)").await;
    node.sql("insert into changing select n, md5(n::text) from generate_series(1, 100000) n").await;
    for turn in 1..=4 {
        node.sql(&format!("update changing set v = 'turn {turn}' where id = {turn}")).await;
        node.agent_server().sql("checkpoint").await;
        done(&cluster, &["backup", "now"], &["--node", "1"]);
    }
    let all = done(&cluster, &["backup", "ls"], &["-o", "json"]);
    let all: Value = serde_json::from_str(&all).unwrap();
    let all = all["backups"].as_array().unwrap();
    let based_on: Vec<_> = all.iter().map(|backup| backup["based_on"].as_str()).collect();
    let id = |at: usize| all[at]["id"].as_str();
    assert_eq!(based_on, [None, id(2), id(3), None]);
    let stored = |at: usize| all[at]["stored_bytes"].as_u64().unwrap();
    assert!(stored(1) * 2 < stored(0), "{} and {}", stored(1), stored(0));
    done(&cluster, &["backup", "verify"], &[id(1).unwrap()]);
    // The backups that an incremental backup depends on are retained with it.
    done(&cluster, &["backup", "expire"], &["--keep", "2", "--yes"]);
    assert_eq!(names(&cluster).len(), 4);
    node.sql("truncate changing").await;
    cluster.all_show("select count(*) from changing", &["0"]).await;
    restore(&cluster, id(1).unwrap()).await;
    let seen = "select count(*), count(*) filter (where v like 'turn%') from changing";
    cluster.all_show(seen, &["100000|3"]).await;
}

pub(crate) async fn post(node: &Node, path: &str) -> Value {
    let url = node.url(HttpPort::Backup, path);
    let ask = move || {
        synapsedb_dev::http::client()
            .post(url)
            .json(&serde_json::json!({}))
            .send()
            .unwrap()
            .error_for_status()
            .unwrap()
            .json()
            .unwrap()
    };
    tokio::task::spawn_blocking(ask).await.unwrap()
}

async fn not_running(node: &Node) {
    eventually("no backup is being made", NOTICED, async || {
        let (_, status) = node
            .try_http(HttpPort::Backup, "/backup/status")
            .await
            .map_err(|error| format!("{error:#}"))?;
        let status: Value = serde_json::from_str(&status).map_err(|error| error.to_string())?;
        if status["running"].is_null() { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

/// If the disk is too small for both the new and the old data, nothing is changed.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_without_enough_disk_space_changes_nothing() {
    let cluster = cluster(2).await;
    cluster.node(1).sql("create table roomy (id int primary key)").await;
    cluster.all_show("select count(*) from roomy", &["0"]).await;
    done(&cluster, &["backup", "now"], &[]);
    cluster.node(1).sql("insert into roomy values (1)").await;
    cluster.all_show("select count(*) from roomy", &["1"]).await;
    cluster.stop();
    let disk = match SmallDisk::mount(cluster.node(2).folder(), 1 << 30) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("{reason:#}")),
    };
    disk.fill(24 << 20).unwrap();
    let backup = names(&cluster).remove(0);
    let error = refused(&cluster, &["restore"], &[&backup, "--yes"]);
    assert!(error.to_lowercase().contains("no space left"), "{error}");
    for entry in std::fs::read_dir(cluster.node(1).folder()).unwrap() {
        let path = entry.unwrap().path();
        assert!(!synapsedb_cluster::postgres::is_running(&path), "a server runs on {path:?}");
    }
    disk.relieve().unwrap();
    cluster.start().await;
    cluster.all_show("select count(*) from roomy", &["1"]).await;
    restore(&cluster, &backup).await;
    cluster.all_show("select count(*) from roomy", &["0"]).await;
    // A mount point cannot be removed with the rest of the node.
    cluster.stop();
    drop(disk);
    drop(cluster);
}

/// The store is intermittently busy, and unavailable for a while.
#[tokio::test(flavor = "multi_thread")]
async fn backups_are_stored_in_a_moto_bucket() {
    let Some(store) = s3::Moto::start("backups").await.unwrap() else {
        return skip("SYNAPSEDB_TEST_MOTO names no moto_server");
    };
    let cluster = with_bucket(1, store.endpoint()).await;
    done(&cluster, &["backup", "now"], &[]);
    done(&cluster, &["backup", "verify"], &[]);
    cluster.node(1).sql("create table stored as select 'behind the backup' as v").await;
    done(&cluster, &["backup", "point"], &["made"]);
    assert!(
        done(&cluster, &["backup", "dump"], &["made", "-t", "stored"])
            .contains("behind the backup")
    );
}

async fn with_bucket(nodes: u16, endpoint: &str) -> Cluster {
    let cluster = lay_out_with_bucket(nodes, endpoint);
    cluster.start().await;
    cluster
}

fn lay_out_with_bucket(nodes: u16, endpoint: &str) -> Cluster {
    let cluster = crate::binary().lay_out(nodes);
    let key = cluster.data().join("s3.key");
    std::fs::write(&key, format!("{}\r\n {}\r\n", s3::KEY.0, s3::KEY.1)).unwrap();
    for node in cluster.nodes() {
        node.configure("backup.store", "s3://backups/of/ours");
        node.configure("backup.s3_endpoint", endpoint);
        node.configure("backup.s3_key_file", key.to_str().unwrap());
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_stored_in_an_s3_bucket_and_restored() {
    let buckets = tempfile::tempdir().unwrap();
    let store = S3::start(buckets.path(), &["backups"]).await.unwrap();
    let cluster = with_bucket(2, &store.endpoint()).await;
    cluster
        .node(1)
        .sql("create table stored (id int primary key); insert into stored values (1)")
        .await;
    cluster.all_show("select count(*) from stored", &["1"]).await;
    store.fail(3);
    done(&cluster, &["backup", "now"], &[]);
    assert!(buckets.path().join("backups/of/ours").is_dir());
    done(&cluster, &["backup", "verify"], &[]);
    cluster.node(2).sql("insert into stored values (2)").await;
    cluster.all_show("select count(*) from stored", &["2"]).await;
    store.fail(2);
    done(&cluster, &["backup", "point"], &["both"]);
    cluster.node(1).sql("truncate stored").await;
    cluster.all_show("select count(*) from stored", &["0"]).await;
    restore(&cluster, "both").await;
    cluster.all_show("select id from stored order by id", &["1", "2"]).await;
    // Another key is denied access, and the error is reported.
    std::fs::write(cluster.data().join("s3.key"), "somebody\nelse").unwrap();
    let error = refused(&cluster, &["backup", "ls"], &[]);
    assert!(error.contains("s3://backups/of/ours"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_wal_was_ahead_of_the_source_replicates_after_a_restore() {
    let cluster = cluster(2).await;
    let writer = cluster.node(2);
    writer.sql("create table ahead (id int primary key)").await;
    for id in 1..=8 {
        writer.agent_server().sql("select pg_switch_wal()").await;
        writer.sql(&format!("insert into ahead values ({id})")).await;
    }
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    restore(&cluster, &names(&cluster).remove(0)).await;
    writer.sql("insert into ahead values (9)").await;
    cluster.all_show("select count(*) from ahead", &["9"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joins_a_smaller_restored_cluster_takes_no_id_of_the_backup() {
    let cluster = cluster(2).await;
    cluster
        .node(2)
        .sql("create table t (id serial primary key); insert into t default values")
        .await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    cluster.stop();
    let (place, store) = (Place::new(), cluster.data().join("backups").display().to_string());
    let run = |arguments: &[&str]| {
        succeeded(&crate::binary().run(&[arguments, &["--data", place.data()]].concat()))
    };
    let base = place.ports.get().to_string();
    run(&["restore", "latest", "--from", &store, "--nodes", "1", "--port-base", &base]);
    let output = run(&["node", "join"]);
    assert!(output.contains("Node 3 is active"), "{output}");
    run(&["verify"]);
}
