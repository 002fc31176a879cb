//! How applications and tools use their connections, on three nodes with the default configuration.

use futures_util::future::join_all;
use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually, postgres};

use super::markers::batches;
use super::three_agents::primary;
use super::wire::Wire;
use crate::{NOTICED, binary};

#[tokio::test(flavor = "multi_thread")]
async fn applications_run_as_on_one_server() {
    let cluster = binary().cluster(3).await;
    cluster.write_endpoint().sql("create table purchase (id serial primary key)").await;
    clients_read_their_own_ids(&cluster).await;
    pinned_clients_do_not_starve_others(&cluster).await;
    tenants_see_their_own_rows(&cluster).await;
    snapshots_are_imported_on_their_node(&cluster, &[1, 2, 3]).await;
    sessions_survive_a_password_change(&cluster).await;

    cluster.node(3).kill_agent();
    cluster.node(3).kill_postgres();
    clients_read_their_own_ids(&cluster).await;
    snapshots_are_imported_on_their_node(&cluster, &[1, 2]).await;

    cluster.command(&["config", "set", "router.pool_mode=session"]);
    eventually("existing pools use the new mode", NOTICED, async || {
        let pooled = clients(&cluster.read_endpoint(), 6)
            .await
            .iter()
            .filter(|client| client.agent() != 0)
            .count();
        if pooled == 0 { Ok(()) } else { Err(format!("{pooled} pooled sessions")) }
    })
    .await;
    dump_in_parallel(&cluster.read_endpoint()).await;
}

async fn clients(endpoint: &Server, count: usize) -> Vec<Wire> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Wire::login(endpoint, &[]).await.0);
    }
    clients
}

async fn clients_read_their_own_ids(cluster: &Cluster) {
    let clients = clients(&cluster.write_endpoint(), 8).await;
    join_all(clients.into_iter().map(async |mut client| {
        for _ in 0..25 {
            let id = client.value("insert into purchase default values returning id").await;
            assert_eq!(client.value("select lastval()").await, id);
        }
    }))
    .await;
}

async fn pinned_clients_do_not_starve_others(cluster: &Cluster) {
    let mut workers = clients(&cluster.write_endpoint(), 70).await;
    for (key, worker) in workers.iter_mut().enumerate() {
        worker.value(&format!("select pg_advisory_lock(61, {key})")).await;
    }
    let held = "select count(*) from pg_locks where locktype = 'advisory' and classid = 61";
    assert_eq!(cluster.write_endpoint().value(held).await, "70");
}

async fn tenants_see_their_own_rows(cluster: &Cluster) {
    let schema =
        "create table task (tenant text primary key); insert into task values ('0'), ('1');
        alter table task enable row level security, force row level security;
        create policy own on task using (tenant = current_setting('app.tenant', true))";
    cluster.write_endpoint().sql(schema).await;
    cluster.write_endpoint().sql("alter table task add parent text references task").await;
    cluster.all_show("select count(parent) from task", &["0"]).await;
    let mut all = clients(&cluster.write_endpoint(), 4).await;
    all.extend(clients(&cluster.read_endpoint(), 4).await);
    join_all(all.into_iter().zip(["0", "1"].repeat(4)).map(async |(mut client, tenant)| {
        client.value(&format!("set app.tenant = '{tenant}'")).await;
        for _ in 0..20 {
            assert_eq!(client.value("select string_agg(tenant, ',') from task").await, tenant);
        }
    }))
    .await;
}

async fn snapshots_are_imported_on_their_node(cluster: &Cluster, nodes: &[u16]) {
    const BEGIN: &str = "begin isolation level repeatable read";
    const READ: &str = "select count(*), current_setting('port') from purchase";
    let (read, write) = (cluster.read_endpoint(), cluster.write_endpoint());
    for node in nodes {
        let (mut exporter, _) = Wire::login(cluster.node(*node).server(), &[]).await;
        let id = exporter.value(&format!("{BEGIN}; select pg_export_snapshot()")).await;
        let (import, expected) =
            (format!("set transaction snapshot '{id}'"), exporter.value(READ).await);
        for endpoint in [&write, &read] {
            let (mut importer, _) = Wire::login(endpoint, &[]).await;
            importer.value(BEGIN).await;
            importer.value(&import).await;
            assert_eq!(importer.value(READ).await, expected);
            importer.value("commit").await;
            importer.value("insert into purchase default values").await;
            let lines = batches(&[BEGIN, &import, READ, "commit"]).on(&mut importer).await;
            assert!(lines.contains(&format!("D {expected}")), "{lines:?}");
        }
        exporter.value("commit").await;
    }
    dump_in_parallel(&read).await;
}

async fn dump_in_parallel(endpoint: &Server) {
    let directory = tempfile::tempdir().unwrap();
    let mut dump = tokio::process::Command::new(postgres::programs(None).unwrap().join("pg_dump"));
    dump.args(["-j4", "-Fd", "-t", "purchase", "-d", &endpoint.url(), "-f"]).arg(directory.path());
    let output = dump.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

async fn sessions_survive_a_password_change(cluster: &Cluster) {
    let alter = async |sql| {
        let verifier = "select rolpassword from pg_authid where rolname = 'Shop app'";
        cluster.node(1).agent_server().sql(sql).await;
        let expected = cluster.node(1).agent_server().value(verifier).await;
        for node in cluster.nodes() {
            eventually("the password is replicated", NOTICED, async || {
                node.agent_server().shows(verifier, &[&expected]).await
            })
            .await;
        }
    };
    alter(r#"create role "Shop app" login password 'old' in role synapsedb"#).await;
    let endpoint = Server {
        user: "Shop app".to_owned(),
        password: "old".to_owned(),
        ..cluster.write_endpoint()
    };
    let mut sessions = Vec::new();
    for agent in [1, 2, 3, 1, 2, 3] {
        let mut client = Wire::through_agent(&endpoint, agent, &[]).await;
        sessions.push((client.value("select nextval('purchase_id_seq')").await, client));
    }
    alter(r#"alter role "Shop app" password 'new'"#).await;
    let next = if primary(cluster).await.number() == 1 { 2 } else { 1 };
    crate::failover::make_primary(cluster, next).await;
    for (id, client) in &mut sessions {
        assert_eq!(
            client.value("begin; select session_user, lastval()").await,
            format!("Shop app|{id}")
        );
    }
    assert!(Wire::login(&endpoint, &[]).await.1[0].contains("C=28P01"));
    let primary = cluster.node(next).agent_server();
    assert_eq!(
        primary.value("select count(*) from pg_hba_file_rules where auth_method = 'trust'").await,
        "0"
    );

    // A new role of the same name does not inherit the sessions.
    for (_, client) in &mut sessions {
        client.value("commit").await;
    }
    primary.sql("select pg_terminate_backend(pid, 10000) from pg_stat_activity where usename = 'Shop app'").await;
    alter(r#"drop role "Shop app"; create role "Shop app" login password 'other'"#).await;
    let lines = sessions[0].1.query("select 1").await;
    assert!(lines[0].contains("C=28P01") || lines[0].contains("C=57P01"), "{lines:?}");
}
