//! Clients that write continuously, each through its own node for as long as that node responds.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::site::Site;
use super::workloads::{Done, banking_id, requests};
use crate::machines::{PASSWORD, address};

/// How long a client waits for a new connection, and for a host that is gone, as with `tcp_user_timeout`.
const PATIENCE: Duration = Duration::from_secs(1);
/// How many timeouts a client tolerates while the host is up, in which case the host must end the wait.
const WAITS_MAX: usize = 30;
/// The pause between two writes.
const PAUSE: Duration = Duration::from_millis(20);
/// The number of clients that only transfer money, in addition to one client per node that runs every workload.
const BANKING_CLIENTS: u8 = 4;

/// One of the clients.
#[derive(Clone, Copy)]
struct Writer {
    /// The machine that the client connects to first.
    home: u8,
    nodes: u8,
    is_banking: bool,
}

/// An error that the node has returned.
#[derive(Debug)]
struct Told(String);

impl std::fmt::Display for Told {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Told {}

#[derive(Default)]
struct Log {
    acknowledged: Vec<Done>,
    error: String,
}

/// The state shared between the clients and the fault injection.
#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    errors: AtomicUsize,
    /// The number of the next operation.
    next: AtomicI64,
    /// How many transfers the banking clients have started.
    transfers: AtomicI64,
    /// The machine that is unreachable.
    lost: AtomicU8,
    /// The machine whose client must pause before its next COMMIT, and whether that client has paused.
    caught: AtomicU8,
    is_caught: AtomicBool,
    /// Incremented when all clients must return to their own nodes.
    round: AtomicUsize,
}

/// The clients.
pub(super) struct Writers {
    shared: Arc<Shared>,
    logs: Vec<Arc<Mutex<Log>>>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Writers {
    pub(super) fn start(site: &Site) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let (mut logs, mut threads) = (Vec::new(), Vec::new());
        let nodes = site.node_count();
        for number in 0..nodes + BANKING_CLIENTS {
            let writer = Writer { home: number % nodes + 1, nodes, is_banking: number >= nodes };
            let log = Arc::new(Mutex::new(Log::default()));
            let network = File::open(site.machines.network(nodes + 1))?;
            let (all, own) = (shared.clone(), log.clone());
            threads.push(std::thread::spawn(move || {
                // Only this thread's connections originate in the clients' network namespace.
                move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(write(writer, &all, &own));
                Ok(())
            }));
            logs.push(log);
        }
        Ok(Self { shared, logs, threads })
    }

    /// The number of writes that got an error or no response.
    pub(super) fn errors(&self) -> usize {
        self.shared.errors.load(Ordering::Relaxed)
    }

