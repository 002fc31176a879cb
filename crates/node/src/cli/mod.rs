//! The command line, with one module per command.

mod activity;
mod agent;
mod audit;
mod backup;
mod cert;
mod config;
mod conflicts;
mod database;
mod demo;
mod doctor;
mod documentation;
mod down;
mod endpoints;
mod entry_id;
mod external;
mod hints;
mod history;
mod import;
mod init;
mod job;
mod large_objects;
mod link;
mod locks;
mod logging;
mod login;
mod logs;
mod maintenance;
mod node;
mod orphans;
mod output;
mod owner;
mod progress;
mod psql;
mod quarantine_summary;
mod recover;
mod repl;
mod restore;
mod sample;
mod schema;
mod shards;
mod status;
mod status_table;
mod switchover;
mod txn;
mod up;
mod update;
mod verify;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_ops::client::agents::load_cluster;
use synapsedb_ops::client::{api, health};
use synapsedb_ops::layout::Cluster;

use crate::build_info::VERSION;
use logging::log_to_stderr;

/// Exit code: the command failed, or its result is negative.
const FAILURE: u8 = 1;
/// Exit code of `status`, `repl` and `conflicts`: the cluster works, but is degraded.
const DEGRADED: u8 = 3;
/// Exit code of `verify` and `schema diff`: the nodes differ.
const DIFFERENT: u8 = 4;

/// Multi-master replication and high availability for stock PostgreSQL servers.
///
/// Exit status: 0 success, 1 failure, 2 usage error, 3 degraded (status, repl, conflicts, orphans, txn, doctor), 4 the
/// nodes differ (verify, schema diff).
#[derive(Parser)]
#[command(name = "synapsedb", version = VERSION, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start the cluster on this host, creating it if necessary
    Up(up::Arguments),
    /// Stop the cluster on this host
    Down(down::Arguments),
    /// Try a temporary cluster with a sample shop and a guided tour
    Demo(demo::Arguments),
    /// Drop the sample tables of a new cluster
    DropSample(sample::Arguments),
    /// Show the health of the cluster
    Status(output::Options),
    /// Run psql on an endpoint or a node
    Psql(psql::Arguments),
    /// List the databases, and replicate an existing one
    #[command(subcommand)]
    Database(database::Command),
    /// Move a live PostgreSQL database into the cluster
    Import(import::Arguments),
    /// Replicate with a pglogical node outside the cluster
    #[command(subcommand)]
    Link(link::Command),
    /// Show replication lag, and manage quarantined changes
    Repl(repl::Arguments),
    /// Show conflicts and their resolutions
    #[command(subcommand)]
    Conflicts(conflicts::Command),
    /// List, export or dismiss the transactions that a former primary committed too late
    #[command(subcommand)]
    Orphans(orphans::Command),
    /// List, show or resolve prepared transactions
    #[command(subcommand)]
    Txn(txn::Command),
    /// List, move and rebalance shards, and suggest shard keys
    #[command(subcommand)]
    Shards(shards::Command),
    /// Plan, apply and monitor migrations, and compare schemas
    #[command(subcommand)]
    Schema(schema::Command),
    /// List, cancel or terminate the sessions of clients on all nodes
    Activity(activity::Arguments),
    /// Enable or disable the replication of large objects
    #[command(subcommand)]
    LargeObjects(large_objects::Command),
    /// Show lock waits and deadlocks on all nodes
    Locks(output::DatabaseOptions),
    /// Compare the rows of all nodes, and optionally repair differences
    Verify(verify::Arguments),
    /// Take, list, verify and expire backups
    #[command(subcommand)]
    Backup(backup::Command),
    /// Restore the cluster to a backup or a point in time
    Restore(restore::Arguments),
    /// Show failures, failovers and other cluster events
    History(history::Arguments),
    /// Make another node the primary without client errors
    Switchover(switchover::Arguments),
    /// Pause automatic failover
    Pause(DataDir),
    /// Resume automatic failover
    Resume(DataDir),
    /// Restore quorum after the permanent loss of a majority of nodes
    Recover(recover::Arguments),
    /// Perform a rolling upgrade
    #[command(subcommand)]
    Update(update::Command),
    /// List, follow and cancel jobs
    #[command(subcommand)]
    Job(job::Command),
    /// Print the logs of the agents or the PostgreSQL servers
    Logs(logs::Arguments),
    /// Create the directory of a cluster without starting it
    Init(init::Arguments),
    /// Run one agent
    Agent(agent::Arguments),
    /// List, add, drain, reseed and remove nodes
    #[command(subcommand)]
    Node(node::Command),
    /// Show and change the configuration of the cluster
    #[command(subcommand)]
    Config(config::Command),
    /// Check the cluster against the recommendations for production
    Doctor(output::Options),
    /// Show and issue certificates, share the CA key, and rotate the CA
    #[command(subcommand)]
    Cert(cert::Command),
    /// Run the supervisor of a cluster, as `up --detach` does
    #[command(hide = true)]
    Supervise(DataDir),
    /// Run the task in a node's directory
    #[command(hide = true)]
    RunTask { dir: PathBuf },
    /// Print the completion script for a shell
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages of all commands to a directory
    Man { dir: PathBuf },
    /// Remove the cluster of a demo when standard input ends
    #[command(hide = true)]
    GuardDemo { dir: PathBuf },
    /// Print the version
    Version,
}

