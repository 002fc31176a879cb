//! The loop that keeps the managed server running and publishes the server's health.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use tokio::sync::watch;

use super::parameters::Startup;
use super::probe::{Probe, Prober, ServerInfo, probe};
use super::server::Server;
use super::{Config, Handle, Health, Metrics, Mode, OsUser, State, attached, bootstrap, data_dir};
use crate::runtime::tasks::Shutdown;
use crate::runtime::tick;

/// The polling interval while the server starts.
const STARTING_POLL: Duration = Duration::from_millis(100);
/// If a server was ready for longer than this before it exited, the restart backoff is reset.
const STABLE: Duration = Duration::from_secs(30);
/// The number of consecutive failed starts that are reported as one start failure.
const FAILED_STARTS: u32 = 3;
/// Substrings of the startup errors that are caused by another process, not by the server's parameters.
const CONFLICTS: [&str; 4] =
    ["still in use", "old server processes", "lock file", "TCP/IP sockets"];

/// Runs the component.
pub struct Task {
    config: Config,
    target: Arc<synapsedb_pg::Config>,
    health: watch::Sender<Health>,
    metrics: Metrics,
    /// The server outlives this agent.
    outlives: Arc<AtomicBool>,
    startup: Arc<Startup>,
}

/// How one run of the server ended.
enum ServerExit {
    /// Shutdown was requested, and the server is stopped.
    Requested,
    /// The server exited or could not be started.
    Failed {
        reason: String,
        /// How long it was ready.
        ready: Duration,
    },
}

impl Task {
    pub(super) fn new(
        config: Config,
        target: Arc<synapsedb_pg::Config>,
        health: watch::Sender<Health>,
        metrics: Metrics,
        handle: &Handle,
    ) -> Self {
        let (outlives, startup) = (handle.outlives.clone(), handle.startup.clone());
        Self { config, target, health, metrics, outlives, startup }
    }

    /// Keeps the server running (managed) or watches it (attached) until `stop` is cancelled; then a managed server
    /// is stopped.
    ///
    /// # Errors
    /// None in normal operation: failures are reported in the health state and retried.
    pub async fn run(self, stop: Shutdown) -> Result<()> {
        match self.config.mode {
            Mode::Managed => self.manage(&stop).await,
            Mode::Attached => self.watch_attached(&stop).await,
        }
        Ok(())
    }

