//! Detects server and disk failures on this node while its agent is running, and reports them through gossip.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use synapsedb_cluster::gossip::{Fault, View};
use synapsedb_cluster::postgres::{Health, State};
use synapsedb_cluster::runtime::tick;
use synapsedb_cluster::{gossip, postgres};
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::Config;

/// The file that is written to see whether the disk works, in the directory of the node.
const PROBE_FILE: &str = "disk.probe";
/// The pause between two writes.
const PROBED_EVERY: Duration = Duration::from_secs(1);
/// The time for a write is counted in steps, so that a machine that has stood still does not blame its disk.
const STEPS: u32 = 10;

/// Watches the server and the disk.
pub(super) struct Task {
    file: PathBuf,
    disk_timeout: Duration,
    health: watch::Receiver<Health>,
    gossip: gossip::Handle,
}

impl Task {
    pub(super) fn new(
        config: &Config,
        dir: &Path,
        postgres: &postgres::Handle,
        gossip: &gossip::Handle,
    ) -> Self {
        let disk_timeout = Duration::from_millis(config.disk_timeout_ms);
        Self {
            file: dir.join(PROBE_FILE),
            disk_timeout,
            health: postgres.health(),
            gossip: gossip.clone(),
        }
    }

    pub(super) async fn run(self) {
        tokio::join!(self.watch_server(), self.watch_disk());
    }

    async fn watch_server(&self) {
        let mut health = self.health.clone();
        while health.changed().await.is_ok() {
            match health.borrow_and_update().state {
                State::Down { .. } => self.gossip.report(Fault::Server, true),
                State::Ready => self.gossip.report(Fault::Server, false),
                State::Starting => {}
            }
        }
    }

    async fn watch_disk(&self) {
        loop {
            let file = self.file.clone();
            let mut write = tokio::task::spawn_blocking(move || probe(&file));
            let mut steps = 0;
            let written = loop {
                match tokio::time::timeout(self.disk_timeout / STEPS, &mut write).await {
                    Ok(written) => break written,
                    Err(_) if steps + 1 < STEPS => steps += 1,
                    Err(_) => self.gossip.report(Fault::Disk, true),
                }
            };
            // A full disk is told as such, and other errors are not the disk's.
            let error = written.ok().and_then(|written| Errno::from_io_error(&written.err()?));
            self.gossip.report(Fault::Disk, matches!(error, Some(Errno::IO | Errno::ROFS)));
            tick::rest(PROBED_EVERY).await;
        }
    }
}

/// Always the same byte: then the file system has nothing to write to its journal.
fn probe(file: &Path) -> std::io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).open(file)?;
    file.write_all_at(b"\n", 0)?;
    file.sync_data()
}

/// What `/ready` says of the node's fault. Of its server it tells anyway.
pub(super) fn warnings(view: &View, me: NodeId) -> Vec<String> {
    let fault = view.members.get(&me).and_then(|own| own.facts.as_ref()?.fault);
    let fault = fault.filter(|fault| *fault != Fault::Server);
    fault
        .iter()
        .map(|fault| format!("{}: its clients are routed to other nodes", fault.description()))
        .collect()
}
