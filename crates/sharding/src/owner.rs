//! The local router's view of one shard owner: when it last caught up, and the read lease that it has granted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_cluster::shard_service::Round;
use synapsedb_core::ids::Epoch;
use synapsedb_core::shard::ShardSet;
use synapsedb_replication::READ_LEASE;
use tokio::sync::{Semaphore, watch};

const LEASE_MS: u64 = READ_LEASE.as_millis() as u64;
/// The end of a lease is not used. That allows for clock drift, and lets a transaction's round start before any DDL
/// commits, which could wait for the transaction's locks.
const MARGIN_MS: u64 = 50;
/// The maximum number of requests in progress. Below this limit, a transaction sends its own request, which can still
/// join the owner's next round.
const REQUESTS_MAX: usize = 4;

/// The epoch and the version of the shard map.
pub(crate) type Ownership = (Epoch, u64);

/// A read lease.
#[derive(Serialize, Deserialize)]
pub(crate) struct Grant {
    /// Counted from the start of the request.
    pub(crate) duration: Duration,
    pub(crate) shards: ShardSet,
    /// The digest of the owner's catalog.
    pub(crate) digest: u64,
}

pub(crate) struct Owner {
    /// The start and the result of the latest request to catch up that has ended.
    last: watch::Sender<Option<(Instant, CatchUpResult)>>,
    /// The start of the latest request.
    started: Mutex<Option<Instant>>,
    requests: Semaphore,
    lease: Mutex<Lease>,
}

impl Default for Owner {
    fn default() -> Self {
        let (last, started, lease) = Default::default();
        Self { last, started, requests: Semaphore::new(REQUESTS_MAX), lease }
    }
}

type CatchUpResult = Result<Round, Arc<anyhow::Error>>;

/// The state of the read lease. Times are measured on the lease clock.
#[derive(Default)]
struct Lease {
    grant: Option<(Grant, Ownership)>,
    end_ms: u64,
    used_ms: u64,
    revoked_ms: u64,
    next_request_ms: u64,
}

impl Owner {
    /// The result of a request that started after `time`.
    pub(crate) fn result_after(&self, time: Instant) -> Option<Result<Round>> {
        let (_, result) = self.last.borrow().clone().filter(|(started, _)| *started > time)?;
        Some(result.map_err(|error| anyhow!("{error:#}")))
    }

    /// Runs `request`, unless another caller has started one after `time`. It must not be canceled, because other
    /// callers can wait for its result.
    pub(crate) async fn catch_up(
        &self,
        time: Instant,
        request: impl Future<Output = Result<Round>>,
    ) -> Result<Round> {
        let mut last = self.last.subscribe();
        let is_needed = || *self.started.lock() <= Some(time);
        if is_needed()
            && let Ok(_permit) = self.requests.acquire().await
            && is_needed()
        {
            let started = *self.started.lock().insert(Instant::now());
            let result = request.await.map_err(Arc::new);
            self.last.send_modify(|last| {
                last.take_if(|(other, _)| *other < started);
                last.get_or_insert((started, result.clone()));
            });
            return result.map_err(|error| anyhow!("{error:#}"));
        }
        loop {
            if let Some(shared) = self.result_after(time) {
                return shared;
            }
            last.changed().await?;
        }
    }

    /// Returns the leased shards, and whether the caller must request a lease. Occasional use does not justify a lease.
    pub(crate) fn use_lease(&self, ownership: Ownership, digest: u64) -> (ShardSet, bool) {
        let (mut lease, now_ms) = (self.lease.lock(), lease_clock_ms());
        let is_frequent = now_ms < std::mem::replace(&mut lease.used_ms, now_ms) + LEASE_MS / 2;
        let is_due = is_frequent && now_ms >= lease.next_request_ms;
        if is_due {
            lease.next_request_ms = now_ms + 2 * LEASE_MS;
        }
        let grant = lease.grant.as_ref().filter(|(grant, granted_in)| {
            now_ms + MARGIN_MS < lease.end_ms && (*granted_in, grant.digest) == (ownership, digest)
        });
        (grant.map(|(grant, _)| grant.shards).unwrap_or_default(), is_due)
    }

    pub(crate) async fn renew_lease(
        &self,
        ownership: Ownership,
        request: impl Future<Output = Result<Grant>>,
    ) {
        let (started_ms, result) = (lease_clock_ms(), request.await);
        let mut lease = self.lease.lock();
        match result {
            // A revocation can overtake its grant.
            Ok(_) if started_ms <= lease.revoked_ms => {}
            Ok(grant) => {
                lease.end_ms = started_ms + grant.duration.as_millis() as u64;
                lease.next_request_ms = lease.end_ms.saturating_sub(LEASE_MS / 2);
                lease.grant = Some((grant, ownership));
            }
            Err(error) => tracing::debug!("could not obtain a read lease: {error:#}"),
        }
    }

    pub(crate) fn revoke_lease(&self) {
        let mut lease = self.lease.lock();
        (lease.grant, lease.revoked_ms) = (None, lease_clock_ms());
    }
}
