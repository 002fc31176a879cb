//! Failure of the primary: its lease, the data of its successor, operator commands, and the loss of a majority.

use std::time::Duration;

use synapsedb_dev::client::Server;
use synapsedb_dev::firewall::{self, Cut};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::{NOTICED, binary, skip};

/// Three nodes with a counter, node 1 the primary. Each router has a write endpoint of its own.
pub async fn cluster(configure: impl Fn(&Node)) -> Cluster {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure(
            "router.write_listen",
            format!("127.0.0.1:{}", port(&cluster, node.number())),
        );
        node.configure("router.write_wait_ms", 60_000);
        configure(node);
    }
    cluster.start().await;
    cluster
        .node(1)
        .sql("create table counted (n int primary key, v int); insert into counted values (1, 0)")
        .await;
    cluster.all_show("select v from counted", &["0"]).await;
    make_primary(&cluster, 1).await;
    cluster
}

/// The port of a node's own write endpoint. Reuses the PostgreSQL port of a node that the cluster does not have.
fn port(cluster: &Cluster, node: u16) -> u16 {
    cluster.ports().postgres(node + 3)
}

pub fn router(cluster: &Cluster, node: u16) -> Server {
    Server::new(format!("the write endpoint of node {node}"), port(cluster, node))
}

const COUNT: &str = "update counted set v = v + 1 returning v";
const WHERE: &str = "select node from synapsedb.node";

pub async fn primary(asked: &Node) -> u64 {
    asked.http(HttpPort::Raft, "/raft/status").await["state"]["primary"].as_u64().unwrap_or(0)
}

async fn replaced(asked: &Node, before: u64) {
    eventually("another node is the primary", NOTICED, async || match primary(asked).await {
        now if now == 0 || now == before => Err(format!("it is {now}")),
        _ => Ok(()),
    })
    .await;
}

/// Waits until the output of a command contains `words`, regardless of the exit code.
pub async fn says(cluster: &Cluster, arguments: &[&str], words: &str) {
    eventually(&format!("{arguments:?} says {words:?}"), NOTICED, async || {
        let output =
            binary().run(&[arguments, &["--data", cluster.data().to_str().unwrap()]].concat());
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if said.contains(words) { Ok(()) } else { Err(said) }
    })
    .await;
}

/// Pauses failover, for a scenario that stops or stalls the primary and must not have it replaced.
pub async fn pause(cluster: &Cluster) {
    says(cluster, &["pause"], "Failover is paused").await;
}

/// Resumes failover after [`pause`].
pub async fn resume(cluster: &Cluster) {
    says(cluster, &["resume"], "Failover is on").await;
}

/// Delays failover, for tests that rely on a stable primary. On an overloaded machine, the primary can be unresponsive
/// for longer than the default permits.
pub fn tolerate_silence(node: &Node) {
    node.configure("failover.reachable_age_ms", 5_000);
}

/// A cluster of three nodes that [`tolerate_silence`].
pub async fn patient_cluster() -> Cluster {
    let cluster = crate::binary().lay_out(3);
    cluster.nodes().iter().for_each(tolerate_silence);
    cluster.start().await;
    cluster
}