    /// Makes all clients return to their own nodes.
    pub(super) fn go_home(&self) {
        self.shared.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Marks this machine as unreachable; 0 stands for none.
    pub(super) fn lose(&self, machine: u8) {
        self.shared.lost.store(machine, Ordering::Relaxed);
    }

    /// Returns when a client of this machine holds locks. It keeps them until [`Writers::release`].
    pub(super) fn catch_in_transaction(&self, machine: u8) -> Result<()> {
        self.shared.is_caught.store(false, Ordering::SeqCst);
        self.shared.caught.store(machine, Ordering::SeqCst);
        let begun = Instant::now();
        while !self.shared.is_caught.load(Ordering::SeqCst) {
            ensure!(
                begun.elapsed() < 30 * PATIENCE,
                "no client of machine {machine} begins a transaction"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    pub(super) fn release(&self) {
        self.shared.caught.store(0, Ordering::SeqCst);
    }

    pub(super) fn last_error(&self) -> String {
        self.logs
            .iter()
            .map(|log| std::mem::take(&mut log.lock().error))
            .collect::<Vec<_>>()
            .join("; ")
    }

    /// The acknowledgement times of each client: the clients of the nodes in order, then the banking clients.
    pub(super) fn times(&self) -> Vec<Vec<Instant>> {
        let times =
            |log: &Arc<Mutex<Log>>| log.lock().acknowledged.iter().map(|done| done.ended).collect();
        self.logs.iter().map(times).collect()
    }

    /// Stops the clients, and returns the acknowledged operations.
    pub(super) fn finish(self) -> Vec<Done> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            let _ = thread.join();
        }
        self.logs.iter().flat_map(|log| std::mem::take(&mut log.lock().acknowledged)).collect()
    }
}

/// The longest time between two acknowledged writes that overlaps the given one.
pub(super) fn gap(acknowledged: &[Instant], from: Instant, until: Instant) -> Duration {
    let before = acknowledged.partition_point(|time| *time < from);
    let mut last = before.checked_sub(1).map_or(from, |place| acknowledged[place]);
    let mut longest = Duration::ZERO;
    for time in acknowledged[before..].iter().chain([&until]) {
        longest = longest.max(time.saturating_duration_since(last));
        last = *time;
    }
    longest
}

async fn write(writer: Writer, shared: &Shared, log: &Mutex<Log>) {
    let (mut machine, mut round) = (writer.home, 0);
    while !shared.stop.load(Ordering::Relaxed) {
        let now = shared.round.load(Ordering::Relaxed);
        if now != round {
            (machine, round) = (writer.home, now);
        }
        let next = machine % writer.nodes + 1;
        // As with several hosts in libpq, the client tries the next host without an error.
        let Ok(client) = connect(machine).await else {
            machine = next;
            continue;
        };
        if let Err(error) = follow(writer, (&client, machine), shared, log).await {
            shared.errors.fetch_add(1, Ordering::Relaxed);
            // A client that receives an error from its node stays there; otherwise it tries the next node.
            if !error.is::<Told>() {
                machine = next;
            }
            log.lock().error = format!("{error:#}");
        }
    }
}

/// Writes until something fails, or until the client must return to its own node.
async fn follow(
    writer: Writer,
    (client, machine): (&Client, u8),
    shared: &Shared,
    log: &Mutex<Log>,
) -> Result<()> {
    let round = shared.round.load(Ordering::Relaxed);
    while !shared.stop.load(Ordering::Relaxed) && shared.round.load(Ordering::Relaxed) == round {
        let id = match writer.is_banking {
            true => banking_id(shared.transfers.fetch_add(1, Ordering::Relaxed)),
            false => shared.next.fetch_add(1, Ordering::Relaxed),
        };
        let (mut rows, begun) = (Vec::new(), Instant::now());
        for sql in requests(id) {
            while sql == "commit"
                && !writer.is_banking
                && shared.caught.load(Ordering::SeqCst) == machine
            {
                shared.is_caught.store(true, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            for message in ask((client, machine), &sql, shared).await? {
                if let SimpleQueryMessage::Row(row) = message
                    && let Ok(Some(text)) = row.try_get(0)
                {
                    rows.push(text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?);
                }
            }
        }
        log.lock().acknowledged.push(Done { id, begun, ended: Instant::now(), rows });
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn ask(
    (client, machine): (&Client, u8),
    sql: &str,
    shared: &Shared,
) -> Result<Vec<SimpleQueryMessage>> {
    let mut answer = std::pin::pin!(client.simple_query(sql));
    for _ in 0..WAITS_MAX {
        match tokio::time::timeout(PATIENCE, &mut answer).await {
            Ok(Ok(messages)) => return Ok(messages),
            Ok(Err(error)) => match error.as_db_error() {
                Some(error) => bail!(Told(error.to_string())),
                None => bail!(error),
            },
            Err(_) if shared.lost.load(Ordering::Relaxed) == machine => break,
            Err(_) => {}
        }
    }
    bail!("no answer of machine {machine}")
}

async fn connect(machine: u8) -> Result<Client> {
    let mut config = tokio_postgres::Config::new();
    config
        .host(address(machine))
        .port(5002)
        .user("synapsedb")
        .password(PASSWORD)
        .dbname("synapsedb");
    let connecting = tokio::time::timeout(PATIENCE, config.connect(NoTls));
    let (client, connection) = connecting.await.context("no answer to a new connection")??;
    tokio::spawn(connection);
    Ok(client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_write_gap_is_found_at_the_start_middle_or_end() {
        let start = Instant::now();
        let at = |ms: &[u64]| -> Vec<Instant> {
            ms.iter().map(|ms| start + Duration::from_millis(*ms)).collect()
        };
        let looked = |ms: &[u64]| {
            let until = start + Duration::from_millis(1000);
            gap(&at(ms), start + Duration::from_millis(100), until).as_millis()
        };
        assert_eq!(looked(&[50, 90, 150, 600, 950]), 450);
        assert_eq!(looked(&[90, 700, 950]), 610);
        assert_eq!(looked(&[90, 150, 200]), 800);
        assert_eq!(looked(&[]), 900);
    }
}
