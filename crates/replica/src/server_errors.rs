//! Distinguishes transient errors of the server from permanent ones.

use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_pg::wire::backend::ServerError;

/// The SQLSTATE of a change that must wait for a row of `synapsedb.pending_ddl`. The message names the statement.
pub const AWAITS_DDL: &str = "SY003";

/// The routines that report an error of a foreign server or of procedural code, which can have any SQLSTATE.
const RELAYING_ROUTINES: [&str; 5] =
    ["exec_stmt_raise", "pgfdw_report", "dblink_res_", "PLy_", "throw_tcl_error"];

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

/// Whether the cause is a condition of this node that quarantine must not hide, however long it lasts: a lock,
/// pending DDL, a cancellation, a shutdown, or a lack of disk space, memory or working I/O.
pub fn is_local_condition(error: &ServerError) -> bool {
    let routine = error.routine.as_deref().unwrap_or_default();
    let function = error.context.as_deref().and_then(|context| context.lines().next());
    let is_ours =
        routine == "exec_stmt_raise" && function.is_some_and(|line| line.contains("synapsedb."));
    let is_relayed = !is_ours && RELAYING_ROUTINES.iter().any(|name| routine.starts_with(name));
    let is_lock = matches!(error.sqlstate.as_str(), "40001" | "40P01" | "55P03" | "57014");
    let is_resource = matches!(error.sqlstate.as_str(), "53000" | "53100" | "53200" | "58030");
    error.is_fatal() || error.sqlstate == AWAITS_DDL || (is_lock || is_resource) && !is_relayed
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
