//! `synapsedb link` with a real pglogical node.

use synapsedb_dev::bench::pglogical;
use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::Postgres;
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::sharding::faults::command;
use crate::{NOTICED, failover, failure};

const SETTINGS: &str =
    "fsync = off\ntrack_commit_timestamp = on\npglogical.conflict_resolution = 'last_update_wins'";
const PASSWORD: &str = "remote:s3cret";
const TOTALS: &str = "select count(*), sum(v), (select count(*) from log) from item";

/// Writes to both tables. A change that is replicated back to its source would be a duplicate in the keyless table.
async fn write(server: &Server, id: i32) {
    let sql = format!(
        "insert into item values ({id}, 0); update item set v = v + 1; insert into log values ({id})"
    );
    server.sql(&sql).await;
}

async fn await_totals(cluster: &Cluster, remote: &Server, writes: i32) {
    let expected = format!("{writes}|{}|{writes}", writes * (writes + 1) / 2);
    for server in [remote, &cluster.write_endpoint()] {
        eventually("both sides agree", NOTICED, async || server.shows(TOTALS, &[&expected]).await)
            .await;
    }
}

/// Starts the remote pglogical server. Returns `None` if pglogical is not installed.
async fn remote_server(cluster: &Cluster) -> Option<Postgres> {
    let is_available = "select current_setting('server_version_num')::int / 10000
        from pg_available_extensions where name = 'pglogical'";
    let major = cluster.node(1).rows(is_available).await.pop()?;
    let programs = pglogical::programs(major.parse().unwrap()).unwrap();
    Some(pglogical::server("remote", &programs, SETTINGS).await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_are_reported_under_load_and_after_a_failover() {
    let cluster = crate::cluster(3).await;
    let Some(postgres) = remote_server(&cluster).await else { return crate::skip("no pglogical") };
    let remote = postgres.server();
    load_pglogical(&cluster).await;
    let table = "create table item (id serial primary key, v int); insert into item (v) select generate_series(1, 500)";
    remote.sql(table).await;
    cluster.write_endpoint().sql(table).await;
    let add = ["link", "add", "old", &remote.url()];
    let refused = failure(&cluster, &add);
    assert!(refused.contains("same values on both sides: public.item_id_seq"), "{refused}");
    remote
        .sql("alter sequence item_id_seq restart 1000000000; insert into item (v) values (0)")
        .await;
    cluster.command(&add);
    await_problem(&cluster, "public.item (500 rows in the cluster, 501 outside)").await;
    remote.sql("delete from item where id > 500").await;

    for sql in ["select pglogical.create_replication_set('own')", "table pglogical.node_interface"]
    {
        assert_eq!(cluster.write_endpoint().sqlstate(sql).await, "42501");
    }

    let session = remote.session().await;
    let writer = tokio::spawn(async move {
        while session.rows("update item set v = v + 1 where id <= 10").await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(25)).await;
        }
    });
    cluster.command(&["link", "verify", "old"]);
    failover::make_primary(&cluster, 2).await;
    command(&cluster, &["link", "ls"]).await;

    // The link does not carry a change that has an origin.
    let session = remote.session().await;
    for sql in [
        "select pg_replication_origin_create('other')",
        "select pg_replication_origin_session_setup('other')",
        "update item set v = -1 where id = 400",
    ] {
        session.rows(sql).await.unwrap();
    }
    failover::resume(&cluster).await;
    cluster.node(2).kill_agent();
    await_problem(&cluster, "these tables differ: public.item (different values)").await;
    assert!(!writer.is_finished());
    writer.abort();
}

