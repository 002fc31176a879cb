//! One paced writer per host and ledger, and the checks of what they have written.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::ledger::Ledger;
use super::{NODES, RECOVERY_TIMEOUT};
use crate::client::Server;
use crate::machines::HostCluster;
use crate::transactions::{Client, Outcome, PREPARED};
use crate::try_eventually;

const DATABASES: [&str; 2] = ["synapsedb", "branch"];
const PAUSE: Duration = Duration::from_millis(700);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Light,
    /// No pauses, so that a fault interrupts commits and follows others closely.
    Full,
    Stopped,
}

pub(super) struct Load {
    ledgers: Vec<Arc<Ledger>>,
    writers: Vec<Arc<Writer>>,
    pace: watch::Sender<Pace>,
    tasks: JoinSet<()>,
}

struct Writer {
    host: u8,
    ledger: Arc<Ledger>,
    endpoint: Server,
    /// The node that runs the transactions, if not the primary.
    route: Option<u16>,
    started: AtomicU64,
    /// The value of `started` for the last acknowledged transaction.
    acknowledged: AtomicU64,
    committed_at: Mutex<Instant>,
    /// The last error since that commit.
    last_error: Mutex<String>,
}

impl Load {
    /// Creates the second database and the ledgers, and waits until every writer has committed.
    pub(super) async fn start(hosts: &HostCluster, rng: &mut StdRng) -> Result<Self> {
        let endpoint = hosts.write_endpoint(1);
        endpoint.try_rows(&format!("create database {}", DATABASES[1])).await?;
        let mut ledgers = Vec::new();
        for database in DATABASES {
            for scope in ["local", "majority"] {
                let ledger = Ledger::new(database, scope);
                endpoint.in_database(database).try_rows(&ledger.tables_sql()).await?;
                // An update of an account that has not arrived yet would change no row.
                let filled = format!("select exists (select from {scope}_accounts)");
                all_show(hosts, &NODES, database, &filled, &["t"]).await?;
                ledgers.push(Arc::new(ledger));
            }
        }
        let (pace, _) = watch::channel(Pace::Light);
        let (mut writers, mut tasks) = (Vec::new(), JoinSet::new());
        for ledger in &ledgers {
            for host in NODES {
                let writer = Arc::new(Writer::new(hosts, host, Arc::clone(ledger)));
                let rng = StdRng::seed_from_u64(rng.random());
                tasks.spawn(Arc::clone(&writer).run(pace.subscribe(), rng));
                writers.push(writer);
            }
        }
        let load = Self { ledgers, writers, pace, tasks };
        load.await_commits(&NODES).await?;
        Ok(load)
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        self.pace.send_replace(pace);
    }

    /// The number of acknowledged transfers.
    pub(super) fn acknowledged(&self) -> usize {
        self.ledgers.iter().map(|ledger| ledger.acknowledged().len()).sum()
    }

