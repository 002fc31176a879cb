//! Clients that repeat a transaction, and the checks of their results, errors and pauses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::catalog::Impact;
use super::fixture::Fixture;
use crate::client::{Server, Session};
use crate::failover::ledger;
use crate::try_eventually;
use crate::warehouses::{describe, is_transient};

const WRITE_INTERVAL: Duration = Duration::from_millis(150);
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// The transaction that a client repeats.
#[derive(Clone, Debug)]
pub(super) enum Workload {
    /// Transfers money and records that in the ledger.
    Transfer,
    /// Compares all balances with the ledger.
    Audit,
    /// Inserts a row into this table.
    Insert(String),
}

/// A client that runs until it is dropped.
pub(super) struct Client {
    workload: Workload,
    database: String,
    log: Arc<Mutex<Log>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Log {
    outcomes: Outcomes,
    interval: Interval,
}

/// The transactions whose outcome the client knows.
#[derive(Clone, Default)]
struct Outcomes {
    acknowledged: BTreeSet<i64>,
    rolled_back: BTreeSet<i64>,
}

/// A client's observations since the last check.
#[derive(Default)]
struct Interval {
    longest_pause: Duration,
    errors: BTreeSet<String>,
    wrong_result: Option<anyhow::Error>,
}

impl Client {
    /// Starts a client that numbers its transactions from `first_id`.
    pub(super) fn start(endpoint: Server, workload: Workload, first_id: i64) -> Self {
        let log = Arc::new(Mutex::new(Log::default()));
        let database = endpoint.database.clone();
        let task = tokio::spawn(repeat(endpoint, workload.clone(), first_id, log.clone()));
        Self { workload, database, log, task }
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.log.lock().outcomes.acknowledged.len()
    }

    /// Checks everything since the last call, and returns the longest pause.
    pub(super) async fn check(&self, fixture: &Fixture, impact: Impact) -> Result<Duration> {
        // A pause is recorded when it ends.
        let before = self.acknowledged();
        let progress = try_eventually(fixture.timeout, async || {
            if self.acknowledged() > before { Ok(()) } else { Err(String::new()) }
        })
        .await;
        let Interval { longest_pause, mut errors, wrong_result } =
            std::mem::take(&mut self.log.lock().interval);
        let workload = &self.workload;
        if let Some(error) = wrong_result {
            return Err(error.context(format!("client {workload:?} received a wrong result")));
        }
        ensure!(progress.is_ok(), "client {workload:?} is stalled; its errors: {errors:?}");
        match workload {
            Workload::Transfer => self.check_table(fixture, "ledger").await?,
            Workload::Insert(table) => self.check_table(fixture, table).await?,
            Workload::Audit => {}
        }
        ensure!(
            longest_pause <= fixture.pause_max(impact),
            "client {workload:?} paused for {longest_pause:.1?}; its errors: {errors:?}"
        );
        // The router terminates the readers of a node that has become incomplete.
        let is_reader = matches!(workload, Workload::Audit);
        errors.retain(|error| match impact {
            Impact::Outage => !is_transient(error),
            Impact::Database | Impact::Cluster => !(is_reader && error.starts_with("57P01")),
        });
        ensure!(errors.is_empty(), "client {workload:?} received errors: {errors:?}");
        Ok(longest_pause)
    }

    async fn check_table(&self, fixture: &Fixture, table: &str) -> Result<()> {
        let outcomes = self.log.lock().outcomes.clone();
        let query = format!("select id from {table}");
        for node in fixture.cluster.nodes() {
            let server = node.server().in_database(&self.database);
            try_eventually(fixture.timeout, async || {
                let rows = server.try_rows(&query).await;
                rows.and_then(|rows| outcomes.check(&rows)).map_err(|error| format!("{error:#}"))
            })
            .await
            .map_err(|reason| anyhow!("table {table} on {}: {reason}", server.name))?;
        }
        Ok(())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Workload {
    /// Checks the rows that the transaction has returned.
    pub(super) fn check_result(&self, rows: &[String]) -> Result<()> {
        match self {
            Self::Transfer => ensure!(rows.concat() == "0", "the sum of all balances is {rows:?}"),
            Self::Audit => {
                let wrong = ledger::wrong_balances(&rows.join("\n"))?;
                ensure!(wrong.is_empty(), "balances contradict the ledger: {wrong:?}");
            }
            Self::Insert(_) => {}
        }
        Ok(())
    }
}

impl Outcomes {
    fn check(&self, rows: &[String]) -> Result<()> {
        let mut stored = BTreeSet::new();
        for row in rows {
            let id: i64 = row.parse()?;
            ensure!(stored.insert(id), "transaction {id} was applied twice");
            ensure!(
                !self.rolled_back.contains(&id),
                "transaction {id} took effect despite its rollback"
            );
        }
        let missing: Vec<_> = self.acknowledged.difference(&stored).take(10).collect();
        ensure!(missing.is_empty(), "acknowledged transactions are missing, including {missing:?}");
        Ok(())
    }
}

async fn repeat(endpoint: Server, workload: Workload, first_id: i64, log: Arc<Mutex<Log>>) {
    let mut session = None;
    let mut waiting_since = Instant::now();
    for id in first_id.. {
        let (sql, interval) = match &workload {
            Workload::Transfer => (ledger::transfer(id), WRITE_INTERVAL),
            Workload::Audit => (ledger::BOOKS.to_owned(), READ_INTERVAL),
            Workload::Insert(table) => {
                (format!("insert into {table} (id) values ({id})"), WRITE_INTERVAL)
            }
        };
        match execute(&endpoint, &mut session, &sql).await {
            Ok(rows) => {
                let mut log = log.lock();
                log.outcomes.acknowledged.insert(id);
                log.interval.longest_pause =
                    log.interval.longest_pause.max(waiting_since.elapsed());
                if let Err(error) = workload.check_result(&rows) {
                    log.interval.wrong_result = Some(error);
                }
                waiting_since = Instant::now() + interval;
            }
            Err(error) => {
                let mut log = log.lock();
                if error.starts_with("40") {
                    log.outcomes.rolled_back.insert(id);
                }
                log.interval.errors.insert(error);
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Reconnects after an error. Errors have the format of [`describe`].
async fn execute(
    endpoint: &Server,
    idle: &mut Option<Session>,
    sql: &str,
) -> Result<Vec<String>, String> {
    let session = match idle.take() {
        Some(session) => session,
        None => endpoint.try_session().await.map_err(|error| format!(" {error:#}"))?,
    };
    let rows = session.rows(sql).await.map_err(|error| describe(&error))?;
    *idle = Some(session);
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lost_repeated_and_rolled_back_transactions() {
        let outcomes = Outcomes { acknowledged: [1, 2].into(), rolled_back: [3].into() };
        let accepts = |ids: &str| {
            outcomes.check(&ids.split(' ').map(str::to_owned).collect::<Vec<_>>()).is_ok()
        };
        assert!(accepts("1 2"));
        assert!(accepts("1 2 4"));
        assert!(!accepts("1"));
        assert!(!accepts("1 2 2"));
        assert!(!accepts("1 2 3"));
    }
}
