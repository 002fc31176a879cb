//! Shard replicas spread over zones.

use synapsedb_dev::eventually;

use super::{await_owners, await_placement, distribute};
use crate::NOTICED;
use crate::sharding::faults::command;
use crate::sharding::retry;

/// Whether a shard is stored only on nodes 1 and 2, or only on nodes 3 and 4.
const IN_ONE_ZONE: &str = "select exists (select from synapsedb.shard_replicas
    group by shard having count(distinct (node + 1) / 2) = 1)";

#[tokio::test(flavor = "multi_thread")]
async fn every_shard_and_commit_survives_the_loss_of_a_zone() {
    let cluster = crate::binary().lay_out(5);
    cluster.command(&["init", "--zone", "a,x,b,y,c"]);
    cluster.start().await;
    let endpoint = cluster.write_endpoint();
    retry(&endpoint.session().await, "create table t (k int primary key, v int)").await;
    retry(&endpoint.session().await, "insert into t select generate_series(1, 900), 0").await;
    distribute(&cluster, &[("t", "k")], 2).await;
    assert_eq!(endpoint.value(IN_ONE_ZONE).await, "t");

    command(&cluster, &["config", "set", "node.zone", "a", "--node", "2"]).await;
    command(&cluster, &["config", "set", "node.zone", "b", "--node", "4"]).await;
    eventually("the replicas spread", NOTICED, async || endpoint.shows(IN_ONE_ZONE, &["f"]).await)
        .await;
    retry(&endpoint.session().await, "update t set v = v + 1").await;
    await_placement(&cluster, 5, 2).await;
    await_owners(&cluster, 5).await;
    assert_eq!(endpoint.value(IN_ONE_ZONE).await, "f");

    retry(&endpoint.session().await, "update t set v = v + 1").await;
    for number in [1, 2] {
        cluster.node(number).kill_agent();
        cluster.node(number).kill_postgres();
    }
    await_owners(&cluster, 3).await;
    retry(&endpoint.session().await, "update t set v = v + 1").await;
    let sql = "select count(*), sum(v), count(distinct synapsedb.shard_of(k)) from t";
    assert_eq!(retry(&endpoint.session().await, sql).await, ["900|2700|64"]);
}