    /// Waits until every writer on these hosts has committed a transaction that it started after this call.
    pub(super) async fn await_commits(&self, hosts: &[u8]) -> Result<()> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let writers = self.writers.iter().filter(|writer| hosts.contains(&writer.host));
        let marks: Vec<_> = writers.map(|it| (it, it.started.load(Ordering::SeqCst))).collect();
        // Ends the current pause of each writer.
        self.pace.send_modify(|_| {});
        for (writer, mark) in marks {
            while writer.acknowledged.load(Ordering::SeqCst) <= mark {
                ensure!(
                    Instant::now() < deadline,
                    "the client on host {} ({}) could not commit within {RECOVERY_TIMEOUT:?}: {}",
                    writer.host,
                    writer.ledger,
                    writer.last_error.lock().clone()
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }

    /// Checks the ledgers on each node. Only a missing transfer is waited for.
    pub(super) async fn check(&self, hosts: &HostCluster, nodes: &[u8]) -> Result<()> {
        let mut audits = Vec::new();
        for ledger in &self.ledgers {
            let expected = ledger.acknowledged();
            audits.extend(nodes.iter().map(|node| audit(hosts, *node, ledger, expected.clone())));
        }
        try_join_all(audits).await.map(drop)
    }

    /// Describes the writers without a recent commit.
    pub(super) fn stalled_writers(&self) -> Vec<String> {
        let describe = |writer: &Arc<Writer>| {
            let (age, error) = (writer.committed_at.lock().elapsed(), writer.last_error.lock());
            let Writer { host, ledger, .. } = &**writer;
            (age > 3 * PAUSE)
                .then(|| format!("host {host}, {ledger}: no commit for {age:.0?}. {error}"))
        };
        self.writers.iter().filter_map(describe).collect()
    }

    /// Stops the writers, checks the ledgers, and requires equal nodes without prepared transactions.
    pub(super) async fn finish(mut self, hosts: &HostCluster, nodes: &[u8]) -> Result<()> {
        self.set_pace(Pace::Stopped);
        while let Some(result) = self.tasks.join_next().await {
            result?;
        }
        all_show(hosts, nodes, DATABASES[0], PREPARED, &[]).await?;
        self.check(hosts, nodes).await?;
        for database in DATABASES {
            hosts
                .try_run(nodes[0], &["verify", "--database", database])
                .await
                .map_err(anyhow::Error::msg)?;
        }
        for ledger in &self.ledgers {
            println!("{ledger}: {} acknowledged transfers", ledger.acknowledged().len());
        }
        println!("No acknowledged transfer is lost, and all nodes are equal.");
        Ok(())
    }
}

impl Writer {
    fn new(hosts: &HostCluster, host: u8, ledger: Arc<Ledger>) -> Self {
        let (endpoint, route) = if ledger.scope == "local" {
            (hosts.write_endpoint(host), None)
        } else {
            (hosts.read_endpoint(host), Some(u16::from(host)))
        };
        Self {
            host,
            endpoint: endpoint.in_database(ledger.database),
            ledger,
            route,
            started: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            committed_at: Mutex::new(Instant::now()),
            last_error: Mutex::default(),
        }
    }

    async fn run(self: Arc<Self>, mut pace: watch::Receiver<Pace>, mut rng: StdRng) {
        while *pace.borrow() != Pace::Stopped {
            match Client::connect(&self.endpoint, self.route, self.ledger.scope).await {
                Ok(client) => self.write(&client, &mut pace, &mut rng).await,
                Err(error) => *self.last_error.lock() = format!("{error:#}"),
            }
            let _ = tokio::time::timeout(PAUSE, pace.changed()).await;
        }
    }

    /// Writes until the load stops or the state of the session is unknown.
    async fn write(&self, client: &Client, pace: &mut watch::Receiver<Pace>, rng: &mut StdRng) {
        loop {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            let outcome = self.ledger.transfer(client, rng).await;
            if outcome == Outcome::Acknowledged {
                self.acknowledged.store(number, Ordering::SeqCst);
                *self.committed_at.lock() = Instant::now();
                self.last_error.lock().clear();
            } else {
                *self.last_error.lock() = format!("{outcome:?}");
                if outcome.sqlstate().is_none_or(str::is_empty) {
                    return;
                }
            }
            let current = *pace.borrow();
            match current {
                Pace::Stopped => return,
                Pace::Full if outcome == Outcome::Acknowledged => {}
                Pace::Full | Pace::Light => {
                    let _ = tokio::time::timeout(PAUSE, pace.changed()).await;
                }
            }
        }
    }
}

async fn audit(
    hosts: &HostCluster,
    node: u8,
    ledger: &Ledger,
    expected: BTreeSet<u64>,
) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let server = hosts.server(node).in_database(ledger.database);
    loop {
        let row = server.try_rows(&ledger.audit_sql()).await?.concat();
        let missing =
            ledger.audit(&row, &expected).with_context(|| format!("node {node}, {ledger}"))?;
        if missing.is_empty() {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "node {node} lacks acknowledged transfers ({ledger}): {missing:?}"
        );
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn all_show(
    hosts: &HostCluster,
    nodes: &[u8],
    database: &str,
    sql: &str,
    expected: &[&str],
) -> Result<()> {
    for &node in nodes {
        let server = hosts.server(node).in_database(database);
        let shown = try_eventually(RECOVERY_TIMEOUT, async || server.shows(sql, expected).await);
        shown.await.map_err(|reason| anyhow!("{sql}: {reason}"))?;
    }
    Ok(())
}
