//! The reasons why a transaction cannot be replayed.

use synapsedb_cluster::transaction_service::{CommitFailure, Violation};
use synapsedb_replica::server_errors::is_transient;
use tokio_postgres::error::DbError;

/// Why a node cannot vote for a transaction.
#[derive(Debug, thiserror::Error)]
pub enum VoteError {
    /// A concurrent transaction conflicts, so a retry can succeed. The sentence contains no row values.
    #[error("{0}")]
    Conflict(String),
    /// The changes cannot be replayed on this node. The sentence contains no row values.
    #[error("{0}")]
    Unsupported(String),
    /// A constraint of a partially stored table is violated by a row that the origin may be unable to see.
    #[error("{0}")]
    Violation(CommitFailure),
    /// The server or the agent failed, which implies nothing about the transaction.
    #[error("{0:#}")]
    Failed(anyhow::Error),
}

/// A refusal by the replay itself, as opposed to an error of the server. The text is a lowercase phrase.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Unsupported(String),
}

impl Refusal {
    /// The table is not defined as it was for the transaction.
    pub(super) fn redefined(table: &str) -> Self {
        Self::Conflict(format!("the definition of table {table} has changed"))
    }
}

impl From<anyhow::Error> for VoteError {
    fn from(error: anyhow::Error) -> Self {
        if let Some(failure) = error.downcast_ref::<CommitFailure>() {
            return Self::Violation(failure.clone());
        }
        let server = error.downcast_ref::<tokio_postgres::Error>();
        let refusal = server.and_then(tokio_postgres::Error::as_db_error).and_then(refusal_of);
        match refusal.as_ref().or_else(|| error.downcast_ref()) {
            Some(Refusal::Conflict(phrase)) => Self::Conflict(sentence(phrase)),
            Some(Refusal::Unsupported(phrase)) => Self::Unsupported(sentence(phrase)),
            None => Self::Failed(error),
        }
    }
}

/// The client's error for a violated constraint.
pub(super) fn violated(sqlstate: &str, message: String, violation: Violation) -> CommitFailure {
    let (sqlstate, violation) = (sqlstate.to_owned(), Some(Box::new(violation)));
    CommitFailure { sqlstate, message, detail: None, hint: None, violation }
}

/// The client's error, if the server reports a conflict with another row of the table.
pub(super) fn duplicate(error: &DbError) -> Option<CommitFailure> {
    let violation = Violation {
        schema: error.schema()?.to_owned(),
        table: error.table()?.to_owned(),
        constraint: error.constraint()?.to_owned(),
        detail: error.detail().map(str::to_owned),
    };
    let sqlstate = error.code().code();
    matches!(sqlstate, "23505" | "23P01")
        .then(|| violated(sqlstate, error.message().to_owned(), violation))
}

/// The refusal of the transaction that a server error implies, if any.
fn refusal_of(error: &DbError) -> Option<Refusal> {
    let code = error.code().code();
    let table = error.table().map(|table| format!(" of table \"{table}\"")).unwrap_or_default();
    Some(match code {
        "40001" | "40P01" | "55P03" => {
            Refusal::Conflict("it waited for a lock of a concurrent transaction".to_owned())
        }
        "SY001" => Refusal::Conflict("the definition of one of its tables has changed".to_owned()),
        "42P01" | "42703" | "3F000" => Refusal::Conflict(error.message().to_owned()),
        _ if code.starts_with("23") => Refusal::Conflict(match error.constraint() {
            Some(name) => format!("it would violate constraint \"{name}\"{table}"),
            None => format!("it would violate a constraint{table}"),
        }),
        _ if is_transient(code) || code.starts_with("57") || code.starts_with("XX") => return None,
        _ if code == "0A000" || code.starts_with("42") => {
            Refusal::Unsupported(error.message().to_owned())
        }
        // Other messages can quote values.
        _ => Refusal::Unsupported(format!("writing its rows failed with SQLSTATE {code}")),
    })
}

fn sentence(phrase: &str) -> String {
    let mut characters = phrase.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}