/// Makes a node the primary. A switchover is refused while its target is suspected.
pub async fn make_primary(cluster: &Cluster, node: u16) {
    eventually(&format!("node {node} is the primary"), NOTICED, async || {
        if primary(cluster.node(node)).await == u64::from(node) {
            return Ok(());
        }
        Err(crate::repl::run(cluster, &["switchover"], &["--to", &node.to_string()]).2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_primary_commits_nothing_after_a_new_primary_has_taken_over() {
    let cluster = cluster(|_| {}).await;
    let old = cluster.node(1);
    if let Err(reason) = old.can_be_cut_off() {
        return skip(&reason);
    }
    let session = router(&cluster, 1).session().await;
    assert_eq!(session.rows(&format!("begin; {COUNT}")).await.unwrap(), ["1"]);
    old.cut_off();
    replaced(cluster.node(2), 1).await;
    assert_eq!(router(&cluster, 2).value(COUNT).await, "1");
    assert_eq!(old.try_http(HttpPort::Raft, "/primary").await.unwrap().0, 503);
    let mut commit = std::pin::pin!(session.rows("commit"));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut commit).await.is_err());
    old.rejoin();
    assert_eq!(commit.await.unwrap_err().code().unwrap().code(), "40001");
    session.rows("rollback").await.unwrap();
    assert_eq!(session.rows(COUNT).await.unwrap(), ["2"]);
    cluster.all_show("select v from counted", &["2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_cannot_decode_its_wal_is_replaced() {
    let cluster = cluster(|_| {}).await;
    let unprintable = "set session_replication_role = replica; create type unprintable;
        create function unprintable_in(cstring) returns unprintable language internal strict as 'int4in';
        create function unprintable_out(unprintable) returns cstring language internal strict as 'trigger_out';
        create type unprintable (input = unprintable_in, output = unprintable_out, like = int4);
        alter table counted add u unprintable";
    // The agent must not omit the row without reporting it.
    let unreportable = "set session_replication_role = replica; alter table synapsedb.quarantine add check (false)";
    cluster.node(1).agent_server().sql(unreportable).await;
    cluster.node(1).agent_server().sql(unprintable).await;
    let session = router(&cluster, 2).session().await;
    let update = session.rows("update counted set v = 100, u = '1'");
    let outcome = tokio::time::timeout(NOTICED, update).await.expect("the commit must end");
    assert!(outcome.is_err(), "a commit that no peer has was acknowledged");
    replaced(cluster.node(2), 1).await;
    assert_eq!(router(&cluster, 2).value(COUNT).await, "1");
    assert_ne!(router(&cluster, 2).value(WHERE).await, "1");
    says(&cluster, &["status"], "the server cannot decode its WAL").await;
    for _ in 0..6 {
        assert_eq!(cluster.read_endpoint().value("select max(v) < 100 from counted").await, "t");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_applies_all_quorum_commits_and_the_last_node_can_recover() {
    let mut cluster = cluster(|node| {
        node.configure("replication.durability.class", "quorum");
        // The new primary would otherwise terminate the sessions that block its catch-up.
        node.configure("failover.catch_up_ms", 60_000);
    })
    .await;
    cluster.node(1).sql("create table held (n int primary key)").await;
    cluster.all_show("select count(*) from held", &["0"]).await;
    // A statement waits longer for a takeover than a login does.
    let endpoint = router(&cluster, 2).session().await;
    // The other nodes receive the next transaction, but these locks keep them from applying it.
    let holders = [cluster.node(2).session().await, cluster.node(3).session().await];
    for holder in &holders {
        holder.rows("begin; lock table held in share mode").await.unwrap();
    }
    cluster.node(1).sql(&format!("insert into held values (1); {COUNT}")).await;
    cluster.node(1).kill_agent();
    cluster.node(1).kill_postgres();
    let (counted, ()) = tokio::join!(endpoint.rows(COUNT), async {
        says(&cluster, &["status"], "does not accept writes yet: it has applied node 1 up to")
            .await;
        for holder in &holders {
            holder.rows("rollback").await.unwrap();
        }
    });
    assert_eq!(counted.unwrap(), ["2"]);

    says(&cluster, &["recover", "--yes"], "a majority of the nodes is reachable").await;
    cluster.forget(1);
    cluster.all_show("select v from counted", &["2"]).await;
    cluster.node(3).kill_agent();
    cluster.forget(3);
    says(&cluster, &["recover"], "Specify --yes").await;
    let said = cluster.command(&["recover", "--yes"]);
    assert!(said.contains("Node 3 does not respond") && said.contains("are lost"), "{said}");
    // The command has stopped the agent without the fixture's knowledge.
    cluster.node(2).kill_agent();
    cluster.start().await;
    assert_eq!(router(&cluster, 2).value(COUNT).await, "3");
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_moves_the_primary_unless_paused_and_nodes_are_drained_and_fenced() {
    let cluster = cluster(|node| {
        if node.number() == 1 {
            node.slow_disk(Duration::ZERO);
            node.configure("failover.disk_timeout_ms", 500);
        }
    })
    .await;
    let endpoint = router(&cluster, 2);
    pause(&cluster).await;
    make_primary(&cluster, 1).await;
    says(&cluster, &["status"], "failover is paused").await;
    cluster.node(1).hang_disk(true);
    says(&cluster, &["history"], "node 1 reports: its disk is stalled").await;
    assert_eq!(endpoint.value(WHERE).await, "1");
    resume(&cluster).await;
    replaced(cluster.node(2), 1).await;
    assert_ne!(endpoint.value(WHERE).await, "1");
    cluster.node(1).hang_disk(false);
    says(&cluster, &["status"], "HEALTHY").await;

    let drained = endpoint.value(WHERE).await;
    cluster.command(&["node", "drain", &drained]);
    let session = endpoint.session().await;
    let fenced = session.rows(&format!("begin; {COUNT}; {WHERE}")).await.unwrap().pop().unwrap();
    assert_ne!(fenced, drained);
    cluster.command(&["node", "fence", &fenced]);
    let last =
        ["1", "2", "3"].into_iter().find(|node| *node != drained && *node != fenced).unwrap();
    eventually("the last node takes the writes", NOTICED, async || {
        endpoint.shows(WHERE, &[last]).await
    })
    .await;
    assert!(session.rows("commit").await.is_err());
    for node in cluster.nodes() {
        eventually("every agent knows the new primary", NOTICED, async || {
            let known = primary(node).await.to_string();
            if known == last { Ok(()) } else { Err(known) }
        })
        .await;
    }
    for _ in 0..10 {
        assert_eq!(cluster.read_endpoint().session().await.rows(WHERE).await.unwrap(), [last]);
    }
    says(&cluster, &["node", "fence", last], "the last node in service").await;
    says(&cluster, &["status"], "it is fenced").await;
    assert_eq!(endpoint.value(COUNT).await, "1");
    cluster.all_show("select v from counted", &["1"]).await;
    for node in [drained, fenced] {
        cluster.command(&["node", "resume", &node]);
    }
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_server_other_routers_cannot_reach_is_replaced() {
    if let Err(reason) = firewall::available() {
        return skip(&reason.to_string());
    }
    let cluster = cluster(|_| {}).await;
    // The primary's own agent reaches the server through the Unix-domain socket, and detects no failure.
    let port = cluster.node(1).server().port;
    let _cut = Cut::port(&format!("synapsedb_unreached_{port}"), port).unwrap();
    let served = async |node| {
        eventually("another node takes the writes", NOTICED, async || {
            router(&cluster, node).shows("select node <> 1 from synapsedb.node", &["t"]).await
        })
        .await;
    };
    tokio::join!(served(2), served(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn late_commits_of_a_former_primary_do_not_overwrite_quorum_acknowledged_rows() {
    let cluster = cluster(|node| node.configure("replication.durability.class", "quorum")).await;
    let (old, all) = (cluster.node(1), "select id || v from owned order by id");
    old.sql(
        "create table owned (id int primary key, v text not null, mail text unique);
         insert into owned select n, 'first' from generate_series(1, 5) n",
    )
    .await;
    cluster.all_show("select count(*) from owned", &["5"]).await;
    // A direct session: the router would roll back an autocommit query when its agent dies.
    let (holder, late) = (old.session().await, old.session().await);
    holder.rows("select pg_advisory_lock(1)").await.unwrap();
    let straggler =
        "select pg_advisory_xact_lock(1); update owned set v = 'late' where id in (1, 2, 5);
                     delete from owned where id = 3; insert into owned values (6, 'late', 'a@b')";
    let waits = async |event: &str| {
        let sql = format!(
            "select count(*) from pg_stat_activity where wait_event = '{event}' and query ~ 'owned'"
        );
        eventually(event, NOTICED, async || old.shows(&sql, &["1"]).await).await;
    };
    let _late = tokio::spawn(async move { late.rows(straggler).await });
    waits("advisory").await;
    old.kill_agent();
    replaced(cluster.node(2), 1).await;
    let acknowledged =
        "update owned set v = 'new' where id in (1, 3); delete from owned where id = 2;
                        update owned set v = 'new', mail = 'a@b' where id = 4";
    router(&cluster, 2).sql(acknowledged).await;
    drop(holder);
    waits("SyncRep").await;
    old.start();
    cluster.all_show(all, &["1new", "3new", "4new", "5late"]).await;

    // From then on the later write wins again.
    let new = cluster.node(primary(cluster.node(2)).await as u16);
    eventually("no straggler is expected", NOTICED, async || {
        new.log()
            .contains("applied all transactions that node 1 started")
            .then_some(())
            .ok_or_else(|| new.log_tail())
    })
    .await;
    let set = |v: &str| format!("set synchronous_commit = local; update owned set v = '{v}'");
    crate::conflicts::concurrently(
        &cluster,
        &[(new.number(), &set("earlier")), (1, &set("later"))],
    )
    .await;
    cluster.all_show("select distinct v from owned", &["later"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_returns_after_hours_with_its_unreplicated_commits() {
    if let Err(reason) = Node::can_have_own_clock() {
        return skip(&reason);
    }
    let cluster = cluster(|node| node.own_clock(0)).await;
    let old = cluster.node(1);
    old.kill_agent();
    old.sql("insert into counted values (2, 0); update counted set v = 100").await;
    old.kill_postgres();
    replaced(cluster.node(2), 1).await;
    for hours in [3, 30] {
        router(&cluster, 2).sql(COUNT).await;
        cluster.nodes().iter().for_each(|node| node.set_clock(hours * 3_600_000));
    }
    cluster.start().await;
    cluster.all_show("select v from counted order by n", &["2", "100"]).await;
    assert_eq!(
        router(&cluster, 1).value("update counted set v = v + 1 where n = 1 returning v").await,
        "3"
    );
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_locks_held_by_clients_of_a_lost_node_are_released() {
    let cluster = cluster(|node| {
        node.configure("failover.cooldown_ms", 600_000);
        // Longer than a stall on a saturated machine.
        node.configure("failover.unready_ms", 8_000);
    })
    .await;
    let (server, lost) = (cluster.node(1), cluster.node(3));
    let endpoint = router(&cluster, 3);
    let (holder, queued, harmless) =
        tokio::join!(endpoint.session(), endpoint.session(), endpoint.session());
    let direct = server.session().await;
    harmless.rows("begin; select count(*) from counted").await.unwrap();
    // Clients with SKIP LOCKED or NOWAIT never wait for such a lock.
    let unawaited = endpoint.session().await;
    unawaited.rows("begin; insert into counted values (3, 30)").await.unwrap();
    queued.rows("begin").await.unwrap();
    holder.rows(&format!("begin; {COUNT}")).await.unwrap();
    direct.rows("select pg_advisory_lock(1)").await.unwrap();
    let (answer, (), ()) =
        tokio::join!(queued.rows(COUNT), server.sql("select pg_advisory_lock(1)"), async {
            // While its node is up, a transaction may keep others waiting.
            let waiting = "select count(*) from pg_locks where waitstart < now() - interval '3 s'";
            eventually("two wait", NOTICED, async || server.shows(waiting, &["2"]).await).await;
            lost.pause_agent();
            assert_eq!(server.value(&format!("set lock_timeout = '60s'; {COUNT}")).await, "1");
            lost.resume();
            direct.rows("select pg_advisory_unlock(1)").await.unwrap();
        });
    // The session may have acquired the lock before it was terminated.
    assert!(answer.is_err() || queued.rows("commit").await.is_err());
    assert!(holder.rows("commit").await.is_err());
    assert!(unawaited.rows("commit").await.is_err());
    harmless.rows("insert into counted values (2, 20); commit").await.unwrap();
    cluster.all_show("select v from counted order by n", &["1", "20"]).await;
    says(&cluster, &["history"], "terminated sessions that node 3 had abandoned on node 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_abandoned_during_a_partition_does_not_block_replication() {
    if let Err(reason) = firewall::available() {
        return skip(&reason.to_string());
    }
    let cluster = cluster(|_| {}).await;
    let session = router(&cluster, 2).session().await;
    // Simulates an attached server that uses the operating system's default keepalive time.
    session.rows(&format!("begin; set local tcp_keepalives_idle = 7200; {COUNT}")).await.unwrap();
    let port = session.rows("select inet_client_port()").await.unwrap()[0].parse().unwrap();
    let table = format!("synapsedb_abandoned_{port}");
    let _cut = Cut::connection(&table, port, cluster.node(1).server().port).unwrap();
    cluster.command(&["node", "fence", "1"]);
    replaced(cluster.node(2), 1).await;
    assert_eq!(router(&cluster, 2).value(COUNT).await, "1");
    eventually("the row arrives", NOTICED, async || {
        cluster.node(1).shows("select v from counted", &["1"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_session_whose_lock_blocks_replication() {
    let cluster = cluster(|_| {}).await;
    let holder = cluster.node(2).session().await;
    let pid = holder
        .rows("begin; select pg_backend_pid() from counted for update")
        .await
        .unwrap()
        .remove(0);
    cluster.node(1).sql(COUNT).await;
    let words = format!(
        "rows of node 1 do not arrive (blocked): by a lock of process {pid} (idle in transaction)"
    );
    says(&cluster, &["status"], &words).await;
    holder.rows("commit").await.unwrap();
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_server_blocks_neither_its_sessions_nor_logins_on_its_node() {
    let cluster = cluster(|node| {
        for key in [
            "postgres.probe_timeout_ms",
            "router.primary_change_grace_ms",
            "router.resolve_wait_ms",
        ] {
            node.configure(key, 60_000);
        }
        // Each worker has its own cache of roles.
        node.configure("router.workers", 1);
        node.configure("router.pool_size", 1);
    })
    .await;
    let session = router(&cluster, 1).session().await;
    session.rows("begin; insert into counted values (2, 0)").await.unwrap();
    // Node 2's only server connection must be given the settings of client `unlike` again.
    let (unlike, last) = (router(&cluster, 2).session().await, router(&cluster, 2).session().await);
    unlike.rows("set work_mem = '5MB'").await.unwrap();
    last.rows(WHERE).await.unwrap();
    let frozen = cluster.node(1).freeze_postgres().await;
    let served = async {
        let (commit, setting) =
            tokio::join!(session.rows("commit"), unlike.rows("select current_setting('work_mem')"));
        assert_eq!(commit.unwrap_err().code().unwrap().code(), "40001");
        assert_eq!(setting.unwrap(), ["5MB"]);
        assert_eq!(session.rows(COUNT).await.unwrap(), ["1"]);
        assert_eq!(router(&cluster, 1).session().await.rows(COUNT).await.unwrap(), ["2"]);
    };
    // None of those timeouts has to expire.
    tokio::time::timeout(Duration::from_secs(55), served).await.unwrap();
    drop(frozen);
    cluster.all_show("select v from counted where n = 1", &["2"]).await;
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_without_a_majority_keeps_accepting_writes_if_so_configured() {
    let cluster = cluster(|node| node.configure("router.without_majority", "write")).await;
    let session = router(&cluster, 1).session().await;
    assert_eq!(session.rows(COUNT).await.unwrap(), ["1"]);
    let others = &cluster.nodes()[1..];
    others.iter().for_each(Node::pause_agent);
    // Far longer than a lease lasts.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(session.rows(COUNT).await.unwrap(), ["2"]);
    others.iter().for_each(Node::resume);
    cluster.all_show("select v from counted", &["2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_alone_allows_direct_reads_and_serves_once_its_peers_start() {
    let cluster = cluster(|_| {}).await;
    cluster.nodes().iter().for_each(Node::stop);
    let (alone, endpoint) = (cluster.node(1), router(&cluster, 1));
    alone.configure("router.write_wait_ms", 2_000);
    alone.start();
    eventually("its server answers", NOTICED, async || {
        alone.shows("select v from counted", &["0"]).await
    })
    .await;
    endpoint.shows(COUNT, &["1"]).await.unwrap_err();
    cluster.start().await;
    eventually("it serves", NOTICED, async || {
        endpoint.shows("select v from counted", &["0"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_agent_detects_a_server_of_which_only_the_postmaster_runs() {
    let cluster = crate::cluster(1).await;
    let node = cluster.node(1);
    let frozen = node.freeze_postgres().await;
    node.kill_agent();
    frozen.resume_postmaster();
    node.start();
    eventually("the server counts as failed", NOTICED, async || match node.ready().await {
        Err(reason) if reason.contains("a signal has stopped the server") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    drop(frozen);
    cluster.wait_ready().await;
}