/// The location of the cluster directory.
#[derive(Args, Clone, Debug)]
struct DataDir {
    /// Cluster directory [default: /var/lib/synapsedb for root, otherwise ~/.local/share/synapsedb]
    #[arg(long = "data", value_name = "DIR", env = "SYNAPSEDB_DATA")]
    dir: Option<PathBuf>,
}

impl DataDir {
    /// The directory, absolute. From here on, root acts as its owner.
    fn path(&self) -> Result<PathBuf> {
        let dir = self.absolute()?;
        owner::become_owner(&dir);
        Ok(dir)
    }

    fn absolute(&self) -> Result<PathBuf> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None if rustix::process::geteuid().is_root() => PathBuf::from(owner::SYSTEM_DATA),
            None => {
                let home = std::env::var_os("HOME")
                    .context("HOME is not set; specify a directory with --data")?;
                PathBuf::from(home).join(".local/share/synapsedb")
            }
        };
        std::path::absolute(&dir)
            .with_context(|| format!("invalid path \"{}\" for --data", dir.display()))
    }

    fn cluster(&self) -> Result<Cluster> {
        load_cluster(&self.path()?)
    }
}

/// A database of a cluster.
#[derive(Args, Clone, Debug)]
struct DatabaseSelection {
    #[command(flatten)]
    data: DataDir,
    /// Database [default: the main database]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
}

impl DatabaseSelection {
    /// These options, or those that were given before the subcommand.
    fn or(&self, before: &Self) -> Self {
        Self {
            data: DataDir { dir: self.data.dir.clone().or_else(|| before.data.dir.clone()) },
            database: self.database.clone().or_else(|| before.database.clone()),
        }
    }

