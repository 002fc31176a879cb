//! `synapsedb agent`: runs one agent, or checks its configuration and its server.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::os::process::own_program;
use synapsedb_cluster::postgres::{self, Binaries, Mode};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::watchdog;
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::{layout, operations};
use synapsedb_router as router;

use super::FAILURE;

/// How long the threads of an agent may take to end before the next agent starts alongside it.
const IDLE_WITHIN: Duration = Duration::from_secs(5);

/// The arguments of `agent`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Path of the agent's TOML configuration file
    #[arg(long, value_name = "FILE", env = "SYNAPSEDB_CONFIG")]
    config: PathBuf,
    /// Check the configuration and the PostgreSQL server, then exit
    #[arg(long)]
    check: bool,
}

/// When the agent can start.
enum Startup {
    Now,
    AfterTask,
    Cancelled,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let mut config = match AgentConfig::load(&arguments.config) {
        Ok(config) => config,
        Err(problems) => {
            super::eprint_line(format_args!("{problems}"));
            return Ok(ExitCode::from(FAILURE));
        }
    };
    if arguments.check {
        return check_server(&config);
    }
    // These two modules log every failed heartbeat, which is 40 lines per second for a member that is down.
    super::log_to_stderr(
        "info,openraft=warn,openraft::replication=off,openraft::engine::handler::replication_handler=error",
    );
    raise_open_file_limit();
    // Reads the environment variable FAILPOINTS, but only in the binary that is built for the tests.
    let _failpoints = fail::has_failpoints().then(fail::FailScenario::setup);
    let dir = &config.node.data_dir;
    std::fs::create_dir_all(dir)
        .with_context(|| format!("could not create directory {}", dir.display()))?;
    match await_task(dir)? {
        Startup::Now => {}
        Startup::Cancelled => return Ok(ExitCode::SUCCESS),
        // The task may have changed the configuration.
        Startup::AfterTask => return restart(),
    }
    layout::refuse_unfinished_join(dir, &config.postgres)?;
    let dir = dir.clone();
    config.migrate(&arguments.config);
    let (code, identity) = serve(config, &arguments.config)?;
    // A node that cannot run may be the one that an operation repairs.
    let has_task = || identity.is_some_and(|me| operations::fetch_task(&dir, &me).unwrap_or(false));
    if operations::is_restart_requested(&dir) || code != ExitCode::SUCCESS && has_task() {
        return restart();
    }
    Ok(code)
}

/// The usual soft limit of 1,024 is lower than the default of `router.clients_max`.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!("could not raise the limit of open files to the hard limit: {error}");
    }
}

fn await_task(dir: &Path) -> Result<Startup> {
    if !operations::is_agent_blocked(dir)? {
        return Ok(Startup::Now);
    }
    super::runtime()?.block_on(async {
        tokio::spawn(watchdog::pulse());
        tokio::select! {
            ended = operations::await_task(dir) => ended.map(|()| Startup::AfterTask),
            signal = super::stop_on_signal(Shutdown::new()) => signal.map(|()| Startup::Cancelled),
        }
    })
}

/// Replaces this process with the installed binary, so that a container or a service manager notices nothing.
fn restart() -> Result<ExitCode> {
    let program = own_program()?;
    let error = std::process::Command::new(&program).args(std::env::args_os().skip(1)).exec();
    Err(error).with_context(|| format!("could not run {}", program.display()))
}

/// Runs the agent until it stops. Also returns the node's identity, if that is readable.
fn serve(config: AgentConfig, file: &Path) -> Result<(ExitCode, Option<Identity>)> {
    let lock = PidFile::acquire(&config.node.data_dir.join("agent.pid"))?;
    let identity = config.identity().ok();
    let node = identity.as_ref().map(|identity| identity.uuid).context("the node has no identity");
    tracing::info!(
        node = config.node.id,
        cluster = %config.cluster.id,
        version = env!("CARGO_PKG_VERSION"),
        "agent starting"
    );
    let runtime = super::runtime()?;
    let done = runtime.block_on(async {
        let stop = Shutdown::new();
        let signals = tokio::spawn(super::stop_on_signal(stop.clone()));
        tokio::spawn(watchdog::pulse());
        let done = crate::node::run(config.clone(), file, stop.clone()).await;
        if let Some(error) = done.as_ref().err().filter(|_| !stop.is_cancelled()) {
            synapsedb_ops::cluster_config::record_failure(&config, error);
        }
        stop.cancel();
        signals.await.context("the signal handler panicked")??;
        done
    });
    // A blocking call that hangs (a failed disk) must not keep the process alive.
    let stopped = Instant::now();
    runtime.shutdown_timeout(if matches!(done, Ok(Some(_))) {
        IDLE_WITHIN
    } else {
        Duration::ZERO
    });
    let done = done.and_then(|clients| {
        let Some(clients) = clients else { return Ok(()) };
        ensure!(
            stopped.elapsed() < IDLE_WITHIN,
            "cannot hand over client connections: the agent's threads might still be writing its files"
        );
        super::runtime()?.block_on(hand_over(clients, node?, lock)).context("could not hand over client connections")
    });
    match done {
        Ok(()) => {
            tracing::info!(pid = std::process::id(), "the agent has stopped");
            Ok((ExitCode::SUCCESS, identity))
        }
        Err(error) => {
            tracing::error!("the agent is terminating: {error:#}");
            Ok((ExitCode::from(FAILURE), identity))
        }
    }
}

/// Hands the clients over to the next agent, and keeps running while any of them needs a relay.
async fn hand_over(clients: router::Clients, node: uuid::Uuid, lock: PidFile) -> Result<()> {
    let relays = clients.pass_on(node, || {
        drop(lock);
        watchdog::make_way();
    })?;
    let (pid, count) = (std::process::id(), relays.len());
    tracing::info!(
        pid,
        "handed over client connections to the new agent; this process keeps relaying {count} TLS connection(s)"
    );
    tokio::select! {
        _ = relays.join_all() => Ok(()),
        told = super::stop_on_signal(Shutdown::new()) => told,
    }
}

fn check_server(config: &AgentConfig) -> Result<ExitCode> {
    match config.postgres.mode {
        Mode::Managed => {
            let version = config.postgres.data_dir.join("PG_VERSION");
            let major =
                std::fs::read_to_string(version).ok().and_then(|text| text.trim().parse().ok());
            let binaries = Binaries::find(config.postgres.bin_dir.as_deref(), major)?;
            synapsedb_ops::config::validate_for_restart(config)?;
            super::print_line(format_args!(
                "OK: PostgreSQL {} in {}",
                binaries.major,
                binaries.dir.display()
            ));
        }
        Mode::Attached => {
            let runtime = super::runtime()?;
            match runtime.block_on(postgres::check_once(&config.postgres)) {
                Ok(facts) => {
                    let major = facts.version / 10_000;
                    super::print_line(format_args!("OK: PostgreSQL {major} accepts connections"));
                    for warning in
                        runtime.block_on(postgres::capacity::warnings(&config.postgres))?
                    {
                        super::print_line(format_args!("Warning: {warning}"));
                    }
                }
                Err(problems) => {
                    problems
                        .iter()
                        .for_each(|problem| super::print_line(format_args!("{problem}")));
                    return Ok(ExitCode::from(FAILURE));
                }
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
