//! Limits the sessions that prefetching and parallel apply open in all databases of the server.

use std::sync::Arc;

use parking_lot::Mutex;
use synapsedb_core::prefetch::extra_sessions_max;

/// The limit until the server's connections have been counted.
const INITIAL_LIMIT: usize = 4;

/// The purpose of an extra session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Parallel apply.
    Apply,
    /// Prefetching, which leaves a third of the budget to parallel apply.
    Prefetch,
}

/// The budget of extra sessions.
#[derive(Default)]
pub struct ExtraSessions(Arc<Mutex<Counts>>);

/// Permits one session until it is dropped.
pub struct SessionPermit {
    counts: Arc<Mutex<Counts>>,
    purpose: Use,
}

#[derive(Default)]
struct Counts {
    limit: Option<usize>,
    total: usize,
    prefetch: usize,
}

impl ExtraSessions {
    /// Reserves a session, unless the budget is exhausted.
    pub fn try_reserve(&self, purpose: Use) -> Option<SessionPermit> {
        let mut counts = self.0.lock();
        let (limit, is_prefetch) =
            (counts.limit.unwrap_or(INITIAL_LIMIT), purpose == Use::Prefetch);
        if counts.total >= limit || is_prefetch && counts.prefetch >= limit - limit / 3 {
            return None;
        }
        counts.total += 1;
        counts.prefetch += usize::from(is_prefetch);
        Some(SessionPermit { counts: self.0.clone(), purpose })
    }

    /// Adjusts the budget to a server on which clients may use `usable` connections, and `open` connections exist.
    pub fn resize(&self, usable: usize, open: usize) {
        let mut counts = self.0.lock();
        counts.limit = Some(extra_sessions_max(usable, open.saturating_sub(counts.total)));
    }

    /// Whether the budget has shrunk below the reserved sessions, because clients need the connections.
    pub fn is_exceeded(&self) -> bool {
        let counts = self.0.lock();
        counts.limit.is_some_and(|limit| counts.total > limit)
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        counts.prefetch -= usize::from(self.purpose == Use::Prefetch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetching_leaves_sessions_to_apply_and_yields_to_clients() {
        let budget = ExtraSessions::default();
        budget.resize(96, 10);
        let all = |purpose| std::iter::from_fn(|| budget.try_reserve(purpose)).collect::<Vec<_>>();
        let (prefetch, apply) = (all(Use::Prefetch), all(Use::Apply));
        assert_eq!((prefetch.len(), apply.len()), (8, 4));
        budget.resize(96, 96);
        assert!(budget.is_exceeded());
        drop(prefetch);
        assert_eq!(all(Use::Prefetch).len(), 2);
    }
}
