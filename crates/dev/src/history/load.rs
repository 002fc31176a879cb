//! The clients, each on a thread of its own in the network of its router.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use synapsedb_pg::Config;
use synapsedb_pg::conn::Connection;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::attempt::Attempt;
use super::plan::{Form, Keys, Plan, Protocol, Statement};
use super::record::{Isolation, Outcome, Time, Transaction};
use super::session::{Session, login};
use crate::client::Server;
use crate::machines::in_network;
use crate::try_eventually;

const CLIENTS_PER_ROUTER: usize = 4;
/// The setting of every second client.
const STATEMENT_TIMEOUT: (&str, &str) = ("statement_timeout", "400ms");
/// More than the default of `router.pool_size`.
const POOL_HOLDERS: usize = 22;
const PAUSE_MS_MAX: u64 = 200;
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Light,
    /// No pauses, so that a fault interrupts many commits.
    Full,
    Stopped,
}

/// What the clients run.
pub(super) struct Workload {
    pub(super) forms: Vec<Form>,
    pub(super) keys: u32,
    /// Whether the endpoint runs all reads on the primary.
    pub(super) reads_primary: bool,
}

/// The facts about a transaction that only the summary needs.
pub(super) struct Sample {
    pub(super) form: Form,
    /// The index of the client's router.
    pub(super) router: usize,
    /// When the commit of a write was sent, unless the client canceled it.
    pub(super) commit_sent_at: Option<Time>,
    /// The SQLSTATE of the first unintended error, and whether a server raised it.
    pub(super) error: Option<(String, bool)>,
}

/// The transactions so far, and a sample for each.
#[derive(Default)]
pub(super) struct Recording {
    pub(super) history: Vec<Transaction>,
    pub(super) samples: Vec<Sample>,
}

/// The running clients. They stop when this is dropped.
pub(super) struct Load {
    shared: Arc<Shared>,
    pace: watch::Sender<Pace>,
    clients: Vec<JoinHandle<Result<()>>>,
}

struct Shared {
    workload: Workload,
    keys: Mutex<Keys>,
    recording: Mutex<Recording>,
    progress: Mutex<Vec<Progress>>,
}

#[derive(Clone, Default)]
struct Progress {
    /// The start of the client's last acknowledged write.
    committed_at: Time,
    last_error: String,
}

struct Client {
    index: usize,
    router: usize,
    name: String,
    config: Config,
    isolation: Isolation,
    shared: Arc<Shared>,
    rng: StdRng,
}

impl Load {
    pub(super) fn start(
        endpoints: &[Server],
        workload: Workload,
        rng: &mut StdRng,
    ) -> Result<Self> {
        let count = endpoints.len() * CLIENTS_PER_ROUTER;
        let shared = Arc::new(Shared {
            keys: Mutex::new(Keys::new(workload.keys)),
            workload,
            recording: Mutex::default(),
            progress: Mutex::new(vec![Progress::default(); count]),
        });
        let (pace, mut clients) = (watch::channel(Pace::Light).0, Vec::new());
        for index in 0..count {
            let (router, isolation) = (index / CLIENTS_PER_ROUTER, Isolation::ALL[index % 3]);
            let mut settings = vec![("default_transaction_isolation", isolation.sql())];
            settings.extend((index % 2 == 1).then_some(STATEMENT_TIMEOUT));
            let config = login(&endpoints[router], &settings)?;
            let name = format!("client {index} of router {}", router + 1);
            let (shared, rng) = (Arc::clone(&shared), StdRng::seed_from_u64(rng.random()));
            let client = Client { index, router, name, config, isolation, shared, rng };
            clients.push(spawn_near(&endpoints[router], client.run(pace.subscribe())));
        }
        Ok(Self { shared, pace, clients })
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        self.pace.send_replace(pace);
    }

    pub(super) fn transactions(&self) -> usize {
        self.shared.recording.lock().history.len()
    }

    /// Whether a write that started after `time` has been acknowledged.
    pub(super) fn has_committed_since(&self, time: Time) -> bool {
        self.shared.progress.lock().iter().any(|client| client.committed_at > time)
    }

    /// Waits until every client has committed another write.
    pub(super) async fn await_commits(&self, limit: Duration) -> Result<()> {
        let now = Time::now();
        let check = async || {
            let progress = self.shared.progress.lock();
            let stalled = progress.iter().enumerate().find(|(_, it)| it.committed_at <= now);
            stalled.map_or(Ok(()), |(index, it)| Err(format!("client {index}: {}", it.last_error)))
        };
        try_eventually(limit, check).await.map_err(|why| anyhow!("writes do not resume: {why}"))
    }

