//! The sequences of templates and dumps continue above the values of all nodes.

use std::process::Command;

use synapsedb_dev::Cluster;
use synapsedb_dev::postgres::programs;

#[tokio::test(flavor = "multi_thread")]
async fn templates_and_dumps_continue_above_the_values_of_all_nodes() {
    let mut cluster = crate::failover::patient_cluster().await;
    a_dump_covers_rows_whose_range_is_not_announced_yet(&cluster).await;
    let main = cluster.write_endpoint();
    main.sql("create database shop").await;
    cluster.use_database("shop");
    let shop = cluster.write_endpoint();
    shop.sql(
        "create sequence down increment -2; create sequence plain; select setval('plain', 7);
         create table t (id bigserial primary key, n bigint unique)",
    )
    .await;
    cluster.all_show("table t", &[]).await;
    let insert = "insert into t (n) values (nextval('down'))";
    for node in cluster.nodes() {
        node.sql(insert).await;
    }
    main.sql("create database copy template shop").await;
    cluster.use_database("copy");
    for node in cluster.nodes() {
        node.sql(insert).await;
    }
    cluster.all_show("select count(*) from t", &["6"]).await;

    let program = programs(None).unwrap().join("pg_dump");
    let live =
        Command::new(program).env("PGPASSWORD", &shop.password).arg(shop.url()).output().unwrap();
    assert!(live.status.success(), "{live:?}");
    let primary = shop.value("select node from synapsedb.node").await;
    cluster.command(&["backup", "now", "--node", &primary]);
    let archived = cluster.command(&["backup", "dump", "latest", "--database", "shop"]);
    for dump in [String::from_utf8(live.stdout).unwrap(), archived] {
        let [up, down, plain] = ["t_id_seq", "down", "plain"].map(|name| {
            let rest = dump.split_once(&format!("setval('public.{name}', ")).unwrap().1;
            rest.split_once(',').unwrap().0
        });
        let covered = format!("select count(*) from t where id <= {up} and n >= {down}");
        assert_eq!((&*shop.value(&covered).await, plain), ("3", "7"), "{up}, {down}");
    }
}

async fn a_dump_covers_rows_whose_range_is_not_announced_yet(cluster: &Cluster) {
    let endpoint = cluster.write_endpoint();
    endpoint.sql("create table t (id bigserial primary key)").await;
    cluster.all_show("table t", &[]).await;
    let primary: u16 = endpoint.value("select node from synapsedb.node").await.parse().unwrap();
    // The next value, without the call that the agent would notice.
    let insert = "insert into t select last_value + 1 from t_id_seq returning id";
    let id = cluster.node(primary % 3 + 1).value(insert).await;
    cluster.all_show("table t", &[&id]).await;
    let program = programs(None).unwrap().join("pg_dump");
    let dump = Command::new(program)
        .env("PGPASSWORD", &endpoint.password)
        .arg(endpoint.url())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&dump.stdout).contains(&format!("t_id_seq', {id}, true)")),
        "{dump:?}"
    );
}
