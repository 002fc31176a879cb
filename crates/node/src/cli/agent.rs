//! `synapsedb agent` and `synapsedb config check`: run one agent, or check its configuration.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::{self, Binaries, Mode};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::watchdog;
use synapsedb_ops::config::AgentConfig;
use synapsedb_router as router;

use super::FAILURE;

/// How long the threads of an agent may take to end, before the next one starts beside it.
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

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let config = match AgentConfig::load(&arguments.config) {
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
    let dir = &config.node.data_dir;
    std::fs::create_dir_all(dir)
        .with_context(|| format!("could not create directory {}", dir.display()))?;
    let lock = PidFile::acquire(&dir.join("agent.pid"))?;
    let node = config.identity().map(|identity| identity.uuid);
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
        let done = crate::node::run(config, &arguments.config, stop.clone()).await;
        stop.cancel();
        signals.await.context("the signal handler panicked")??;
        done
    });
    // A blocking call that hangs (a dead disk) must not keep the process.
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
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            tracing::error!("the agent is terminating: {error:#}");
            Ok(ExitCode::from(FAILURE))
        }
    }
}

/// Gives the clients to the next agent, and stays for as long as some need a relay.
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

/// `synapsedb config check FILE`.
pub(super) fn check_file(file: &Path) -> Result<ExitCode> {
    match AgentConfig::load(file) {
        Ok(_) => {
            super::print_line("OK");
            Ok(ExitCode::SUCCESS)
        }
        Err(problems) => {
            super::print_line(format_args!("{problems}"));
            Ok(ExitCode::from(FAILURE))
        }
    }
}

fn check_server(config: &AgentConfig) -> Result<ExitCode> {
    match config.postgres.mode {
        Mode::Managed => {
            let version = config.postgres.data_dir.join("PG_VERSION");
            let major =
                std::fs::read_to_string(version).ok().and_then(|text| text.trim().parse().ok());
            let binaries = Binaries::find(config.postgres.bin_dir.as_deref(), major)?;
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
