//! `synapsedb node …`: lists, adds, reseeds and removes the members of a running cluster.

mod join;
mod remove;
mod reseed;
mod set_address;
mod token;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::wait;
use synapsedb_core::state::{Maintenance, MemberStatus};
use synapsedb_ops::client::agents::Agents;

use super::{DataDir, maintenance};

/// How long a membership change waits without progress by default.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The verbs.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the members of the cluster
    Ls(DataDir),
    /// Add a node to the running cluster by copying another node
    Join(join::Arguments),
    /// Print the token with which another host can join a multi-host cluster
    Token(token::Arguments),
    /// Replace a node's data with a copy of another node's
    Reseed(reseed::Arguments),
    /// Change the address at which the other nodes reach the node on this host
    SetAddress(set_address::Arguments),
    /// Permanently remove a node from the cluster
    Part(remove::Arguments),
    /// Route clients away from a node and wait for its transactions, without client errors
    Drain(maintenance::Arguments),
    /// Route clients away from a node immediately, and terminate their sessions on it
    Fence(maintenance::Arguments),
    /// Return a drained or fenced node to service
    Resume(maintenance::Arguments),
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(data) => ls(data),
        Command::Join(arguments) => join::run(arguments),
        Command::Token(arguments) => token::run(arguments),
        Command::Reseed(arguments) => reseed::run(arguments),
        Command::SetAddress(arguments) => set_address::run(arguments),
        Command::Part(arguments) => remove::run(arguments),
        Command::Drain(arguments) => maintenance::run(arguments, Some(Maintenance::Drained)),
        Command::Fence(arguments) => maintenance::run(arguments, Some(Maintenance::Fenced)),
        Command::Resume(arguments) => maintenance::run(arguments, None),
    }
}

/// The timeout of a membership change.
#[derive(clap::Args)]
struct Timeout {
    /// Timeout of each wait for other nodes, in seconds [default: 600 seconds without progress]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
}

impl Timeout {
    fn get(&self) -> wait::Timeout {
        wait::Timeout::explicit_or(self.timeout, STALL_TIMEOUT)
    }
}

fn ls(data: &DataDir) -> Result<ExitCode> {
    let cluster = data.cluster()?;
    let state = Agents::new(&cluster).state()?;
    let header = ["NODE", "STATUS", "INCARNATION", "PEERS", "POSTGRES", "HTTP", "VERSION"];
    let mut rows = Vec::new();
    for (node, member) in &state.members {
        let status = match member.status {
            MemberStatus::Joining => "joining",
            MemberStatus::Active if state.primary == Some(*node) => "active, primary",
            MemberStatus::Active => "active",
            MemberStatus::Leaving => "leaving",
            MemberStatus::Removed => "removed",
        };
        rows.push(vec![
            node.to_string(),
            state
                .maintenance
                .get(node)
                .map_or(status.to_owned(), |how| format!("{status}, {}", how.word())),
            member.incarnation.to_string(),
            member.addresses.peers.clone(),
            member.addresses.postgres.clone(),
            member.addresses.http.clone(),
            (member.postgres_version / 10_000).to_string(),
        ]);
    }
    super::print_line(super::output::table(header, rows));
    for (node, host) in &state.reservations {
        super::print_line(format_args!(
            "Node ID {node} is reserved for the join token of {host}; `synapsedb node part {node}` releases it."
        ));
    }
    Ok(ExitCode::SUCCESS)
}
