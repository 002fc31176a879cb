//! Drains tables at the request of local transactions: raises barriers on the other nodes, applies the writes that
//! preceded them, and has the barriers lifted after the transaction's DDL.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use synapsedb_core::deadlock::DdlBlocker;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use tokio::time::sleep;

use super::agent::{ATTEMPT, Agent, PAUSE, Request, UNRESPONSIVE_AFTER};
use super::barrier::{self, Raise, Raised, TableName};
use super::sessions;

/// The timeout of a call that raises a barrier. It exceeds the duration of the longest attempt.
const RAISE_TIMEOUT: Duration = Duration::from_secs(5);

/// The position of each peer's last write, or `None` for a peer that is lost.
type LastWrites = Vec<(NodeId, Option<Lsn>)>;

/// The drains of one transaction.
struct Drain<'a> {
    agent: &'a Agent,
    xid: i64,
    barrier: AtomicU64,
    /// The DDL that the peers are known to have applied; `None` until the first barrier is requested.
    applied_ddl: Mutex<Option<VersionVector>>,
}

/// Never returns.
pub(super) async fn run(agent: &Agent) {
    let (mut requests, mut served) = (agent.requests.subscribe(), BTreeSet::new());
    let mut drains = FuturesUnordered::new();
    loop {
        for request in requests.borrow_and_update().iter() {
            if let (Some(xid), Some(_)) = (request.xid, request.ticket)
                && served.insert(xid)
            {
                let barrier = AtomicU64::new(rand::random());
                drains.push(Drain { agent, xid, barrier, applied_ddl: Mutex::default() }.run());
            }
        }
        tokio::select! {
            Some(xid) = drains.next() => {
                served.remove(&xid);
            }
            _ = requests.changed() => {}
        }
    }
}

