//! Applies the transactions of one origin: in its commit order, each as exactly one local transaction.
//!
//! A *lane* is the applier of one origin. All lanes of a *generation* share what the server said it has applied; when
//! the server goes away, the generation ends and the next one asks it again.

mod admission;
mod array;
mod bind;
mod calls;
mod catalog;
mod check;
mod column;
mod early;
mod element;
mod failure;
mod feed;
mod gate;
mod keyless;
mod lane;
mod plan;
mod plans;
mod procedure;
pub(crate) mod restored;
pub(crate) mod row_of;
mod run;
mod session;
mod settled;
mod shape;
mod slow;
mod start;
#[cfg(test)]
mod tests;
mod truncate;
mod way;
mod write;

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};
use synapsedb_core::ids::{Incarnation, NodeId};

use crate::recent::Recent;
use crate::spool::{Spool, SpoolError};
use crate::this_node::pace;
pub(crate) use failure::is_passing;
use lane::{Failure, Lane};
pub(crate) use settled::settle_progress;

/// Which origin a lane applies, and where its transactions lie.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) origin: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) spool: Spool,
    /// Whether the spool comes from a backup, so that the cluster's terms do not apply to it.
    pub(crate) is_restored: bool,
}

/// Applies until the connection to the server is lost, which is the only way to end.
///
/// A transaction that fails is looked at row by row; what cannot be written goes to the quarantine. Only what passes by
/// itself (a lock, a full disk) is tried again, and the status says so.
///
/// # Errors
/// The connection is lost, or the spool cannot be read.
pub(crate) async fn run(recent: Arc<Recent>, source: Source) -> Result<Infallible> {
    let Err(error) = apply(&recent, &source).await;
    let (node, applied) = (&recent.node, recent.node.applied.visible().get(source.origin));
    let received = *source.spool.tail_watch().borrow();
    if received > applied {
        node.metrics.apply_failures.inc();
        let next = source.spool.reader_after(applied).and_then(|mut reader| reader.try_next());
        let next = next.ok().flatten().and_then(|frame| frame.commit_lsn());
        node.board.apply_failed(source.origin, next.unwrap_or(applied), &format!("{error:#}"));
    }
    Err(error)
}

async fn apply(recent: &Arc<Recent>, source: &Source) -> Result<Infallible> {
    let mut backoff = pace::backoff(&recent.node.config);
    loop {
        let mut lane = Lane::start(recent, source).await?;
        let failure = match lane.follow().await {
            Ok(failure) => failure,
            Err(error) => return Err(note_damage(recent, source, error)),
        };
        let progressed = lane.applied_any();
        drop(lane);
        if progressed {
            backoff.succeeded();
        }
        report(recent, source, &failure);
        pace::wait(&mut backoff).await;
        ensure!(
            !settle_progress(recent, source).await?,
            "progress of origin {} was taken back, which the other lanes must know",
            source.origin
        );
    }
}

/// A damaged spool is set aside by its fetcher; this tells it.
fn note_damage(recent: &Recent, source: &Source, error: anyhow::Error) -> anyhow::Error {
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

fn report(recent: &Recent, source: &Source, failure: &Failure) {
    recent.node.metrics.apply_failures.inc();
    let transient = failure.error.as_ref().is_some_and(|error| {
        // Serialization failures, deadlocks and lock time-outs pass by themselves.
        matches!(error.sqlstate.as_str(), "40001" | "40P01" | "55P03")
    });
    match transient {
        true => recent.node.board.apply_failed(source.origin, failure.commit_lsn, &failure.text()),
        false => recent.node.board.blocked(source.origin, failure.commit_lsn, &failure.text()),
    }
}
