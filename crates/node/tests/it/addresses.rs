//! Nodes whose DNS names resolve to new addresses, and `synapsedb node set-address`.

use synapsedb_dev::eventually;
use synapsedb_dev::machines::{HostCluster, address};

use crate::NOTICED;
use crate::latency::{expect_rows, write};

const ALL: [u8; 3] = [1, 2, 3];

/// Checks that every host takes writes and that all rows reach all servers. `round` counts the calls.
async fn check_service(hosts: &HostCluster, round: u8) {
    for host in ALL {
        write(hosts, host, &format!("insert into t values ({round}{host}) on conflict do nothing"))
            .await;
    }
    expect_rows(hosts, &ALL, &(3 * round).to_string()).await;
    for host in ALL {
        hosts.wait_healthy(host).await;
    }
}

/// Gives host `n` the address `base + n`, and the name `dbn.test`.
fn renumber(hosts: &HostCluster, base: u8) {
    for host in ALL {
        hosts.set_address(host, base + host).unwrap();
    }
    hosts
        .set_names(&[("db1.test", base + 1), ("db2.test", base + 2), ("db3.test", base + 3)])
        .unwrap();
}

/// Joins host 3, with a new token for each attempt. Returns the file of the last token.
async fn join_after_mistakes(hosts: &HostCluster) -> String {
    let error = hosts.try_run(1, &["node", "token", "--host", "localhost"]).await.unwrap_err();
    assert!(error.contains("loopback"), "{error}");
    let (file, host) = (hosts.shared().join("third.token").display().to_string(), address(3));
    let attempt = async |token_option: Option<&str>| {
        let mut token = vec!["node", "token", "--host", host.as_str()];
        token.extend(token_option);
        std::fs::write(&file, hosts.run(1, &token).await).unwrap();
        hosts.try_run(3, &["node", "join", "--token", &file]).await
    };
    hosts.set_address(3, 8).unwrap();
    let error = attempt(Some("--signing-request")).await.unwrap_err();
    assert!(error.contains("is not an address of this host"), "{error}");
    hosts.set_address(3, 3).unwrap();
    // A member moves after the token was created.
    std::fs::write(&file, hosts.run(1, &["node", "token", "--host", &host]).await).unwrap();
    hosts.set_address(2, 7).unwrap();
    hosts.run(2, &["node", "set-address", &format!("2={}", address(7))]).await;
    hosts.run(3, &["node", "join", "--token", &file, "--no-start"]).await;
    let config = hosts.data(3).join("node-3/agent.toml");
    let valid = std::fs::read_to_string(&config).unwrap();
    // Only the agent reads the gossip key.
    std::fs::write(&config, valid.replace("gossip.key", "missing.key")).unwrap();
    let error = attempt(None).await.unwrap_err();
    assert!(error.contains("keeps exiting"), "{error}");
    std::fs::write(&config, valid).unwrap();
    attempt(None).await.unwrap();
    hosts.wait_healthy(1).await;
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_move_individually_all_together_and_through_dns() {
    let Some(hosts) = crate::hosts(3) else { return };
    hosts.create(2).await;
    let token = join_after_mistakes(&hosts).await;
    let layout = hosts.data(2).join("cluster.json");
    let without_node_3 = std::fs::read_to_string(&layout).unwrap();
    assert!(!without_node_3.contains(&address(3)));
    write(&hosts, 1, "create table if not exists t (id int primary key)").await;

    let moved = format!("3={}", address(9));
    for (argument, expected) in [
        (moved.as_str(), "once that host has the address"),
        (format!("3={}", address(1)).as_str(), "two nodes would have"),
        ("3=127.0.0.1", "loopback"),
        ("7=db7.test", "node 7 does not exist"),
        ("3", "expected a node ID"),
    ] {
        let error = hosts.try_run(3, &["node", "set-address", argument]).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    // One node has already moved.
    hosts.set_address(3, 9).unwrap();
    hosts.run(3, &["node", "set-address", &moved, "--timeout", "120"]).await;
    // No command has run on the other hosts since, so their cluster.json has the previous address.
    hosts.run(3, &["update", "run", "--node", "3"]).await;
    // Provisioning tools repeat the join, whose token has the previous address.
    hosts.run(3, &["node", "join", "--token", &token]).await;
    assert!(hosts.run(1, &["node", "ls"]).await.contains(&address(9)));
    check_service(&hosts, 1).await;

    // No registered address is valid, so there is no majority that could change one.
    renumber(&hosts, 10);
    std::fs::write(&layout, without_node_3).unwrap();
    for host in ALL {
        hosts.run(host, &["node", "set-address", "1=db1.test", "2=db2.test", "3=db3.test"]).await;
    }
    eventually("all names are registered", NOTICED, async || {
        let members = hosts.try_http(1, "/raft/status").await?["state"]["members"].to_string();
        if ALL.iter().all(|host| members.contains(&format!("db{host}.test"))) {
            Ok(())
        } else {
            Err(members)
        }
    })
    .await;
    check_service(&hosts, 2).await;

    // With names, neither a command nor a restart is needed.
    let agents =
        || ALL.map(|host| std::fs::read(hosts.node_directory(host).join("agent.pid")).unwrap());
    let before = agents();
    renumber(&hosts, 20);
    check_service(&hosts, 3).await;
    assert_eq!(agents(), before);
    start_before_dns_is_current(&hosts).await;
}

async fn start_before_dns_is_current(hosts: &HostCluster) {
    hosts.run(3, &["down"]).await;
    hosts.set_address(3, 13).unwrap();
    let error = hosts.try_run(3, &["up", "--detach", "--timeout", "1"]).await.unwrap_err();
    assert!(error.contains("starts as soon as db3.test resolves"), "{error}");
    hosts.set_names(&[("db1.test", 21), ("db2.test", 22), ("db3.test", 13)]).unwrap();
    hosts.wait_healthy(3).await;
}
