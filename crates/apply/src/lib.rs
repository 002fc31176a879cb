//! Applies the transactions of one origin in commit order, each within exactly one local transaction.
//!
//! Each origin has one *apply worker*. All apply workers of a *generation* share the progress that the server has
//! reported. When the connection to the server is lost, the generation ends, and the next generation queries the
//! progress again.

mod admission;
mod array;
mod batch;
mod bind;
mod blockers;
mod catalog;
mod column;
mod connect;
mod copy;
mod cursor;
mod ddl_state;
mod delivery;
mod element;
mod failure;
mod feed;
mod generated;
pub mod installed;
mod keyless;
mod mode;
mod other_shards;
pub mod pending_ddl;
mod plan;
mod plan_cache;
mod procedure;
mod procedure_cache;
mod procedure_calls;
mod progress;
pub mod restored;
mod row_by_row;
pub mod row_transfer;
mod run;
mod session;
mod shape;
mod streaming;
#[cfg(test)]
mod tests;
mod truncate;
mod version_check;
mod worker;
mod write;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::background_ddl::StatementKey;
use synapsedb_replica::this_node::timing;
use synapsedb_spool::{Spool, SpoolError};
use tokio::sync::watch;

use blockers::{BlockerWatch, Waiter};
pub use progress::settle_progress;
use worker::{ApplyWorker, Failure};

/// How long an apply worker waits for a background build before it attempts its transaction again.
const PENDING_DDL_RECHECK: Duration = Duration::from_secs(20);

/// Which origin an apply worker applies, and where its transactions lie.
#[derive(Clone)]
pub struct Source {
    pub origin: NodeId,
    pub incarnation: Incarnation,
    pub spool: Spool,
    /// Whether the spool comes from a backup, so that the cluster's terms do not apply to it.
    pub is_restored: bool,
}

/// Applies until the connection to the server is lost, which is the only way to end.
///
/// A transaction that fails is looked at row by row; what cannot be written goes to the quarantine. Only what passes by
/// itself (a lock, a full disk) is tried again, and the status says so.
///
/// # Errors
/// The connection is lost, or the spool cannot be read.
pub async fn run(recent: Arc<RecentWrites>, source: Source) -> Result<Infallible> {
    let Err(error) = apply(&recent, &source).await;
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

async fn apply(recent: &Arc<RecentWrites>, source: &Source) -> Result<Infallible> {
    let mut backoff = timing::backoff(&recent.node.config);
    loop {
        let ended = recent.node.background_ddl.ended.subscribe();
        let mut worker = ApplyWorker::start(recent, source).await?;
        let failure = match worker.follow().await {
            Ok(failure) => failure,
            Err(error) => return Err(note_damage(recent, source, error)),
        };
        let progressed = worker.applied_any();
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
    let blockers = BlockerWatch::new(&recent.node, source.origin, statement, Waiter::Build);
    let _ = blockers.during(tokio::time::timeout(PENDING_DDL_RECHECK, ended.changed())).await;
}

/// A damaged spool is set aside by its fetcher; this tells it.
fn note_damage(recent: &RecentWrites, source: &Source, error: anyhow::Error) -> anyhow::Error {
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
    let transient = failure.error.as_ref().is_some_and(|error| {
        // Serialization failures, deadlocks and lock time-outs pass by themselves.
        matches!(error.sqlstate.as_str(), "40001" | "40P01" | "55P03")
    });
    match transient {
        true => {
            recent.node.activity.apply_failed(source.origin, failure.commit_lsn, &failure.text())
        }
        false => recent.node.activity.blocked(source.origin, failure.commit_lsn, &failure.text()),
    }
}
