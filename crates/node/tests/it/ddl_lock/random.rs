//! Random DDL through the routers of three nodes, concurrently with writers and kills.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};
use tokio::task::JoinHandle;

use super::{assert_agreement, reseed};
use crate::failover::{self, primary, router};
use crate::{NOTICED, repl};

/// `#` is the number of a table, and `@` a number that is used once. Any of them may fail.
const DDL: [&str; 14] = [
    "alter table t# rename v to w",
    "alter table t# rename w to v",
    "alter table t# alter v type bigint",
    "alter table t# alter v type int",
    "alter table t# add constraint small check (v < 990)",
    "alter table t# drop constraint small",
    "alter table t# add column extra text default 'x'",
    "alter table t# add column extra text",
    "alter table t# alter extra set default '@'",
    "alter table t# drop column extra",
    "create table other_# (id int primary key, c@ int)",
    "drop table other_#",
    "create or replace view view_# as select @ as n",
    "begin; create table done_@ (id int primary key); insert into done_@ values (1); commit",
];

#[derive(Default)]
struct Load {
    is_stopped: AtomicBool,
    is_light: AtomicBool,
    schema_changes: AtomicUsize,
    rows: AtomicUsize,
}

/// Each client returns queries that must find one row.
struct Clients(Arc<Load>, Vec<JoinHandle<Vec<String>>>);

impl Clients {
    /// Starts a writer and a migration client on each server of `places`. Each first runs that server's setup
    /// statement.
    fn start(seed: u64, places: Vec<(Server, String)>) -> Self {
        let (load, mut clients) = (Arc::new(Load::default()), Vec::new());
        for (place, setup) in places {
            for runs_ddl in [false, true] {
                let seed = seed + clients.len() as u64;
                let client = run(load.clone(), place.clone(), setup.clone(), seed, runs_ddl);
                clients.push(tokio::spawn(client));
            }
        }
        Self(load, clients)
    }

    /// Fails if DDL or writes stop succeeding. Their rate depends on the load of the machine.
    async fn await_progress(&self, schema_changes: usize) {
        let count =
            || [&self.0.schema_changes, &self.0.rows].map(|count| count.load(Ordering::Relaxed));
        let before = count();
        for step in 1..=schema_changes {
            let wanted = before.map(|count| count + step);
            eventually("DDL and writes succeed", 2 * NOTICED, async || match count() {
                [ddl, rows] if ddl >= wanted[0] && rows >= wanted[1] => Ok(()),
                counts => Err(format!("{counts:?} of {wanted:?}")),
            })
            .await;
        }
    }

    async fn finish(self) -> Vec<String> {
        self.0.is_stopped.store(true, Ordering::Relaxed);
        let mut acknowledged = Vec::new();
        for client in self.1 {
            acknowledged.extend(client.await.unwrap());
        }
        acknowledged
    }
}

async fn run(
    load: Arc<Load>,
    place: Server,
    setup: String,
    seed: u64,
    runs_ddl: bool,
) -> Vec<String> {
    let (mut random, mut acknowledged, mut session) =
        (StdRng::seed_from_u64(seed), Vec::new(), None);
    let mut id = seed * 1_000_000;
    while !load.is_stopped.load(Ordering::Relaxed) {
        let pause_ms = if load.is_light.load(Ordering::Relaxed) { 1000 } else { 30 };
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let Some(open) = &session else {
            if let Ok(new) = place.try_session().await {
                session = new.rows(&setup).await.is_ok().then_some(new);
            }
            continue;
        };
        id += 1;
        let table = random.random_range(0..3);
        let statement = match runs_ddl {
            true => DDL[random.random_range(0..DDL.len())],
            false => &format!("insert into t# values (@, {})", random.random_range(0..1000)),
        };
        let statement = statement.replace('#', &table.to_string()).replace('@', &id.to_string());
        match tokio::time::timeout(NOTICED, open.rows(&statement)).await.expect(&statement) {
            Ok(_) if runs_ddl => {
                load.schema_changes.fetch_add(1, Ordering::Relaxed);
                acknowledged
                    .extend(statement.contains("done_").then(|| format!("select from done_{id}")));
            }
            Ok(_) => {
                load.rows.fetch_add(1, Ordering::Relaxed);
                acknowledged.push(format!("select from t{table} where id = {id}"));
            }
            Err(_) if open.rows("rollback").await.is_ok() => {}
            Err(_) => session = None,
        }
    }
    acknowledged
}

async fn assert_acknowledged(cluster: &Cluster, queries: &[String]) {
    for chunk in queries.chunks(200) {
        let all = format!("select count(*) from ({}) found", chunk.join(" union all "));
        cluster.all_show(&all, &[&chunk.len().to_string()]).await;
    }
}

/// DDL that committed only on a failed primary cannot be reverted, so the operator reseeds that node.
async fn await_ready_or_reseed(cluster: &Cluster) {
    eventually("all nodes are ready", 2 * NOTICED, async || {
        for node in cluster.nodes() {
            match node.ready().await {
                Err(reason) if reason.contains("node reseed") => reseed(cluster, node),
                ready => ready?,
            }
        }
        match repl::run(cluster, &["status"], &[]).1 {
            status if status.contains("reseed") => Err(status),
            _ => Ok(()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_ddl_with_writers_and_kills_leaves_equal_schemas() {
    let cluster = failover::cluster(|node| {
        node.configure("replication.durability.endpoint_class", "quorum");
        node.configure("replication.auto_reseed", false);
    })
    .await;
    failover::pause(&cluster).await;
    for table in 0..3 {
        cluster.node(1).sql(&format!("create table t{table} (id bigint primary key, v int)")).await;
    }
    cluster.all_show("select count(*) from t2", &["0"]).await;

    // Every node takes writes and DDL.
    let on_node = |node| (cluster.read_endpoint(), format!("set synapsedb.route = 'node {node}'"));
    let clients = Clients::start(1, (1..=3).map(on_node).collect());
    clients.await_progress(60).await;
    let mut acknowledged = clients.finish().await;
    assert_agreement(&cluster).await;

    failover::resume(&cluster).await;
    let clients = Clients::start(
        11,
        (1..=3).map(|node| (router(&cluster, node), "select".to_owned())).collect(),
    );
    for kills_primary in [false, true] {
        clients.await_progress(15).await;
        let primary = u16::try_from(primary(cluster.node(1)).await).unwrap().max(1);
        let victim = cluster.node(if kills_primary { primary } else { primary % 3 + 1 });
        victim.kill_agent();
        victim.kill_postgres();
        clients.await_progress(15).await;
        // A node can catch up only if the load leaves it CPU time.
        clients.0.is_light.store(true, Ordering::Relaxed);
        victim.start();
        await_ready_or_reseed(&cluster).await;
        clients.0.is_light.store(false, Ordering::Relaxed);
    }
    acknowledged.extend(clients.finish().await);
    await_ready_or_reseed(&cluster).await;
    assert_agreement(&cluster).await;
    assert_acknowledged(&cluster, &acknowledged).await;
}
