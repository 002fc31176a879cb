//! The warehouse workload during moves, kills and partitions.

use std::collections::BTreeSet;

use synapsedb_dev::warehouses::{self, Clients, Outcomes, check_outcomes};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use super::{Sharded, await_owners, retry, run};
use crate::NOTICED;

pub(super) async fn progress(clients: &Clients) {
    let wanted = clients.commits() + 30;
    eventually("transactions commit", NOTICED, async || {
        clients.burst();
        (clients.commits() >= wanted)
            .then_some(())
            .ok_or(format!("{} of {wanted}", clients.commits()))
    })
    .await;
}

/// Repeats a command that a busy machine can make time out.
pub(crate) async fn command(cluster: &Cluster, arguments: &[&str]) {
    let arguments = [arguments, &["--data", cluster.data().to_str().unwrap()]].concat();
    eventually("the command succeeds", NOTICED, async || {
        cluster.binary().output(&arguments).map(drop).map_err(|error| format!("{error:#}"))
    })
    .await;
}

pub(super) async fn check(cluster: &Cluster, outcomes: &Outcomes) {
    cluster.wait_ready().await;
    cluster.assert_equal_rows().await;
    cluster.all_show(warehouses::VIOLATIONS, &[]).await;
    cluster.all_show("select reason from synapsedb.quarantine", &[]).await;
    cluster.all_show("select c::text from synapsedb.conflict c", &[]).await;
    check_outcomes(&BTreeSet::from_iter(cluster.node(1).rows(warehouses::TAGS).await), outcomes);
}

