//! Runs the workload's transactions, as scripted races or from concurrent writers, and records their outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use super::checks::{self, Violation};
use super::client::{Client, Outcome, endpoint};
use super::operation::{Operation, with_sizes};
use super::{TIMEOUT, create, quiesce};
use crate::client::Server;
use crate::cluster::Cluster;
use crate::eventually::try_eventually;

/// A writer's pause between transactions, which leaves processor time for recovery.
const THINK_TIME: Duration = Duration::from_millis(20);
/// A writer's pause before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// How many commits a node may be ahead of the slowest one. Writers in scope `local` never wait for replication, so on
/// a saturated machine the lag would otherwise grow until every global transaction conflicts.
const LEAD_MAX: usize = 5;
/// The errors that contention causes: serialization failure, deadlock, and unique and foreign key violations.
const CONTENTION: [&str; 4] = ["40001", "40P01", "23505", "23503"];

/// The workload of one cluster, which must have [separate endpoints](super::separate_endpoints).
pub struct Workload<'c> {
    cluster: &'c Cluster,
    history: Arc<History>,
}

#[derive(Default)]
struct History {
    last_id: AtomicU64,
    outcomes: Mutex<BTreeMap<u64, Outcome>>,
    /// Per node, the IDs of its acknowledged transactions.
    acknowledged: Mutex<BTreeMap<u16, Vec<u64>>>,
    /// Per node, the latest error.
    errors: Mutex<BTreeMap<u16, String>>,
    /// During [`Workload::progress`]: the ID after which transactions count, and the count that is awaited.
    goal: Mutex<Option<(u64, usize)>>,
}

impl History {
    fn acknowledged_since(&self, node: u16, since: u64) -> usize {
        let acknowledged = self.acknowledged.lock();
        acknowledged.get(&node).into_iter().flatten().filter(|id| **id > since).count()
    }

    fn is_ahead(&self, node: u16) -> bool {
        let goal = *self.goal.lock();
        goal.is_some_and(|(since, count)| self.acknowledged_since(node, since) >= count + LEAD_MAX)
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn record(&self, node: u16, id: u64, outcome: Outcome) {
        if outcome == Outcome::Acknowledged {
            self.acknowledged.lock().entry(node).or_default().push(id);
        } else {
            self.errors.lock().insert(node, format!("{outcome:?}"));
        }
        self.outcomes.lock().insert(id, outcome);
    }
}

/// Running writers. They are aborted when the value is dropped.
pub struct Writers {
    tasks: JoinSet<()>,
    is_stopping: Arc<AtomicBool>,
}

impl Writers {
    /// Waits until every writer has finished its current transaction.
    pub async fn stop(self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}

impl<'c> Workload<'c> {
    /// Creates the tables.
    ///
    /// # Panics
    /// If they cannot be created, or are not replicated.
    pub async fn create(cluster: &'c Cluster) -> Self {
        create(cluster, &with_sizes(include_str!("tables.sql"))).await;
        Self { cluster, history: Arc::default() }
    }

