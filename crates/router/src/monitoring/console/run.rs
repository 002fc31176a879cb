//! Executes admin console commands.

use bytes::BytesMut;
use synapsedb_cluster::audit::Entry;
use synapsedb_pg::wire::startup as wire;

use super::command::Command;
use super::table::{Formats, Table, complete};
use super::{Console, DATABASE, MESSAGE_BYTES_MAX, POLL_INTERVAL, show};
use crate::metrics::EndedBy;
use crate::servers::workers::AdminCommand;
use crate::wire::messages::Failure;

/// How a console session ends.
pub(super) type SessionEnd = (EndedBy, Option<Failure>);

/// The result of a command.
pub(crate) enum Reply {
    Empty,
    Table(Table),
    /// A CommandComplete.
    Done(&'static str),
    /// A NOTICE with detail, and a CommandComplete.
    Notice {
        notice: String,
        detail: Option<String>,
        tag: &'static str,
    },
}

impl Reply {
    /// Appends the messages.
    pub(crate) fn put(&self, describe: bool, formats: &Formats, out: &mut BytesMut) {
        match self {
            Self::Empty => super::table::message(out, b'I', |_| ()),
            Self::Table(table) => {
                if describe {
                    table.describe(formats, out);
                }
                table.put_rows(formats, out);
                complete(out, "SHOW");
            }
            Self::Done(tag) => complete(out, tag),
            Self::Notice { notice, detail, tag } => {
                wire::notice(out, "NOTICE", "00000", notice, detail.as_deref(), None);
                complete(out, tag);
            }
        }
    }
}

/// Parses a command.
///
/// # Errors
/// The command is unknown.
pub(crate) fn parse(text: &str) -> Result<Command, Failure> {
    Command::parse(text).ok_or_else(|| {
        let text = text.trim();
        let shown: String = text.chars().take(100).collect();
        Failure::new("42601", format!("invalid command '{shown}', use SHOW HELP;"), "")
    })
}

impl Console {
    /// Executes a command.
    pub(crate) async fn carry_out(
        &mut self,
        text: &str,
    ) -> Result<Result<Reply, Failure>, SessionEnd> {
        match parse(text) {
            Ok(command) => self.carry_out_parsed(command).await,
            Err(failure) => Ok(Err(failure)),
        }
    }

    pub(crate) async fn carry_out_parsed(
        &mut self,
        command: Command,
    ) -> Result<Result<Reply, Failure>, SessionEnd> {
        let Some(entry) = self.audit_entry(&command) else { return self.execute(command).await };
        if self.may_change && matches!(command, Command::Pause(_)) {
            // The pause takes effect immediately, but the command can wait indefinitely.
            entry.clone().field("outcome", "started").log();
        }
        let result = self.execute(command).await;
        let (outcome, sqlstate) = match &result {
            Ok(Ok(_)) => ("succeeded", None),
            Ok(Err(failure)) => ("failed", Some(failure.sqlstate)),
            Err(_) => ("interrupted", None),
        };
        let entry = entry.field("outcome", outcome).optional("sqlstate", sqlstate);
        if self.may_change {
            entry.log()
        } else {
            self.overview.denied_commands.log(entry)
        }
        result
    }

    /// Returns `None` for a command that changes nothing.
    fn audit_entry(&self, command: &Command) -> Option<Entry> {
        let (verb, argument) = match command.clone() {
            Command::Empty | Command::Show(_) | Command::SetIgnored => return None,
            Command::Pause(name) => ("PAUSE", name),
            Command::Resume(name) => ("RESUME", name),
            Command::Reconnect(name) => ("RECONNECT", name),
            Command::Kill(name) => ("KILL", name),
            Command::WaitClose(name) => ("WAIT_CLOSE", name),
            Command::KillClient(id) => ("KILL_CLIENT", Some(id.to_string())),
            Command::Disable(name) => ("DISABLE", Some(name)),
            Command::Enable(name) => ("ENABLE", Some(name)),
            Command::Set(name) => ("SET", Some(name)),
            Command::Reload => ("RELOAD", None),
            Command::Suspend => ("SUSPEND", None),
            Command::Shutdown => ("SHUTDOWN", None),
        };
        let client = &self.entry.client;
        let entry = Entry::new("console command")
            .field("role", &client.user)
            .optional("address", client.address);
        Some(entry.field("command", verb).optional("argument", argument))
    }

