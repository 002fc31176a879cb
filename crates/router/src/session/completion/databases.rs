//! Makes statements wait until a new or suspended database is replicated, and accompanies the statements that create,
//! rename, copy or drop a database.

use synapsedb_cluster::database_service::Admission;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::{self, DatabaseCommand};

use super::drop_database;
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::wire::messages::{Failure, put_warning};

/// What a message waits for.
pub(crate) enum DatabaseWait {
    Admission,
    Command(Box<DatabaseCommand>),
}

#[derive(Default)]
pub(crate) struct DatabaseState {
    /// The current message has waited already.
    has_waited: bool,
    /// The node that has reported that the session's database is local to it.
    local_to: Option<NodeId>,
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
    pub(crate) fn failed(&mut self) {
        if let Some(command) = self.commands.last_mut() {
            command.names.clear();
        }
    }

    pub(crate) fn has_waited(&self) -> bool {
        self.has_waited
    }

    pub(crate) fn message_done(&mut self) {
        self.has_waited = false;
    }

    /// What a statement must wait for.
    pub(crate) fn wait_of(
        &self,
        context: &SessionContext,
        server: &Connection,
        text: &[u8],
    ) -> Option<DatabaseWait> {
        // SELECT, INSERT, UPDATE and BEGIN need no closer examination.
        let may_be_command =
            !text.first().is_some_and(|first| b"siub".contains(&first.to_ascii_lowercase()));
        if may_be_command && let Some(command) = statement::database_command(text) {
            return Some(DatabaseWait::Command(Box::new(command)));
        }
        let (cluster, name) = (context.cluster(), &context.account.database);
        let databases = cluster.databases.as_ref().filter(|_| !cluster.is_main(name))?;
        let must_wait = match databases.find(name) {
            Some(database) => context.route().to == Endpoint::Write && database.note_use(),
            // The adoption of a local database waits for its open transactions.
            None => {
                server.status == b'I'
                    && self.local_to != Some(server.node())
                    && !databases.is_local(name)
            }
        };
        must_wait.then_some(DatabaseWait::Admission)
    }

    /// Fails if the session must end instead of running the statement.
    pub(crate) async fn wait(
        &mut self,
        context: &SessionContext,
        wait: DatabaseWait,
        node: NodeId,
    ) -> Result<(), Failure> {
        let cluster = context.cluster();
        match wait {
            DatabaseWait::Admission => self.admit(context, node).await?,
            DatabaseWait::Command(command) => {
                // The server then reports that the database is in use.
                if let Some(databases) = &cluster.databases
                    && let Err(error) =
                        databases.prepare(node, &context.account.user, &command).await
                {
                    tracing::info!("could not close the agent's sessions in a database: {error:#}");
                }
                if let Some(name) = &command.exclusive {
                    self.closing = Some(drop_database::begin(&context.worker, name.clone()));
                }
                self.commands.push(*command);
            }
        }
        self.has_waited = true;
        Ok(())
    }

    async fn admit(&mut self, context: &SessionContext, node: NodeId) -> Result<(), Failure> {
        let Some(databases) = &context.cluster().databases else { return Ok(()) };
        let name = &context.account.database;
        let admission = databases.admit(node, name).await;
        self.local_to = (admission == Admission::Local).then_some(node);
        let (sqlstate, message) = match admission {
            Admission::Replicated | Admission::Local => return Ok(()),
            Admission::Unreplicated(why) => {
                ("57P03", format!("database \"{name}\" is not replicated yet: {why}"))
            }
            Admission::Full(why) => {
                ("53400", format!("could not resume the replication of database \"{name}\": {why}"))
            }
        };
        let hint = "The statement was not run. See `synapsedb database ls`, and try again.";
        Err(Failure { sqlstate, message, hint: hint.to_owned() })
    }

    /// Waits until the commands of the transaction that has ended on `node` have reached the running nodes.
    pub(crate) async fn complete(
        &mut self,
        context: &SessionContext,
        out: &mut Vec<u8>,
        node: NodeId,
    ) {
        self.closing = None;
        for command in std::mem::take(&mut self.commands) {
            if let Some(databases) = &context.cluster().databases
                && let Err(error) = databases.complete(node, command).await
            {
                let message = format!(
                    "the statement has succeeded on node {node}, but has not reached all running nodes"
                );
                let hint = "Run `synapsedb database ls` to see the state of each node.";
                put_warning(out, &message, &format!("{error:#}."), hint);
            }
        }
    }
}
