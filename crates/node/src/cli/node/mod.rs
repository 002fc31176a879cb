//! `synapsedb node …`: lists the members of a running cluster, adds one, gives one new data, takes one out.

pub(super) mod agents;
mod join;
mod part;
mod remote;
mod reseed;
mod stored;

pub(super) use join::load;
pub(super) use reseed::stop;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::state::{Maintenance, MemberStatus};

use super::{Data, maintenance};
use agents::Agents;

/// The verbs.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Lists the members as the cluster has agreed
    Ls(Data),
    /// Adds a node to the running cluster: a copy of another node, while all go on
    Join(join::Arguments),
    /// Prints what another machine needs to join a cluster whose nodes have a host each
    Token(remote::Arguments),
    /// Throws a node's data away and gives it a copy of another node's
    Reseed(reseed::Arguments),
    /// Takes a node out of the cluster for good
    Part(part::Arguments),
    /// Leads the endpoints away from a node, and waits for its transactions; no client gets an error
    Drain(maintenance::Arguments),
    /// Leads the endpoints away from a node at once, and ends their sessions there
    Fence(maintenance::Arguments),
    /// Puts a drained or fenced node back into service
    Resume(maintenance::Arguments),
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(data) => ls(data),
        Command::Join(arguments) => join::run(arguments),
        Command::Token(arguments) => remote::token(arguments),
        Command::Reseed(arguments) => reseed::run(arguments),
        Command::Part(arguments) => part::run(arguments),
        Command::Drain(arguments) => maintenance::run(arguments, Some(Maintenance::Drained)),
        Command::Fence(arguments) => maintenance::run(arguments, Some(Maintenance::Fenced)),
        Command::Resume(arguments) => maintenance::run(arguments, None),
    }
}

/// How long the others may take to do their part.
#[derive(clap::Args)]
struct Patience {
    /// How long the whole may take, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
}

impl Patience {
    fn get(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

fn ls(data: &Data) -> Result<ExitCode> {
    let cluster = data.cluster()?;
    let state = Agents::new(&cluster).state()?;
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(["NODE", "STATUS", "INCARNATION", "PEERS", "POSTGRES", "HTTP", "VERSION"]);
    for (node, member) in &state.members {
        let status = match member.status {
            MemberStatus::Joining => "joining",
            MemberStatus::Active if state.primary == Some(*node) => "active, primary",
            MemberStatus::Active => "active",
            MemberStatus::Leaving => "leaving",
            MemberStatus::Removed => "removed",
        };
        table.add_row([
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
    super::say(table);
    Ok(ExitCode::SUCCESS)
}