    async fn execute(&mut self, command: Command) -> Result<Result<Reply, Failure>, SessionEnd> {
        if !self.may_change && !command.only_looks() {
            let message = "permission denied: members of pg_monitor may only SHOW";
            let hint = "Connect as a superuser or as the owner of the cluster's database.";
            return Ok(Err(Failure::new("42501", message, hint)));
        }
        Ok(match command {
            Command::Empty => Ok(Reply::Empty),
            Command::Show(what) => Ok(show::show(&self.overview, &self.worker, what).await),
            Command::Pause(name) => return self.pause(name).await,
            Command::WaitClose(name) => return self.wait_until_closed("WAIT_CLOSE", name).await,
            Command::Resume(name) => self.resume(name).await,
            Command::Reconnect(name) => {
                self.order("RECONNECT", AdminCommand::Reconnect(name)).await
            }
            Command::Kill(name) => self.order("KILL", AdminCommand::Kill(name)).await,
            Command::Disable(name) => self.order("DISABLE", AdminCommand::Disable(name)).await,
            Command::Enable(name) => self.order("ENABLE", AdminCommand::Enable(name)).await,
            Command::KillClient(pid) => self.kill_client(pid).await,
            Command::SetIgnored => {
                Ok(Reply::Notice { notice: "SET ignored".to_owned(), detail: None, tag: "SET" })
            }
            Command::Set(name) => Err(Failure::new(
                "0A000",
                format!("setting \"{name}\" can only be changed in the configuration file"),
                "Set it in section [router] of agent.toml, then RELOAD. Nothing was changed.",
            )),
            Command::Reload => self.reload().await,
            Command::Suspend => Err(Failure::new(
                "0A000",
                "SUSPEND is not implemented",
                "Use PAUSE to make new transactions wait. Nothing was changed.",
            )),
            Command::Shutdown => Err(Failure::new(
                "0A000",
                "the router is part of the agent and cannot be shut down separately",
                "To stop the agent, run `synapsedb down` or send SIGTERM to its process; sessions then have \
                 drain_ms to end. Nothing was changed.",
            )),
        })
    }

    /// Reloads the agent's configuration file, and reports the changes.
    async fn reload(&self) -> Result<Reply, Failure> {
        let reloaded = self.overview.reloader.reload().await.map_err(|error| {
            let hint = "Correct the file and run RELOAD again. Nothing was changed.";
            Failure::new("F0000", format!("{error:#}"), hint)
        })?;
        self.overview.workers.order(&AdminCommand::Reload).await;
        let what = match &reloaded.changed[..] {
            [] => "no reloadable setting has changed".to_owned(),
            changed => format!("changed: {}", changed.join(", ")),
        };
        // On one machine the agents share the ports of the endpoints.
        let notice = format!("node {}: {what}", self.worker.routes.cluster.own);
        let detail = (!reloaded.waiting.is_empty()).then(|| {
            format!(
                "These changes require a restart of the agent: {}.",
                reloaded.waiting.join(", ")
            )
        });
        Ok(Reply::Notice { notice, detail, tag: "RELOAD" })
    }