    /// Lets the clients finish their transactions.
    pub(super) async fn stop(self) -> Result<Recording> {
        self.set_pace(Pace::Stopped);
        for client in self.clients {
            client.await??;
        }
        Ok(std::mem::take(&mut *self.shared.recording.lock()))
    }
}

/// Occupies all connections of a router's pool with idle transactions, for each of the durations in turn.
pub(super) async fn fill_pool(endpoint: &Server, durations: Vec<Duration>) -> Result<()> {
    let config = login(endpoint, &[STATEMENT_TIMEOUT])?;
    let holding = async move {
        let logins = (0..POOL_HOLDERS).map(|_| Connection::connect(&config, false));
        let mut holders: Vec<_> = join_all(logins).await.into_iter().flatten().collect();
        for duration in durations {
            let deadline = Instant::now() + duration;
            // Errors are expected, because the pool is full and other faults overlap.
            let hold = |mut holder: Connection| async move {
                let limit = deadline + Duration::from_secs(1);
                let _ = timeout_at(limit, holder.query("begin; select 1")).await.ok()?;
                sleep_until(deadline).await;
                let _ = timeout_at(limit, holder.query("rollback")).await.ok()?;
                Some(holder)
            };
            holders = join_all(holders.into_iter().map(hold)).await.into_iter().flatten().collect();
            sleep(Duration::from_millis(200)).await;
        }
    };
    spawn_near(endpoint, holding).await?
}

impl Client {
    async fn run(mut self, mut pace: watch::Receiver<Pace>) {
        let (mut idle, mut doubtful) = (None, None);
        while pace.has_changed().is_ok() && *pace.borrow() != Pace::Stopped {
            let Some(session) = idle.as_mut() else {
                idle = self.connect().await;
                continue;
            };
            let plan = match doubtful.take() {
                Some(key) => Plan::read(key, self.isolation),
                None => self.generate(),
            };
            let attempt = Attempt::run(plan, session).await;
            let transaction = attempt.record(&self.name, self.shared.workload.reads_primary);
            if !transaction.outcome.is_definite() {
                for append in transaction.appends() {
                    self.shared.keys.lock().doubt(append.key, &mut self.rng);
                    doubtful = Some(append.key);
                }
            }
            self.record(&attempt, transaction);
            // Like a driver, the client rolls back only if the server reports an open transaction.
            if session.status.is_some_and(|status| status != b'I') {
                session.send(Protocol::Simple, &[&[Statement::Rollback]]).await;
            }
            if session.status != Some(b'I') {
                idle = None;
            }
            let pause = Duration::from_millis(self.rng.random_range(0..PAUSE_MS_MAX));
            let _ = timeout(pause, pace.wait_for(|pace| *pace != Pace::Light)).await;
        }
    }

    async fn connect(&self) -> Option<Session> {
        match Session::connect(&self.config).await {
            Ok(session) => return Some(session),
            Err(error) => self.shared.progress.lock()[self.index].last_error = format!("{error:#}"),
        }
        sleep(RECONNECT_PAUSE).await;
        None
    }

    fn generate(&mut self) -> Plan {
        let forms = &self.shared.workload.forms;
        let form = forms[self.rng.random_range(0..forms.len())];
        Plan::generate(form, self.isolation, &mut self.shared.keys.lock(), &mut self.rng)
    }

    fn record(&self, attempt: &Attempt, transaction: Transaction) {
        let is_write = transaction.appends().any(|append| !append.is_undone);
        let mut progress = self.shared.progress.lock();
        if transaction.outcome != Outcome::Committed {
            progress[self.index].last_error.clone_from(&transaction.transcript);
        } else if is_write {
            progress[self.index].committed_at = transaction.started_at;
        }
        let commit = attempt.commit().filter(|_| is_write && !attempt.is_canceled);
        let mut errors = attempt.responses.iter().filter_map(|response| response.error.as_ref());
        let error = errors.find(|error| error.sqlstate != "22012");
        let sample = Sample {
            form: attempt.plan.form,
            router: self.router,
            commit_sent_at: commit.map(|response| response.sent_at),
            error: error.map(|error| (error.sqlstate.clone(), error.routine.is_some())),
        };
        let mut recording = self.shared.recording.lock();
        recording.history.push(transaction);
        recording.samples.push(sample);
    }
}

/// Runs `work` on a thread whose sockets, including those of cancel requests, are in the endpoint's network.
fn spawn_near(
    endpoint: &Server,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<Result<()>> {
    let run = move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work);
        Ok(())
    };
    let network = endpoint.network.clone();
    tokio::task::spawn_blocking(move || match network {
        Some(network) => in_network(&network, run),
        None => run(),
    })
}
