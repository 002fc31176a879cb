//! `synapsedb logs`: prints the logs of the agents or the PostgreSQL servers.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_cluster::os::log_file::{FILES_KEPT_MAX, Follower, rotated};

use super::DataDir;

/// How often the files are polled with `-f`.
const POLL: Duration = Duration::from_millis(200);
/// How much of a file's end is read for its last lines.
const TAIL_BYTES: u64 = 1024 * 1024;

/// The arguments of `logs`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Node ID [default: all nodes]
    node: Option<u16>,
    /// Keep printing new lines as they are written
    #[arg(long, short)]
    follow: bool,
    /// Print the PostgreSQL server log instead of the agent's
    #[arg(long)]
    postgres: bool,
    /// Number of existing lines to print
    #[arg(long, short = 'n', default_value_t = 50)]
    lines: usize,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let nodes = match arguments.node {
        Some(number) => vec![cluster.node(number)?],
        None => cluster.nodes.iter().collect(),
    };
    let name = if arguments.postgres { "postgres.log" } else { "agent.log" };
    if !arguments.follow && !nodes.iter().any(|node| cluster.node_dir(node.id).join(name).is_file())
    {
        bail!("there is no {name} yet: the cluster was never started");
    }
    let mut followers = Vec::new();
    for node in &nodes {
        let path = cluster.node_dir(node.id).join(name);
        let prefix = if nodes.len() > 1 { format!("node-{} | ", node.id) } else { String::new() };
        let follower = Follower::new(path.clone());
        for line in last_lines(&path, arguments.lines) {
            print_prefixed(&prefix, &line);
        }
        followers.push((prefix, follower));
    }
    if !arguments.follow {
        return Ok(ExitCode::SUCCESS);
    }
    loop {
        std::thread::sleep(POLL);
        for (prefix, follower) in &mut followers {
            for line in follower.read().unwrap_or_default().lines() {
                print_prefixed(prefix, line);
            }
        }
    }
}

/// A closed pipe ends the program quietly, as it does with `tail`.
fn print_prefixed(prefix: &str, line: &str) {
    if writeln!(std::io::stdout(), "{prefix}{line}").is_err() {
        std::process::exit(0);
    }
}

/// The last lines of a log, including those that have been rotated; none if the log is unreadable.
pub(super) fn last_lines(path: &Path, count: usize) -> Vec<String> {
    let read_end = |path: &Path, limit: u64| -> std::io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(limit)))?;
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let mut bytes = read_end(path, TAIL_BYTES).unwrap_or_default();
    for number in 1..=FILES_KEPT_MAX {
        let missing = TAIL_BYTES.saturating_sub(bytes.len() as u64);
        let Ok(older) = read_end(&rotated(path, number), missing) else { break };
        bytes.splice(..0, older);
    }
    let text = String::from_utf8_lossy(&bytes);
    text.lines().skip(text.lines().count().saturating_sub(count)).map(str::to_owned).collect()
}