    /// Sends a command for a database to all workers.
    async fn order(&self, tag: &'static str, order: AdminCommand) -> Result<Reply, Failure> {
        match &order {
            AdminCommand::Pause(name)
            | AdminCommand::Kill(name)
            | AdminCommand::Resume(name)
            | AdminCommand::Reconnect(name)
            | AdminCommand::Count(name) => not_the_console(name.as_deref())?,
            AdminCommand::Disable(name) | AdminCommand::Enable(name) => {
                not_the_console(Some(name))?
            }
            AdminCommand::KillClient(_)
            | AdminCommand::CloseIdle(_)
            | AdminCommand::CloseIdleOf(_)
            | AdminCommand::Writing(_)
            | AdminCommand::Working(_)
            | AdminCommand::Lasting(_)
            | AdminCommand::ShardUsers(_)
            | AdminCommand::Reload => {}
        }
        self.overview.workers.order(&order).await;
        Ok(Reply::Done(tag))
    }

    async fn resume(&self, name: Option<String>) -> Result<Reply, Failure> {
        let (paused, message) = {
            let holds = self.worker.servers.holds();
            match &name {
                None => (holds.pauses_any(), "pooler is not paused/suspended".to_owned()),
                Some(name) => (holds.holds(name), format!("database {name} is not paused")),
            }
        };
        if !paused {
            return Err(Failure::new("55000", message, ""));
        }
        if name.is_some() && self.worker.servers.holds().is_paused() {
            let hint = "RESUME without a database name resumes all databases.";
            return Err(Failure::new("55000", "all databases are paused", hint));
        }
        self.order("RESUME", AdminCommand::Resume(name)).await
    }

    async fn kill_client(&self, pid: u32) -> Result<Reply, Failure> {
        if pid == self.entry.client.pid {
            return Err(Failure::new(
                "42704",
                "cannot kill the current session",
                "Disconnect to end this session.",
            ));
        }
        match self.overview.workers.order(&AdminCommand::KillClient(pid)).await {
            0 => {
                let hint = "Use the column id of SHOW CLIENTS. Clients of other agents are listed on the consoles \
                     of those agents.";
                Err(Failure::new("42704", "client not found", hint))
            }
            _ => Ok(Reply::Done("KILL_CLIENT")),
        }
    }

    async fn pause(&mut self, name: Option<String>) -> Result<Result<Reply, Failure>, SessionEnd> {
        if self.worker.servers.holds().is_paused() {
            return Ok(Err(Failure::new("55000", "already suspended/paused", "")));
        }
        if let Err(failure) = not_the_console(name.as_deref()) {
            return Ok(Err(failure));
        }
        self.overview.workers.order(&AdminCommand::Pause(name.clone())).await;
        self.wait_until_closed("PAUSE", name).await
    }

    /// Waits until the databases have no server connections. Any input from the operator, or a disconnect, ends the
    /// wait.
    async fn wait_until_closed(
        &mut self,
        tag: &'static str,
        name: Option<String>,
    ) -> Result<Result<Reply, Failure>, SessionEnd> {
        loop {
            let held = name.as_deref().map_or_else(
                || self.worker.servers.holds().is_paused(),
                |name| self.worker.servers.holds().holds(name),
            );
            // Connections that were opened for previously queued clients are closed too.
            let order = if held {
                AdminCommand::Pause(name.clone())
            } else {
                AdminCommand::Count(name.clone())
            };
            if tag == "PAUSE" && !held {
                let message = "the pause was canceled before all server connections were closed";
                return Ok(Err(Failure::new("57014", message, "Another session ran RESUME.")));
            }
            if self.overview.workers.order(&order).await == 0 {
                return Ok(Ok(Reply::Done(tag)));
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                more = self.read_more(), if self.inbox.len() < MESSAGE_BYTES_MAX => {
                    if !more? {
                        return Err((EndedBy::Client, None));
                    }
                }
            }
        }
    }
}

fn not_the_console(database: Option<&str>) -> Result<(), Failure> {
    if database == Some(DATABASE) {
        let message = format!("{DATABASE} is the admin console");
        return Err(Failure::new(
            "22023",
            message,
            "Specify a database of the cluster. Nothing was changed.",
        ));
    }
    Ok(())
}
