//! Sequences across changes of the primary, and at the end of a node's range.

use synapsedb_dev::{Cluster, HttpPort, eventually};
use tokio_postgres::error::SqlState;

use crate::NOTICED;

/// Two rounds of the blocks of a `smallserial`. Depending on its creator, a node's first free block is in the second.
const TWO_ROUNDS: i64 = 2 * 16 * 511;

async fn primary(cluster: &Cluster) -> u16 {
    cluster.write_endpoint().value("select node from synapsedb.node").await.parse().unwrap()
}

async fn switch_to(cluster: &Cluster, node: u16) {
    eventually("the primary has changed", NOTICED, async || {
        let error = crate::repl::run(cluster, &["switchover"], &["--to", &node.to_string()]).2;
        if primary(cluster).await == node { Ok(()) } else { Err(error) }
    })
    .await;
}

async fn insert(cluster: &Cluster, table: &str) -> i64 {
    let sql = format!("insert into {table} default values returning id");
    cluster.write_endpoint().value(&sql).await.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn values_stay_unique_and_rise_across_primaries() {
    let cluster = crate::failover::patient_cluster().await;
    imports_directly_before_a_switchover(&cluster).await;
    fifty_switchovers(&cluster).await;
    an_overrun_is_reported(&cluster).await;
    failover_and_switchover_while_a_node_is_down(&cluster).await;
    a_distributed_table_rises_on_each_node(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_cluster_keeps_the_primary_and_skips_no_value() {
    let cluster = crate::binary().lay_out(3);
    for node in cluster.nodes() {
        // A busy machine must not cause a failover either.
        for key in ["settle_ms", "reachable_age_ms"] {
            node.configure(&format!("failover.{key}"), 60_000);
        }
    }
    cluster.start().await;
    let tables = "create table small (id smallserial);
        create table cycling (id int generated always as identity (cycle))";
    cluster.write_endpoint().sql(tables).await;
    let first = primary(&cluster).await;
    for round in 1..=3 {
        assert_eq!(
            (insert(&cluster, "small").await, insert(&cluster, "cycling").await),
            (round, round)
        );
        cluster
            .all_show("select last_value, is_called from cycling_id_seq", &[&format!("{round}|t")])
            .await;
        for offset in 0..3 {
            cluster.node((first + offset) % 3 + 1).stop();
        }
        cluster.start().await;
        assert_eq!(primary(&cluster).await, first);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_a_long_sequence_returns_no_lower_value() {
    let cluster = crate::failover::patient_cluster().await;
    let endpoint = cluster.write_endpoint();
    // The creator determines the order of the blocks.
    crate::failover::make_primary(&cluster, 1).await;
    endpoint.sql("create table ending (id serial)").await;
    // Near the end of the primary's run, after which the other nodes have their last blocks.
    endpoint.sql("select setval('ending_id_seq', 2147483647 - 3 * 65536 - 10000)").await;
    eventually("the primary has its last run", NOTICED, async || {
        let id = insert(&cluster, "ending").await;
        if id > i64::from(i32::MAX) - 65_536 { Ok(()) } else { Err(id.to_string()) }
    })
    .await;
    let last = insert(&cluster, "ending").await;
    switch_to(&cluster, primary(&cluster).await % 3 + 1).await;
    assert_eq!(insert(&cluster, "ending").await, last + 1);
    fail_over(&cluster).await;
    let error = endpoint.session().await.rows("select nextval('ending_id_seq')").await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED));
    endpoint
        .sql("alter sequence ending_id_seq as bigint; alter table ending alter id type bigint")
        .await;
    assert!(insert(&cluster, "ending").await > last + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_finds_an_overrun_in_unindexed_and_distributed_tables() {
    let cluster = crate::failover::patient_cluster().await;
    let endpoint = cluster.write_endpoint();
    let tables = "create table plain (id smallserial);
        create table parted (id smallserial) partition by list (id); create table part partition of parted default;
        create table spread (k int, id bigserial); select synapsedb.distribute('spread', 'k')";
    endpoint.sql(tables).await;
    cluster.all_show("select count(distinct owner) from synapsedb.shards", &["3"]).await;
    // The lock keeps the agent of the primary from announcing its ranges.
    let blocker = cluster.node(primary(&cluster).await).agent_server().session().await;
    blocker.rows("begin; lock synapsedb.sequence_taken in share mode").await.unwrap();
    let load = "insert into plain select from generate_series(1, 20000);
        insert into parted select from generate_series(1, 20000);
        select max(nextval('spread_id_seq')) from generate_series(1, 1000000); insert into spread (k) values (1)";
    eventually("the rows are loaded", NOTICED, async || {
        endpoint.session().await.rows(load).await.map(drop).map_err(|error| format!("{error:?}"))
    })
    .await;
    cluster.all_show("select count(*) from spread", &["1"]).await;
    fail_over(&cluster).await;
    let checks = ["plain", "parted", "spread"]
        .map(|table| format!("select nextval('{table}_id_seq') > max(id) from {table}"));
    assert_eq!(cluster.node(primary(&cluster).await).rows(&checks.join(";")).await, ["t"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_repeats_no_value_wherever_it_was_stored() {
    let cluster = crate::failover::patient_cluster().await;
    let endpoint = cluster.write_endpoint();
    let tables =
        "create sequence invoice as integer; create sequence falling increment -50 cache 20;
        create sequence ticket maxvalue 30000; create table used (name text, value text)";
    endpoint.sql(tables).await;
    cluster.all_show("table used", &[]).await;
    let draw = |name: &str, count: u32| {
        format!(
            "insert into used select '{name}', max(abs(nextval('{name}'))) from generate_series(1, {count})"
        )
    };
    let server = cluster.node(primary(&cluster).await).agent_server().session().await;
    let session = endpoint.session().await;
    // A failover cannot skip enough values of a short sequence, so its range is announced before the response.
    for round in 1..=5 {
        session.rows(&draw("ticket", 3000)).await.unwrap();
        let announced = "select max(upto) >= (select max(value::int) from used)
            from synapsedb.sequence_taken where sequence_name = 'ticket'";
        let announced = server.rows(announced).await.unwrap();
        assert!(round < 3 || announced == ["t"], "round {round}");
    }
    // The agent checks the other sequences while it cannot see this one.
    session.rows("begin; create sequence uncommitted").await.unwrap();
    session.rows(&format!("{}; select pg_sleep(1)", draw("uncommitted", 4_000_000))).await.unwrap();
    // The lock keeps the agent of the primary from announcing its ranges.
    server.rows("begin; lock synapsedb.sequence_taken in share mode").await.unwrap();
    session.rows("commit").await.unwrap();
    assert_no_repeats_after_failover(&cluster, 2).await;
    let node = cluster.node(primary(&cluster).await);
    let status = node.http(HttpPort::Raft, "/ready").await.to_string();
    assert!(status.contains("these short sequences") && status.contains("ticket"), "{status}");

    cluster.start().await;
    let server = cluster.node(primary(&cluster).await).agent_server().session().await;
    server.rows("begin; lock synapsedb.sequence_taken in share mode").await.unwrap();
    let load = [draw("invoice", 3_000_000), draw("falling", 3_000_000)].join(";");
    endpoint.sql(&load).await;
    assert_no_repeats_after_failover(&cluster, 4).await;
}

async fn assert_no_repeats_after_failover(cluster: &Cluster, sequences: usize) {
    fail_over(cluster).await;
    let check = "select abs(nextval(name)) > max(value::bigint) from used
        where name <> 'ticket' or (select last_value < 30000 from ticket) group by name";
    let results = cluster.write_endpoint().rows(check).await;
    assert!(results.len() + 1 >= sequences && results.iter().all(|it| it == "t"), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_moves_sequences_in_batches_and_exhausts_a_short_one() {
    let cluster = crate::failover::patient_cluster().await;
    let endpoint = cluster.write_endpoint();
    crate::failover::make_primary(&cluster, 1).await;
    let many = Vec::from_iter((0..200).map(|number| format!("create sequence many_{number}")));
    endpoint.sql(&format!("{}; create table drawn (id smallserial)", many.join(";"))).await;
    cluster.all_show("table drawn", &[]).await;
    while insert(&cluster, "drawn").await < 3 * 16 * 511 + 100 {
        endpoint.sql("select max(nextval('drawn_id_seq')) from generate_series(1, 300)").await;
    }
    let mut last = insert(&cluster, "drawn").await;
    let error = loop {
        fail_over(&cluster).await;
        match endpoint.session().await.rows("select nextval('drawn_id_seq')").await {
            Ok(rows) => {
                let value = rows[0].parse().unwrap();
                assert!(value > std::mem::replace(&mut last, value), "fell to {value}");
            }
            Err(error) => break error,
        }
        cluster.start().await;
    };
    assert_eq!(error.code(), Some(&SqlState::SEQUENCE_GENERATOR_LIMIT_EXCEEDED));
    let server = cluster.node(primary(&cluster).await).agent_server();
    let batches = "select count(*) = 200 and count(distinct (pg_xact_commit_timestamp(xmin))) <= 20
        from synapsedb.sequence_taken where sequence_name like 'many%' and node = (select node from synapsedb.node)";
    eventually("few transactions have moved them", NOTICED, async || {
        server.shows(batches, &["t"]).await
    })
    .await;
}

async fn fail_over(cluster: &Cluster) {
    let failed = cluster.node(primary(cluster).await);
    failed.kill_agent();
    failed.kill_postgres();
    eventually("writes resume", NOTICED, async || {
        cluster.write_endpoint().shows("select 1", &["1"]).await
    })
    .await;
}

async fn imports_directly_before_a_switchover(cluster: &Cluster) {
    let forms = [
        "select setval('$_id_seq', TOP)",
        "select setval('$_id_seq', TOP + 1, false)",
        "alter sequence $_id_seq restart with NEXT",
        "alter table $ alter id restart with NEXT",
        "truncate $ restart identity; insert into $ values (1), (TOP); select setval('$_id_seq', TOP)",
    ];
    // In the first block, in the blocks of the other nodes, and beyond the first round.
    let sizes = [
        ("int", 1000),
        ("int", 860_000),
        ("int", 930_000),
        ("bigint", 5_000_000),
        ("smallint", 100),
        ("smallint", 7200),
        ("smallint", 20_000),
    ];
    // On the primary, on its successor, and on the third node.
    for offset in 0..3 {
        let (mut tables, mut creations, mut imports) = (Vec::new(), Vec::new(), Vec::new());
        for (form, (kind, top)) in forms.into_iter().flat_map(|form| sizes.map(|size| (form, size)))
        {
            let table = format!("import_{offset}_{}", tables.len());
            creations.push(format!(
                "create table {table} (id {kind} generated by default as identity primary key);
                 insert into {table} values (1), ({top})"
            ));
            imports.push(
                form.replace('$', &table)
                    .replace("TOP", &top.to_string())
                    .replace("NEXT", &(top + 1).to_string()),
            );
            tables.push((table, top));
        }
        cluster.write_endpoint().sql(&creations.join(";")).await;
        cluster.all_show(&format!("select count(*) from import_{offset}_0"), &["2"]).await;
        let former = primary(cluster).await;
        cluster.node((former + offset - 1) % 3 + 1).sql(&imports.join(";")).await;
        switch_to(cluster, former % 3 + 1).await;
        for ((table, top), import) in tables.iter().zip(&imports) {
            let id = insert(cluster, table).await;
            assert!(id > *top, "{id} after {import}");
        }
        let names: Vec<_> = tables.into_iter().map(|(table, _)| table).collect();
        cluster.write_endpoint().sql(&format!("drop table {}", names.join(","))).await;
    }
}

async fn fifty_switchovers(cluster: &Cluster) {
    let tables = "create table small (id smallserial primary key); create table wide (id serial primary key);
        create table tiny (id int generated always as identity (maxvalue 99) primary key)";
    cluster.write_endpoint().sql(tables).await;
    cluster.all_show("select count(*) from tiny", &["0"]).await;
    let (mut node, mut wide) = (primary(cluster).await, 0);
    for round in 1..=50 {
        let former = node;
        node = node % 3 + 1;
        switch_to(cluster, node).await;
        assert_eq!((insert(cluster, "small").await, insert(cluster, "tiny").await), (round, round));
        let id = insert(cluster, "wide").await;
        assert!(id > std::mem::replace(&mut wide, id), "fell to {id} in round {round}");
        cluster.node(former).sql("insert into small default values").await;
        if round == 25 {
            cluster.write_endpoint().sql("alter sequence small_id_seq rename to renamed").await;
        }
    }
    cluster
        .all_show(&format!("select count(*), max(id) <= {TWO_ROUNDS} from small"), &["100|t"])
        .await;
}

async fn an_overrun_is_reported(cluster: &Cluster) {
    let primary = primary(cluster).await;
    cluster.write_endpoint().sql("create sequence fast").await;
    cluster.all_show("select is_called from fast", &["f"]).await;
    cluster.node(primary % 3 + 1).sql("select nextval('fast')").await;
    // The lock keeps the agent from moving the sequence in time.
    let burst = "alter sequence fast cache 100; select max(nextval('fast')) from generate_series(1, 1500000)";
    cluster.write_endpoint().sql(burst).await;
    eventually("the overrun is reported", NOTICED, async || {
        let response = cluster.node(primary).try_http(HttpPort::Raft, "/ready").await;
        let (_, status) = response.map_err(|error| format!("{error:#}"))?;
        if status.contains("may have returned the same values") { Ok(()) } else { Err(status) }
    })
    .await;
    cluster.all_show("select last_value >= 1500000 from fast", &["t"]).await;
}

async fn failover_and_switchover_while_a_node_is_down(cluster: &Cluster) {
    let before = (insert(cluster, "small").await, insert(cluster, "wide").await);
    cluster
        .write_endpoint()
        .sql("create table unindexed (id int generated always as identity (maxvalue 99))")
        .await;
    let cycling = "create sequence ticket cycle increment -2; select nextval('ticket') from generate_series(1, 500)";
    cluster.write_endpoint().sql(cycling).await;
    cluster.all_show("select last_value from ticket", &["-999"]).await;
    cluster
        .write_endpoint()
        .sql("create sequence seat maxvalue 99; select setval('seat', 5)")
        .await;
    cluster.all_show("select last_value from seat", &["5"]).await;
    let failed = cluster.node(primary(cluster).await);
    let unrecorded = "insert into tiny select from generate_series(1, 9);
        insert into unindexed select from generate_series(1, 9); select nextval('ticket'), nextval('seat')";
    cluster.write_endpoint().sql(unrecorded).await;
    failed.kill_agent();
    failed.kill_postgres();
    eventually("writes resume", NOTICED, async || {
        cluster.write_endpoint().shows("select 1", &["1"]).await
    })
    .await;
    let after = (insert(cluster, "small").await, insert(cluster, "wide").await);
    assert!(after.0 > before.0 && after.1 > before.1, "{after:?} after {before:?}");
    assert_eq!(insert(cluster, "tiny").await, 60);
    assert_eq!(insert(cluster, "unindexed").await, 10);
    assert_eq!(cluster.write_endpoint().value("select nextval('seat') > 5 + 32").await, "t");
    let status =
        cluster.node(primary(cluster).await).http(HttpPort::Raft, "/ready").await.to_string();
    assert!(
        status.contains("seat")
            && status.matches("may repeat").count() == status.matches("seat").count(),
        "{status}"
    );
    assert_eq!(cluster.write_endpoint().value("select nextval('ticket') < -1001").await, "t");
    cluster.write_endpoint().sql("select setval('wide_id_seq', 1000000000, false)").await;
    switch_to(cluster, 6 - failed.number() - primary(cluster).await).await;
    assert_eq!(insert(cluster, "small").await, after.0 + 1);
    assert!(insert(cluster, "wide").await >= 1_000_000_000);
    cluster.start().await;
    cluster.all_show("select last_value >= 1000000000 from wide_id_seq", &["t"]).await;
}

async fn a_distributed_table_rises_on_each_node(cluster: &Cluster) {
    let table =
        "create table spread (k int, id smallserial); select synapsedb.distribute('spread', 'k')";
    cluster.write_endpoint().sql(table).await;
    cluster.all_show("select count(*) from spread", &["0"]).await;
    let mut last = [0; 3];
    for _ in 0..6 {
        switch_to(cluster, primary(cluster).await % 3 + 1).await;
        for (node, last) in cluster.nodes().iter().zip(&mut last) {
            let id: i64 = node.value("select nextval('spread_id_seq')").await.parse().unwrap();
            assert!(
                id > std::mem::replace(last, id) && id <= TWO_ROUNDS,
                "{id} on node {}",
                node.number()
            );
        }
    }
}
