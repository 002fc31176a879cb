//! Availability: clients are served while one process stays down or while replication lags.

use std::process::Command;

use synapsedb_dev::binary::root;
use synapsedb_dev::{HttpPort, Node, eventually};

use crate::cli::{Place, succeeded};
use crate::failover::{make_primary, pause, resume, says};
use crate::{NOTICED, binary, cluster};

/// The script also runs against the Compose cluster, in `scripts/test-docker.sh`.
#[test]
fn a_banking_workload_continues_while_one_process_stays_down() {
    let place = Place::new();
    succeeded(&place.up());
    let mut script = Command::new("python3");
    script.arg("-B").arg(root().join("tests/integration/test_degraded.py")).arg("local");
    script.arg(binary().path()).arg(place.data()).arg(place.ports.get().to_string());
    println!("{}", succeeded(&script.output().unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_makes_a_node_unready_only_while_a_majority_is_up_to_date() {
    let cluster = cluster(3).await;
    let (first, second, third) = (cluster.node(1), cluster.node(2), cluster.node(3));
    first.sql("create table locked (id int primary key)").await;
    cluster.all_show("select count(*) from locked", &["0"]).await;
    // A failover would cancel the sessions that block replication.
    pause(&cluster).await;
    make_primary(&cluster, 1).await;
    let lock = "begin; lock table locked";
    let (second_lock, third_lock) = (second.session().await, third.session().await);

    third_lock.rows(lock).await.unwrap();
    first.sql("insert into locked values (1)").await;
    lags(third, 503).await;
    says(&cluster, &["status"], "next: check replication lag").await;

    second_lock.rows(lock).await.unwrap();
    first.sql("insert into locked values (2)").await;
    lags(second, 200).await;
    lags(third, 200).await;
    says(&cluster, &["status"], "DEGRADED").await;
    // With all peers behind, the primary serves the reads too.
    cluster.write_endpoint().sql("insert into locked values (3)").await;
    eventually("only the primary is read from", NOTICED, async || {
        for _ in 0..12 {
            cluster.read_endpoint().shows("select node from synapsedb.node", &["1"]).await?;
        }
        Ok(())
    })
    .await;

    drop((second_lock, third_lock));
    resume(&cluster).await;
    says(&cluster, &["status"], "HEALTHY").await;
    second.kill_agent();
    third.kill_agent();
    says(&cluster, &["status"], "DOWN").await;
    eventually("the last node is unready", NOTICED, async || match first.ready().await {
        Err(reason) if reason.contains("no leader is known") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Waits until `/ready` reports lag behind node 1 with this HTTP status.
async fn lags(node: &Node, expected: u16) {
    eventually(&format!("/ready reports lag with {expected}"), NOTICED, async || {
        match node.try_http(HttpPort::Raft, "/ready").await {
            Ok((status, body)) if status == expected && body.contains("node 1 lags by") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