    async fn manage(&self, stop: &Shutdown) {
        let (mut failures, mut failed_starts) = (0_u32, 0);
        while !stop.is_cancelled() {
            let parameters = self.startup.config.lock().settings.clone();
            match self.run_server(stop).await {
                ServerExit::Requested => return,
                ServerExit::Failed { reason, ready } => {
                    tracing::error!("the server is down: {reason}");
                    let is_relevant = !CONFLICTS.iter().any(|text| reason.contains(text))
                        && parameters == self.startup.config.lock().settings;
                    failed_starts =
                        if ready.is_zero() && is_relevant { failed_starts + 1 } else { 0 };
                    if failed_starts == FAILED_STARTS {
                        failed_starts = 0;
                        self.startup.failures.send_replace(reason.clone());
                    }
                    self.down(reason);
                    failures = if ready > STABLE { 0 } else { failures.saturating_add(1) };
                }
            }
            let doubled =
                self.config.retry_min_ms.saturating_mul(1 << failures.saturating_sub(1).min(20));
            let wait = Duration::from_millis(doubled.min(self.config.retry_max_ms));
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Initializes, adopts or starts the server, and supervises it until it exits.
    async fn run_server(&self, stop: &Shutdown) -> ServerExit {
        let mut server = match self.start().await {
            Ok(server) => server,
            Err(error) => {
                return ServerExit::Failed { reason: format!("{error:#}"), ready: Duration::ZERO };
            }
        };
        let mut prober = Prober::default();
        let mut suspension = server.suspension();
        let born = Instant::now();
        let mut ready_since: Option<Instant> = None;
        let mut failures = 0;
        let mut wait = Duration::ZERO;
        loop {
            let outcome = tokio::select! {
                () = stop.cancelled() => {
                    if self.outlives.load(Ordering::Acquire) {
                        return ServerExit::Requested;
                    }
                    self.change(|health| health.state = State::Down { reason: "the agent is stopping".to_owned() });
                    server.stop(Duration::from_millis(self.config.stop_timeout_ms)).await;
                    return ServerExit::Requested;
                }
                reason = server.exited(&self.config.log_file) => {
                    self.metrics.exits.inc();
                    let ready = ready_since.map_or(Duration::ZERO, |since| since.elapsed());
                    return ServerExit::Failed { reason, ready };
                }
                () = suspension.suspended() => {
                    self.down("a signal has stopped the server: send SIGCONT to its processes".to_owned());
                    stop.run_until_cancelled(suspension.resumed()).await;
                    continue;
                }
                outcome = self.ask(&mut prober, wait, ready_since.is_some()) => outcome,
            };
            match outcome {
                Probe::Alive(facts) => {
                    failures = 0;
                    ready_since.get_or_insert_with(Instant::now);
                    self.ready(facts);
                }
                Probe::Busy => failures = 0,
                Probe::Starting(_) if ready_since.is_none() => self.still_starting(born),
                Probe::Starting(why) | Probe::Failed(why) | Probe::Rejected(why) => {
                    failures += 1;
                    if ready_since.is_some() {
                        self.failed_probe(failures, why);
                    } else {
                        self.still_starting(born);
                        tracing::debug!("not ready yet: {why}");
                    }
                }
            }
            wait = match ready_since {
                Some(_) => Duration::from_millis(self.config.probe_interval_ms),
                None => STARTING_POLL,
            };
        }
    }

    async fn start(&self) -> Result<Server> {
        let user = OsUser::for_server(&self.config.os_user)?;
        let (startup, owner, password) =
            (self.startup.clone(), user.clone(), self.target.password.clone());
        // initdb takes seconds.
        let prepare =
            move || data_dir::prepare(&startup.config.lock(), owner.as_ref(), password.as_deref());
        let binaries = tokio::task::spawn_blocking(prepare)
            .await
            .map_err(|error| anyhow!("server initialization was interrupted: {error}"))??;
        let server = Server::adopt_or_start(&self.config, user.as_ref(), &binaries).await?;
        if !server.is_adopted() {
            self.metrics.starts.inc();
        }
        Ok(server)
    }

    /// Waits, then probes. The first time, the role and the database are created before the server counts as alive.
    async fn ask(&self, prober: &mut Prober, wait: Duration, made: bool) -> Probe {
        tick::rest(wait).await;
        if !made {
            let maintenance = bootstrap::maintenance(&self.target);
            match probe(&maintenance, self.config.probe_timeout_ms).await {
                Probe::Alive(_) => {}
                other => return other,
            }
            let client = match bootstrap::ensure(&self.config, &self.target).await {
                Ok(client) => client,
                Err(error) => {
                    let message = format!("could not create the role and the database: {error:#}");
                    tracing::warn!("{message}");
                    return Probe::Failed(message);
                }
            };
            if let Err(error) = bootstrap::reduce_iterations(client, &self.target).await {
                tracing::debug!("could not replace the verifier of the agent's role: {error:#}");
            }
        }
        prober.probe(&self.target, self.config.probe_timeout_ms).await
    }

    async fn watch_attached(&self, stop: &Shutdown) {
        let mut prober = Prober::default();
        let (mut checked, mut made): (Option<String>, bool) = (None, false);
        let mut failures = 0;
        let mut wait = Duration::ZERO;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tick::rest(wait) => {}
            }
            wait = Duration::from_millis(self.config.probe_interval_ms);
            if checked.is_none() {
                match attached::check(&self.config, &self.target).await {
                    Ok(facts) => {
                        failures = 0;
                        checked = Some(facts.postmaster_started.clone());
                        self.ready(facts);
                    }
                    Err(_) if !made && self.make_database_of_attached().await => {
                        made = true;
                        wait = Duration::ZERO;
                    }
                    Err(problems) => {
                        self.metrics.probe_failures.inc();
                        self.down(problems.join("; "));
                    }
                }
                continue;
            }
            match prober.probe(&self.target, self.config.probe_timeout_ms).await {
                Probe::Alive(facts) if checked.as_ref() == Some(&facts.postmaster_started) => {
                    failures = 0;
                    self.ready(facts);
                }
                // The server has restarted, so its settings may have changed.
                Probe::Alive(_) => {
                    checked = None;
                    wait = Duration::ZERO;
                }
                Probe::Busy => failures = 0,
                Probe::Starting(why) | Probe::Failed(why) | Probe::Rejected(why) => {
                    failures += 1;
                    self.failed_probe(failures, why);
                }
            }
        }
    }

    /// Creates the role and the database on an attached server if a verifier is configured for the role. Returns
    /// whether they exist now.
    async fn make_database_of_attached(&self) -> bool {
        if self.config.role_verifier_file.is_none() {
            return false;
        }
        let made = bootstrap::ensure(&self.config, &self.target).await;
        if let Err(error) = &made {
            tracing::debug!("could not create the role and the database yet: {error:#}");
        }
        made.is_ok()
    }

    fn failed_probe(&self, failures: u32, why: String) {
        self.metrics.probe_failures.inc();
        if failures >= self.config.probe_failures_max {
            self.down(why);
        }
    }

    fn still_starting(&self, born: Instant) {
        let timeout = Duration::from_millis(self.config.start_timeout_ms);
        if born.elapsed() > timeout {
            self.down(format!(
                "the server is not ready after {timeout:?}; see {}",
                self.config.log_file.display()
            ));
        } else {
            self.change(|health| health.state = State::Starting);
        }
    }

    fn ready(&self, facts: ServerInfo) {
        let known = self.health.borrow().is_ready();
        if !known {
            tracing::info!(version = facts.version, "the server is ready");
        }
        self.metrics.ready.set(1);
        self.change(|health| {
            health.state = State::Ready;
            health.version = facts.version;
            health.postmaster_started = Some(facts.postmaster_started);
            health.system_identifier = facts.system_identifier;
        });
    }

    fn down(&self, reason: String) {
        if self.health.borrow().is_ready() {
            tracing::warn!("the server does not accept connections: {reason}");
        }
        self.metrics.ready.set(0);
        self.change(|health| health.state = State::Down { reason });
    }

    /// Notifies watchers only if the health actually changes.
    fn change(&self, change: impl FnOnce(&mut Health)) {
        self.health.send_if_modified(|health| {
            let before = health.clone();
            change(health);
            *health != before
        });
    }
}
