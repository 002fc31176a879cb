//! Runs the components as named tasks that stop together. The first task to exit stops the agent.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use synapsedb_core::stall::Work;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::wait::Wait;

/// Passed to every component. When it is cancelled, the component finishes essential work and returns.
pub type Shutdown = CancellationToken;

/// A task that has not started yet.
pub type BoxedTask =
    Box<dyn FnOnce(Shutdown) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> + Send>;

/// The running components.
pub struct Tasks {
    set: JoinSet<(&'static str, Result<()>)>,
    shutdown: Shutdown,
}

impl Tasks {
    /// Creates an empty set. Components that are spawned stop when `shutdown` is cancelled.
    pub fn new(shutdown: Shutdown) -> Self {
        Self { set: JoinSet::new(), shutdown }
    }

    /// Runs a component under its name.
    pub fn spawn<F, T>(&mut self, name: &'static str, run: F)
    where
        F: FnOnce(Shutdown) -> T,
        T: Future<Output = Result<()>> + Send + 'static,
    {
        let task = run(self.shutdown.child_token());
        self.set.spawn(async move { (name, task.await) });
    }

    /// Waits until shutdown is requested or a component exits, stops the rest, and waits at most `grace` for them.
    ///
    /// # Errors
    /// The error of the first component that exited unexpectedly, which never happens in normal operation.
    pub async fn run(self, grace: Duration) -> Result<()> {
        self.run_observing(grace, Work::default).await
    }

    /// Like [`Tasks::run`], but the grace period restarts whenever the observed work advances.
    ///
    /// # Errors
    /// As for [`Tasks::run`].
    pub async fn run_observing(
        mut self,
        grace: Duration,
        observe: impl FnMut() -> Work,
    ) -> Result<()> {
        let first = tokio::select! {
            // Check for shutdown first: components that exit on request have not failed.
            biased;
            () = self.shutdown.cancelled() => Ok(()),
            Some(ended) = self.set.join_next() => Err(match ended {
                Ok((name, Ok(()))) => anyhow!("component {name} exited unexpectedly"),
                Ok((name, Err(error))) => error.context(format!("component {name} failed")),
                Err(error) => anyhow!("a component panicked: {error}"),
            }),
        };
        self.shutdown.cancel();
        let drained = async {
            while let Some(ended) = self.set.join_next().await {
                match ended {
                    Ok((_, Ok(()))) => {}
                    Ok((name, Err(error))) => {
                        tracing::warn!(component = name, "stopped with an error: {error:#}");
                    }
                    Err(error) => tracing::warn!("a component panicked while stopping: {error}"),
                }
            }
        };
        let drained = Wait::unless_stalled(grace).run(drained, observe, |_| {}).await;
        first.and(drained.context("some components did not stop within the grace period"))
    }
}
