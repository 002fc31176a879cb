//! Checks for the requests that cannot be rewritten.

use synapsedb_core::shard::schema::Schema;

use crate::analysis::Analysis;
use crate::refusal::{Refusal, UNSUPPORTED};

/// A replication connection cannot reach other nodes. Its own commands are not valid SQL.
///
/// # Errors
/// The request could see only some rows.
pub fn check_replication(schema: &Schema, statement: &[u8]) -> Result<(), Refusal> {
    match Analysis::of(schema, statement) {
        Ok(Some(_)) => Err(Refusal::of("a replication connection", "Use an ordinary connection.")),
        Err(refusal) if refusal.sqlstate == UNSUPPORTED => Err(refusal),
        _ => Ok(()),
    }
}

/// A FunctionCall has only the OID of its function, which must be a built-in one.
///
/// # Errors
/// The request could see only some rows.
pub fn check_fast_path(body: &[u8]) -> Result<(), Refusal> {
    const FIRST_NORMAL_OID: u32 = 16_384;
    match body.first_chunk().is_some_and(|oid| u32::from_be_bytes(*oid) >= FIRST_NORMAL_OID) {
        true => Err(Refusal::of("a fast-path call of a user's function", "Call it with SELECT.")),
        false => Ok(()),
    }
}
