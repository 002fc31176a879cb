//! Runs an apply worker, and restarts it after a transaction has failed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::retry_limit::RetryLimit;
use synapsedb_replica::this_node::background_ddl::StatementKey;
use synapsedb_replica::this_node::timing;
use synapsedb_spool::SpoolError;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::failure::Failure;
use crate::pipeline::blockers::{BlockerWatch, Waiter};
use crate::prefetch;
use crate::progress::{record_periodically, settle_progress};
use crate::read_waits::ReadWaits;
use crate::source::Source;
use crate::worker::ApplyWorker;

/// How long an apply worker waits for a background build before it attempts its transaction again.
const PENDING_DDL_RECHECK: Duration = Duration::from_secs(20);

/// Applies transactions until an error occurs.
///
/// A failed transaction is applied row by row, and changes that still fail are quarantined. Only local conditions,
/// such as a lock timeout or a full disk, are retried indefinitely, and the status reports them.
///
/// # Errors
/// The connection is lost, or the spool cannot be read.
pub async fn run(recent: Arc<RecentWrites>, source: Source) -> Result<Infallible> {
    let waits = Arc::new(ReadWaits::default());
    // A separate task, so that reading ahead takes no time from the apply worker.
    let mut prefetcher = JoinSet::new();
    if recent.node.config.prefetch_sessions_max > 0 {
        prefetcher.spawn(prefetch::run(recent.clone(), source.clone(), waits.clone()));
    }
    let Err(error) = tokio::select! {
        ended = apply(&recent, &source, &waits) => ended,
        never = record_periodically(&recent.node, &source) => match never {},
        never = waits.monitor(&recent.node, &source) => match never {},
    };
    let (node, applied) = (&recent.node, recent.node.applied.visible().get(source.origin));
    let received = *source.spool.tail_watch().borrow();
    if received > applied {
        node.metrics.apply_failures.inc();
        let next = source.spool.reader_after(applied).and_then(|mut reader| reader.try_next());
        let next = next.ok().flatten().and_then(|frame| frame.commit_lsn());
        node.activity.apply_failed(source.origin, next.unwrap_or(applied), &format!("{error:#}"));
    }
    Err(error)
}

async fn apply(
    recent: &Arc<RecentWrites>,
    source: &Source,
    waits: &ReadWaits,
) -> Result<Infallible> {
    let mut backoff = timing::backoff(&recent.node.config);
    let mut retry_limit = RetryLimit::default();
    loop {
        let ended = recent.node.background_ddl.ended.subscribe();
        let mut worker = ApplyWorker::start(recent, source, waits).await?;
        *worker.retry_limit() = retry_limit;
        let failure = match worker.follow().await {
            Ok(failure) => failure,
            Err(error) => return Err(report_corruption(recent, source, error)),
        };
        let progressed = worker.applied_any();
        retry_limit = std::mem::take(worker.retry_limit());
        drop(worker);
        if progressed {
            backoff.succeeded();
        }
        if let Some(statement) = failure.awaited_ddl() {
            recent.node.activity.waiting_for_ddl(source.origin, statement);
            await_pending_ddl(recent, source, &failure, ended).await;
        } else {
            report(recent, source, &failure);
            timing::wait(&mut backoff).await;
        }
        ensure!(
            !settle_progress(recent, source).await?,
            "the apply progress of origin {} was rewound, so all apply workers must restart",
            source.origin
        );
    }
}

/// Waits until a background statement has ended. Meanwhile, the clients that delay the statement delay replication.
async fn await_pending_ddl(
    recent: &RecentWrites,
    source: &Source,
    failure: &Failure,
    mut ended: watch::Receiver<()>,
) {
    let statement = StatementKey { commit_lsn: failure.commit_lsn, number: usize::MAX };
    let blockers = BlockerWatch::new(recent, source.origin, statement, Waiter::Build);
    let _ = blockers.during(tokio::time::timeout(PENDING_DDL_RECHECK, ended.changed())).await;
}

/// Reports a corrupt spool to its fetcher, which replaces it.
fn report_corruption(
    recent: &RecentWrites,
    source: &Source,
    error: anyhow::Error,
) -> anyhow::Error {
    match error.downcast::<SpoolError>() {
        Ok(damage @ SpoolError::Corrupt { .. }) => {
            let error = anyhow!("{damage}");
            recent.spools.mark_corrupt(source.origin, damage);
            error
        }
        Ok(other) => other.into(),
        Err(error) => error,
    }
}

fn report(recent: &RecentWrites, source: &Source, failure: &Failure) {
    recent.node.metrics.apply_failures.inc();
    // A serialization failure, a deadlock or a lock timeout needs no operator.
    match matches!(failure.sqlstate(), Some("40001" | "40P01" | "55P03")) {
        true => {
            recent.node.activity.apply_failed(source.origin, failure.commit_lsn, &failure.text())
        }
        false => recent.node.activity.blocked(source.origin, failure.commit_lsn, &failure.text()),
    }
}
