//! Archiving problems are reported on every node, another node takes over, and the resulting gap is listed.

use serde_json::{Value, json};
use synapsedb_cluster::os::files::write_atomic;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use super::{cluster_id, done, names, post, refused};
use crate::failover::says;
use crate::{NOTICED, cluster};

async fn await_failing(node: &Node, expected: f64) {
    eventually("the metric reports the state of the archive", NOTICED, async || {
        let value = node.metric("synapsedb_backup_archive_failing", "").await;
        if value == expected { Ok(()) } else { Err(value.to_string()) }
    })
    .await;
}

pub(super) async fn await_status(node: &Node, condition: impl Fn(&Value) -> bool) {
    eventually("the backup status is as expected", NOTICED, async || {
        let status = node.http(HttpPort::Backup, "/backup/status").await;
        if condition(&status) { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

fn list(cluster: &Cluster) -> Value {
    serde_json::from_str(&done(cluster, &["backup", "ls"], &["-o", "json"])).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_are_reported_and_another_node_takes_over() {
    let cluster = cluster(3).await;
    let (observer, archiver) = (cluster.node(1), cluster.node(3));
    done(&cluster, &["backup", "now"], &["--node", "2"]);
    done(&cluster, &["backup", "now"], &["--node", "3"]);
    let backup = names(&cluster).remove(0);
    await_status(observer, |status| {
        status["last"]["id"] == backup && status["archive"]["node"] == 3
    })
    .await;

    let store = cluster.data().join("backups").join(cluster_id(&cluster));
    let (wal, aside) = (store.join("wal/3-1"), store.join("aside"));
    std::fs::rename(&wal, &aside).unwrap();
    std::fs::write(&wal, "").unwrap();
    archiver.sql("create table unarchived ()").await;
    post(archiver, "/backup/archive").await;
    says(&cluster, &["status"], "WAL archiving is failing").await;
    await_failing(archiver, 1.0).await;
    await_status(observer, |status| status["archive"]["problem"].is_string()).await;
    archiver.pause_agent();
    std::fs::remove_file(&wal).unwrap();
    std::fs::rename(&aside, &wal).unwrap();
    archiver.resume();
    await_failing(archiver, 0.0).await;
    let listed = list(&cluster);
    assert_eq!(
        (&listed["gaps"], &listed["backups"][0]["id"]),
        (&json!([]), &json!(backup)),
        "{listed}"
    );

    archiver.kill_agent();
    says(&cluster, &["status"], "node 3 no longer archives WAL").await;
    await_status(observer, |status| {
        status["archive"]["node"] != 3 && status["archive"]["archived_lsn"].is_string()
    })
    .await;
    await_failing(observer, 0.0).await;
    eventually("the gap is listed", NOTICED, async || {
        for node in &cluster.nodes()[..2] {
            post(node, "/backup/archive").await;
        }
        let text = done(&cluster, &["backup", "ls"], &[]);
        if text.contains("Gap:") { Ok(()) } else { Err(text) }
    })
    .await;
    let listed = list(&cluster);
    let [from, to] = ["from", "to"].map(|end| listed["gaps"][0][end].as_str().unwrap());
    for end in [from, to] {
        assert!(done(&cluster, &["restore"], &[end, "--plan"]).contains(end));
    }
    let in_gap = observer.value(&format!("select timestamptz '{from}' + '1 ms'")).await;
    let error = refused(&cluster, &["restore"], &[&in_gap, "--plan"]);
    assert!(error.contains("is archived only up to"), "{error}");

    // A recovery window needs the last backup before its start.
    let ids = names(&cluster);
    assert_eq!(ids.len(), 3);
    for (id, time) in ids[1..].iter().zip(["2020-01-02T00:00:00Z", "2020-01-01T00:00:00Z"]) {
        let file = store.join(format!("base/{id}/backup.json"));
        let mut record: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        record["point_at"] = json!(time);
        std::fs::write(&file, record.to_string()).unwrap();
    }
    done(&cluster, &["backup", "expire"], &["--keep-days", "7", "--yes"]);
    assert_eq!(names(&cluster), ids[..2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_applies_to_the_archive_without_a_restart() {
    let cluster = cluster(1).await;
    let (node, key) = (cluster.node(1), cluster.data().join("backup.key"));
    let install = |text: String| write_atomic(&key, text.as_bytes(), 0o600).unwrap();
    let await_backup_after = async |old: &str| {
        await_status(node, |status| {
            status["last"]["id"] != old && status["archive"]["gap"].is_null()
        })
        .await;
    };
    done(&cluster, &["backup", "now"], &[]);
    let plain = names(&cluster).remove(0);
    install("ab".repeat(32));
    let report = done(&cluster, &["config", "set"], &["backup.key_file", key.to_str().unwrap()]);
    assert!(report.contains("in effect"), "{report}");
    done(&cluster, &["backup", "point"], &["encrypted"]);
    let wal = cluster.data().join(format!("backups/{}/wal/1-1", cluster_id(&cluster)));
    let files = wal.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let last =
        files.filter(|path| path.extension().is_some_and(|suffix| suffix == "zst")).max().unwrap();
    assert!(std::fs::read(last).unwrap().starts_with(b"age-encryption.org"));
    let (_, findings, _) = crate::repl::run(&cluster, &["doctor"], &[]);
    assert!(findings.contains("backups") && !findings.contains("not encrypted"), "{findings}");
    await_backup_after(&plain).await;

    let encrypted = names(&cluster).remove(0);
    install(format!("{}\n{}", "cd".repeat(32), "ab".repeat(32)));
    node.sql("create table kept as select 4711 as id").await;
    assert!(done(&cluster, &["backup", "dump"], &["latest", "-t", "kept"]).contains("4711"));
    assert_eq!(names(&cluster)[0], encrypted, "a rotation needs no backup");
    install("cd".repeat(32));
    post(node, "/backup/archive").await;
    await_backup_after(&encrypted).await;
    assert!(done(&cluster, &["backup", "dump"], &["latest", "-t", "kept"]).contains("4711"));
}
