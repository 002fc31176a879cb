//! Command channels to this agent's workers, used by operators, other workers and peers.

use std::os::fd::OwnedFd;
use std::time::Duration;

use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use tokio::sync::{mpsc, oneshot};

use super::backends::Backends;
use super::deadlock_victims::DeadlockVictims;
use super::outages::Outages;
use crate::wire::handover::Ticket;

/// A command for a worker.
pub(crate) enum Command {
    /// Cancel a session's running statement if the secret matches; responds when the server has been notified.
    Cancel { pid: u32, key: Bytes, done: oneshot::Sender<()> },
    /// Like `Cancel` for the session that has received this BackendKeyData body from a server; responds whether there
    /// is such a session.
    CancelDedicated(Bytes, oneshot::Sender<bool>),
    /// Publish a snapshot; responds when done.
    Look(oneshot::Sender<()>),
    /// Execute an admin command; responds when done.
    Order(AdminCommand, oneshot::Sender<u64>),
    /// Check for idle timeouts, and publish a snapshot.
    Sweep,
    /// Serve a client of the former agent.
    Adopt(Ticket, OwnedFd),
}

/// An operation on databases, roles or sessions that every worker performs; `None` means all databases.
#[derive(Clone, Debug)]
pub(crate) enum AdminCommand {
    /// Holds new transactions, and closes server connections as they are released.
    Pause(Option<String>),
    /// Like [`AdminCommand::Pause`], and also ends the clients' sessions immediately.
    Kill(Option<String>),
    Resume(Option<String>),
    /// Closes server connections as they are released, so that new ones replace them.
    Reconnect(Option<String>),
    /// Counts the open server connections.
    Count(Option<String>),
    Disable(String),
    Enable(String),
    /// Ends the session of one client.
    KillClient(u32),
    /// Closes the idle connections to a database.
    CloseIdle(String),
    /// Closes the idle connections of one role, or of all, and shrinks their busy pools for a moment.
    CloseIdleOf(Option<String>),
    /// Counts the open transactions that may write on a node.
    Writing(NodeId),
    /// Counts all open transactions on a node.
    Working(NodeId),
    /// Counts the transactions on any node that were requested longer ago than this.
    Lasting(Duration),
    /// Counts the transactions that depend on the shard map of a database.
    ShardUsers(synapsedb_core::database::DatabaseId),
    /// Applies the active configuration.
    Reload,
}

impl AdminCommand {
    /// Whether the command applies to a database.
    pub(crate) fn is_about(&self, database: &str) -> bool {
        let name = match self {
            Self::Pause(name)
            | Self::Kill(name)
            | Self::Resume(name)
            | Self::Reconnect(name)
            | Self::Count(name) => name.as_deref(),
            Self::Disable(name) | Self::Enable(name) | Self::CloseIdle(name) => Some(name.as_str()),
            Self::KillClient(_)
            | Self::CloseIdleOf(_)
            | Self::Writing(_)
            | Self::Working(_)
            | Self::Lasting(_)
            | Self::ShardUsers(_)
            | Self::Reload => None,
        };
        name.is_none_or(|name| name == database)
    }
}

/// All workers of this agent.
pub(crate) struct Workers {
    commands: Vec<mpsc::UnboundedSender<Command>>,
    pub(crate) outages: Outages,
    pub(crate) backends: Backends,
    pub(crate) deadlock_victims: DeadlockVictims,
}

impl Workers {
    /// Creates this many workers, each with its command receiver.
    pub(crate) fn new(count: usize) -> (Self, Vec<mpsc::UnboundedReceiver<Command>>) {
        let (commands, told) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let (outages, backends, deadlock_victims) = Default::default();
        (Self { commands, outages, backends, deadlock_victims }, told)
    }

    pub(crate) fn count(&self) -> usize {
        self.commands.len()
    }

    /// Has every worker execute an admin command, and returns the sum of their results.
    pub(crate) async fn order(&self, order: &AdminCommand) -> u64 {
        self.ask(|done| Command::Order(order.clone(), done)).await.into_iter().sum()
    }

    /// Has every worker publish a snapshot.
    pub(crate) async fn look(&self) {
        self.ask(Command::Look).await;
    }

    /// Has every worker check for idle timeouts.
    pub(crate) fn sweep(&self) {
        for worker in &self.commands {
            // A worker that has ended has nothing left to sweep.
            let _ = worker.send(Command::Sweep);
        }
    }

    /// Has a worker cancel the running statement of one of its sessions, if the key matches.
    pub(crate) async fn cancel(&self, worker: u16, pid: u32, key: Bytes) {
        let worker = self.of(worker);
        let (done, answered) = oneshot::channel();
        if worker.send(Command::Cancel { pid, key, done }).is_ok() {
            let _ = answered.await;
        }
    }

    /// Like [`Self::cancel`] for the session that has received this BackendKeyData body from a server. Returns whether
    /// there is such a session.
    pub(crate) async fn cancel_dedicated(&self, key_data: Bytes) -> bool {
        self.ask(|done| Command::CancelDedicated(key_data.clone(), done)).await.contains(&true)
    }

    /// Has a worker serve a client of the former agent.
    pub(crate) fn adopt(&self, ticket: Ticket, client: OwnedFd) {
        let _ = self.of(ticket.worker).send(Command::Adopt(ticket, client));
    }

    /// The command channel of a worker. The number wraps around, because the former agent may have had more workers.
    fn of(&self, worker: u16) -> &mpsc::UnboundedSender<Command> {
        &self.commands[usize::from(worker) % self.commands.len()]
    }

    /// Sends a command to all workers concurrently, and returns the responses of those still running.
    async fn ask<T>(&self, command: impl Fn(oneshot::Sender<T>) -> Command) -> Vec<T> {
        let mut answers = Vec::with_capacity(self.commands.len());
        for worker in &self.commands {
            let (done, answer) = oneshot::channel();
            if worker.send(command(done)).is_ok() {
                answers.push(answer);
            }
        }
        let mut all = Vec::with_capacity(answers.len());
        for answer in answers {
            all.extend(answer.await);
        }
        all
    }
}