    fn cluster(&self) -> Result<Cluster> {
        let mut cluster = self.data.cluster()?;
        cluster.nodes.iter_mut().for_each(|node| node.database.clone_from(&self.database));
        Ok(cluster)
    }
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let matches = Cli::command().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let invocation = audit::Invocation::start(&matches);
    let code = run(cli.command).unwrap_or_else(|error| {
        eprint_line(format_args!("synapsedb: {error:#}"));
        ExitCode::from(FAILURE)
    });
    if let Some(invocation) = invocation {
        invocation.record(if code == ExitCode::SUCCESS { "succeeded" } else { "failed" });
    }
    code
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Up(arguments) => up::run(&arguments),
        Command::Down(arguments) => down::run(&arguments),
        Command::DropSample(arguments) => sample::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Psql(arguments) => psql::run(&arguments),
        Command::Database(command) => database::run(&command),
        Command::Repl(arguments) => repl::run(&arguments),
        Command::Conflicts(command) => conflicts::run(&command),
        Command::Orphans(command) => orphans::run(&command),
        Command::Txn(command) => txn::run(&command),
        Command::Shards(command) => shards::run(&command),
        Command::Schema(command) => schema::run(&command),
        Command::Activity(arguments) => activity::run(&arguments),
        Command::LargeObjects(command) => large_objects::run(&command),
        Command::Locks(arguments) => locks::run(&arguments),
        Command::Verify(arguments) => verify::run(&arguments),
        Command::Backup(command) => backup::run(&command),
        Command::Restore(arguments) => restore::run(&arguments),
        Command::History(arguments) => history::run(&arguments),
        Command::Update(command) => update::run(&command),
        Command::Switchover(arguments) => switchover::run(&arguments),
        Command::Pause(data) => maintenance::pause(&data, true),
        Command::Resume(data) => maintenance::pause(&data, false),
        Command::Recover(arguments) => recover::run(&arguments),
        Command::Logs(arguments) => logs::run(&arguments),
        Command::Init(arguments) => init::run(&arguments),
        Command::Agent(arguments) => agent::run(&arguments),
        Command::Config(command) => config::run(&command),
        Command::Doctor(arguments) => doctor::run(&arguments),
        Command::Node(command) => node::run(&command),
        Command::Cert(command) => cert::run(&command),
        Command::Supervise(data) => up::supervise(&data),
        Command::Job(command) => job::run(&command),
        Command::RunTask { dir } => {
            log_to_stderr("info,openraft=off");
            synapsedb_ops::operations::worker::run(&dir).map(|()| ExitCode::SUCCESS)
        }
        Command::Demo(arguments) => demo::run(&arguments),
        Command::GuardDemo { dir } => synapsedb_demo::guard(&dir).map(|()| ExitCode::SUCCESS),
        Command::Import(arguments) => import::run(&arguments),
        Command::Link(command) => link::run(&command),
        Command::Completions { shell } => documentation::completions(shell),
        Command::Man { dir } => documentation::man_pages(&dir),
        Command::Version => {
            print_line(format_args!("synapsedb {VERSION}"));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Prints a line to standard output, ignoring a closed pipe (`… | head`).
fn print_line(line: impl std::fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints a line to standard error, ignoring a closed terminal.
fn eprint_line(line: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// The runtime of the agent and of the supervisor.
fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime")
}

/// Cancels `stop` at SIGTERM, SIGINT or SIGHUP.
async fn stop_on_signal(stop: Shutdown) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let name = tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
        _ = hangup.recv() => "SIGHUP",
        () = stop.cancelled() => return Ok(()),
    };
    tracing::info!("{name}: stopping");
    stop.cancel();
    Ok(())
}

/// The password for the role, from `POSTGRES_PASSWORD` or `POSTGRES_PASSWORD_FILE`, as the official images take it.
fn password_from_environment() -> Result<Option<String>> {
    let password =
        match (std::env::var("POSTGRES_PASSWORD"), std::env::var("POSTGRES_PASSWORD_FILE")) {
            (Ok(_), Ok(_)) => {
                bail!("POSTGRES_PASSWORD and POSTGRES_PASSWORD_FILE are both set; set only one")
            }
            (Ok(password), Err(_)) => password,
            (Err(_), Ok(file)) => std::fs::read_to_string(&file)
                .with_context(|| format!("could not read POSTGRES_PASSWORD_FILE {file}"))?
                .trim_end_matches(['\r', '\n'])
                .to_owned(),
            (Err(_), Err(_)) => return Ok(None),
        };
    if password.is_empty() {
        bail!("the password from POSTGRES_PASSWORD or POSTGRES_PASSWORD_FILE is empty");
    }
    Ok(Some(password))
}
