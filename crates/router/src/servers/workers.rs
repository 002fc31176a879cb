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

/// What a worker is told from outside.
pub(crate) enum Command {
    /// Cancel what a session works on, if the secret is right; answers when the server has been told.
    Cancel { pid: u32, key: Bytes, done: oneshot::Sender<()> },
    /// Cancel the global commit of the session whose dedicated server connection has this BackendKeyData body.
    CancelCommit(Bytes, oneshot::Sender<()>),
    /// Publish what goes on; answers when that is done.
    Look(oneshot::Sender<()>),
    /// Carry out an order; answers when it is done.
    Order(AdminCommand, oneshot::Sender<u64>),
    /// Look at what has been idle for too long, and publish what goes on.
    Sweep,
    /// Serve a client of the former agent.
    Adopt(Ticket, OwnedFd),
}

/// An operation on databases, roles or sessions that every worker performs; `None` means all databases.
#[derive(Clone, Debug)]
pub(crate) enum AdminCommand {
    /// Lets no transaction begin, and closes server connections as they become free.
    Pause(Option<String>),
    /// As [`AdminCommand::Pause`], and ends the clients' sessions at once.
    Kill(Option<String>),
    Resume(Option<String>),
    /// Closes server connections as they become free; new ones take their place.
    Reconnect(Option<String>),
    /// Changes nothing: tells how many server connections are open.
    Count(Option<String>),
    Disable(String),
    Enable(String),
    /// Ends the session of one client.
    KillClient(u32),
    /// Closes the connections to a database that nobody has now.
    CloseIdle(String),
    /// Closes the idle connections of one role, or of all, and shrinks their busy pools for a moment.
    CloseIdleOf(Option<String>),
    /// Changes nothing: tells how many transactions that may write are open on a node.
    Writing(NodeId),
    /// The same of all transactions.
    Working(NodeId),
    /// The same of those on any node that were asked for longer ago than this.
    Lasting(Duration),
    /// Counts the transactions that depend on the shard map of a database.
    ShardUsers(synapsedb_core::database::DatabaseId),
    /// Goes by the configuration that is in force now.
    Reload,
}

impl AdminCommand {
    /// Whether it is about a database.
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
    /// So many workers, and for each what it is told.
    pub(crate) fn new(count: usize) -> (Self, Vec<mpsc::UnboundedReceiver<Command>>) {
        let (commands, told) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let (outages, backends, deadlock_victims) = Default::default();
        (Self { commands, outages, backends, deadlock_victims }, told)
    }

    pub(crate) fn count(&self) -> usize {
        self.commands.len()
    }

    /// Has every worker carry out an order; the sum of what they answer.
    pub(crate) async fn order(&self, order: &AdminCommand) -> u64 {
        self.ask(|done| Command::Order(order.clone(), done)).await.into_iter().sum()
    }

    /// Has every worker publish what goes on.
    pub(crate) async fn look(&self) {
        self.ask(Command::Look).await;
    }

    /// Has every worker look at what has been idle for too long.
    pub(crate) fn sweep(&self) {
        for worker in &self.commands {
            // A worker that has ended has nothing left to sweep.
            let _ = worker.send(Command::Sweep);
        }
    }

    /// Has a worker cancel what one of its sessions works on, if the key is right.
    pub(crate) async fn cancel(&self, worker: u16, pid: u32, key: Bytes) {
        let worker = self.of(worker);
        let (done, answered) = oneshot::channel();
        if worker.send(Command::Cancel { pid, key, done }).is_ok() {
            let _ = answered.await;
        }
    }

    /// Cancels the global commit of the session whose dedicated server connection has this BackendKeyData body.
    pub(crate) async fn cancel_commit(&self, key_data: Bytes) {
        self.ask(|done| Command::CancelCommit(key_data.clone(), done)).await;
    }

    /// Has a worker serve a client of the former agent.
    pub(crate) fn adopt(&self, ticket: Ticket, client: OwnedFd) {
        let _ = self.of(ticket.worker).send(Command::Adopt(ticket, client));
    }

    /// The former agent may have had more of them.
    fn of(&self, worker: u16) -> &mpsc::UnboundedSender<Command> {
        &self.commands[usize::from(worker) % self.commands.len()]
    }

    /// Tells all of them at once; what those answer that have not ended.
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
