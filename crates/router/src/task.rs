//! Runs each worker on its own thread, and stops the workers when the agent stops.
//!
//! A client stays on the worker that accepted it and uses that worker's server connections. Forwarding a query
//! therefore takes no lock, wakes no other thread and moves no data between cores.

use std::cell::Cell;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::config::{CONSOLE_DATABASE, Config, Endpoint, PoolMode};
use crate::login::capacity::Capacity;
use crate::login::{self, Acceptor, LoginOutcome};
use crate::metrics::RefusalReason;
use crate::monitoring::Overview;
use crate::monitoring::console::Console;
use crate::monitoring::snapshot::Snapshot;
use crate::route::{Routes, schema_version};
use crate::servers::Servers;
use crate::servers::account::Account;
use crate::servers::breaker::BreakerState;
use crate::servers::dial::Dialer;
use crate::servers::session_entry::{Activity, EndRequest, SessionEntry};
use crate::servers::workers::{AdminCommand, Command};
use crate::session::pid;
use crate::session::worker::Worker;
use crate::wire::event_loop::{self, EventLoop, Listener, Tcp, Unix};
use crate::wire::handover::Ticket;
use crate::wire::listen::Listeners;
use crate::wire::socket::Socket;

/// The interval between the workers' checks for idle timeouts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The console's averages cover this many sweeps.
const SWEEPS_OF_PERIOD: u32 = 60;
/// The idle timeout of a connection that no client can need. PostgreSQL waits five seconds for the sessions of a
/// database that is being dropped.
const CLIENTLESS_MAX: Duration = Duration::from_secs(2);
/// Like [`CLIENTLESS_MAX`], for the main database, which cannot be dropped. It does not apply if idle connections count
/// against a connection limit.
const MAIN_CLIENTLESS_MAX: Duration = Duration::from_secs(30);
/// A client that has sent a request within this time is expected to send another soon.
const BUSY_WITHIN: Duration = Duration::from_millis(200);
/// The delay after a failed accept (usually for lack of file descriptors), which avoids a busy loop.
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// The number of threads that serve clients. The other cores are left to PostgreSQL.
pub(super) fn workers(config: &Config) -> usize {
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let wanted = if config.workers == 0 { cores / 2 } else { config.workers };
    wanted.clamp(1, usize::from(pid::WORKERS_MAX))
}

/// The resources that the workers start with.
pub(super) struct WorkerResources {
    pub(super) overview: Arc<Overview>,
    pub(super) dialer: Arc<Dialer>,
    /// The listening sockets of each worker.
    pub(super) listeners: Vec<Listeners>,
    /// The command receiver of each worker.
    pub(super) commands: Vec<mpsc::UnboundedReceiver<Command>>,
}

/// The running router.
pub struct Task(WorkerResources);

/// The private state that all workers share.
#[derive(Clone)]
struct SharedState {
    overview: Arc<Overview>,
    dialer: Arc<Dialer>,
    /// The client connections, including those that have not sent a startup packet.
    running: Arc<AtomicUsize>,
}

impl Task {
    pub(super) fn new(parts: WorkerResources) -> Self {
        Self(parts)
    }

    /// Serves clients until `stop`, then ends the sessions within slightly more than `drain_ms`.
    ///
    /// # Errors
    /// A thread cannot be created, or a worker cannot start. An error in one session ends only that session.
    pub async fn run(self, stop: Shutdown) -> anyhow::Result<()> {
        let WorkerResources { overview, dialer, listeners, commands } = self.0;
        Capacity::of(&overview.config()).warn_if_reduced(&overview.config());
        let shared =
            SharedState { overview: Arc::clone(&overview), dialer, running: Arc::default() };
        let mut ends = Vec::with_capacity(commands.len());
        for (index, (listeners, commands)) in listeners.into_iter().zip(commands).enumerate() {
            ends.push(start(shared.clone(), index as u16, listeners, commands)?);
        }
        let all = futures_util::future::try_join_all(
            ends.into_iter()
                .map(|end| async { end.await.context("router: a worker exited unexpectedly")? }),
        );
        let drain = async {
            stop.cancelled().await;
            overview.cluster.draining.cancel();
        };
        let certificates = async {
            if let Some(tls) = &overview.admission.tls {
                let interval = overview.config().tls_reload_interval_ms.max(1);
                tls.follow(Duration::from_millis(interval), &stop).await;
            }
        };
        // With its own timer, a worker would have to set a timeout for every wait on its sockets.
        let sweeping = async {
            loop {
                tick::rest(SWEEP_INTERVAL).await;
                overview.workers.sweep();
            }
        };
        let ddl = schema_version::follow_server(&overview.cluster);
        // The router runs until the workers have ended.
        tokio::select! {
            _ = async { tokio::join!(drain, certificates, sweeping, ddl) } => Ok(()),
            ended = all => ended.map(drop),
        }
    }
}