async fn await_problem(cluster: &Cluster, problem: &str) {
    eventually(problem, 2 * NOTICED, async || {
        let links = cluster.node(1).http(HttpPort::Raft, "/links").await.to_string();
        links.contains(problem).then_some(()).ok_or(links)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_replicates_both_ways_across_a_switchover_a_join_and_a_node_outage() {
    let mut cluster = crate::cluster(3).await;
    let Some(postgres) = remote_server(&cluster).await else { return crate::skip("no pglogical") };
    postgres.server().sql(&format!("alter role postgres password '{PASSWORD}'")).await;
    let remote = &Server { password: PASSWORD.into(), ..postgres.server().clone() };
    let tables = "create table item (id int primary key, v int); create table log (id int);
        alter table log replica identity full; grant all on item, log to public";
    remote.sql(tables).await;
    let add = ["link", "add", "old", &remote.url(), "--allow-keyless"];
    assert!(failure(&cluster, &add).contains("shared_preload_libraries"));
    load_pglogical(&cluster).await;
    write(remote, 1).await;
    cluster.command(&["import", "--from", &remote.url()]);
    let cutover = cluster.command(&["import", "cutover", "--yes"]);
    assert!(failure(&cluster, &add[..4]).contains("public.log. Add keys"));
    let wrong = format!("3=127.0.0.1:{}", remote.port);
    assert!(
        failure(&cluster, &[&add[..], &["--address", &wrong]].concat())
            .contains("could not subscribe to node 3")
    );
    cluster.command(&add);

    // The source is still read-only.
    cluster.write_endpoint().sql("truncate log; insert into log values (1)").await;
    write(&cluster.write_endpoint(), 2).await;
    await_totals(&cluster, remote, 2).await;
    remote.sql(cutover.split('`').nth(1).unwrap()).await;
    remote.sql("truncate log; insert into log values (1), (2)").await;
    write(remote, 3).await;
    await_totals(&cluster, remote, 3).await;
    let global = "begin; set local synapsedb.commit_scope = 'all'; delete from item; commit";
    for sql in
        [global, "create table own (k int primary key); select synapsedb.distribute('own', 'k')"]
    {
        assert_eq!(cluster.write_endpoint().sqlstate(sql).await, "0A000");
    }
    a_switchover_waits_for_the_link(&cluster, remote).await;

    cluster.join(Some(1));
    cluster.wait_ready().await;
    failover::make_primary(&cluster, 4).await;
    cluster.node(3).stop();
    write(&cluster.write_endpoint(), 6).await;
    await_totals(&cluster, remote, 6).await;
    write(remote, 7).await;
    await_totals(&cluster, remote, 7).await;
    assert!(failure(&cluster, &["status"]).contains("LAG OUT"));
    command(&cluster, &["link", "ls"]).await;
    command(&cluster, &["link", "verify", "old"]).await;
    remote.sql("delete from log where id = 1").await;
    assert!(
        failure(&cluster, &["link", "verify", "old"])
            .contains("public.log (7 rows in the cluster, 6 outside)")
    );
    a_failed_login_is_reported_without_the_password(&cluster, remote).await;

    assert!(!postgres.log().contains("password="), "{}", postgres.log());
    removal_leaves_nothing(&cluster, remote).await;
}

async fn removal_leaves_nothing(cluster: &Cluster, remote: &Server) {
    cluster.command(&["link", "remove", "old"]);
    let remains = "select slot_name from pg_replication_slots where plugin = 'pglogical_output'
        union all select rolname from pg_roles where rolname ~ 'link'";
    assert_eq!(
        remote.rows(&format!("{remains} union all select node_name from pglogical.node")).await,
        [""; 0]
    );
    cluster.node(3).start();
    cluster
        .all_show(&format!("{remains} union all select reason from synapsedb.quarantine"), &[])
        .await;
    cluster.all_show(TOTALS, &["7|28|7"]).await;
    command(cluster, &["schema", "diff"]).await;
}

async fn load_pglogical(cluster: &Cluster) {
    cluster.stop();
    for node in cluster.nodes() {
        node.configure("postgres.settings.shared_preload_libraries", "pglogical");
    }
    cluster.start().await;
    for server in cluster.nodes().iter().map(|node| node.agent_server()) {
        server.sql("alter system set pglogical.conflict_resolution = last_update_wins").await;
        server.sql("select pg_reload_conf()").await;
        pglogical::allow_output_plugin(&server).await.unwrap();
    }
    failover::pause(cluster).await;
    failover::make_primary(cluster, 1).await;
}

/// Without the wait, the new primary's update would not find the former primary's row on the remote server.
async fn a_switchover_waits_for_the_link(cluster: &Cluster, remote: &Server) {
    let blocker = remote.session().await;
    blocker.rows("begin; lock table log").await.unwrap();
    write(&cluster.write_endpoint(), 4).await;
    eventually("the link is named as the cause", NOTICED, async || {
        let refused = failure(cluster, &["switchover"]);
        refused.contains("a pglogical link is behind").then_some(()).ok_or(refused)
    })
    .await;
    blocker.rows("commit").await.unwrap();
    failover::make_primary(cluster, 2).await;
    write(&cluster.write_endpoint(), 5).await;
    await_totals(cluster, remote, 5).await;
}

async fn a_failed_login_is_reported_without_the_password(cluster: &Cluster, remote: &Server) {
    let session = remote.session().await;
    session.rows("alter role postgres nologin").await.unwrap();
    session.rows("select pg_terminate_backend(pid) from pg_stat_replication").await.unwrap();
    eventually("pglogical and the link report the failure", NOTICED, async || {
        let log = std::fs::read_to_string(cluster.node(1).folder().join("postgres.log")).unwrap();
        let links = cluster.node(2).http(HttpPort::Raft, "/links").await.to_string();
        [&log, &links]
            .iter()
            .all(|text| text.contains("not permitted to log in"))
            .then_some(())
            .ok_or(links)
    })
    .await;
    crate::import::assert_secret(cluster, PASSWORD).await;
    session.rows("alter role postgres login").await.unwrap();
}
