//! Tables whose shards are stored on only some nodes.

mod backups;
mod borrowing;
mod costs;
mod errors;
mod failed_plans;
mod faults;
mod isolation;
mod migrations;
mod plans;
mod reads;
mod routines;
mod writes;
mod zones;

use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, eventually};

use super::faults::command;
use super::{attempt, retry};
use crate::NOTICED;

/// Stores the tables of `keys` on `replicas` nodes. A table must precede those that it references.
async fn distribute(cluster: &Cluster, keys: &[(&str, &str)], replicas: usize) {
    let session = cluster.write_endpoint().session().await;
    for rest in [String::new(), format!(", {replicas}")] {
        for (table, key) in keys {
            retry(&session, &format!("select synapsedb.distribute('{table}', '{key}'{rest})"))
                .await;
        }
    }
    let listed = format!(
        "select true from synapsedb.shard_replicas where relation = '{}'::regclass limit 1",
        keys.last().unwrap().0
    );
    cluster.all_show(&listed, &["t"]).await;
    await_placement(cluster, cluster.nodes().len(), replicas).await;
}

/// Waits until no shard is moving.
async fn await_placement(cluster: &Cluster, nodes: usize, replicas: usize) {
    let sql =
        "select count(distinct node), count(*) / count(distinct (relation, shard))::float8, state
        from synapsedb.shard_replicas group by state";
    let expected = format!("{nodes}|{replicas}|stored");
    eventually("the shards are placed", NOTICED, async || {
        cluster.write_endpoint().shows(sql, &[&expected]).await
    })
    .await;
}

/// Waits until the shards have `count` owners. Each owner must be a replica, so the owners' shares can differ.
async fn await_owners(cluster: &Cluster, count: usize) {
    let (sql, count) = (
        "select count(distinct owner), bool_and(owner = any (replicas)) from synapsedb.shards",
        format!("{count}|t"),
    );
    eventually("the shards have owners", NOTICED, async || {
        cluster.write_endpoint().shows(sql, &[&count]).await
    })
    .await;
}

/// Checks that the replicas agree, and that no other node has rows of `table`.
async fn assert_stored(cluster: &Cluster, table: &str, replicas: usize) {
    command(cluster, &["verify"]).await;
    let sql = format!("select t::text from {table} t");
    let mut expected =
        vec![retry(&cluster.write_endpoint().session().await, &sql).await; replicas].concat();
    expected.sort();
    eventually("each row is on its replicas", NOTICED, async || {
        let mut stored = Vec::new();
        for node in cluster.nodes() {
            stored.extend(node.rows(&sql).await);
        }
        stored.sort();
        (stored == expected).then_some(()).ok_or(format!(
            "{} rows for {}",
            stored.len(),
            expected.len()
        ))
    })
    .await;
    let problems = "select c::text from synapsedb.conflict c union all select reason from synapsedb.quarantine";
    cluster.all_show(problems, &[]).await;
}

/// Checks the foreign key of the fully stored table `child`, which has the keys below `next`. `parent` has 1 to 50.
async fn assert_references(cluster: &Cluster, parent: &str, next: i32) {
    let session = cluster.write_endpoint().session().await;
    retry(&session, &format!("insert into child select generate_series({next}, 50)")).await;
    let deletions = (next - 4..next + 4).map(|k| format!("delete from {parent} where k = {k}"));
    for sql in deletions.chain(["insert into child values (999)".to_owned()]) {
        super::assert_refused(&session, &sql, "violates foreign key").await;
    }
    cluster.all_show("select count(*) from child", &["50"]).await;
}

/// The entries of a script. Indented lines continue an entry.
fn entries(script: &str) -> Vec<String> {
    script
        .replace("\n    ", " ")
        .lines()
        .filter(|line| !line.starts_with("--"))
        .map(str::to_owned)
        .collect()
}

/// Compares the rows or the SQLSTATE of each entry with those of a single server.
async fn compare(session: &Session, plain: &Session, entries: &[String]) {
    for entry in entries {
        let requests: Vec<_> = entry.split(" ;; ").collect();
        match (attempt(session, &requests).await, attempt(plain, &requests).await) {
            (Err(got), Err(expected)) => assert_eq!(got.0, expected.0, "{entry}: {got:?}"),
            (got, expected) => assert_eq!(got, expected, "{entry}"),
        }
    }
}
