//! Keeps the submissions of unfinished jobs in files that only the agent's user can read. They are too large for Raft,
//! and contain credentials.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files;
use synapsedb_cluster::raft;
use synapsedb_cluster::runtime::tick;
use tokio::sync::Notify;

use super::submission::Submission;

/// How long a submission is kept although Raft has no job for it. It is stored before its job is created.
const UNCLAIMED_AGE_MAX: Duration = Duration::from_secs(300);
/// How often the files are checked while there are any.
const INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Store {
    directory: PathBuf,
    added: Notify,
}

impl Store {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, added: Notify::new() }
    }

    pub(super) async fn put(&self, job: &str, submission: Submission) -> Result<()> {
        let (directory, path) = (self.directory.clone(), self.path(job)?);
        let write = move || {
            files::make_dir(&directory, 0o700)?;
            files::write_json(&path, &submission, 0o600)
        };
        tokio::task::spawn_blocking(write).await??;
        self.added.notify_one();
        Ok(())
    }

    pub(super) async fn get(&self, job: &str) -> Result<Option<Submission>> {
        let path = self.path(job)?;
        let context = || format!("could not read {}", path.display());
        match tokio::fs::read(&path).await {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(context),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(context),
        }
    }

    /// Removes the submissions that are no longer needed, until the future is dropped.
    pub(super) async fn expire(&self, jobs: &synapsedb_jobs::Handle, raft: &raft::Handle) {
        let mut changes = jobs.watch();
        loop {
            let (table, mut remaining) = (changes.borrow_and_update().clone(), 0);
            for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
                let path = entry.path();
                let job = path.file_stem().and_then(|id| table.get(id.to_str()?));
                let age = entry.metadata().and_then(|file| file.modified()).ok();
                let is_old = age.and_then(|time| time.elapsed().ok()) > Some(UNCLAIMED_AGE_MAX);
                if !job.map_or(is_old && raft.has_current_state(), |job| job.state.is_finished()) {
                    remaining += 1;
                } else if let Err(error) = files::remove(&path) {
                    tracing::warn!("{error:#}");
                }
            }
            tokio::select! {
                () = self.added.notified() => {}
                Ok(()) = changes.changed(), if remaining > 0 => {}
                () = tick::rest(INTERVAL), if remaining > 0 => {}
            }
        }
    }

    fn path(&self, job: &str) -> Result<PathBuf> {
        ensure!(job.bytes().all(|byte| byte.is_ascii_alphanumeric()), "invalid job ID");
        Ok(self.directory.join(format!("{job}.json")))
    }
}
