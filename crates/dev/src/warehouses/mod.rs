//! A TPC-C-like workload that is distributed by warehouse, with transfers between the warehouses' customers.

pub mod soak;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::prelude::*;
use tokio::task::JoinSet;

use crate::client::{Server, Session, words};
use crate::{Cluster, eventually};

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Creates and fills the tables.
pub const TABLES: &str = include_str!("tables.sql");
/// Distributes all tables but `item`.
pub const DISTRIBUTE: &str = "select synapsedb.distribute(t, 'w')
    from unnest('{warehouse,district,customer,stock,orders,line,ledger}'::regclass[]) t";
/// Returns a row for each violated consistency condition.
pub const VIOLATIONS: &str = include_str!("violations.sql");
/// Returns the tags of the committed transactions.
pub const TAGS: &str = "select tag from orders union select tag from ledger";

/// The result of each transaction by its tag. An error starts with its SQLSTATE, if it has one.
pub type Outcomes = BTreeMap<u64, Result<(), String>>;

/// Running clients.
pub struct Clients {
    stop: Arc<AtomicBool>,
    commits: Arc<AtomicU64>,
    throttled_from: Arc<Mutex<Option<Instant>>>,
    tasks: JoinSet<Outcomes>,
}

impl Clients {
    /// Starts a client for each seed. `remote` is the share of the transactions that involve a second warehouse.
    pub fn start(endpoint: &Server, seeds: std::ops::Range<u64>, remote: f64) -> Self {
        let mut clients = Self {
            stop: Arc::default(),
            commits: Arc::default(),
            throttled_from: Arc::default(),
            tasks: JoinSet::new(),
        };
        for seed in seeds {
            let (endpoint, stop, commits) =
                (endpoint.clone(), clients.stop.clone(), clients.commits.clone());
            let throttled_from = clients.throttled_from.clone();
            clients.tasks.spawn(async move {
                let (mut rng, mut outcomes) = (StdRng::seed_from_u64(seed), Outcomes::new());
                while !stop.load(Ordering::Relaxed) {
                    let Ok(session) = endpoint.try_session().await else {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        continue;
                    };
                    while !stop.load(Ordering::Relaxed) && !session.is_closed() {
                        let tag = seed << 32 | outcomes.len() as u64;
                        let result = run(&session, &statements(&mut rng, tag, remote)).await;
                        commits.fetch_add(result.is_ok().into(), Ordering::Relaxed);
                        outcomes.insert(tag, result);
                        if throttled_from.lock().is_some_and(|from| from <= Instant::now()) {
                            tokio::time::sleep(Duration::from_millis(500)).await;
                        }
                    }
                }
                outcomes
            });
        }
        clients
    }

    /// Lets the clients run at full speed for ten more seconds, and slowly after that, so that a node that is behind
    /// gets the CPU time to catch up.
    pub fn burst(&self) {
        *self.throttled_from.lock() = Some(Instant::now() + Duration::from_secs(10));
    }

    /// The number of acknowledged transactions.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    /// Lets each client finish its transaction.
    pub async fn stop(self) -> Outcomes {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.into_iter().flatten().collect()
    }
}

/// Creates and distributes the tables, and waits until the shards are placed.
pub(crate) async fn create(
    cluster: &Cluster,
    endpoint: &Server,
    replicas: Option<u16>,
) -> anyhow::Result<()> {
    endpoint.try_rows(TABLES).await?;
    endpoint.try_rows(DISTRIBUTE).await?;
    await_owners(endpoint, cluster.nodes().len()).await;
    if let Some(replicas) = replicas {
        let sql = format!(
            "select synapsedb.distribute(t, 'w', {replicas})
            from unnest('{{ledger,line,orders,stock,customer,district,warehouse}}'::regclass[]) t"
        );
        endpoint.try_rows(&sql).await?;
        let sql = "select distinct state, count(*) from synapsedb.shard_replicas group by state, relation, shard";
        cluster.all_show(sql, &[&format!("stored|{replicas}")]).await;
    }
    Ok(())
}

async fn await_owners(endpoint: &Server, count: usize) {
    let (sql, count) = ("select count(distinct owner) from synapsedb.shards", count.to_string());
    eventually("every node owns shards", PLACEMENT_TIMEOUT, async || {
        endpoint.shows(sql, &[&count]).await
    })
    .await;
}

/// Compares the responses to the clients with the result of [`TAGS`].
///
/// # Panics
/// If an acknowledged transaction is missing, a rolled-back transaction is present, or an error is not transient.
pub fn check_outcomes(present: &BTreeSet<String>, outcomes: &Outcomes) {
    for (tag, outcome) in outcomes {
        let is_present = present.contains(&tag.to_string());
        match outcome {
            Ok(()) => assert!(is_present, "{tag} was acknowledged, and is lost"),
            Err(error) if error.starts_with("40") => assert!(!is_present, "{tag}: {error}"),
            Err(error) => assert!(is_transient(error), "{error}"),
        }
    }
}

/// Whether an error reports a rollback or a lost connection.
pub(crate) fn is_transient(error: &str) -> bool {
    [" ", "08", "40", "57"].iter().any(|class| error.starts_with(class))
}

/// The SQLSTATE, if any, followed by a space and the message.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    format!("{} {}", error.code().map_or("", |code| code.code()), words(error))
}

async fn run(session: &Session, statements: &[String]) -> Result<(), String> {
    for statement in
        ["begin"].into_iter().chain(statements.iter().map(String::as_str)).chain(["commit"])
    {
        if let Err(error) = session.rows(statement).await {
            drop(session.rows("rollback").await);
            return Err(describe(&error));
        }
    }
    Ok(())
}

fn statements(rng: &mut StdRng, tag: u64, remote: f64) -> Vec<String> {
    let [w, d, c, item, amount] = [24, 4, 5, 198, 100].map(|max: i32| rng.random_range(1..=max));
    let other = if rng.random_bool(remote) { rng.random_range(1..=24) } else { w };
    let book = |w: i32, amount: i32| {
        [
            format!("update customer set balance = balance + {amount} where w = {w} and c = {c}"),
            format!("insert into ledger (w, c, amount, tag) values ({w}, {c}, {amount}, {tag})"),
        ]
    };
    let district = format!("where w = {w} and d = {d}");
    match rng.random_range(0..10) {
        0..5 => {
            let order = [
                format!("update district set orders = orders + 1 {district}"),
                format!("insert into orders select w, d, orders, {tag} from district {district}"),
            ];
            let line = |item: i32| {
                [
                    format!("select price from item where id = {item}"),
                    format!("update stock set sold = sold + 1 where w = {other} and item = {item}"),
                    format!(
                        "insert into line (w, d, o, supplier, item)
                    select w, d, orders, {other}, {item} from district {district}"
                    ),
                ]
            };
            order.into_iter().chain((item..item + 3).flat_map(line)).collect()
        }
        5..9 => {
            let warehouse = format!("update warehouse set paid = paid + {amount} where w = {w}");
            [
                [warehouse, format!("update district set paid = paid + {amount} {district}")],
                book(other, -amount),
            ]
            .concat()
        }
        _ => [book(w.min(other), -amount), book(w.max(other), amount)].concat(),
    }
}
