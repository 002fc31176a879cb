//! A dump on a shard owner gives way only to the clients of that owner.

use std::time::Duration;

use super::{Sharded, retry};
use crate::containment::readers::{ARCHIVE, Dump};

#[tokio::test(flavor = "multi_thread")]
async fn dump_on_an_owner_continues_until_a_client_needs_its_shards() {
    let setup = "create table t (k int primary key); select synapsedb.distribute('t', 'k')";
    let sharded = Sharded::start(setup).await;
    let [primary, owner, _] = sharded.nodes.map(|node| sharded.cluster.node(node));
    primary.sql(ARCHIVE).await;
    let dump = Dump::start(owner.server()).await;
    primary.sql("truncate archive").await;
    // Twice `replication.ddl_delay_max_ms`.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(owner.value("select count(*) from archive").await, "2000");
    retry(&sharded.session().await, &format!("insert into t values ({})", sharded.keys[1])).await;
    assert_eq!(owner.value("select count(*) from archive").await, "0");
    dump.finish();
}
