//! Rolling updates, reseeds, restores and restore tests as jobs.

use std::process::Command;

use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_dev::binary::root;
use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::attached::{GOOD, attached, server};
use crate::backup::{done, names, post, refused};
use crate::cli::{Place, succeeded};
use crate::failover::says;
use crate::{NOTICED, binary, cluster};

/// Runs the scenarios that also run in Compose. Each host is its cluster directory, followed by a command prefix.
pub(crate) fn run_scenarios(hosts: &[Vec<String>; 3]) {
    let mut script = Command::new("python3");
    script.arg("-B").arg(root().join("tests/integration/test_operations.py")).arg("hosts");
    script.arg(binary().path()).arg(serde_json::json!(hosts).to_string());
    succeeded(&script.output().unwrap());
}

#[test]
fn operations_on_one_host_survive_kills_and_a_node_that_is_down() {
    let place = Place::new();
    succeeded(&place.up());
    run_scenarios(&[(); 3].map(|()| vec![place.data().to_owned()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_server_is_restarted_and_restored_with_the_operators_commands() {
    let (server, other) = (server(GOOD).await, server(GOOD).await);
    let cluster = attached(server.server(), "secret");
    let (node, endpoint) = (cluster.node(1), cluster.write_endpoint());
    node.start();
    eventually("the node is ready", NOTICED, async || node.ready().await).await;
    endpoint
        .sql("create table kept (id serial primary key); insert into kept default values")
        .await;
    done(&cluster, &["backup", "now"], &[]);
    done(&cluster, &["backup", "point"], &["one"]);
    endpoint.sql("insert into kept default values").await;
    assert!(done(&cluster, &["backup", "drill"], &[]).contains("has the same rows"));
    assert!(
        refused(&cluster, &["restore"], &["one", "--plan"]).contains("operations.stop_command")
    );
    assert!(
        refused(&cluster, &["update", "run"], &["--only-postgres"])
            .contains("operations.stop_command")
    );

    let user = if rustix::process::geteuid().is_root() { "runuser -u postgres --" } else { "" };
    let (programs, data) = (programs(None).unwrap(), server.pgdata());
    let pg_ctl = format!("{user} {}/pg_ctl -D {}", programs.display(), data.display());
    node.configure("operations.stop_command", format!("{pg_ctl} stop"));
    node.configure("operations.start_command", format!("{pg_ctl} start"));
    node.configure("operations.data_dir", other.pgdata().to_str().unwrap());
    assert!(
        refused(&cluster, &["restore"], &["one", "--yes"]).contains("is not the data directory")
    );
    node.configure("operations.data_dir", data.to_str().unwrap());

    let (before, settings) = (
        endpoint.value("select now()").await,
        std::fs::read(data.join("postgresql.conf")).unwrap(),
    );
    done(&cluster, &["update", "run"], &[]);
    assert_eq!(
        endpoint.value(&format!("select pg_postmaster_start_time() > '{before}'")).await,
        "t"
    );
    done(&cluster, &["restore"], &["one", "--yes"]);
    assert_eq!(endpoint.value("select count(*) from kept").await, "1");
    assert_eq!(std::fs::read(data.join("postgresql.conf")).unwrap(), settings);
    node.stop();
    synapsedb_cluster::postgres::stop_leftover(&data, NOTICED).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_fails_on_one_node_leaves_the_cluster_running_and_no_staging_directory() {
    let cluster = cluster(3).await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    let session = cluster.write_endpoint().session().await;
    session.rows("create table later as select 1; create temp table pinned ()").await.unwrap();
    cancel_restore(&cluster).await;
    let (store, empty) = (cluster.data().join("backups"), cluster.data().join("empty"));
    // The primary plans the restore, and the command reads the store of node 1.
    let odd =
        cluster.node(if session.rows("select node from synapsedb.node").await.unwrap() == ["3"] {
            2
        } else {
            3
        });
    odd.configure("backup.store", empty.to_str().unwrap());
    let error = refused(&cluster, &["restore"], &["latest", "--yes"]);
    assert!(
        error.contains("the same backup store") && error.contains("The cluster is unchanged"),
        "{error}"
    );
    odd.configure("backup.store", store.to_str().unwrap());
    session.rows("table pinned; table later").await.unwrap();
    for node in cluster.nodes() {
        eventually("the workspace is removed", NOTICED, async || {
            let task = node.http(HttpPort::Raft, "/operations/node").await["task"].take();
            let is_clean =
                !task["outcome"].is_null() && !node.folder().join("pgdata.staging").exists();
            if is_clean { Ok(()) } else { Err(task.to_string()) }
        })
        .await;
        node.configure("backup.restore_test_every_hours", 24);
    }
    eventually("a scheduled restore test succeeds", 2 * NOTICED, async || {
        let jobs = done(&cluster, &["job", "ls"], &[]);
        let is_tested =
            jobs.lines().any(|line| line.contains("restore_test") && line.contains("succeeded"));
        if is_tested { Ok(()) } else { Err(jobs) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_directory_is_lost_is_replaced() {
    let mut cluster = cluster(3).await;
    cluster.node(1).sql("create table kept as select 1 as id").await;
    cluster.all_show("table kept", &["1"]).await;
    cluster.node(1).stop();
    std::fs::remove_dir_all(cluster.node(1).folder()).unwrap();
    says(&cluster, &["status"], "DEGRADED").await;
    done(&cluster, &["backup", "ls"], &[]);
    // With --from, the restore runs without a job. The absent node must remain a member.
    done(&cluster, &["backup", "now"], &["--node", "2"]);
    let store = cluster.data().join("backups");
    done(&cluster, &["restore", "latest"], &["--yes", "--from", store.to_str().unwrap()]);
    says(&cluster, &["node", "ls"], &format!(":{}", cluster.node(1).server().port)).await;
    assert!(refused(&cluster, &["node", "reseed"], &["1", "--yes"]).contains("node part 1"));
    cluster.command(&["node", "part", "1"]);
    cluster.forget(1);
    cluster.join(None);
    cluster.wait_ready().await;
    cluster.all_show("table kept", &["1"]).await;
}

/// Cancels a restore that one node cannot stage, because its worker's lock is taken.
async fn cancel_restore(cluster: &Cluster) {
    let _busy = PidFile::acquire(&cluster.node(3).folder().join("task.pid")).unwrap();
    let route = format!("/backup/restore/{}", names(cluster)[0]);
    let started = post(cluster.node(1), &route).await;
    let job = started["job"].as_str().unwrap();
    let await_workspace = async |expected: bool| {
        eventually("the workspace is created, then removed", NOTICED, async || {
            let exists = cluster.node(1).folder().join("pgdata.staging").exists();
            if exists == expected { Ok(()) } else { Err(format!("exists: {exists}")) }
        })
        .await;
    };
    await_workspace(true).await;
    let report = done(cluster, &["job", "cancel"], &[job]);
    assert!(report.contains("cancelled") && report.contains("Nothing was changed"), "{report}");
    await_workspace(false).await;
}