    /// Runs one operation on each of the first nodes, and commits them concurrently once all of them have run. No
    /// transaction can therefore have seen another one.
    ///
    /// # Errors
    /// An operation fails before its commit.
    pub async fn race(&self, scope: &str, operations: &[Operation]) -> Result<Vec<Outcome>> {
        let mut open = Vec::new();
        for (node, operation) in (1..).zip(operations) {
            let client = Client::connect(&endpoint(self.cluster, node), Some(node), scope).await?;
            let id = self.history.next_id();
            let started = client.begin(&operation.sql(id)).await;
            started.map_err(|outcome| anyhow!("{operation:?} on node {node}: {outcome:?}"))?;
            open.push((node, id, client));
        }
        let mut commits = JoinSet::new();
        for (node, id, client) in open {
            commits.spawn(async move { (node, id, client.commit().await) });
        }
        let mut outcomes = Vec::new();
        for (node, id, outcome) in commits.join_all().await {
            self.history.record(node, id, outcome.clone());
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    /// Starts two writers on each node, in the scope that `scopes` lists for the node. One uses the node's own router,
    /// and the other uses the next node's router.
    pub fn start(&self, scopes: &[&'static str], seed: u64) -> Writers {
        let mut writers = Writers { tasks: JoinSet::new(), is_stopping: Arc::default() };
        let count = self.cluster.nodes().len() as u16;
        for (node, scope) in (1..=count).zip(scopes.iter().copied()) {
            for router in [node, node % count + 1] {
                let writer = Writer {
                    endpoint: endpoint(self.cluster, router),
                    node,
                    scope,
                    rng: StdRng::seed_from_u64(seed.wrapping_add(writers.tasks.len() as u64)),
                    history: Arc::clone(&self.history),
                    is_stopping: Arc::clone(&writers.is_stopping),
                };
                writers.tasks.spawn(writer.run());
            }
        }
        writers
    }

    /// Waits until each of `nodes` has acknowledged `count` transactions that started after this call.
    ///
    /// # Errors
    /// A node stops committing; a low commit rate is not an error. The message includes its latest error.
    pub async fn progress(&self, nodes: &[u16], count: usize) -> Result<()> {
        let since = self.history.last_id.load(Ordering::Relaxed);
        for goal in 1..=count {
            *self.history.goal.lock() = Some((since, goal));
            self.wait_acknowledged(nodes, since, goal).await?;
        }
        *self.history.goal.lock() = None;
        Ok(())
    }

    /// Waits until each of `nodes` has acknowledged `count` transactions with an ID above `since`.
    async fn wait_acknowledged(&self, nodes: &[u16], since: u64, count: usize) -> Result<()> {
        let progressed = try_eventually(TIMEOUT, async || {
            for node in nodes {
                let done = self.history.acknowledged_since(*node, since);
                if done < count {
                    let error = self.history.errors.lock().get(node).cloned().unwrap_or_default();
                    return Err(format!("node {node} has committed {done} of {count}: {error}"));
                }
            }
            Ok(())
        });
        progressed.await.map_err(|reason| anyhow!("no progress within {TIMEOUT:?}: {reason}"))
    }

    /// The outcome of every transaction so far, by ID.
    pub fn outcomes(&self) -> BTreeMap<u64, Outcome> {
        self.history.outcomes.lock().clone()
    }

    /// The failures so far that contention does not explain.
    pub fn unexpected_failures(&self) -> Vec<Outcome> {
        self.outcomes().into_values().filter(|outcome| !is_expected(outcome)).collect()
    }

    /// Waits until the cluster is [quiescent](quiesce), and runs all checks on all nodes.
    ///
    /// # Errors
    /// A node is down or does not catch up.
    pub async fn check(&self) -> Result<Vec<Violation>> {
        let mut violations = Vec::from_iter(quiesce(self.cluster).await?);
        violations.extend(self.inspect(&self.outcomes()).await?);
        Ok(violations)
    }

    /// Checks the present state of all nodes against `outcomes`, without waiting.
    ///
    /// # Errors
    /// A node cannot be queried.
    pub async fn inspect(&self, outcomes: &BTreeMap<u64, Outcome>) -> Result<Vec<Violation>> {
        let mut violations = checks::inspect_cluster(self.cluster).await?;
        for node in self.cluster.nodes() {
            violations.extend(checks::inspect_node(node, outcomes).await?);
        }
        Ok(violations)
    }
}

fn is_expected(outcome: &Outcome) -> bool {
    *outcome == Outcome::Acknowledged
        || outcome.sqlstate().is_some_and(|sqlstate| CONTENTION.contains(&sqlstate))
}

struct Writer {
    endpoint: Server,
    node: u16,
    scope: &'static str,
    rng: StdRng,
    history: Arc<History>,
    is_stopping: Arc<AtomicBool>,
}

impl Writer {
    async fn run(mut self) {
        while !self.is_stopping.load(Ordering::Relaxed) {
            match Client::connect(&self.endpoint, Some(self.node), self.scope).await {
                Ok(client) => self.write(client).await,
                Err(error) => {
                    self.history.errors.lock().insert(self.node, format!("{error:#}"));
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Runs transactions until the writer is stopped or the session may be unusable.
    async fn write(&mut self, client: Client) {
        let mut is_usable = true;
        while is_usable && !self.is_stopping.load(Ordering::Relaxed) {
            if !self.history.is_ahead(self.node) {
                let id = self.history.next_id();
                let sql = Operation::random(id, &mut self.rng).sql(id);
                let outcome = client.run(&sql).await;
                is_usable = is_expected(&outcome);
                self.history.record(self.node, id, outcome);
            }
            tokio::time::sleep(THINK_TIME).await;
        }
    }
}
