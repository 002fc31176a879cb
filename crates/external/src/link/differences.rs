//! Compares the sides of each link automatically, and retains the result. pglogical reports no error when it skips a
//! change.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use synapsedb_jobs::Assignment;
use tokio::time::{sleep, timeout};

use super::verify;
use crate::agent::Context;

const INTERVAL: Duration = Duration::from_secs(3600);
const INTERVAL_AFTER_PROBLEM: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between periodic comparisons is at least this multiple of their duration.
const PAUSE_FACTOR: u32 = 100;

/// The problem that the last comparison of each link has found, by job.
#[derive(Default)]
pub(super) struct Differences(Mutex<BTreeMap<String, Option<String>>>);

impl Differences {
    pub(super) fn problem(&self, id: &str) -> Option<String> {
        self.0.lock().get(id).cloned().flatten()
    }

    pub(super) async fn verify(&self, context: &Context, step: &Assignment) -> Result<String> {
        let result = verify::run(context, Some(step)).await?;
        self.0.lock().insert(context.request.id.clone(), result.clone().err());
        result.map_err(|problem| anyhow!("{problem}."))
    }

    /// Compares now, periodically, and whenever the primary or the set of running nodes has changed.
    pub(super) async fn watch(&self, context: &Context) -> Infallible {
        let topology = || (context.agent.cluster.raft.state().primary, context.agent.running());
        loop {
            let (before, started) = (topology(), Instant::now());
            let result = verify::run(context, None).await;
            let pause = PAUSE_FACTOR * started.elapsed();
            let (problem, pause) = match result {
                Ok(Ok(_)) => (None, pause.max(INTERVAL)),
                Ok(Err(problem)) => (Some(problem), pause.max(INTERVAL_AFTER_PROBLEM)),
                Err(error) => {
                    (Some(Context::describe(&error)), started.elapsed().max(INTERVAL_AFTER_PROBLEM))
                }
            };
            self.0.lock().insert(context.request.id.clone(), problem);
            let changed = async {
                while topology() == before {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let _ = timeout(pause, changed).await;
        }
    }
}
