//! Reports a constraint violation that a replica has found. The client's own server raises the error, because it knows
//! the client's privileges and encoding.

use std::cell::RefCell;

use bytes::Bytes;
use synapsedb_cluster::transaction_service::{CommitFailure, Violation};
use synapsedb_pg::wire::backend;

use crate::servers::connection::Connection;
use crate::servers::hidden_statements::{Ending, Responses};
use crate::wire::messages::{self, error_field};

/// The fields that describe the RAISE statement instead of the violation: context, file, line and routine.
const LOCATION: &[u8] = b"WFLR";
/// Makes `prepare_global.sql` return the unique keys that the transaction has written without an upsert.
pub(super) const REQUEST_KEYS: &str = "select synapsedb.report_plain_keys() is null";

/// How many attempts in a row must violate a constraint with one key before a concurrent insert is ruled out.
const ATTEMPTS_MAX: u32 = 3;

/// The violation with which the session's last commits have failed, and their number.
#[derive(Default)]
pub(crate) struct Repetitions(RefCell<(Option<Box<Violation>>, u32)>);

impl Repetitions {
    /// Records a violation, and returns whether retries have failed to avoid it.
    pub(super) fn persists(&self, failure: &CommitFailure) -> bool {
        let (last, count) = &mut *self.0.borrow_mut();
        *count = if *last == failure.violation { *count + 1 } else { 1 };
        last.clone_from(&failure.violation);
        *count >= ATTEMPTS_MAX
    }

    pub(super) fn clear(&self) {
        self.0.take();
    }
}

/// Whether the violating key is in a list of `synapsedb.report_plain_keys()`.
pub(super) fn has_key(failure: &CommitFailure, keys: &str) -> bool {
    let Some(violation) = &failure.violation else { return false };
    let index = hex::encode(format!("{}.{}", violation.schema, violation.constraint)) + ":";
    let detail = hex::encode(violation.detail.as_deref().unwrap_or_default());
    keys.split(' ').filter_map(|key| key.strip_prefix(&index)).any(|values| detail.contains(values))
}

/// The ErrorResponse for a violation. The connection must be outside a transaction.
pub(super) async fn raise(
    server: &mut Connection,
    failure: &CommitFailure,
    responses: &mut Responses,
) -> Option<Bytes> {
    failure.violation.as_ref()?;
    let json = hex::encode(serde_json::to_vec(failure).ok()?);
    let sql = include_str!("violation.sql").replace("$1", &json);
    let body = server.run_hidden(&[&sql], Ending::Sync, responses).await.ok()??;
    let fields = body.split_inclusive(|byte| *byte == 0);
    let fields: Vec<_> =
        fields.filter(|field| !LOCATION.contains(&field[0]) && *field != b"D\0").collect();
    (error_field(&body, b'C') == Some(&failure.sqlstate))
        .then(|| messages::message(backend::ERROR_RESPONSE, &fields))
}
