//! The SQL session of a replay, which runs statements on users' tables as their owners.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_pg::client::Client;
use synapsedb_replica::server_errors::sqlstate;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::writer_settings::WriterSettings;
use tokio_postgres::{Row, SimpleQueryMessage, SimpleQueryRow, Statement};

use super::prepared::{self, PreparedStatements};
use super::staging::{self, LargeValues};

/// See the [module](self).
pub(super) struct Session {
    pub(super) client: Arc<Client>,
    /// The number of completed statements.
    pub(super) progress: Arc<AtomicU64>,
    /// The tables whose functions refer to objects by unqualified names.
    searching: BTreeSet<String>,
    prepared: PreparedStatements,
    /// Whether a statement may have run as a table's owner since [`Session::finish_owner_code`].
    has_called_owner: bool,
}

/// A row whose columns are text.
pub(super) enum TextRow {
    Simple(SimpleQueryRow),
    Prepared(Row),
}

impl TextRow {
    /// A column, which can be null.
    pub(super) fn try_get(&self, column: usize) -> Result<Option<&str>> {
        Ok(match self {
            Self::Simple(row) => row.try_get(column)?,
            Self::Prepared(row) => row.try_get(column)?,
        })
    }
}

/// The table of a statement.
#[derive(Clone, Copy)]
pub(super) struct Access<'a> {
    pub(super) schema: &'a str,
    /// Quoted and qualified.
    pub(super) table: &'a str,
    /// Whether the statement is known to run code of the table's owner. If not, the server checks.
    pub(super) has_user_code: bool,
    /// The settings with which the statement runs instead of the agent's.
    pub(super) settings: Option<&'a WriterSettings>,
    /// Whether the statement converts the origin's values to domains, which can reject a value that the origin has
    /// stored, such as the null of an outer join.
    pub(super) writes_domains: bool,
}

impl<'a> Access<'a> {
    pub(super) fn new(schema: &'a str, table: &'a str) -> Self {
        Self { schema, table, has_user_code: false, settings: None, writes_domains: false }
    }
}

/// Opens a session in which triggers and foreign keys are disabled, as in an apply worker.
///
/// # Errors
/// The server cannot be reached.
pub async fn connect(node: &ThisNode, purpose: &str, lock_timeout: &str) -> Result<Arc<Client>> {
    let settings = [
        ("session_replication_role", "replica"),
        ("lock_timeout", lock_timeout),
        // Rows are then written in the order of their changes, which satisfied the unique indexes at the origin.
        ("enable_seqscan", "off"),
        ("enable_mergejoin", "off"),
        // Otherwise the catalog queries around each statement are planned again for every call.
        ("plan_cache_mode", "force_generic_plan"),
        // The planner must expect a batch to fit into a hash table.
        ("work_mem", "16MB"),
        // The checks of deferrable constraints read this backend's own index statistics.
        ("max_parallel_workers_per_gather", "0"),
        // Conflicts are expected, and their statements contain row values.
        ("log_min_messages", "fatal"),
    ];
    Ok(Arc::new(node.sql_with(purpose, &settings).await?))
}

