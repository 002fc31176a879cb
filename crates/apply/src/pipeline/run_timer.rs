//! Times the runs in flight, and adapts the size of the following runs of their shapes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use synapsedb_core::flow::{RUN_TRANSACTIONS_FIRST, next_run_limit};
use synapsedb_core::lsn::Lsn;

/// The most transactions in the next run of one shape.
#[derive(Clone)]
pub(crate) struct RunLimit(Arc<AtomicU64>);

impl Default for RunLimit {
    fn default() -> Self {
        Self(Arc::new(AtomicU64::new(RUN_TRANSACTIONS_FIRST)))
    }
}

impl RunLimit {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

struct SentRun {
    last: Lsn,
    limit: RunLimit,
    /// When the run was sent or the previous run finished, whichever is later.
    started: Instant,
}

/// The runs in flight, in commit order.
#[derive(Default)]
pub(crate) struct RunTimer(VecDeque<SentRun>);

impl RunTimer {
    pub(crate) fn sent(&mut self, last: Lsn, limit: &RunLimit) {
        self.0.push_back(SentRun { last, limit: limit.clone(), started: Instant::now() });
    }

    /// Records a commit. Must be called for every commit of the session, whether or not the commit ends a run.
    pub(super) fn committed(&mut self, lsn: Lsn, transactions: u64) {
        if let Some(run) = self.0.front().filter(|run| run.last <= lsn) {
            let elapsed_us = u64::try_from(run.started.elapsed().as_micros()).unwrap_or(u64::MAX);
            let limit = next_run_limit(run.limit.get(), transactions, elapsed_us);
            run.limit.0.store(limit, Ordering::Relaxed);
            self.0.pop_front();
        }
        if let Some(next) = self.0.front_mut() {
            next.started = Instant::now();
        }
    }
}
