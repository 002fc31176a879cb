//! A client session: waits for a request, checks out a server connection, relays bytes in both directions, and releases
//! the connection when the transaction ends.
//!
//! `lifecycle` drives these steps, and is the only module with access to a [`Session`]. `upstream` plans and forwards
//! the client's messages, and `downstream` forwards the responses. Each of the other directories owns one part of the
//! session's state, and contains the rules that depend on that part's private fields. A session has either its own
//! `backend`, which is the default, or uses `pooling`. Pooling and sharding take part through `modules`.

mod backend;
pub(crate) mod cancel;
mod client;
mod commit;
mod completion;
mod context;
mod downstream;
mod effects;
mod lifecycle;
mod listen;
mod modules;
mod moves;
pub(crate) mod pid;
mod pooling;
mod routing;
mod settings;
mod shards;
mod split;
mod sql_text;
pub(crate) mod statements;
mod stop_reason;
mod upstream;
pub(crate) mod worker;

pub(crate) use completion::drop_database;
pub(crate) use lifecycle::{Greeting, Session, handover};
pub(crate) use routing::startup_settings;
