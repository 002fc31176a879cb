//! The reasons why a transaction cannot be replayed.

use synapsedb_replica::server_errors::is_transient;
use tokio_postgres::error::DbError;

/// Why a node cannot vote for a transaction.
#[derive(Debug, thiserror::Error)]
pub enum VoteError {
    /// A concurrent transaction is in the way, so a retry can succeed. The sentence contains no row values.
    #[error("{0}")]
    Conflict(String),
    /// The changes cannot be replayed on this node. The sentence contains no row values.
    #[error("{0}")]
    Unsupported(String),
    /// A key exists in a partially stored table, where the origin may be unable to see it. The server's message.
    #[error("{0}")]
    Duplicate(String),
    /// The server or the agent failed, which says nothing about the transaction.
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
        let server = error.downcast_ref::<tokio_postgres::Error>();
        let refusal = server.and_then(tokio_postgres::Error::as_db_error).and_then(refusal_of);
        match refusal.as_ref().or_else(|| error.downcast_ref()) {
            Some(Refusal::Conflict(phrase)) => Self::Conflict(sentence(phrase)),
            Some(Refusal::Unsupported(phrase)) => Self::Unsupported(sentence(phrase)),
            None => Self::Failed(error),
        }
    }
}

/// What an error of the server says about the transaction, if anything.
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
