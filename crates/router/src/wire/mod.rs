//! Network I/O: a worker's event loop, its sockets and PostgreSQL protocol messages.

pub(crate) mod event_loop;
pub(crate) mod handover;
pub(crate) mod listen;
pub(crate) mod messages;
pub(crate) mod request;
pub(crate) mod socket;
pub(crate) mod splice;
