//! A Raft voter that stands in for a node during reseeding, because a small cluster has no quorum without that node.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use synapsedb_cluster::component::Components;
use synapsedb_cluster::runtime::tasks::Shutdown;

use crate::config::AgentConfig;
use crate::membership::{Participation, join_cluster};

/// Votes on behalf of a node until dropped. It runs no server, serves no HTTP, and does not count as alive.
///
/// The owner must hold the agent's PID file, so that no agent runs under the same identity.
pub(crate) struct StandInVoter {
    stop: Shutdown,
    thread: Option<JoinHandle<Result<()>>>,
}

/// Starts voting with the node's Raft log.
///
/// # Errors
/// The log is damaged, missing or an older copy; the node's certificate or address cannot be used. Nothing was changed.
pub(crate) fn start(config: AgentConfig) -> Result<StandInVoter> {
    let stop = Shutdown::new();
    let (started, startup) = mpsc::channel();
    let until = stop.clone();
    let thread = std::thread::Builder::new()
        .name("vote".to_owned())
        .spawn(move || run(&config, until, &started))
        .context("could not start a thread")?;
    match startup.recv() {
        Ok(()) => Ok(StandInVoter { stop, thread: Some(thread) }),
        // The thread exited during startup, and returns the reason.
        Err(mpsc::RecvError) => {
            let ended = thread.join().map_err(|_| anyhow!("the stand-in voter panicked"))?;
            Err(ended.err().unwrap_or_else(|| anyhow!("the stand-in voter exited during startup")))
        }
    }
}

fn run(config: &AgentConfig, stop: Shutdown, started: &mpsc::Sender<()>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("could not start the runtime")?;
    let grace = Duration::from_millis(config.node.stop_timeout_ms);
    runtime.block_on(async {
        let mut components = Components::new(stop);
        let identity = config.identity()?;
        let _cluster =
            join_cluster(config, &identity, Participation::VoteOnly, &mut components).await?;
        let _ = started.send(());
        components.run(grace).await
    })
}

impl Drop for StandInVoter {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            tracing::warn!("the stand-in voter of the node being reseeded failed: {error:#}");
        }
    }
}
