//! A *copy* of a global transaction: a spooled transaction whose first message names the GID.

use synapsedb_core::two_phase::Gid;
use synapsedb_pg::pgoutput;
use synapsedb_spool::Frame;

/// The prefix of that message. Only the publisher writes it; users' messages are never spooled.
pub const PREFIX: &str = "synapsedb.global";

/// The first message of a copy.
pub fn message(gid: &Gid) -> Vec<u8> {
    pgoutput::logical_message(PREFIX, gid.to_string().as_bytes())
}

/// The GID that a spooled message names, if it is the first message of a copy.
pub fn gid_in(message: &[u8]) -> Option<Gid> {
    std::str::from_utf8(pgoutput::logical_content(message, PREFIX)?).ok()?.parse().ok()
}

/// The GID of the copy that starts with this frame, if any.
pub fn gid_of(frame: &Frame) -> Option<Gid> {
    gid_in(frame.message_slices().next().filter(|_| frame.is_first())?)
}
