//! The commands that create a multi-host cluster can be interrupted and repeated, and a removed host can join again.

use std::fs;

use synapsedb_dev::eventually;
use synapsedb_dev::machines::{HostCluster, address};

use crate::NOTICED;
use crate::latency::{expect_rows, write};

/// Writes a new token for host 2, and returns its file.
async fn token(hosts: &HostCluster) -> String {
    let file = hosts.shared().join("token");
    fs::write(&file, hosts.run(1, &["node", "token", "--host", &address(2)]).await).unwrap();
    file.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_survives_a_reboot_and_a_removed_host_joins_again() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.up(&[]).await;
    write(&hosts, 1, "create table if not exists t as select generate_series(1, 100) as id").await;
    let (file, directory) = (token(&hosts).await, hosts.data(2).join("node-2"));
    let join = ["node", "join", "--token", &file];
    let mut interrupted = hosts.command(2, &join).spawn().unwrap();
    eventually("the copy has begun", NOTICED, async || {
        fs::metadata(directory.join("pgdata.staging")).map(drop).map_err(|error| error.to_string())
    })
    .await;
    hosts.power_off(&[2]);
    interrupted.wait().unwrap();
    hosts.boot(2);
    let error = hosts.try_run(2, &["up", "--detach", "--timeout", "60"]).await.unwrap_err();
    assert!(error.contains("its join has not copied the data yet"), "{error}");
    assert!(!directory.join("pgdata").exists());
    // The supervisor is still running, as under systemd.
    hosts.run(2, &join).await;
    expect_rows(&hosts, &[2], "100").await;

    hosts.run(1, &["node", "ls"]).await;
    hosts.up(&[]).await;
    token(&hosts).await;
    let error = hosts.try_run(2, &join).await.unwrap_err();
    assert!(error.contains("this host already has node 2"), "{error}");

    hosts.run(1, &["node", "part", "2"]).await;
    assert_eq!(hosts.http(1, "/raft/status").await["voters"], serde_json::json!([1]));
    hosts.run(2, &["down"]).await;
    fs::remove_dir_all(directory).unwrap();
    assert!(hosts.run(2, &join).await.contains("Node 3 is active"));
    write(&hosts, 2, "delete from t where id > 10").await;
    expect_rows(&hosts, &[1, 2], "10").await;
}
