//! Tests of port assignment, interrupted creation and rejected options.

#![allow(clippy::unwrap_used)]

use std::net::TcpListener;

use expect_test::expect;

use synapsedb_core::ids::Incarnation;

use super::*;

/// A directory that the server's user may enter.
fn directory() -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::Builder::new().prefix("synapsedb-layout-").tempdir_in("/tmp").unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

/// A base whose ports are free now.
fn free_base() -> u16 {
    (0..50)
        .map(|_| TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port())
        .filter(|port| *port < 60_000)
        .find(|base| ports::plan(3, Some(*base)).is_ok_and(|plan| plan.taken(&[]).is_empty()))
        .unwrap()
}

fn options(data: &Path, base: u16) -> Options {
    let data = data.to_owned();
    Options {
        data,
        nodes: 3,
        hosts: Vec::new(),
        port_base: Some(base),
        split_port: None,
        bin_dir: None,
        password: None,
    }
}

#[test]
fn the_default_plan_uses_the_standard_ports() {
    let plan = ports::plan(3, None).unwrap();
    assert_eq!((plan.read, plan.write, plan.stats), (5001, 5002, 8404));
    let (id, third) = plan.nodes[2];
    assert_eq!(id.get(), 3);
    let Ports { postgres, raft, gossip, deadlock, backup, peers } = third;
    assert_eq!(
        [postgres, raft, gossip, deadlock, backup, peers],
        [5434, 8088, 8089, 8090, 8091, 7403]
    );
}

#[test]
fn ports_are_unique_for_any_number_of_nodes() {
    for base in [None, Some(1024), Some(20_000), Some(65_391)] {
        for nodes in 1..=NodeId::SLOTS {
            let mut all: Vec<u16> =
                ports::plan(nodes, base).unwrap().all().into_iter().map(|(port, _)| port).collect();
            let count = all.len();
            all.sort_unstable();
            all.dedup();
            assert_eq!(all.len(), count);
        }
    }
    expect!["--nodes is 17; allowed: 1 to 16"]
        .assert_eq(&ports::plan(17, None).unwrap_err().to_string());
    expect!["--port-base is 80; allowed: 1024 to 65391"]
        .assert_eq(&ports::plan(3, Some(80)).unwrap_err().to_string());
}