impl Session {
    pub(super) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            progress: Arc::default(),
            searching: BTreeSet::new(),
            prepared: PreparedStatements::default(),
            has_called_owner: false,
        }
    }

    /// Runs statements in one round trip, and returns the rows of all of them.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<TextRow>> {
        let messages = self.client.simple_query(sql).await?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(TextRow::Simple(row)),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Runs a prepared statement as the agent. If it uses a user's table, it must contain the table's
    /// [guard](as_owner::plain_table_guard), and the transaction must have locked `synapsedb.definition_lock`.
    pub(super) async fn query_prepared(
        &mut self,
        sql: &str,
        parameters: &[Option<&str>],
    ) -> Result<Vec<TextRow>> {
        let statement = self.prepare(sql).await?;
        self.execute(&statement, parameters).await
    }

    /// Prepares a statement, which is the first step of [`Session::query_prepared`].
    pub(super) async fn prepare(&mut self, sql: &str) -> Result<Statement> {
        Ok(self.prepared.get(&self.client, sql).await?)
    }

    /// Executes a prepared statement. The server runs concurrent calls in the order in which they are first polled.
    pub(super) async fn execute(
        &self,
        statement: &Statement,
        parameters: &[Option<&str>],
    ) -> Result<Vec<TextRow>> {
        let rows = prepared::query(&self.client, statement, parameters).await?;
        self.progress.fetch_add(1, Ordering::Relaxed);
        Ok(rows.into_iter().map(TextRow::Prepared).collect())
    }

    /// Like [`Session::query`], for SQL that contains an [`OwnerStatement`].
    pub(super) async fn query_as_owner(&mut self, sql: &str) -> Result<Vec<TextRow>> {
        self.has_called_owner = true;
        let result = self.query(sql).await;
        if result.is_err() {
            // The owner's code may have replaced a prepared statement, which the server checks only after success.
            self.prepared = PreparedStatements::default();
            self.client.forget_prepared();
        }
        result
    }

    /// Runs [`as_owner::FINISH`], unless it has nothing to do.
    pub(super) async fn finish_owner_code(&mut self) -> Result<()> {
        if self.has_called_owner {
            self.query_as_owner(as_owner::FINISH).await?;
            self.has_called_owner = false;
        }
        Ok(())
    }

    /// Runs a statement on a table that returns `width` columns of type text. Without columns, the result is
    /// meaningless.
    pub(super) async fn query_table(
        &mut self,
        access: Access<'_>,
        sql: &str,
        large: &LargeValues<'_>,
        width: usize,
    ) -> Result<Vec<TextRow>> {
        let mut skips_checks = false;
        loop {
            let staged = large.stage_counting(&self.client, &self.progress).await?;
            let mut statement = staging::statement(access.table, sql, &staged).deferred();
            if access.has_user_code {
                statement = statement.always();
            }
            if let Some(settings) = access.settings {
                statement = settings.apply_to(statement);
            }
            let is_searching = self.searching.contains(access.table);
            if is_searching {
                statement = statement.searching(access.schema);
            }
            if skips_checks {
                statement = statement.skipping_checks();
            }
            // Like an apply worker, this extends the search path and skips checks only after a failure.
            let may_search = access.has_user_code && !is_searching;
            let may_skip = access.writes_domains && !skips_checks;
            let mut call = call(&statement, width);
            if may_search || may_skip {
                call = format!("savepoint attempt; {call}; release attempt");
            }
            match self.query_as_owner(&call).await {
                Err(error) if may_search && is_name_unknown(&error) => {
                    self.searching.insert(access.table.to_owned());
                }
                Err(error) if may_skip && is_domain_violation(&error) => skips_checks = true,
                Ok(rows) if skips_checks => {
                    // The remaining statements are checked again, and see the actual definitions.
                    self.query("select synapsedb.restore_checks()").await?;
                    return Ok(rows);
                }
                result => return result,
            }
            self.query("rollback to attempt; release attempt").await?;
        }
    }
}

/// A column that cannot be null.
pub(super) fn text(row: &TextRow, column: usize) -> Result<&str> {
    row.try_get(column)?.context("the server returned an unexpected null value")
}

fn call(statement: &OwnerStatement, width: usize) -> String {
    if width == 0 { statement.count() } else { statement.rows(&vec!["text"; width]) }
}

/// Whether a function, table, type or schema was not found.
fn is_name_unknown(error: &anyhow::Error) -> bool {
    matches!(sqlstate(error), Some("42883" | "42P01" | "42704" | "3F000"))
}

/// Whether a constraint of a domain has rejected a value.
fn is_domain_violation(error: &anyhow::Error) -> bool {
    let server = error.downcast_ref::<tokio_postgres::Error>();
    server.and_then(tokio_postgres::Error::as_db_error).is_some_and(|error| {
        matches!(error.code().code(), "23502" | "23514") && error.datatype().is_some()
    })
}
