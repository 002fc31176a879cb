//! Replication connections are passed through to the node that they specify.

use super::*;

/// The connection option that requests this node.
fn wants(route: &str) -> String {
    format!("password='{PASSWORD}' options='-c synapsedb.route={route}'")
}

/// The servers of nodes 1 and 2, the second of them primary, with their system identifiers.
async fn pair(config: Config) -> ([(Server, String); 2], TestRouter) {
    let servers = [Server::start(), Server::start()];
    let running = start(config, &servers.each_ref().map(Server::address), Some(2));
    let servers = servers.map(|server| {
        let sql = "select system_identifier from pg_control_system()";
        let extra = format!("dbname=postgres password='{PASSWORD}'");
        let output = server::psql_with(server.port, &extra, sql);
        (server, String::from_utf8(output.stdout).unwrap().trim().to_owned())
    });
    (servers, running)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replication_connection_is_routed_to_the_requested_node() {
    let ([(_one, first), (two, second)], running) = pair(config()).await;
    for (endpoint, route, expected) in [
        (Endpoint::Read, "node:1", &first),
        (Endpoint::Read, "node:2", &second),
        (Endpoint::Read, "write", &second),
        (Endpoint::Split, "node:1", &first),
        (Endpoint::Split, "read", &first),
        (Endpoint::Split, "primary", &second),
        (Endpoint::Write, "write", &second),
    ] {
        for kind in ["database", "true"] {
            let extra = format!("{} replication={kind}", wants(route));
            let (done, said) = running.psql(endpoint, &extra, "IDENTIFY_SYSTEM").await;
            assert!(done && said.starts_with(expected), "{endpoint:?} {route} {kind}: {said}");
        }
    }
    // Without a route, the endpoint's default applies.
    let extra = format!("password='{PASSWORD}' replication=database");
    for (endpoint, expected) in [(Endpoint::Split, &second), (Endpoint::Write, &second)] {
        let (done, said) = running.psql(endpoint, &extra, "IDENTIFY_SYSTEM").await;
        assert!(done && said.starts_with(expected) && said.ends_with("|postgres"), "{said}");
    }
    let (done, said) = running.psql(Endpoint::Write, &extra, "select pg_is_in_recovery()").await;
    assert_eq!((done, said.as_str()), (true, "f"));

    for (endpoint, route, why) in [
        (Endpoint::Write, "node:1", "connect to the read endpoint"),
        (Endpoint::Read, "node:3", "node 3, requested by synapsedb.route, is not a member"),
    ] {
        let extra = format!("{} replication=database", wants(route));
        let (done, said) = running.psql(endpoint, &extra, "IDENTIFY_SYSTEM").await;
        assert!(!done && said.contains(why), "{said}");
    }

    // A real client, which opens two such connections.
    let backup = tempfile::tempdir().unwrap();
    let conninfo = format!(
        "host=127.0.0.1 port={} user={USER} {}",
        running.port(Endpoint::Read),
        wants("node:2")
    );
    let directory = backup.path().join("data");
    let taken = tokio::task::spawn_blocking(move || server::base_backup(&conninfo, &directory));
    assert_eq!(taken.await.unwrap(), second);
    drop(two);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_with_a_dedicated_connection_is_routed_to_the_requested_node() {
    let session = Config { pool_mode: PoolMode::Session, ..config() };
    // In transaction mode, a setting that cannot be applied later pins the connection.
    for (config, more) in [(session, ""), (config(), " -c log_connections=on")] {
        let ([(one, _), (two, _)], running) = pair(config).await;
        for (endpoint, route, expected) in [
            (Endpoint::Read, "node:1", &one),
            (Endpoint::Read, "node:2", &two),
            (Endpoint::Read, "write", &two),
            (Endpoint::Split, "node:1", &one),
        ] {
            let extra = format!("password='{PASSWORD}' options='-c synapsedb.route={route}{more}'");
            let sql = "select inet_server_port()";
            let (done, said) = running.psql(endpoint, &extra, sql).await;
            assert_eq!(
                (done, said),
                (true, expected.port.to_string()),
                "{endpoint:?} {route}{more}"
            );
        }
        let extra = format!("password='{PASSWORD}' options='-c synapsedb.route=node:2{more}'");
        let (done, said) = running.psql(Endpoint::Read, &extra, "show synapsedb.last_route").await;
        assert_eq!((done, said.as_str()), (true, "node 2: the session keeps its connection"));
        running.end().await;
    }
}
