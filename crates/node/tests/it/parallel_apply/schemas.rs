//! Which transactions are applied in parallel, and conflicts with the rows that they have written.

use synapsedb_dev::Cluster;

use super::fixture::{
    DEPOSIT, assert_exact_copies, catch_up, parallel, repeated, run, start, warm_up,
};

#[tokio::test(flavor = "multi_thread")]
async fn only_safe_transactions_run_in_parallel_and_conflicts_are_resolved() {
    let cluster = start(|_| {}).await;
    cluster.node(1).sql(include_str!("shop.sql")).await;
    let count = run(&cluster, &repeated(300, "call shop(i)")).await;
    assert!(count >= 200, "{count} transactions were applied in parallel");
    unsafe_transactions_run_alone(&cluster).await;
    barriers_keep_their_place(&cluster).await;
    assert_exact_copies(&cluster).await;
    the_last_writer_wins(&cluster).await;
}

async fn unsafe_transactions_run_alone(cluster: &Cluster) {
    for statement in [
        "update journal set n = n where n = 1",
        "insert into triggered values (i)",
        "insert into deferred_key values (i)",
        "insert into plain (body) select repeat('x', 1000) from generate_series(1, 1100)",
        "truncate plain",
        "comment on table plain is 'DDL'",
    ] {
        let count = run(cluster, &repeated(3, &format!("{DEPOSIT}; {statement}"))).await;
        assert_eq!(count, 0, "{statement}");
    }
}

async fn barriers_keep_their_place(cluster: &Cluster) {
    let transaction = "
        insert into plain (body) values (i);
        insert into journal values (0, i);
        case i % 100
            when 20 then truncate plain;
            when 40 then delete from journal where origin = 0 and n > i - 5;
            when 60 then execute format('alter table plain add c%s int default %1$s', i);
            when 80, 81, 82 then insert into triggered values (i);
            else null;
        end case";
    let count = run(cluster, &repeated(300, transaction)).await;
    assert!(count >= 150, "{count} transactions were applied in parallel");
}

/// All nodes write while no agent runs. The writes of nodes 3 and 2 fall between those of a possible group of node 1.
async fn the_last_writer_wins(cluster: &Cluster) {
    warm_up(cluster, "update contested set writer = null where id = 1").await;
    let before = parallel(cluster.node(2)).await;
    for node in cluster.nodes() {
        node.pause_idle_agent().await;
    }
    for first in (0..1000).step_by(200) {
        for (node, count, offset) in [(1, 100, 0), (3, 50, 98), (2, 50, 146)] {
            let update =
                format!("update contested set writer = {node} where id = {first} + {offset} + i");
            cluster.node(node).sql(&repeated(count, &update)).await;
        }
        cluster.node(3).sql(&format!("delete from contested where id = {first} + 98")).await;
    }
    cluster.nodes().iter().for_each(|node| node.resume());
    let winners =
        "select writer, count(*), min(id % 200), max(id % 200) from contested where writer > 0
                   group by 1 order by 1";
    cluster.all_show(winners, &["1|485|1|97", "2|250|147|196", "3|240|99|146"]).await;
    catch_up(cluster).await;
    cluster.assert_equal_rows().await;
    assert!(parallel(cluster.node(2)).await > before + 50);
}
