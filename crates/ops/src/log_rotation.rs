//! Limits the size of the logs of an agent, its managed server and its supervisor.
//!
//! **Runs on:** every node. **Invariant:** a failed rotation never stops the agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use synapsedb_cluster::component::Component;
use synapsedb_cluster::os::log_file;
use synapsedb_cluster::postgres::Mode;
use synapsedb_cluster::runtime::tick;

use crate::config::{AgentConfig, Node};
use crate::layout::AUDIT_FILE;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure, so that the warnings do not fill the log.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Creates the component.
pub fn new(config: &AgentConfig) -> Component<()> {
    let (node, mut logs) = (config.node.clone(), process_logs(&config.node.data_dir));
    if config.postgres.mode == Mode::Managed {
        logs.push(config.postgres.log_file.clone());
    }
    Component::new(()).with_loop("log rotation", async move {
        loop {
            let (node, logs) = (node.clone(), logs.clone());
            let rotated = tokio::task::spawn_blocking(move || rotate(&node, &logs)).await;
            tick::rest(if rotated.unwrap_or(false) { CHECK_INTERVAL } else { RETRY_INTERVAL })
                .await;
        }
    })
}

/// Rotates the logs of a node once, in the background. The supervisor does this for an agent that fails to start.
pub fn rotate_once(node_dir: PathBuf) {
    tokio::task::spawn_blocking(move || {
        // An invalid configuration can be the cause of the failure.
        let config = AgentConfig::load(&node_dir.join("agent.toml")).unwrap_or_default();
        rotate(&config.node, &process_logs(&node_dir))
    });
}

fn process_logs(node_dir: &Path) -> Vec<PathBuf> {
    vec![
        node_dir.join("agent.log"),
        node_dir.join("task.log"),
        node_dir.with_file_name("supervisor.log"),
        node_dir.with_file_name(AUDIT_FILE),
    ]
}

/// Returns whether all rotations succeeded.
fn rotate(node: &Node, logs: &[PathBuf]) -> bool {
    let mut succeeded = true;
    for log in logs {
        if let Err(error) = log_file::rotate(log, node.log_bytes_max, node.log_files_kept) {
            tracing::warn!("could not rotate {}: {error}", log.display());
            succeeded = false;
        }
    }
    succeeded
}
