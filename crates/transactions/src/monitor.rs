//! Metrics and warnings for this node's prepared transactions, and for the decisions that Raft retains.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tick;

use crate::member::{self, Member, REPORT_TIMEOUT};
use crate::server::Prepared;

const INTERVAL: Duration = Duration::from_secs(2);
/// A global transaction is decided within this time while a majority is up, unless it is very large.
const GLOBAL_AGE_MS_MAX: u64 = 10_000;
/// A transaction manager normally finishes a user's prepared transaction within this time.
const USER_AGE_MS_MAX: u64 = 300_000;
/// A decision is normally pruned long before this age.
const DECISION_AGE_MS_MAX: u64 = 600_000;

type Count = Gauge<u64, AtomicU64>;
type ByKind = Family<[(&'static str, &'static str); 1], Count>;

/// The results of the latest check.
pub(crate) struct Monitor {
    member: Arc<Member>,
    prepared: ByKind,
    overdue: ByKind,
    oldest_seconds: ByKind,
    retained: Count,
    warnings: Mutex<Vec<String>>,
}

impl Monitor {
    pub(crate) fn new(member: Arc<Member>, registry: &mut Registry) -> Self {
        let monitor = Self {
            member,
            prepared: ByKind::default(),
            overdue: ByKind::default(),
            oldest_seconds: ByKind::default(),
            retained: Count::default(),
            warnings: Mutex::default(),
        };
        registry.register(
            "synapsedb_transactions_prepared",
            "Transactions that are prepared on this node",
            monitor.prepared.clone(),
        );
        registry.register(
            "synapsedb_transactions_overdue",
            "Transactions that have been prepared on this node for too long",
            monitor.overdue.clone(),
        );
        registry.register(
            "synapsedb_transactions_oldest_prepared_seconds",
            "Age of the oldest transaction that is prepared on this node",
            monitor.oldest_seconds.clone(),
        );
        registry.register(
            "synapsedb_transactions_retained_decisions",
            "Decisions on global transactions that have not been pruned",
            monitor.retained.clone(),
        );
        monitor
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.lock().clone()
    }

    /// Checks until the future is dropped.
    pub(crate) async fn run(&self) {
        loop {
            tick::rest(INTERVAL).await;
            let mut warnings = Vec::from_iter(self.check_decisions());
            // Other components report a server that does not respond. The metrics then keep their values.
            let prepared =
                tokio::time::timeout(REPORT_TIMEOUT, self.member.server.prepared()).await;
            if let Ok(Ok(prepared)) = prepared {
                warnings.extend(self.check_prepared(prepared));
            }
            *self.warnings.lock() = warnings;
        }
    }

    fn check_decisions(&self) -> Option<String> {
        let decisions = self.member.cluster.raft.decisions();
        let log = decisions.borrow();
        self.retained.set(log.retained() as u64);
        let age_ms = log.decided().next().map(member::age_ms)?;
        (age_ms > DECISION_AGE_MS_MAX).then(|| {
            format!(
                "{} decision(s) on global transactions have not been pruned, the oldest for {} minutes, because a \
                 member is down or has not applied the transactions: see `synapsedb repl` and `synapsedb txn ls`",
                log.retained(),
                age_ms / 60_000
            )
        })
    }

    fn check_prepared(&self, prepared: Vec<Prepared>) -> Vec<String> {
        let (global, user): (Vec<_>, Vec<_>) =
            prepared.into_iter().partition(|one| one.global().is_some());
        let mut warnings = Vec::new();
        for (kind, prepared, age_ms_max) in
            [("global", global, GLOBAL_AGE_MS_MAX), ("user", user, USER_AGE_MS_MAX)]
        {
            let labels = [("kind", kind)];
            let overdue = prepared.iter().filter(|one| one.age_ms > age_ms_max).count();
            let oldest_ms = prepared.first().map_or(0, |one| one.age_ms);
            self.prepared.get_or_create(&labels).set(prepared.len() as u64);
            self.overdue.get_or_create(&labels).set(overdue as u64);
            self.oldest_seconds.get_or_create(&labels).set(oldest_ms / 1_000);
            if overdue > 0 {
                warnings.push(format!(
                    "{overdue} {kind} transaction(s) have been prepared for more than {} s, and hold locks and delay \
                     vacuum: see `synapsedb txn ls`",
                    age_ms_max / 1_000
                ));
            }
        }
        warnings
    }
}
