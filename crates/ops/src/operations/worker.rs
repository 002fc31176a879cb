//! The process that runs a node's task. It is separate from the agent, which most tasks stop.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use synapsedb_cluster::os::pid_file::PidFile;

use super::context::{Journal, LocalNode};
use super::task::{Record, Task, timeout};
use super::{reseed, restart, restore, restore_test};
use crate::client::progress::Progress as _;
use crate::supervisor::WORKER_PID_FILE;
use crate::workspace::Workspace;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Runs or resumes the task of the node in `dir`, and records its outcome.
pub fn run(dir: &Path) -> Result<()> {
    let _lock = PidFile::acquire(&dir.join(WORKER_PID_FILE))?;
    let Some(record) = Record::read(dir)?.filter(|record| record.outcome.is_none()) else {
        return Ok(());
    };
    let _failpoints = fail::has_failpoints().then(fail::FailScenario::setup);
    let task = record.dispatch.task.clone();
    tracing::info!(id = record.dispatch.id, "starting a task");
    let mut journal = Journal { dir: dir.to_owned(), record };
    let outcome = loop {
        let outcome = catch_unwind(AssertUnwindSafe(|| perform(&task, &mut journal)));
        match outcome.unwrap_or_else(|_| Err(anyhow!("internal error; see task.log for details"))) {
            // The agent must not start on partly replaced data.
            Err(error) if matches!(task, Task::InstallRestore(_)) => {
                journal.report(&format!("{error:#}"))
            }
            outcome => break outcome.map_err(|error| format!("{error:#}")),
        }
        std::thread::sleep(RETRY_INTERVAL);
    };
    tracing::info!(?outcome, "the task has ended");
    journal.update(|record| record.outcome = Some(outcome))
}

fn perform(task: &Task, journal: &mut Journal) -> Result<String> {
    let local = &LocalNode::open(&journal.dir)?;
    let outcome = match task {
        Task::Restart { scope, timeout_s, is_stall_timeout } => {
            restart::run(local, journal, scope, timeout(*timeout_s, *is_stall_timeout))
        }
        Task::Reseed(options) => reseed::run(local, journal, options),
        Task::StageRestore(order) => match restore::stage(local, journal, order) {
            Ok(warnings) => return Ok(warnings),
            failed => failed,
        },
        Task::InstallRestore(order) => Ok(restore::install(local, journal, order)),
        Task::RestoreTest { backup, database } => {
            restore_test::run(local, journal, backup, database.as_deref())
        }
        Task::CleanUp => Ok(String::new()),
    };
    if let Err(error) = Workspace::of(&local.config).remove() {
        tracing::warn!("could not remove the workspace: {error:#}");
    }
    outcome
}