/// Starts a worker; the receiver gets its result.
fn start(
    shared: SharedState,
    index: u16,
    listeners: Listeners,
    commands: mpsc::UnboundedReceiver<Command>,
) -> anyhow::Result<oneshot::Receiver<anyhow::Result<()>>> {
    let (ended, end) = oneshot::channel();
    // The runtime also provides the worker's timers and resolves the servers' names.
    let runtime = Handle::current();
    let work = move || {
        let _context = runtime.enter();
        let work = |events| run(shared, index, events, listeners, commands);
        let outcome = event_loop::run(work).context("router: an event loop failed");
        let outcome =
            outcome.and_then(|end| end.context("router: could not use a listening socket"));
        // The receiver is gone when the agent has stopped waiting.
        let _ = ended.send(outcome);
    };
    thread::Builder::new()
        .name(format!("router-{index}"))
        .spawn(work)
        .context("router: could not start a worker thread")?;
    Ok(end)
}

/// Runs a worker until the agent drains its router and the sessions have ended.
async fn run(
    shared: SharedState,
    index: u16,
    events: Rc<EventLoop>,
    listeners: Listeners,
    commands: mpsc::UnboundedReceiver<Command>,
) -> io::Result<()> {
    let listen = |listener| Listener::new(&events, mio::net::TcpListener::from_std(listener));
    let (read, write) = (listen(listeners.read)?, listen(listeners.write)?);
    let split = listeners.split.map(listen).transpose()?;
    let thread = Rc::new(Thread::new(shared, index, Rc::clone(&events)));
    events.spawn(Rc::clone(&thread).follow());
    // These run until the end, so that draining sessions can still be listed and canceled.
    events.spawn(Rc::clone(&thread).obey(commands));
    let accepting = async {
        tokio::join!(
            thread.accept(Endpoint::Read, &read),
            thread.accept(Endpoint::Write, &write),
            async {
                match &split {
                    Some(split) => thread.accept(Endpoint::Split, split).await,
                    None => std::future::pending().await,
                }
            },
        )
    };
    let overview = &thread.shared.overview;
    tokio::select! {
        _ = accepting => {}
        () = overview.cluster.draining.cancelled() => {}
        () = overview.cluster.handover.begun.cancelled() => {
            let split = split.iter().map(|split| (Endpoint::Split, split));
            let all = [(Endpoint::Read, &read), (Endpoint::Write, &write)].into_iter().chain(split);
            return thread.hand_over(all).await;
        }
    }
    // Connections in the listen queue get a response instead of a reset.
    thread.accept_waiting(Endpoint::Read, &read);
    thread.accept_waiting(Endpoint::Write, &write);
    if let Some(split) = &split {
        thread.accept_waiting(Endpoint::Split, split);
    }
    drop((read, write, split));
    let config = &overview.config();
    let patience = config.drain_ms.saturating_add(config.farewell_ms.saturating_mul(3));
    let running = &thread.shared.running;
    let ended = async {
        while running.load(Ordering::Acquire) > 0 {
            thread.dismiss();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if timeout(Duration::from_millis(patience), ended).await.is_err() {
        let left = running.load(Ordering::Acquire);
        tracing::warn!("router: {left} sessions did not end in time and are being terminated");
    }
    thread.publish();
    Ok(())
}

/// The thread of a worker.
struct Thread {
    shared: SharedState,
    index: u16,
    acceptor: Rc<Acceptor>,
    /// The number of sweeps in the current period of the console's averages.
    sweeps: Cell<u32>,
}

impl Thread {
    fn new(shared: SharedState, index: u16, events: Rc<EventLoop>) -> Self {
        let Overview { cluster, metrics, workers, admission, reloader, .. } = &*shared.overview;
        let config = &reloader.config;
        let (metrics, workers) = (Arc::clone(metrics), Arc::clone(workers));
        let dialer = Arc::clone(&shared.dialer);
        let servers = Rc::new(Servers::new(config.clone(), events, metrics, workers, dialer));
        let routes = Rc::new(Routes::new(servers, Arc::clone(cluster)));
        let worker = Worker::new(index, config, routes);
        let acceptor = Rc::new(Acceptor::new(Rc::new(worker), Arc::clone(admission)));
        Self { shared, index, acceptor, sweeps: Cell::new(0) }
    }

    fn worker(&self) -> &Worker {
        &self.acceptor.worker
    }

    /// Notifies the sessions that the agent is stopping. A busy client is notified after its next response. At any
    /// other time the client may be sending a request, which would fail although the client's pool could have opened
    /// another connection.
    fn dismiss(&self) {
        for entry in self.worker().sessions.borrow().values() {
            let is_busy = entry.asked.get().is_some_and(|asked| asked.elapsed() < BUSY_WITHIN);
            entry.is_leaving.set(true);
            if !is_busy || entry.activity.get() != Activity::Idle || entry.pin.get().is_some() {
                entry.tell(EndRequest::Draining);
            }
        }
    }

    /// Hands listeners and sessions over to the next agent, until this agent stops.
    async fn hand_over(
        &self,
        listeners: impl Iterator<Item = (Endpoint, &Listener)>,
    ) -> io::Result<()> {
        let cluster = &self.shared.overview.cluster;
        for (endpoint, listener) in listeners {
            cluster.handover.leave_listener(endpoint, listener)?;
        }
        while !cluster.draining.is_cancelled() {
            for entry in self.worker().sessions.borrow().values() {
                entry.is_moving.set(true);
                if entry.can_move() { entry.wake() } else { entry.tell(EndRequest::Draining) }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Serves a client of the former agent.
    fn adopt(&self, ticket: Ticket, client: OwnedFd) -> anyhow::Result<()> {
        let events = &self.worker().servers.events;
        let Some(packed) = ticket.session else {
            self.begin(ticket.endpoint, Tcp::new(events, client.into())?);
            return Ok(());
        };
        let io = match socket2::SockRef::from(&client).local_addr()?.is_unix() {
            true => Socket::Unix(Unix::new(events, client.into())?),
            false => Socket::Tcp(Tcp::new(events, client.into())?),
        };
        if let Err(refusal) = self.acceptor.admission.check_encryption(&io) {
            let farewell = self.worker().farewell();
            events.spawn(async move { io.part(&refusal.last, farewell).await });
            return Ok(());
        }
        let admitted = login::move_in(&self.acceptor, io, serde_json::from_value(packed)?);
        let (session, slot) = admitted.context("router.user_clients_max has been reached")?;
        let running = ConnectionGuard::new(&self.shared.running);
        events.spawn(async move {
            session.run().await;
            drop((slot, running));
        });
        Ok(())
    }

    /// Accepts clients.
    async fn accept(&self, endpoint: Endpoint, listener: &Listener) {
        loop {
            self.acceptor.wait_for_slot().await;
            match listener.accept().await {
                Ok(stream) => self.begin(endpoint, stream),
                Err(error) => {
                    let name = endpoint.name();
                    tracing::warn!(
                        "router: could not accept a connection on the {name} endpoint: {error}"
                    );
                    tokio::time::sleep(ACCEPT_REST).await;
                }
            }
        }
    }

    /// Accepts the connections that are already in the listen queue.
    fn accept_waiting(&self, endpoint: Endpoint, listener: &Listener) {
        while let Some(stream) = listener.accept_now() {
            self.begin(endpoint, stream);
        }
    }

    /// A client's login runs in one task, and its session in another.
    fn begin(&self, endpoint: Endpoint, stream: Tcp) {
        let Some(starting) = self.acceptor.take_slot() else {
            self.shared.overview.metrics.refused(endpoint, RefusalReason::TooManyStartups);
            return;
        };
        let running = ConnectionGuard::new(&self.shared.running);
        let (acceptor, overview) = (Rc::clone(&self.acceptor), Arc::clone(&self.shared.overview));
        let events = Rc::clone(&self.worker().servers.events);
        self.worker().servers.events.spawn(async move {
            let welcome = login::come_in(Rc::clone(&acceptor), endpoint, stream, starting).await;
            match welcome {
                // An idle session retains none of the memory of its login.
                Some(LoginOutcome::Session(session, slot)) => events.spawn(async move {
                    session.run().await;
                    drop((slot, running));
                }),
                Some(LoginOutcome::Operator(operator)) => {
                    let worker = Rc::clone(&acceptor.worker);
                    Console::new(overview, worker, *operator).run().await;
                }
                None => {}
            }
        });
    }

    /// Follows the cluster state and the gossip view.
    async fn follow(self: Rc<Self>) {
        let routes = &self.worker().routes;
        let (mut state, mut view) = (routes.cluster.state.clone(), routes.cluster.view.clone());
        let mut permit = routes.cluster.permit.watch();
        loop {
            let agreed = Arc::clone(&state.borrow_and_update());
            view.mark_unchanged();
            routes.reroute();
            let patience = self.worker().config().node_wait(Endpoint::Write);
            for entry in self.worker().sessions.borrow().values() {
                routes.interrupt_if_misrouted(entry, &agreed);
                match entry.stalled.get() {
                    Some(since) if since.elapsed() > patience => {
                        entry.interrupt_unless(None, |_| false)
                    }
                    Some(_) => entry.wake(),
                    None => {}
                }
                if entry.node().is_some_and(|node| agreed.is_fenced(node)) {
                    let is_idle = entry.activity.get() != Activity::Active;
                    let can_leave = is_idle && entry.pin.get().is_none();
                    entry.tell(if can_leave { EndRequest::Unsound } else { EndRequest::Killed });
                }
            }
            let changed = tokio::select! {
                changed = permit.changed() => changed,
                changed = state.changed() => changed,
                changed = view.changed() => changed,
            };
            if changed.is_err() {
                // The state has no owner any more: the agent is stopping.
                return;
            }
        }
    }

    /// Executes commands.
    async fn obey(self: Rc<Self>, mut commands: mpsc::UnboundedReceiver<Command>) {
        while let Some(command) = commands.recv().await {
            match command {
                Command::Cancel { pid, key, done } => {
                    let worker = Rc::clone(&self.acceptor.worker);
                    let entry = worker.sessions.borrow().get(&pid).cloned();
                    self.worker().servers.events.spawn(async move {
                        cancel(&worker, entry.filter(|entry| entry.secret == *key)).await;
                        let _ = done.send(());
                    });
                }
                Command::CancelDedicated(key_data, done) => {
                    let worker = Rc::clone(&self.acceptor.worker);
                    let has_key = |it: &&Rc<SessionEntry>| it.backend_key.get() == Some(&key_data);
                    let entry = worker.sessions.borrow().values().find(has_key).cloned();
                    self.worker().servers.events.spawn(async move {
                        let _ = done.send(cancel(&worker, entry).await);
                    });
                }
                Command::Look(done) => {
                    self.publish();
                    let _ = done.send(());
                }
                Command::Order(order, done) => {
                    let _ = done.send(carry_out(self.worker(), &order));
                }
                Command::Sweep => self.sweep(),
                Command::Adopt(ticket, client) => {
                    if let Err(error) = self.adopt(ticket, client) {
                        tracing::warn!(
                            "could not take over a client from the previous agent: {error:#}"
                        );
                    }
                }
            }
        }
    }

    /// Checks for idle timeouts.
    fn sweep(&self) {
        let (servers, cluster) = (&self.worker().servers, &self.worker().routes.cluster);
        let idle_max = Duration::from_millis(servers.config().server_idle_timeout_ms);
        login::revocation::check_roles(&self.acceptor);
        self.sweeps.set((self.sweeps.get() + 1) % SWEEPS_OF_PERIOD);
        for account in servers.accounts() {
            let is_unused = account.clients.get() == 0
                || !idle_max.is_zero() && cluster.is_suspended(&account.database);
            let idle_max = match is_unused {
                false => idle_max,
                true if account.is_limited.get() || !cluster.is_main(&account.database) => {
                    CLIENTLESS_MAX
                }
                true if idle_max.is_zero() => MAIN_CLIENTLESS_MAX,
                true => idle_max.min(MAIN_CLIENTLESS_MAX),
            };
            let least = connections_min(servers, &account);
            for pool in account.pools() {
                pool.sweep(idle_max, least);
                pool.sweep_listener();
            }
            self.fill_pools(&account);
            if !is_unused && account.is_warm() && !account.is_held() {
                self.probe_unreachable(&account);
            }
            if self.sweeps.get() == 0 {
                account.next_period();
            }
        }
        self.publish();
    }

    /// Opens the missing connections of an account's pools on every node that a client may be routed to, so that the
    /// first clients after an idle period need not wait.
    fn fill_pools(&self, account: &Rc<Account>) {
        let routes = &self.worker().routes;
        if connections_min(&routes.servers, account) == 0 || account.is_held() {
            return;
        }
        for address in routes.addresses() {
            let pool = account.pool(&routes.servers, &address);
            pool.fill(connections_min(&routes.servers, account));
        }
    }

    /// Tests the servers whose circuit breaker is half open. Reads would avoid them as long as another node works.
    fn probe_unreachable(&self, account: &Rc<Account>) {
        let (routes, servers) = (&self.worker().routes, &self.worker().servers);
        for address in routes.addresses() {
            if servers.passage(address.node) == BreakerState::HalfOpen
                && account.pool(servers, &address).probe()
            {
                servers.try_out(address.node);
            }
        }
    }

    /// Publishes a snapshot for the rest of the agent.
    fn publish(&self) {
        self.shared.overview.publish(self.index, Snapshot::of(self.worker()));
    }
}

/// The minimum size of the account's pools. It is zero before any client has authenticated, after the server has
/// refused a connection opened in advance, and while the database may be about to be dropped; the next login restores
/// it. It is also zero if every client has a dedicated connection.
fn connections_min(servers: &Servers, account: &Account) -> usize {
    if account.is_warm() && account.pooling.get().mode.usual() != PoolMode::Session {
        servers.part_of(servers.config().pool_size_min)
    } else {
        0
    }
}

/// Executes an admin command. Returns the number of open server connections in the affected databases, or of terminated
/// sessions.
fn carry_out(worker: &Worker, order: &AdminCommand) -> u64 {
    if matches!(order, AdminCommand::Reload) {
        worker.routes.reroute();
    }
    if let AdminCommand::Writing(node) | AdminCommand::Working(node) = order {
        // The caller relies on the current cluster state.
        worker.routes.reroute();
        let sessions = worker.sessions.borrow();
        let counts = if matches!(order, AdminCommand::Writing(_)) {
            SessionEntry::is_writing_at
        } else {
            SessionEntry::is_working_at
        };
        return sessions.values().filter(|entry| counts(entry, *node)).count() as u64;
    }
    if let AdminCommand::ShardUsers(id) = order {
        let (cluster, state) = (&worker.routes.cluster, worker.routes.cluster.state.borrow());
        let blocks = |entry: &&Rc<SessionEntry>| {
            state.shards_in(*id).is_some_and(|map| entry.blocks_move(map))
                && cluster.database_id_in(&state, &entry.client.database) == Some(*id)
        };
        return worker.sessions.borrow().values().filter(blocks).count() as u64;
    }
    if let AdminCommand::Lasting(long) = order {
        let lasts = |entry: &&Rc<SessionEntry>| {
            entry.can_move()
                && entry.activity.get() != Activity::Idle
                && entry.asked.get().is_some_and(|asked| asked.elapsed() > *long)
        };
        return worker.sessions.borrow().values().filter(lasts).count() as u64;
    }
    let (mut open, mut ended) = (worker.servers.carry_out(order), 0);
    for entry in worker.sessions.borrow().values() {
        let database = &entry.client.database;
        let kill = match order {
            AdminCommand::Kill(_) => database != CONSOLE_DATABASE && order.is_about(database),
            AdminCommand::KillClient(pid) => entry.client.pid == *pid,
            AdminCommand::Pause(_)
            | AdminCommand::Resume(_)
            | AdminCommand::Reconnect(_)
            | AdminCommand::Count(_)
            | AdminCommand::Disable(_)
            | AdminCommand::Enable(_)
            | AdminCommand::CloseIdle(_)
            | AdminCommand::CloseIdleOf(_)
            | AdminCommand::Writing(_)
            | AdminCommand::Working(_)
            | AdminCommand::Lasting(_)
            | AdminCommand::ShardUsers(_)
            | AdminCommand::Reload => false,
        };
        if kill {
            entry.tell(EndRequest::Killed);
            ended += 1;
        }
        // A dedicated connection is not in any pool.
        if entry.dedicated.get() && order.is_about(database) && entry.current.borrow().is_some() {
            open += 1;
            // In a paused database, an idle session closes its backend if it can restore it.
            entry.wake();
        }
    }
    if matches!(order, AdminCommand::KillClient(_)) { ended } else { open }
}

/// Cancels the running statement of a session, and returns whether the session exists.
async fn cancel(worker: &Worker, entry: Option<Rc<SessionEntry>>) -> bool {
    let Some(entry) = entry else { return false };
    entry.cancel_wait();
    crate::session::cancel::cancel_statement(worker, &entry).await;
    true
}

/// Counts a connection until dropped.
struct ConnectionGuard(Arc<AtomicUsize>);

impl ConnectionGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(count))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
