//! Resumes the replication of a suspended database before a client writes, and accompanies the statements that create,
//! rename, copy or drop a database.

use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::{self, DatabaseCommand};
use synapsedb_pg::wire::startup;

use super::{Session, drop_database};
use crate::config::Endpoint;

/// What a message waits for.
pub(super) enum DatabaseWait {
    Resume,
    Command(Box<DatabaseCommand>),
}

#[derive(Default)]
pub(super) struct DatabaseState {
    pub(super) due: Option<DatabaseWait>,
    /// The current message has waited already.
    pub(super) has_waited: bool,
    /// The commands of the current transaction.
    commands: Vec<DatabaseCommand>,
    /// Idle connections to a database are closed while this exists.
    closing: Option<std::rc::Rc<()>>,
}

impl DatabaseState {
    pub(super) fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    /// The server has reported an error, so the last command has changed no name.
    pub(super) fn failed(&mut self) {
        if let Some(command) = self.commands.last_mut() {
            command.names.clear();
        }
    }
}

impl Session {
    /// The identifier of its database, if that is replicated.
    pub(super) fn database_id(&self) -> Option<DatabaseId> {
        self.worker.routes.cluster.database_id(&self.account.database)
    }

    /// What a statement must wait for.
    pub(super) fn database_wait(&self, text: &[u8]) -> Option<DatabaseWait> {
        // SELECT, INSERT, UPDATE and BEGIN need no closer examination.
        let may_be_command =
            !text.first().is_some_and(|first| b"siub".contains(&first.to_ascii_lowercase()));
        if may_be_command && let Some(command) = statement::database_command(text) {
            return Some(DatabaseWait::Command(Box::new(command)));
        }
        let database = self.worker.routes.cluster.additional(&self.account.database)?;
        (self.entry.route.get().to == Endpoint::Write && database.note_use())
            .then_some(DatabaseWait::Resume)
    }

    pub(super) async fn await_database(&mut self, wait: DatabaseWait, node: NodeId) {
        let cluster = &self.worker.routes.cluster;
        match wait {
            DatabaseWait::Resume => {
                if let Some(database) = cluster.additional(&self.account.database) {
                    database.resume().await;
                }
            }
            DatabaseWait::Command(command) => {
                // The server then reports that the database is in use.
                if let Some(databases) = &cluster.databases
                    && let Err(error) = databases.prepare(node, &self.account.user, &command).await
                {
                    tracing::info!("could not close the agent's sessions in a database: {error:#}");
                }
                if let Some(name) = &command.exclusive {
                    self.databases.closing = Some(drop_database::begin(&self.worker, name.clone()));
                }
                self.databases.commands.push(*command);
            }
        }
        self.databases.has_waited = true;
        self.pacing.resume();
        self.inbox.set_fresh(true);
    }

    /// Waits until the commands of the transaction that has ended on `node` have reached the running nodes.
    pub(super) async fn complete_database_commands(&mut self, node: NodeId) {
        self.databases.closing = None;
        for command in std::mem::take(&mut self.databases.commands) {
            if let Some(databases) = &self.worker.routes.cluster.databases
                && let Err(error) = databases.complete(node, command).await
            {
                let (mut out, detail) = (bytes::BytesMut::new(), format!("{error:#}."));
                let message = format!(
                    "the statement has succeeded on node {node}, but has not reached all running nodes"
                );
                startup::notice(
                    &mut out,
                    "WARNING",
                    "01000",
                    &message,
                    Some(&detail),
                    Some("Run `synapsedb database ls` to see the state of each node."),
                );
                self.unsent.extend_from_slice(&out);
            }
        }
    }
}
