//! Snapshots of a worker's state, which the status, the metrics and the admin console read.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use synapsedb_core::ids::NodeId;

use super::Overview;
use crate::api;
use crate::config::Endpoint;
use crate::servers::account::{Account, Totals};
use crate::servers::cancel_key::CancelKey;
use crate::servers::dial::Address;
use crate::servers::holds::Holds;
use crate::servers::pool::{Counts, Pool};
use crate::servers::session_entry::{Activity, Client, SessionEntry};
use crate::servers::traffic::{FlowTotals, Times};
use crate::session::worker::Worker;

/// The state of a worker at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) sessions: Vec<SessionSnapshot>,
    pub(crate) accounts: Vec<AccountTotals>,
    /// The number of known prepared statements.
    pub(crate) statements: usize,
    pub(crate) flows: Vec<FlowTotals>,
    /// How long clients have waited for a server connection, by endpoint.
    pub(crate) waits: [Times; Endpoint::COUNT],
    /// The pauses and blocks set by operators.
    pub(crate) holds: Holds,
}

impl Snapshot {
    /// Takes a snapshot of the worker.
    pub(crate) fn of(worker: &Worker) -> Self {
        let accounts = worker.servers.accounts();
        Self {
            sessions: worker
                .sessions
                .borrow()
                .values()
                .map(|entry| SessionSnapshot::of(entry))
                .collect(),
            accounts: accounts.iter().map(|account| AccountTotals::of(account)).collect(),
            statements: worker.statements.len(),
            flows: worker.traffic.flows(),
            waits: worker.traffic.waits(),
            holds: worker.servers.holds(),
        }
    }
}

/// A client's session.
#[derive(Clone, Debug)]
pub(crate) struct SessionSnapshot {
    pub(crate) client: Arc<Client>,
    /// The key of its cancel requests.
    pub(crate) secret: [u8; 4],
    pub(crate) activity: Activity,
    /// Whether a switchover waits for the session's transaction.
    pub(crate) is_writing: bool,
    /// How long the session has waited for a server connection.
    pub(crate) waited: Duration,
    /// How long ago the session requested a server connection.
    pub(crate) asked: Option<Duration>,
    /// The number of the session's named prepared statements.
    pub(crate) prepared: usize,
    /// The session's server connection is not part of a pool.
    pub(crate) dedicated: bool,
    /// The session's server connection.
    pub(crate) server: Option<ServerSnapshot>,
    pub(crate) pin: Option<&'static str>,
    /// The number of channels that the session listens on through a shared listener.
    pub(crate) channels: usize,
}

/// A connection to a server.
#[derive(Clone, Debug)]
pub(crate) struct ServerSnapshot {
    pub(crate) node: NodeId,
    /// `host:port`, or the path of its socket.
    pub(crate) address: String,
    /// The process ID of its backend.
    pub(crate) pid: u32,
    pub(crate) since: SystemTime,
    /// How long ago the connection was last released.
    pub(crate) used: Option<Duration>,
    pub(crate) prepared: usize,
}

impl ServerSnapshot {
    fn of(key: &CancelKey) -> Self {
        let Address { node, tcp, unix } = &*key.address;
        let address = unix.as_ref().map_or_else(|| tcp.clone(), |path| path.display().to_string());
        let pid = key.pid();
        Self { node: *node, address, pid, since: key.since, used: None, prepared: 0 }
    }
}

impl SessionSnapshot {
    pub(crate) fn of(entry: &SessionEntry) -> Self {
        Self {
            client: Arc::clone(&entry.client),
            secret: entry.secret,
            activity: entry.activity.get(),
            is_writing: entry.node().is_some_and(|node| entry.is_writing_at(node)),
            waited: entry.waited(),
            asked: entry.asked.get().map(|asked| asked.elapsed()),
            prepared: entry.prepared.get(),
            dedicated: entry.dedicated.get(),
            server: entry.current.borrow().as_deref().map(ServerSnapshot::of),
            pin: entry.pin.get(),
            channels: entry.subscriber.get().map_or(0, |subscriber| subscriber.channels()),
        }
    }
}

/// A role in a database: its clients' totals since the worker started, and its pools.
#[derive(Clone, Debug)]
pub(crate) struct AccountTotals {
    pub(crate) user: String,
    pub(crate) database: String,
    pub(crate) totals: Totals,
    /// The counts and the duration of the last period.
    pub(crate) lately: (Duration, Totals),
    pub(crate) pools: Vec<PoolSnapshot>,
}

impl AccountTotals {
    fn of(account: &Account) -> Self {
        let pool = |pool: &Rc<Pool>| {
            let mut idle = Vec::new();
            pool.each_idle(|server| {
                let mut seen = ServerSnapshot::of(&server.cancel);
                seen.used = Some(server.used.elapsed());
                seen.prepared = server.prepared.count();
                idle.push(seen);
            });
            let listener = pool.see_listener(|listener| {
                let (clients, channels) = listener.counts();
                ListenerSnapshot { server: ServerSnapshot::of(listener.key()), clients, channels }
            });
            PoolSnapshot { node: pool.address.node, counts: pool.counts(), idle, listener }
        };
        Self {
            user: account.user.clone(),
            database: account.database.clone(),
            totals: account.totals(),
            lately: account.lately(),
            pools: account.pools().iter().map(pool).collect(),
        }
    }
}

/// A pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolSnapshot {
    pub(crate) node: NodeId,
    pub(crate) counts: Counts,
    /// The idle connections.
    pub(crate) idle: Vec<ServerSnapshot>,
    pub(crate) listener: Option<ListenerSnapshot>,
}

/// A shared listener.
#[derive(Clone, Debug)]
pub(crate) struct ListenerSnapshot {
    pub(crate) server: ServerSnapshot,
    pub(crate) clients: usize,
    pub(crate) channels: usize,
}

/// The clients by endpoint.
pub(crate) fn endpoints(overview: &Overview, snapshots: &[Snapshot]) -> Vec<api::EndpointClients> {
    let of = |endpoint| {
        let all = || snapshots.iter().flat_map(|snapshot| &snapshot.sessions);
        let count = |activity: Option<Activity>| {
            let wanted = |session: &&SessionSnapshot| {
                session.client.endpoint == endpoint
                    && activity.is_none_or(|activity| session.activity == activity)
            };
            all().filter(wanted).count()
        };
        api::EndpointClients {
            endpoint,
            clients: count(None),
            active: count(Some(Activity::Active)),
            waiting: count(Some(Activity::Waiting)),
        }
    };
    overview.config().endpoints().map(of).collect()
}

/// The pools of all workers, aggregated by role, database and node.
pub(crate) fn pools(snapshots: &[Snapshot]) -> Vec<api::Pool> {
    let mut pools: BTreeMap<(String, String, NodeId), api::Pool> = BTreeMap::new();
    for account in snapshots.iter().flat_map(|snapshot| &snapshot.accounts) {
        for PoolSnapshot { node, counts, .. } in &account.pools {
            let key = (account.database.clone(), account.user.clone(), *node);
            let pool = pools.entry(key).or_insert_with(|| api::Pool {
                database: account.database.clone(),
                user: account.user.clone(),
                node: node.get(),
                active: 0,
                idle: 0,
                connecting: 0,
                waiting: 0,
            });
            pool.active += counts.open.saturating_sub(counts.idle + counts.connecting);
            pool.idle += counts.idle;
            pool.connecting += counts.connecting;
            pool.waiting += counts.waiting;
        }
    }
    pools.into_values().collect()
}