#[test]
fn the_error_for_a_port_in_use_identifies_the_process() {
    let base = free_base();
    let _taken = TcpListener::bind(("127.0.0.1", base + 33)).unwrap();
    let plan = ports::plan(3, Some(base)).unwrap();
    let taken = plan.taken(&[]);
    assert_eq!(taken.len(), 1);
    assert_eq!(taken[0].holder.as_ref().unwrap().0, std::process::id());
    let text = taken[0].to_string();
    let start = format!(
        "port {} (PostgreSQL, of node 2) is in use by process {} (",
        base + 33,
        std::process::id()
    );
    assert!(text.starts_with(&start), "{text}");
    assert!(plan.taken(&[NodeId::new(2).unwrap()]).is_empty(), "its own node may hold it");
    let dir = directory();
    let error = init(&options(&dir.path().join("data"), base)).unwrap_err().to_string();
    assert!(error.contains(&text) && error.contains("nothing was created"), "{error}");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn an_interrupted_init_is_finished() {
    let dir = directory();
    let data = dir.path().join("data");
    let options = options(&data, free_base());
    let made = init(&options).unwrap();
    // Simulate a crash: the intended layout, some complete nodes, and one partial node.
    let path = data.join(CLUSTER_FILE);
    let text = std::fs::read_to_string(&path)
        .unwrap()
        .replace("\"complete\": true", "\"complete\": false");
    std::fs::write(&path, text).unwrap();
    std::fs::rename(data.join("node-2"), data.join("node-2.partial")).unwrap();
    std::fs::remove_file(data.join("node-2.partial/identity.json")).unwrap();
    std::fs::remove_dir_all(data.join("node-3")).unwrap();
    let error = load(&data).unwrap_err().to_string();
    assert!(error.contains("interrupted"), "{error}");
    let again = init(&options).unwrap();
    assert_eq!(again.cluster_id, made.cluster_id);
    let identity: Identity =
        serde_json::from_slice(&std::fs::read(data.join("node-2/identity.json")).unwrap()).unwrap();
    assert_eq!(identity.uuid, made.nodes[1].uuid);
    let key = |node: u16| std::fs::read(data.join(format!("node-{node}/tls/gossip.key"))).unwrap();
    assert_eq!(key(1), key(3), "one gossip key for all");
    assert!(!data.join("node-2.partial").exists());
    load(&data).unwrap();
}

#[test]
fn init_is_idempotent_and_rejects_conflicting_options() {
    let dir = directory();
    let data = dir.path().join("data");
    let options = options(&data, free_base());
    let made = init(&options).unwrap();
    let toml = std::fs::read(data.join("node-1/agent.toml")).unwrap();
    assert_eq!(init(&options).unwrap().to_json(), made.to_json());
    assert_eq!(std::fs::read(data.join("node-1/agent.toml")).unwrap(), toml);
    let error = init(&Options { nodes: 5, ..options.clone() }).unwrap_err().to_string();
    assert!(error.contains("already holds a cluster of 3 nodes"), "{error}");
    std::fs::remove_dir_all(data.join("node-2")).unwrap();
    let damaged = init(&options).unwrap();
    assert!(damaged.is_lost(damaged.node(2).unwrap()), "a lost node must not be created again");
    assert_eq!(damaged.here().len(), damaged.nodes.len() - 1);
}

#[test]
fn init_does_not_modify_a_directory_with_unrelated_files() {
    let dir = directory();
    std::fs::write(dir.path().join("thesis.txt"), "x").unwrap();
    let error = init(&options(dir.path(), free_base())).unwrap_err().to_string();
    assert!(error.contains("thesis.txt"), "{error}");
    std::fs::write(dir.path().join(CLUSTER_FILE), "{}").unwrap();
    assert!(find(dir.path()).unwrap_err().to_string().contains("is not a SynapseDB cluster file"));
}

#[test]
fn a_long_data_directory_path_gets_a_short_socket_path() {
    let dir = directory();
    let data = dir.path().join("d".repeat(80));
    let cluster = init(&options(&data, free_base())).unwrap();
    let socket = &cluster.nodes[0].socket_dir;
    assert!(socket.starts_with("/tmp") && socket.as_os_str().len() < 60, "{}", socket.display());
}

#[test]
fn a_lost_identity_is_not_replaced() {
    let dir = directory();
    let fresh = Identity {
        cluster_id: uuid::Uuid::new_v4(),
        node: NodeId::new(1).unwrap(),
        uuid: uuid::Uuid::new_v4(),
        incarnation: Incarnation::FIRST,
        restored: None,
    };
    assert_eq!(identity_of(dir.path(), &fresh).unwrap(), fresh);
    let other = Identity { uuid: uuid::Uuid::new_v4(), ..fresh.clone() };
    assert_eq!(identity_of(dir.path(), &other).unwrap(), fresh, "the known one is kept");
    let stranger = Identity { cluster_id: uuid::Uuid::new_v4(), ..fresh.clone() };
    assert!(identity_of(dir.path(), &stranger).unwrap_err().to_string().contains("cluster.id"));
    std::fs::remove_file(dir.path().join("identity.json")).unwrap();
    std::fs::create_dir(dir.path().join("raft")).unwrap();
    assert!(identity_of(dir.path(), &fresh).unwrap_err().to_string().contains("lost its identity"));
}

#[test]
fn nodes_on_separate_hosts_get_their_listen_addresses_and_the_member_list() {
    let dir = directory();
    let data = dir.path().join("data");
    let hosts = ["db1", "db2=pg2", "db3=10.0.0.3:5433"].map(|host| host.parse().unwrap());
    let options = Options { port_base: None, hosts: hosts.to_vec(), ..options(&data, 0) };
    let made = init(&options).unwrap();
    assert_eq!(
        made.nodes.iter().map(|node| node.server()).collect::<Vec<_>>(),
        [("db1", 5432), ("pg2", 5432), ("10.0.0.3", 5433)]
    );
    let toml =
        |node: u16| std::fs::read_to_string(data.join(format!("node-{node}/agent.toml"))).unwrap();
    let members: Vec<String> =
        (1..=3).map(|node| toml(node).split_once("[[member]]").unwrap().1.to_owned()).collect();
    expect![[r#"

        id = 1
        peers = "db1:7401"
        postgres = "db1:5432"
        http = "db1:8080"

        [[member]]
        id = 2
        peers = "db2:7401"
        postgres = "pg2:5432"
        http = "db2:8080"

        [[member]]
        id = 3
        peers = "db3:7401"
        postgres = "10.0.0.3:5433"
        http = "db3:8080"
    "#]]
    .assert_eq(&members[0]);
    assert!(members.iter().all(|text| *text == members[0]));
    assert!(toml(1).contains("mode = \"managed\"") && toml(1).contains("listen = \"0.0.0.0\""));
    assert!(toml(3).contains("postgresql://synapsedb_agent@10.0.0.3:5433/synapsedb"));
    // With the default password, non-loopback addresses are rejected.
    let file = data.join("node-2/agent.toml");
    let refused = crate::config::AgentConfig::load(&file).unwrap_err().to_string();
    assert!(refused.contains("default password"), "{refused}");
    let token =
        |node: u16| std::fs::read(data.join(format!("node-{node}/secrets/http.token"))).unwrap();
    assert!(token(1).len() > 32 && token(1) == token(3), "one token for all");
    // A host has only the cluster file and the directory of its own node.
    std::fs::remove_dir_all(data.join("node-1")).unwrap();
    assert!(load(&data).unwrap().is_spread());
    let error = init(&Options { hosts: hosts[..2].to_vec(), ..options.clone() }).unwrap_err();
    assert!(error.to_string().contains("other hosts"), "{error}");
    for wrong in ["", "a b", "=pg", "db1=", "db;1", "db1=pg\"x:1"] {
        assert!(wrong.parse::<Host>().is_err(), "{wrong:?}");
    }
}
