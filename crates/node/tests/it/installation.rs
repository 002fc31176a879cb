//! The internal schema is installed atomically, and only when it has changed.

use synapsedb_dev::{Cluster, Node, eventually};

use crate::bad_input::only_here;
use crate::{NOTICED, cluster};

/// Changes whenever a row of these catalogs is written.
const CATALOG_VERSIONS: &str = "select count(*), sum(xmin::text::bigint) from (
    select xmin from pg_proc union all select xmin from pg_depend union all select xmin from pg_extension
    union all select xmin from pg_event_trigger union all select xmin from pg_db_role_setting) r";
const HAS_COLUMN: &str = "select count(*) from pg_attribute
    where attrelid = 'synapsedb.shard_map'::regclass and attname = 'stored'";

async fn restart_agent(cluster: &Cluster, node: &Node) {
    node.kill_agent();
    node.start();
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schema_is_installed_atomically_and_only_after_a_change() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let server = node.agent_server();
    node.sql("create table t (id serial primary key)").await;
    let before = server.rows(CATALOG_VERSIONS).await;
    restart_agent(&cluster, node).await;
    assert_eq!(server.rows(CATALOG_VERSIONS).await, before);
    assert!(!node.log().contains("installed schema"), "the fixture's template is not current");

    let drop = "alter extension synapsedb drop event trigger synapsedb_upkeep; drop event trigger synapsedb_upkeep";
    only_here(node, drop).await;
    restart_agent(&cluster, node).await;
    let trigger = "select evtenabled from pg_event_trigger where evtname = 'synapsedb_upkeep'";
    assert_eq!(server.rows(trigger).await, ["A"]);

    only_here(node, "revoke all on schema synapsedb from public").await;
    restart_agent(&cluster, node).await;
    let usage = "select has_schema_privilege('synapsedb', 'synapsedb', 'usage')";
    assert_eq!(server.rows(usage).await, ["t"]);

    // As in an earlier release, a column is missing. A client's lock keeps the agent from adding it.
    node.kill_agent();
    let downgrade = "alter table synapsedb.shard_map rename stored to former;
        update pg_extension set extversion = '1' where extname = 'synapsedb'";
    only_here(node, downgrade).await;
    let client = server.session().await;
    client.rows("begin; select from synapsedb.shard_map").await.unwrap();
    let before = server.rows(CATALOG_VERSIONS).await;
    node.start();
    eventually("the installation has failed", NOTICED, async || {
        let has_failed = node.log().contains("could not install the votes of shard owners");
        has_failed.then_some(()).ok_or(node.log_tail())
    })
    .await;
    assert_eq!(server.rows(CATALOG_VERSIONS).await, before);
    client.rows("commit").await.unwrap();
    cluster.wait_ready().await;
    assert_eq!(server.rows(HAS_COLUMN).await, ["1"]);
}
