//! Bytes: the event loop of a worker, its sockets, and the messages of PostgreSQL's protocol.

pub(crate) mod event_loop;
pub(crate) mod handover;
pub(crate) mod listen;
pub(crate) mod messages;
pub(crate) mod request;
pub(crate) mod socket;
pub(crate) mod splice;
