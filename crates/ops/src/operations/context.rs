//! The context of a running task: information about its node, and the recording of its progress.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use tokio::runtime::Runtime;

use super::task::Record;
use crate::client::agents::load_cluster;
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::layout::{Cluster, Node};

/// The node on which a task runs.
pub(super) struct LocalNode {
    pub(super) dir: PathBuf,
    pub(super) config: AgentConfig,
    pub(super) cluster: Cluster,
    pub(super) node: Node,
    pub(super) runtime: Runtime,
}

/// The record of the running task.
pub(super) struct Journal {
    pub(super) dir: PathBuf,
    pub(super) record: Record,
}

impl LocalNode {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let config = AgentConfig::of_node(dir)?;
        let cluster = load_cluster(cluster_dir(dir))?;
        let node = cluster.node(config.node.id)?.clone();
        let runtime = Runtime::new().context("could not start the runtime")?;
        Ok(Self { dir: dir.to_owned(), config, cluster, node, runtime })
    }
}

impl Journal {
    /// Changes the record durably.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Record)) -> Result<()> {
        change(&mut self.record);
        self.record.write(&self.dir)
    }
}

impl Progress for Journal {
    fn report(&mut self, activity: &str) {
        if self.record.activity != activity {
            tracing::info!("{activity}");
            // If the disk is full, the task itself fails with a more useful error.
            let _ = self.update(|record| activity.clone_into(&mut record.activity));
            fail::fail_point!("task::hold_step", |_| hold_step(&self.dir, activity));
        }
    }
}

/// For tests: writes the activity to a file, and waits until the test has removed the file.
#[allow(dead_code, reason = "only a build with failpoints calls it")]
fn hold_step(node_dir: &Path, activity: &str) {
    let path = node_dir.join("task.step");
    let _ = synapsedb_cluster::os::files::write_atomic(&path, activity.as_bytes(), 0o600);
    while path.exists() {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

pub(super) fn cluster_dir(node_dir: &Path) -> &Path {
    node_dir.parent().unwrap_or(node_dir)
}
