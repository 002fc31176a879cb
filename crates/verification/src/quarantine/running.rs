//! The retries that operators have requested. A retry can outlast its HTTP request, for example if it rewrites a table,
//! so a repeated request waits for the running retry instead of starting another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::RetryOutcome;

/// How long a result that no request has received is kept for the next request.
const RESULT_RETENTION: Duration = Duration::from_secs(10);

type RetryResult = Result<RetryOutcome, Arc<anyhow::Error>>;
type SharedRetry = Shared<BoxFuture<'static, RetryResult>>;

/// The running retries by the ID of their change.
#[derive(Clone, Default)]
pub(super) struct RunningRetries(Arc<Mutex<BTreeMap<i64, SharedRetry>>>);

impl RunningRetries {
    /// Waits for the running retry of a change, or else for `retry`, which continues if the wait is canceled.
    pub(super) async fn join_or_start(
        &self,
        id: i64,
        retry: impl Future<Output = anyhow::Result<RetryOutcome>> + Send + 'static,
    ) -> RetryResult {
        let start = || {
            let retry = retry.map(|result| result.map_err(Arc::new)).boxed().shared();
            tokio::spawn(self.clone().complete(id, retry.clone()));
            retry
        };
        let retry = self.0.lock().entry(id).or_insert_with(start).clone();
        let result = retry.clone().await;
        self.remove(id, &retry);
        result
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.0.lock().get(&id).is_some_and(|retry| retry.peek().is_none())
    }

    async fn complete(self, id: i64, retry: SharedRetry) {
        let _ = retry.clone().await;
        tokio::time::sleep(RESULT_RETENTION).await;
        self.remove(id, &retry);
    }

    fn remove(&self, id: i64, retry: &SharedRetry) {
        let mut running = self.0.lock();
        if running.get(&id).is_some_and(|current| current.ptr_eq(retry)) {
            running.remove(&id);
        }
    }
}
