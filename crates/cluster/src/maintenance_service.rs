//! The interface through which the router and migrations have maintenance commands repeated on the other nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_pg::sql::maintenance::Maintenance;

/// Repeats maintenance commands. The method may be called from any thread.
pub trait MaintenanceService: Send + Sync {
    /// Has all nodes except `origin` repeat commands that have committed there. Returns without waiting.
    fn repeat(&self, origin: NodeId, commands: Vec<MaintenanceCommand>);
}

/// ANALYZE, VACUUM, CLUSTER or REINDEX in a replicated database, with the context that determines its meaning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MaintenanceCommand {
    /// The database.
    #[serde(default, skip_serializing_if = "DatabaseId::is_main")]
    pub database: DatabaseId,
    /// The command tag.
    pub tag: String,
    /// The statement.
    pub sql: String,
    /// Whether the statement is REINDEX CONCURRENTLY.
    pub is_concurrent: bool,
    /// The session user.
    pub session_user: String,
    /// The value of the parameter `role`.
    pub role: String,
    /// `search_path`, and other parameters that every role may set.
    pub settings: BTreeMap<String, String>,
}

/// The state of the session in which maintenance statements run.
#[derive(Clone, Debug, Deserialize)]
pub struct MaintenanceContext {
    /// The session user.
    pub session_user: String,
    /// The value of the parameter `role`.
    pub role: String,
    /// See [`MaintenanceCommand::settings`].
    pub settings: BTreeMap<String, String>,
    /// The names in the statements that denote temporary relations.
    pub temporary: Vec<String>,
}

impl MaintenanceContext {
    /// The query for the context of these statements, unless none of them is repeated. It returns the label
    /// `synapsedb.maintenance`, and the input of [`Self::decode`].
    pub fn query(statements: &[Maintenance]) -> Option<String> {
        let mut commands = statements.iter().flat_map(|statement| &statement.commands).peekable();
        commands.peek()?;
        let valid = commands.filter(|command| std::str::from_utf8(&command.sql).is_ok());
        let names: Vec<_> = valid
            .filter_map(|command| command.unqualified.as_deref().map(quote::literal))
            .collect();
        Some(quote::fill(include_str!("maintenance_context.sql"), &[("names", &names.join(","))]))
    }

    /// Decodes the result of [`Self::query`].
    pub fn decode(encoded: &str) -> Option<Self> {
        serde_json::from_slice(&hex::decode(encoded).ok()?).ok()
    }

    /// The commands with which the other nodes repeat a statement.
    pub fn commands(
        &self,
        database: DatabaseId,
        statement: Maintenance,
    ) -> Vec<MaintenanceCommand> {
        let Maintenance { tag, mut commands, settings: overrides } = statement;
        let mut settings = self.settings.clone();
        settings.extend(overrides.search_path.map(|path| ("search_path".to_owned(), path)));
        commands.retain(|one| {
            one.unqualified.as_ref().is_none_or(|name| !self.temporary.contains(name))
        });
        let repeated = commands.into_iter().filter_map(|command| {
            let Ok(sql) = String::from_utf8(command.sql) else {
                tracing::warn!("{tag} is not repeated on the other nodes: it is not valid UTF-8");
                return None;
            };
            Some(MaintenanceCommand {
                database,
                tag: tag.to_owned(),
                sql,
                is_concurrent: command.is_concurrent,
                session_user: self.session_user.clone(),
                role: overrides.role.as_ref().unwrap_or(&self.role).clone(),
                settings: settings.clone(),
            })
        });
        repeated.collect()
    }
}
