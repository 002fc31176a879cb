//! Measures the progress of recovery, shutdown checkpoints and PostgreSQL's programs. The server accepts no queries at
//! those times, so its processes are observed instead.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::stall::Work;

use super::lock_file::LockFile;
use crate::os::process::Process;
use crate::os::usage::Usage;
use crate::runtime::wait::Wait;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Observes the server on a data directory. It reports no work during normal operation, or if the server runs in
/// another PID namespace.
pub struct ServerMonitor {
    data_dir: PathBuf,
    postmaster: Option<Process>,
    sampler: Sampler,
    sampled: Instant,
    work: Work,
}

/// Counts the samples in which any of some processes has done work.
#[derive(Default)]
struct Sampler {
    last: BTreeMap<u32, Usage>,
    steps: u64,
}

impl ServerMonitor {
    /// Creates a monitor. The server need not be running yet.
    pub fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            postmaster: None,
            sampler: Sampler::default(),
            sampled: Instant::now(),
            work: Work::default(),
        }
    }

    /// Returns a recent observation.
    pub fn observe(&mut self) -> Work {
        if self.sampled.elapsed() >= SAMPLE_INTERVAL {
            self.work = self.sample().unwrap_or_default();
            self.sampled = Instant::now();
        }
        self.work.clone()
    }

    fn sample(&mut self) -> Option<Work> {
        let lock = LockFile::of_data_dir(&self.data_dir)?;
        let postmaster = lock.probable_postmaster(&self.data_dir)?;
        // The count restarts with the server, so that a recovery that keeps failing does not make progress.
        if self.postmaster.replace(postmaster) != Some(postmaster) {
            self.sampler = Sampler::default();
        }
        let children = postmaster.children();
        let find =
            |kind: &str| children.iter().copied().find(|child| is_kind(&child.title(), kind));
        let startup = find("startup");
        let phase = match (lock.is_stopping, startup) {
            (true, _) => "shutdown checkpoint",
            (false, Some(_)) => "recovery",
            (false, None) => return None,
        };
        self.sampler.sample(startup.into_iter().chain(find("checkpointer")));
        let title = startup.map(|startup| startup.title()).unwrap_or_default();
        let segment =
            title.split_once(" recovering ").map(|(_, name)| format!(" at WAL segment {name}"));
        let activity = format!("{phase}{}{}", segment.unwrap_or_default(), self.sampler.describe());
        let mut work = Work::default();
        work.add(phase, self.sampler.steps, activity);
        Some(work)
    }
}

impl Sampler {
    fn sample(&mut self, processes: impl IntoIterator<Item = Process>) {
        let now: BTreeMap<u32, Usage> =
            processes.into_iter().map(|process| (process.pid(), Usage::of(process))).collect();
        let has_advanced = now.iter().any(|(pid, usage)| {
            self.last.get(pid).is_none_or(|earlier| usage.has_advanced_since(earlier))
        });
        self.steps += u64::from(has_advanced);
        self.last = now;
    }

    /// The suffix of a progress message: the data read and written, and the step. While files are synced, only the step
    /// changes.
    fn describe(&self) -> String {
        let bytes = self.last.values().filter_map(|usage| usage.transferred_bytes);
        let (read, written) = bytes.fold((0_u64, 0_u64), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let part = |megabytes: u64, verb: &str| match megabytes {
            0 => String::new(),
            _ => format!(", {megabytes} MB {verb}"),
        };
        part(read >> 20, "read")
            + &part(written >> 20, "written")
            + &format!(", step {}", self.steps)
    }
}

/// Like [`Command::output`], but reports progress, and kills the program after `stall_timeout` without progress.
pub(super) fn run_program(
    command: &mut Command,
    stall_timeout: Duration,
    report: impl FnMut(&str),
) -> Result<Output> {
    let name = Path::new(command.get_program())
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let readers = [child.stdout.take().map(read_all), child.stderr.take().map(read_all)];
    let (process, mut sampler) = (Process::find(child.id()), Sampler::default());
    let observe = || {
        sampler.sample(process);
        let mut work = Work::default();
        work.add(name.clone(), sampler.steps, format!("{name}{}", sampler.describe()));
        work
    };
    let has_exited = || process.is_none_or(|process| !process.is_alive());
    let waited = Wait::unless_stalled(stall_timeout).until(has_exited, observe, report);
    if let (Err(_), Some(process)) = (&waited, process) {
        for stalled in process.children().into_iter().chain([process]) {
            stalled.signal(rustix::process::Signal::KILL);
        }
    }
    // A process that waits for a failed disk does not exit even when it is killed.
    let reaper = std::thread::spawn(move || child.wait());
    waited?;
    let status = reaper.join().expect("waiting for a child does not panic")?;
    let [stdout, stderr] =
        readers.map(|reader| reader.and_then(|reader| reader.join().ok()).unwrap_or_default());
    Ok(Output { status, stdout, stderr })
}

fn read_all(mut pipe: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // The exit status reports any failure.
        let _ = pipe.read_to_end(&mut bytes);
        bytes
    })
}

/// Whether a process title is that of an auxiliary process. The title of a session contains its client's address.
fn is_kind(title: &str, kind: &str) -> bool {
    let own = title.rsplit(": ").next().unwrap_or_default();
    own.split(' ').next() == Some(kind) && !own.contains(['(', '['])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_not_mistaken_for_recovery() {
        assert!(is_kind(
            "postgres: node-1: startup recovering 000000010000000000000003",
            "startup"
        ));
        assert!(is_kind("postgres: checkpointer", "checkpointer"));
        assert!(!is_kind("postgres: startup shop 10.0.0.1(4711) idle", "startup"));
    }

    #[test]
    fn a_stalled_program_fails() {
        let ran = run_program(Command::new("sleep").arg("600"), Duration::from_millis(100), |_| {});
        assert!(ran.is_err_and(|error| error.to_string() == "no progress for 100ms"));
    }
}
