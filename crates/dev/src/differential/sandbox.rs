//! The session and the schemas in which one scenario runs, on the cluster or on the plain server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio_postgres::SimpleQueryMessage;

use super::script::EXTENDED_PREFIX;
use crate::client::{Server, Session, words};

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The SQLSTATE `successful_completion`.
const SUCCESS: &str = "00000";

/// The response to a query string.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// `00000` unless a statement failed.
    pub sqlstate: String,
    /// The error message, which is not compared.
    pub message: String,
    /// The row count of each statement.
    pub counts: Vec<u64>,
    /// The rows of all statements.
    pub rows: Vec<String>,
}

impl Outcome {
    /// Whether all statements succeeded.
    pub fn is_success(&self) -> bool {
        self.sqlstate == SUCCESS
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
        if sql.starts_with("begin") && !sql.contains(';') {
            self.in_transaction = true;
        } else if matches!(sql, "commit" | "rollback") {
            self.in_transaction = false;
        }
        let response = tokio::time::timeout(STATEMENT_TIMEOUT, self.send(sql)).await;
        response.with_context(|| format!("statement timed out: {sql}"))?.or_else(|error| {
            let message = words(&error);
            let code = error.code().with_context(|| format!("{message}: {sql}"))?;
            Ok(Outcome { sqlstate: code.code().to_owned(), message, ..Outcome::default() })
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
        let mut outcome = Outcome { sqlstate: SUCCESS.to_owned(), ..Outcome::default() };
        if let Some(sql) = sql.strip_prefix(EXTENDED_PREFIX) {
            outcome.counts.push(self.session.execute(sql, &[]).await?);
            return Ok(outcome);
        }
        for message in self.session.simple_query(&sql).await? {
            match message {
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

/// Runs a query with a time limit.
pub(super) async fn query(session: &Session, sql: &str) -> Result<Vec<String>> {
    let response = tokio::time::timeout(STATEMENT_TIMEOUT, session.rows(sql)).await;
    let context = || format!("could not run \"{sql:.200}\"");
    response.with_context(context)?.with_context(context)
}
