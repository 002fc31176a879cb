//! An idle cluster polls neither catalogs nor sequences, and still notices the writes that no stream shows.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};

use crate::{NOTICED, cluster};

/// Waits until the polling sessions have been idle for longer than the interval between probes.
async fn await_idle(cluster: &Cluster) {
    let idle = "select count(*) from pg_stat_activity where state = 'idle' and state_change < now() - interval '3 s'
        and application_name in ('synapsedb sequences', 'synapsedb globals')";
    for node in cluster.nodes() {
        eventually("polling has stopped", NOTICED, async || {
            node.agent_server().shows(idle, &["2"]).await
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_stops_when_idle_and_resumes_at_any_write() {
    let cluster = cluster(3).await;
    cluster.write_endpoint().sql("create table t (id serial primary key)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    let session = cluster.node(2).agent_server().session().await;
    for (write, effect) in [
        ("create role sleeper", "to_regrole('sleeper') is not null"),
        ("select setval('t_id_seq', 5000000)", "last_value >= 5000000 from t_id_seq"),
        ("explain analyze create table public.u as select 1", "to_regclass('u') is not null"),
        ("begin; select setval('t_id_seq', 50000000)", "last_value >= 50000000 from t_id_seq"),
    ] {
        await_idle(&cluster).await;
        session.rows(write).await.unwrap();
        cluster.all_show(&format!("select {effect}"), &["t"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_main_database_keeps_its_pool_without_clients() {
    let cluster = cluster(1).await;
    let pid = "select pid from pg_stat_activity where xact_start = now()";
    let main = cluster.write_endpoint().value(pid).await;
    let other = cluster.write_endpoint().in_database("postgres").value(pid).await;
    let open = format!("select pid from pg_stat_activity where pid in ({main}, {other})");
    eventually("only the later connection is closed", NOTICED, async || {
        cluster.node(1).agent_server().shows(&open, &[main.as_str()]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_pools_do_not_outlive_their_role() {
    let cluster = cluster(3).await;
    let create = "create role tester login password 'secret'";
    let admin =
        Server { port: cluster.write_endpoint().port, ..crate::privileges::admin(cluster.node(1)) };
    admin.sql(create).await;
    cluster.all_show("select to_regrole('tester')", &["tester"]).await;
    let tester =
        Server { user: "tester".into(), password: "secret".into(), ..cluster.write_endpoint() };
    // The agents share the port.
    let use_all_routers = async || {
        for _ in 0..12 {
            assert_eq!(tester.value("select current_user").await, "tester");
        }
    };
    use_all_routers().await;
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    admin.sql(&format!("drop role tester; {create}")).await;
    use_all_routers().await;
}
