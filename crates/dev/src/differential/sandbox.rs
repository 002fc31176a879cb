//! The session and the schemas in which one scenario runs, on the cluster or on the plain server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio_postgres::SimpleQueryMessage;

use super::extended;
use super::script::{EXTENDED_PREFIX, ORDERED};
use crate::client::{Server, Session, words};

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The SQLSTATE `successful_completion`.
pub(super) const SUCCESS: &str = "00000";

/// The response to a query string.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// `00000` unless a statement failed.
    pub sqlstate: String,
    /// The error message, which is not compared.
    pub message: String,
    /// The row count of each statement.
    pub counts: Vec<u64>,
    /// The names of the result columns, in the extended protocol with their types.
    pub columns: Vec<String>,
    /// The rows of all statements.
    pub rows: Vec<String>,
}

impl Outcome {
    /// Whether all statements succeeded.
    pub fn is_success(&self) -> bool {
        self.sqlstate == SUCCESS
    }

    pub(super) fn success() -> Self {
        Self { sqlstate: SUCCESS.to_owned(), ..Self::default() }
    }
}

/// A session with two schemas of its own in its search path: `:schema` and `:schema_library`.
pub struct Sandbox {
    session: Session,
    schema: String,
    in_transaction: bool,
}

impl Sandbox {
    /// Connects and creates the schemas.
    ///
    /// # Errors
    /// When either fails.
    pub async fn create(server: &Server, schema: &str) -> Result<Self> {
        let session = server.try_session().await?;
        let sandbox = Self { session, schema: schema.to_owned(), in_transaction: false };
        sandbox.query(include_str!("sql/create_sandbox.sql")).await?;
        Ok(sandbox)
    }

    /// Drops the schemas.
    ///
    /// # Errors
    /// The server's error.
    pub async fn remove(mut self) -> Result<()> {
        self.roll_back().await?;
        self.query("reset all").await?;
        self.query("drop schema :schema, :schema_library cascade").await.map(drop)
    }

    /// Runs a step of a script.
    ///
    /// # Errors
    /// When the server does not respond. An SQL error is an outcome.
    pub async fn execute(&mut self, sql: &str) -> Result<Outcome> {
        self.in_transaction = transaction_state_after(sql).unwrap_or(self.in_transaction);
        let response = tokio::time::timeout(STATEMENT_TIMEOUT, self.send(sql)).await;
        response.with_context(|| format!("statement timed out: {sql}"))?.or_else(|error| {
            let message = words(&error);
            let code = error.code().with_context(|| format!("{message}: {sql}"))?;
            Ok(Outcome { sqlstate: code.code().to_owned(), message, ..Outcome::default() })
        })
    }

    /// Returns the response to a step, but leaves the session and the data as if the step had failed.
    pub(super) async fn execute_and_abort(&mut self, sql: &str) -> Result<Outcome> {
        if self.in_transaction && sql != "commit" {
            let outcome = self.execute(sql).await?;
            self.execute("select 1 / 0").await?;
            return Ok(outcome);
        }
        let mut outcome = Outcome::success();
        if !self.in_transaction {
            self.execute("begin").await?;
            outcome = self.execute(sql).await?;
        }
        let deferred_checks = self.execute("set constraints all immediate").await?;
        self.roll_back().await?;
        Ok(if outcome.is_success() && !deferred_checks.is_success() {
            deferred_checks
        } else {
            outcome
        })
    }

    /// Runs a query that must succeed and is not part of the script.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<String>> {
        query(&self.session, &sql.replace(":schema", &self.schema)).await
    }

    pub(super) fn schema(&self) -> &str {
        &self.schema
    }

    pub(super) fn in_transaction(&self) -> bool {
        self.in_transaction
    }

    pub(super) async fn roll_back(&mut self) -> Result<()> {
        if self.in_transaction {
            self.execute("rollback").await?;
        }
        Ok(())
    }

    async fn send(&self, sql: &str) -> Result<Outcome, tokio_postgres::Error> {
        let sql = sql.replace(":schema", &self.schema);
        let mut outcome = match sql.strip_prefix(EXTENDED_PREFIX) {
            Some(sql) => extended::send(&self.session, sql).await?,
            None => self.send_simple(&sql).await?,
        };
        if sql.contains(ORDERED) {
            for (index, row) in outcome.rows.iter_mut().enumerate() {
                *row = format!("row {:3}: {row}", index + 1);
            }
        }
        Ok(outcome)
    }

    async fn send_simple(&self, sql: &str) -> Result<Outcome, tokio_postgres::Error> {
        let mut outcome = Outcome::success();
        for message in self.session.simple_query(sql).await? {
            match message {
                SimpleQueryMessage::RowDescription(columns) => {
                    outcome.columns.extend(columns.iter().map(|column| column.name().to_owned()));
                }
                SimpleQueryMessage::Row(row) => {
                    let values = (0..row.len()).map(|column| row.get(column).unwrap_or("\\N"));
                    outcome.rows.push(values.collect::<Vec<_>>().join("|"));
                }
                SimpleQueryMessage::CommandComplete(count) => outcome.counts.push(count),
                _ => {}
            }
        }
        Ok(outcome)
    }
}

/// Whether a transaction block is open after the step, or `None` if the step neither starts nor ends a block.
pub(super) fn transaction_state_after(sql: &str) -> Option<bool> {
    let starts = sql.starts_with("begin") && !sql.contains(';');
    (starts || matches!(sql, "commit" | "rollback")).then_some(starts)
}

/// Runs a query with a time limit.
pub(super) async fn query(session: &Session, sql: &str) -> Result<Vec<String>> {
    let response = tokio::time::timeout(STATEMENT_TIMEOUT, session.rows(sql)).await;
    let context = || format!("could not run \"{sql:.200}\"");
    response.with_context(context)?.with_context(context)
}
