//! Distinguishes transient errors of the server from permanent ones.

use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

/// The SQLSTATE of a change that must wait for a row of `synapsedb.pending_ddl`. The message names the statement.
pub const AWAITS_DDL: &str = "SY003";

/// The minimum interval between warnings about failed maintenance statements.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The SQLSTATE with which the server rejected a statement, if any.
pub fn sqlstate(error: &anyhow::Error) -> Option<&str> {
    let error = error.downcast_ref::<tokio_postgres::Error>()?;
    Some(error.as_db_error()?.code().code())
}

/// Whether an error is transient, and therefore not caused by the contents of a row.
pub fn is_transient(sqlstate: &str) -> bool {
    matches!(sqlstate, "40001" | "40P01" | "55P03" | "57P01" | "57P02" | "57P03" | AWAITS_DDL)
        || sqlstate.starts_with("53")
        || sqlstate.starts_with("08")
        || sqlstate.starts_with("58")
}

/// The result of a maintenance statement, or `None` if the server rejected it and it should be retried later.
pub fn unless_refused<T>(result: Result<T, tokio_postgres::Error>) -> Result<Option<T>> {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let error = match result {
        Ok(result) => return Ok(Some(result)),
        Err(error) => error,
    };
    let Some(refusal) = error.as_db_error() else { return Err(error.into()) };
    let mut warned_at = WARNED_AT.lock();
    if !is_transient(refusal.code().code())
        && warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL)
    {
        *warned_at = Some(Instant::now());
        tracing::warn!("could not run a maintenance statement, retrying: {refusal}");
    }
    Ok(None)
}