impl Drain<'_> {
    /// Returns the transaction ID once the transaction needs no barrier anymore.
    async fn run(self) -> i64 {
        tokio::select! {
            () = self.serve() => {}
            () = self.keep_barriers() => {}
        }
        // If this fails, the barriers expire.
        if let Ok(positions) = self.agent.ddl_positions().await {
            self.call_peers(barrier::LIFT, &(self.barrier(), positions.get(self.agent.node))).await;
        }
        self.xid
    }

    fn barrier(&self) -> u64 {
        self.barrier.load(Ordering::Relaxed)
    }

    async fn keep_barriers(&self) {
        loop {
            sleep(ATTEMPT).await;
            self.call_peers(barrier::KEEP, &self.barrier()).await;
        }
    }

    async fn call_peers(&self, service: &'static str, request: &impl serde::Serialize) {
        let peers = &self.agent.cluster.peers;
        let call = |node| peers.call_json::<()>(node, service, request, ATTEMPT);
        join_all(self.agent.peers().into_iter().map(call)).await;
    }

    async fn serve(&self) {
        let mut requests = self.agent.requests.subscribe();
        let find = |requests: &[Request]| {
            let is_draining = |request: &&Request| request.tables.len() + request.schemas.len() > 0;
            let mut draining = requests.iter().filter(is_draining);
            draining.find(|request| request.xid == Some(self.xid)).cloned()
        };
        let mut backend = None;
        loop {
            let Some(request) = find(&requests.borrow_and_update()) else { break };
            backend = request.pid;
            let mut session = None;
            let work = async {
                if let (Some(pid), Some(ticket)) = (request.pid, request.ticket) {
                    while let Err(error) = self.drain(&request, pid, ticket, &mut session).await {
                        tracing::debug!("could not drain tables for process {pid}: {error:#}");
                        sleep(ATTEMPT / 4).await;
                    }
                }
                std::future::pending().await
            };
            let changed = requests.wait_for(|requests| find(requests).as_ref() != Some(&request));
            tokio::select! {
                () = work => {}
                _ = async { changed.await.is_ok() } => {}
            }
            self.agent.drain_blockers.lock().retain(|(pid, _), _| Some(*pid) != request.pid);
            if let Some(session) = session {
                self.agent.sessions.put_back(session).await;
            }
        }
        if let Some(pid) = backend {
            drop(self.outlast_concurrent_build(pid).await);
        }
    }

    /// Waits for the end of a `CREATE UNIQUE INDEX CONCURRENTLY`, which commits the transaction
    /// that made the request and then continues.
    async fn outlast_concurrent_build(&self, pid: u32) -> Result<()> {
        let client = self.agent.replication.shared_sql().await?;
        let (sql, mut start) = (include_str!("sql/statement_start.sql"), None::<String>);
        while let Some(row) = client.query_again(sql, &[&pid, &start]).await?.first() {
            start = row.get(0);
            sleep(2 * PAUSE).await;
        }
        Ok(())
    }

    /// Drains the tables of one request. The backend reads the result from the name of `session`, which must stay open
    /// until the backend has done so.
    async fn drain(
        &self,
        request: &Request,
        pid: u32,
        ticket: u32,
        session: &mut Option<Client>,
    ) -> Result<()> {
        let agent = self.agent;
        let session = session.insert(agent.sessions.take().await?);
        let name = |state| format!("synapsedb drain {pid} {ticket} {state}");
        let sql = include_str!("sql/drained_tables.sql");
        let rows = session.query_again(sql, &[&pid, &request.tables, &request.schemas]).await?;
        if !rows.is_empty() && !agent.peers().is_empty() {
            let after = agent.ddl_positions().await?;
            let tables = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
            let positions = self.raise_barriers(pid, after, tables).await;
            sessions::rename(session, &name("applying")).await?;
            self.apply(pid, &positions).await;
            agent.drains.inc();
        }
        sessions::rename(session, &name("done")).await
    }

    /// Takes one round of calls, unless a peer has open writers or lacks the DDL up to `after`.
    async fn raise_barriers(
        &self,
        pid: u32,
        after: VersionVector,
        tables: Vec<TableName>,
    ) -> LastWrites {
        let applied_ddl = self.applied_ddl.lock().replace(VersionVector::new());
        let mut request = Raise { id: self.barrier(), after, tables };
        let (mut positions, mut have_caught_up) =
            (None, applied_ddl.as_ref() == Some(&request.after));
        // Only the first barrier can be withdrawn, because no statement relies on it yet.
        if applied_ddl.is_none() {
            (positions, have_caught_up) = self.raise_once(&request).await;
            if !have_caught_up {
                // The ID changes first: a lifted barrier must never be used again, even if this future is dropped.
                request.id = rand::random();
                let withdrawn = self.barrier.swap(request.id, Ordering::Relaxed);
                self.call_peers(barrier::LIFT, &(withdrawn, Lsn::ZERO)).await;
            }
        }
        if !have_caught_up {
            // No node stops its writers while another is still catching up.
            let catch_up =
                Raise { id: request.id, after: request.after.clone(), tables: Vec::new() };
            self.raise_everywhere(pid, &catch_up).await;
        }
        *self.applied_ddl.lock() = Some(request.after.clone());
        match positions {
            Some(positions) => positions,
            None => self.raise_everywhere(pid, &request).await,
        }
    }

    /// Calls each running peer once. Returns the positions if all barriers are up, and whether all these peers have
    /// the earlier DDL.
    async fn raise_once(&self, request: &Raise) -> (Option<LastWrites>, bool) {
        let peers = &self.agent.cluster.peers;
        let (running, lost): (Vec<NodeId>, Vec<NodeId>) =
            self.agent.peers().into_iter().partition(|node| self.agent.is_running(*node));
        let call = |node| peers.call_json::<Raised>(node, barrier::RAISE, request, ATTEMPT / 2);
        let responses = join_all(running.clone().into_iter().map(call)).await;
        let mut positions: LastWrites = lost.into_iter().map(|node| (node, None)).collect();
        let is_writer = |blocker: &DdlBlocker| matches!(blocker, DdlBlocker::Session { .. });
        let mut is_complete = true;
        for (node, response) in running.into_iter().zip(responses) {
            match response {
                Ok(Raised::Done(position)) => positions.push((node, Some(position))),
                Ok(Raised::Waiting(blockers))
                    if !blockers.is_empty() && blockers.iter().all(is_writer) =>
                {
                    is_complete = false;
                }
                Ok(Raised::Waiting(_)) | Err(_) => return (None, false),
            }
        }
        (is_complete.then_some(positions), true)
    }

    async fn raise_everywhere(&self, pid: u32, request: &Raise) -> LastWrites {
        let raise = async |node| {
            let position = self.raise(pid, node, request).await;
            self.agent.drain_blockers.lock().remove(&(pid, node));
            (node, position)
        };
        join_all(self.agent.peers().into_iter().map(raise)).await
    }

    async fn raise(&self, pid: u32, node: NodeId, request: &Raise) -> Option<Lsn> {
        let (peers, mut responded) = (&self.agent.cluster.peers, Instant::now());
        while self.agent.is_running(node) {
            match peers.call_json(node, barrier::RAISE, request, RAISE_TIMEOUT).await {
                Ok(Raised::Done(position)) => return Some(position),
                Ok(Raised::Waiting(blockers)) => {
                    self.note_blockers(pid, node, blockers);
                    responded = Instant::now();
                }
                Err(error) if responded.elapsed() > UNRESPONSIVE_AFTER => {
                    tracing::warn!("DDL continues without draining node {node}: {error:#}");
                    break;
                }
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
        None
    }

    /// Waits until the peers' writes up to `positions` are applied. For a lost node, only the
    /// writes that have already arrived can be applied.
    async fn apply(&self, pid: u32, positions: &[(NodeId, Option<Lsn>)]) {
        let agent = self.agent;
        let received = agent.replication.spooled();
        loop {
            let position = |&(node, reported): &(NodeId, Option<Lsn>)| match reported {
                Some(lsn) if agent.is_running(node) => (node, lsn),
                Some(lsn) => (node, lsn.min(agent.replication.spooled().get(node))),
                None => (node, received.get(node)),
            };
            let target: VersionVector = positions.iter().map(position).collect();
            let lagging = agent.apply(&target, ATTEMPT / 4).await;
            let has_finished = lagging.is_empty();
            self.note_blockers(pid, agent.node, lagging);
            if has_finished {
                return;
            }
        }
    }

    fn note_blockers(&self, pid: u32, node: NodeId, blockers: BTreeSet<DdlBlocker>) {
        self.agent.drain_blockers.lock().insert((pid, node), blockers);
    }
}
