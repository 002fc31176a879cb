//! Measures the sync time of this node's disks, and reports it through gossip together with stalls and I/O errors.
//!
//! Time counts only while the probing thread is seen to be blocked. A thread that waits for a CPU, or a host that is
//! frozen, therefore does not make the disk appear slow.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use synapsedb_cluster::runtime::tick;
use synapsedb_cluster::{gossip, postgres, raft};
use synapsedb_core::disk::{ProbeWindow, SyncTimes};
use synapsedb_core::state::Level;
use tokio::sync::watch;

/// The file that is written on each file system.
const FILE: &str = "disk.probe";
/// The pause between two probes.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often the thread of an unfinished probe is inspected.
const STEP: Duration = Duration::from_millis(50);

/// The directories on whose disks a commit depends.
#[derive(Clone, Debug)]
pub struct Directories {
    /// The node directory.
    pub node: PathBuf,
    /// The directory of the spools.
    pub spool: PathBuf,
    /// `pg_wal` of a managed server. The agent writes no files in the directories of an attached server.
    pub wal: Option<PathBuf>,
}

/// The probing loop.
pub(super) struct Task {
    pub(super) directories: Directories,
    pub(super) timeout_ms: u64,
    pub(super) health: watch::Receiver<postgres::Health>,
    pub(super) gossip: gossip::Handle,
    pub(super) raft: raft::Handle,
    pub(super) times: watch::Sender<SyncTimes>,
}

impl Task {
    pub(super) async fn run(self) {
        let (mut window, mut has_error) = (ProbeWindow::new(self.timeout_ms), false);
        loop {
            let Directories { node, spool, wal } = self.directories.clone();
            // The data directory may be created or replaced while the server is down.
            let wal = wal.filter(|_| self.health.borrow().is_ready());
            let work = move || probe([node, spool].into_iter().chain(wal));
            let (duration_ms, has_failed) = measure(work, |pending_ms| {
                self.report(window.times(tick::lease_clock_ms(), pending_ms), has_error);
            })
            .await;
            has_error = has_failed;
            window.record(tick::lease_clock_ms(), duration_ms);
            let times = window.times(tick::lease_clock_ms(), 0);
            self.raft.report_sync_time(times.median_ms.max(times.longest_ms));
            self.report(times, has_error);
            tick::rest(INTERVAL).await;
        }
    }

    fn report(&self, times: SyncTimes, has_error: bool) {
        self.times.send_replace(times);
        // Older agents drop heartbeats with sync times. A fault without sync times causes a failover immediately.
        let is_sent = !has_error && self.raft.state().level >= Level::CONTAINMENT;
        self.gossip.report_disk(is_sent.then_some(times), has_error || times.stalled_ms > 0);
    }
}

/// Runs `work` on another thread. Returns for how many milliseconds it was blocked, and its result. `progress` receives
/// the milliseconds so far.
async fn measure(
    work: impl FnOnce() -> bool + Send + 'static,
    progress: impl Fn(u64),
) -> (u64, bool) {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let stat = Arc::new(OnceLock::<Option<File>>::new());
    let own_stat = Arc::clone(&stat);
    let mut thread = tokio::task::spawn_blocking(move || {
        own_stat.get_or_init(|| File::open("/proc/thread-self/stat").ok());
        let started = Instant::now();
        let result = work();
        (started.elapsed(), result)
    });
    let mut blocked = Duration::ZERO;
    loop {
        let step_started = Instant::now();
        if let Ok(finished) = tokio::time::timeout(STEP, &mut thread).await {
            let (elapsed, result) = finished.unwrap_or_default();
            return (ms(elapsed.min(blocked + STEP)), result);
        }
        if stat.get().is_some_and(|stat| !stat.as_ref().is_some_and(is_runnable)) {
            blocked += step_started.elapsed().min(2 * STEP);
            progress(ms(blocked));
        }
    }
}

/// Whether a thread is running or waiting for a CPU. Its `stat` file begins with `ID (NAME) STATE`.
fn is_runnable(stat: &File) -> bool {
    let mut line = [0; 64];
    let length = stat.read_at(&mut line, 0).unwrap_or(0);
    line[..length].windows(4).any(|part| part == b") R ")
}

/// Syncs one file on each file system, and returns whether a disk has failed. A full disk is reported separately.
fn probe(directories: impl Iterator<Item = PathBuf>) -> bool {
    let mut devices = BTreeSet::new();
    let mut probe_once = |directory: PathBuf| -> std::io::Result<()> {
        if devices.insert(directory.metadata()?.dev()) {
            sync(&directory.join(FILE))?;
        }
        Ok(())
    };
    directories
        .filter_map(|directory| probe_once(directory).err())
        .any(|error| matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::ROFS)))
}

/// Overwrites one byte, which requires no commit of the file system's journal.
fn sync(path: &Path) -> std::io::Result<()> {
    // The directory can belong to a less privileged user.
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::from_raw_mode(0o644))?);
    file.write_all_at(b"\n", 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn probe_duration_counts_only_the_time_that_the_thread_is_blocked() {
        let runnable = || {
            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(1) {
                std::thread::yield_now();
            }
            false
        };
        assert!(measure(runnable, |_| {}).await.0 <= synapsedb_core::disk::FAST_MS);

        let (sender, progress) = std::sync::mpsc::channel::<u64>();
        let blocked = move || progress.iter().any(|pending_ms| pending_ms >= 500);
        assert!(measure(blocked, |pending_ms| _ = sender.send(pending_ms)).await.0 >= 300);
    }

    #[test]
    fn each_file_system_is_probed_once_and_a_missing_directory_is_not_a_failure() {
        let root = tempfile::tempdir().unwrap();
        let [missing, first, second] = ["a", "b", "c"].map(|name| root.path().join(name));
        std::fs::create_dir(&first).unwrap();
        std::fs::create_dir(&second).unwrap();
        assert!(!probe([missing, first.clone(), second.clone()].into_iter()));
        assert!(first.join(FILE).exists() && !second.join(FILE).exists());
    }
}
