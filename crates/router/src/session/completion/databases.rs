//! Makes statements wait until a new or suspended database is replicated, and tracks the statements that create,
//! rename, copy or drop a database.

use futures_util::future::join_all;
use synapsedb_cluster::database_service::Admission;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::split_accepted;
use synapsedb_pg::sql::statement::{self, DatabaseCommand};

use super::drop_database;
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::wire::messages::{Failure, error_field, put_warning};

/// The condition that a message waits for.
pub(crate) struct DatabaseWait {
    needs_admission: bool,
    commands: Box<[PendingCommand]>,
}

struct PendingCommand {
    command: DatabaseCommand,
    /// The command's query string has other statements, so it can have committed despite an error.
    is_in_script: bool,
    may_have_failed: bool,
}

#[derive(Default)]
pub(crate) struct DatabaseState {
    /// The current message has waited already.
    has_waited: bool,
    /// The node that has reported that the session's database is local to it.
    local_to: Option<NodeId>,
    /// The commands of the current transaction.
    commands: Vec<PendingCommand>,
    /// Idle connections to a database are closed while its guard exists.
    closing: Vec<std::rc::Rc<()>>,
}

impl DatabaseState {
    pub(super) fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    /// Takes the body of an ErrorResponse.
    pub(crate) fn failed(&mut self, body: &[u8]) {
        for pending in &mut self.commands {
            pending.may_have_failed |= pending.is_in_script;
        }
        if let Some(last) = self.commands.last_mut().filter(|last| !last.may_have_failed) {
            last.may_have_failed = true;
            // The client has learned that the database exists, but another session may still be creating it.
            if !matches!(error_field(body, b'C'), Some("42P04" | "23505")) {
                last.command.names.clear();
            }
        }
    }

    /// Whether the session's database is known not to be replicated.
    pub(super) fn is_local(&self, context: &SessionContext) -> bool {
        let (cluster, name) = (context.cluster(), &context.account.database);
        let is_listed = || cluster.databases.as_ref().is_some_and(|all| all.is_local(name));
        context.database_id().is_none() && (self.local_to.is_some() || is_listed())
    }

    pub(crate) fn has_waited(&self) -> bool {
        self.has_waited
    }

    pub(crate) fn message_done(&mut self) {
        self.has_waited = false;
    }

    /// The condition that a statement must wait for.
    pub(crate) fn wait_of(
        &self,
        context: &SessionContext,
        server: &Connection,
        text: &[u8],
    ) -> Option<DatabaseWait> {
        let commands = commands_in(text);
        let needs_admission = commands.iter().all(|pending| pending.is_in_script)
            && self.needs_admission(context, server);
        (needs_admission || !commands.is_empty())
            .then(|| DatabaseWait { needs_admission, commands: commands.into() })
    }

    fn needs_admission(&self, context: &SessionContext, server: &Connection) -> bool {
        let (cluster, name) = (context.cluster(), &context.account.database);
        let Some(databases) = cluster.databases.as_ref().filter(|_| !cluster.is_main(name)) else {
            return false;
        };
        match databases.find(name) {
            Some(database) => context.route().to == Endpoint::Write && database.note_use(),
            // The adoption of a local database waits for its open transactions.
            None => {
                server.status == b'I'
                    && self.local_to != Some(server.node())
                    && !databases.is_local(name)
            }
        }
    }

    /// Fails if the session must end instead of running the statement.
    pub(crate) async fn wait(
        &mut self,
        context: &SessionContext,
        wait: DatabaseWait,
        node: NodeId,
    ) -> Result<(), Failure> {
        let cluster = context.cluster();
        if wait.needs_admission {
            self.admit(context, node).await?;
        }
        for pending in wait.commands {
            // The server then reports that the database is in use.
            if let Some(databases) = &cluster.databases
                && let Err(error) =
                    databases.prepare(node, &context.account.user, &pending.command).await
            {
                tracing::info!("could not close the agent's sessions in a database: {error:#}");
            }
            if let Some(name) = &pending.command.exclusive {
                self.closing.push(drop_database::begin(&context.worker, name.clone()));
            }
            self.commands.push(pending);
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
        self.closing.clear();
        let commands = std::mem::take(&mut self.commands);
        let Some(databases) = &context.cluster().databases else { return };
        // The calls are concurrent because one command can wait for a database that a later command holds.
        let calls: Vec<_> = commands
            .iter()
            .map(|pending| databases.complete(node, pending.command.clone()))
            .collect();
        for (result, pending) in join_all(calls).await.into_iter().zip(&commands) {
            if let Err(error) = result
                && !pending.may_have_failed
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

/// The commands of a query string.
fn commands_in(text: &[u8]) -> Vec<PendingCommand> {
    let read = |text: &[u8], is_in_script: bool| {
        let command = statement::database_command(text)?;
        Some(PendingCommand { command, is_in_script, may_have_failed: false })
    };
    let mentions = |word: &str| {
        text.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
    };
    // Of these commands, only a rename can share a query string with other statements.
    if text.trim_ascii_end().split_last().is_some_and(|(_, rest)| rest.contains(&b';'))
        && mentions("rename")
        && mentions("database")
        && let Ok(statements) = split_accepted(&String::from_utf8_lossy(text))
    {
        return statements
            .iter()
            .filter_map(|one| read(one.text.as_bytes(), statements.len() > 1))
            .collect();
    }
    // SELECT, INSERT, UPDATE and BEGIN need no closer examination.
    if text.first().is_some_and(|first| b"siub".contains(&first.to_ascii_lowercase())) {
        return Vec::new();
    }
    read(text, false).into_iter().collect()
}
