//! Keeps a client from decoding a value with the type information of another node.
//!
//! A user-defined type has a different OID on each node, and drivers look these OIDs up once per connection.

use super::proof::Proof;
use crate::session::client::ClientStream;
use crate::session::context::SessionContext;
use crate::session::statements::signature::{columns_of, oids, type_of};
use crate::wire::messages::{Failure, split_text};

/// PostgreSQL's `FirstNormalObjectId`.
const USER_OID_MIN: u32 = 16384;
pub(crate) const ROW_DESCRIPTION: u8 = b'T';
pub(crate) const PARAMETER_DESCRIPTION: u8 = b't';

/// Whether the body of a RowDescription or a ParameterDescription has the OID of a user-defined type.
pub(crate) fn are_described(tag: u8, body: &[u8]) -> bool {
    if tag == PARAMETER_DESCRIPTION {
        return are_listed(body);
    }
    columns_of(body).any(|(_, fields)| is_user_defined(type_of(fields)))
}

/// The body of a RowDescription without the tables and column numbers. The client would look them up on the primary,
/// where a replica's OIDs denote other tables.
pub(crate) fn without_tables(body: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(body.len());
    copy.extend(body.iter().take(2));
    for (name, fields) in columns_of(body) {
        copy.extend_from_slice(name);
        // The name's terminator, the table and the column number.
        copy.extend_from_slice(&[0; 7]);
        copy.extend_from_slice(&fields[6..]);
    }
    copy
}

/// Like [`are_described`] for the part of a Parse body that follows the statement's name.
pub(crate) fn are_declared(parse: &[u8]) -> bool {
    split_text(parse).is_some_and(|(_, types)| are_listed(types))
}

fn are_listed(counted: &[u8]) -> bool {
    oids(counted).iter().copied().any(is_user_defined)
}

fn is_user_defined(oid: [u8; 4]) -> bool {
    u32::from_be_bytes(oid) >= USER_OID_MIN
}

/// Handles such an OID that is about to pass between the client and its backend. A read that the router has sent to a
/// replica runs again on the primary, so that the client learns the OIDs of the node on which it will write.
///
/// # Errors
/// The client may know the OIDs of another node, so its session must end.
pub(crate) fn admit(
    context: &SessionContext,
    client: &mut ClientStream,
    proof: &mut Proof,
    data: impl FnOnce() -> String,
) -> Result<(), Failure> {
    if !client.pacing.is_guess() {
        proof.refute(context, "OIDs of user-defined types");
    } else if client.pacing.must_rerun() || client.retry.is_possible() && !context.is_pinned() {
        client.pacing.set_must_rerun(true);
        return Ok(());
    } else {
        proof.note_oids_of(data());
    }
    if !proof.has_foreign_oids() {
        return Ok(());
    }
    Err(super::termination(
        context,
        "it has moved to a node on which user-defined types have other OIDs",
    ))
}