/// The node that is `places` positions after the primary, wrapping around.
async fn after_primary(cluster: &Cluster, places: u16) -> &Node {
    let mut primary = 0_u16;
    eventually("the primary responds", NOTICED, async || {
        let rows = cluster.write_endpoint().try_rows("select node from synapsedb.node").await;
        primary = rows.map_err(|error| format!("{error:#}"))?[0].parse().unwrap();
        Ok(())
    })
    .await;
    cluster.node((primary + places - 1) % 3 + 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_moves_cause_no_error_and_no_conflict() {
    let sharded =
        Sharded::start(&format!("{}; {}", warehouses::TABLES, warehouses::DISTRIBUTE)).await;
    let (cluster, [_, second, third]) =
        (&sharded.cluster, sharded.nodes.map(|node| node.to_string()));
    for (seed, remote) in [(0, 0.0), (10, 0.3)] {
        let clients = Clients::start(&cluster.write_endpoint(), seed..seed + 3, remote);
        for (arguments, owners) in [
            (&["shards", "move", "0,9,20,30,40,50,63", "--to", &second][..], None),
            (&["shards", "rebalance"], Some(3)),
            (&["node", "drain", &third], Some(2)),
            (&["node", "resume", &third], Some(3)),
        ] {
            progress(&clients).await;
            command(cluster, arguments).await;
            if let Some(owners) = owners {
                await_owners(cluster, owners).await;
            }
        }
        let outcomes = clients.stop().await;
        // Transactions on several owners can conflict with each other, also without a move.
        let may_conflict = remote > 0.0;
        assert_eq!(outcomes.values().find(|outcome| outcome.is_err() && !may_conflict), None);
        check(cluster, &outcomes).await;
    }
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moves_wait_for_open_writers_but_not_for_reports() {
    let sharded = Sharded::start(
        "create table t (k int primary key, v int);
        insert into t select generate_series(1, 99), 0; select synapsedb.distribute('t', 'k')",
    )
    .await;
    let (cluster, [_, b, c]) = (&sharded.cluster, sharded.keys);
    cluster.all_show("select distinct replicas from synapsedb.shards", &["{1,2,3}"]).await;
    let (report, pinned) = (sharded.session().await, sharded.session().await);
    retry(&pinned, "select pg_advisory_lock(1)").await;
    let owned = format!("select shard from synapsedb.shards where owner = {}", sharded.nodes[1]);
    let (shards, to) = (retry(&report, &owned).await.join(","), sharded.nodes[2].to_string());
    let arguments = ["shards", "move", &shards, "--to", &to];
    retry(&report, "begin isolation level repeatable read; select sum(v) from t").await;
    let update = |key| format!("update t set v = v + 1 where k = {key}");
    for (session, first) in [
        (sharded.session().await, format!("select from t where k = {b} for update")),
        (sharded.session().await, format!("{} and false", update(b))),
        (pinned, update(b)),
    ] {
        run(&session, &format!("begin; {first}")).await.unwrap();
        let data = ["--data", cluster.data().to_str().unwrap()];
        let moved = cluster.binary().output(&[&arguments[..], &data].concat());
        for sql in [&update(b), "commit"] {
            assert_eq!(run(&session, sql).await, Ok(vec![]), "{first}");
        }
        assert!(moved.is_err(), "{first}");
    }
    command(cluster, &arguments).await;
    cluster.all_show(&owned, &[]).await;
    assert_eq!(run(&report, "select sum(v) from t").await.unwrap(), ["0"]);
    for sql in [&update(c), "commit"] {
        run(&report, sql).await.unwrap();
    }
    cluster.all_show("select sum(v) from t", &["5"]).await;
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn suggested_keys_stay_consistent_while_owners_fail() {
    let cluster = crate::cluster(3).await;
    retry(&cluster.write_endpoint().session().await, warehouses::TABLES).await;
    cluster.all_show("select count(*) from warehouse", &["24"]).await;
    let clients = Clients::start(&cluster.write_endpoint(), 0..4, 0.3);
    clients.burst();
    let output = cluster.command(&["shards", "suggest", "--apply"]);
    assert!(output.contains("deleting from public.item needs two-phase commit"), "{output}");
    cluster
        .all_show("select key, count(*) from synapsedb.distributed_tables group by key", &["w|7"])
        .await;
    for (places, is_partition) in [(1, false), (0, false), (2, true)] {
        await_owners(&cluster, 3).await;
        progress(&clients).await;
        let node = after_primary(&cluster, places).await;
        let is_partition = is_partition && node.can_be_cut_off().is_ok();
        if is_partition {
            node.cut_off()
        } else {
            node.kill_agent();
            node.kill_postgres()
        }
        await_owners(&cluster, 2).await;
        progress(&clients).await;
        if is_partition { node.rejoin() } else { node.start() }
    }
    await_owners(&cluster, 3).await;
    check(&cluster, &clients.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_orphan_of_an_owner_is_replayed_unless_it_conflicts() {
    replays_the_orphan_of_an_owner(None).await;
}

pub(super) async fn replays_the_orphan_of_an_owner(database: Option<&str>) {
    let sharded = Sharded::start_in(
        database,
        "create table t (k int, n int, v int, primary key (k, n));
        insert into t select generate_series(1, 99), 0, 0; select synapsedb.distribute('t', 'k')",
    )
    .await;
    let (cluster, owner, key) =
        (&sharded.cluster, sharded.cluster.node(sharded.nodes[1]), sharded.keys[1]);
    let (first, second) = (sharded.session().await, sharded.session().await);
    let local = "begin; set local synchronous_commit = local";
    retry(&first, &format!("{local}; insert into t values ({key}, 1, 0)")).await;
    retry(
        &second,
        &format!("{local}; update t set v = 1 where k = {key}; insert into t values ({key}, 2, 0)"),
    )
    .await;
    owner.pause_decoding().await;
    for session in [first, second] {
        session.rows("commit").await.unwrap();
    }
    owner.kill_agent();
    owner.resume_decoding().await;
    command(cluster, &["resume"]).await;
    await_owners(cluster, 2).await;
    retry(&sharded.session().await, &format!("update t set v = 2 where k = {key}")).await;
    owner.start();
    cluster
        .all_show(&format!("select n, v from t where k = {key} order by n"), &["0|2", "1|0"])
        .await;
    await_owners(cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_keeps_its_unlogged_rows_when_another_owner_fails() {
    let setup = "create table t (k int primary key); create unlogged table cache as select 1;
        select synapsedb.distribute('t', 'k')";
    let Sharded { cluster, nodes, .. } = Sharded::start(setup).await;
    let primary = cluster.node(nodes[0]);
    let epoch = async || {
        primary.http(HttpPort::Raft, "/raft/status").await["state"]["epoch"].as_u64().unwrap()
    };
    let before = epoch().await;
    cluster.node(nodes[1]).kill_agent();
    crate::failover::resume(&cluster).await;
    await_owners(&cluster, 2).await;
    let rows = primary.rows("table cache").await;
    // A stalled machine can cause further failovers, which rightly empty the table.
    if crate::failover::primary(primary).await == u64::from(nodes[0]) && epoch().await <= before + 1
    {
        assert_eq!(rows, ["1"]);
    }
}
