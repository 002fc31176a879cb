//! Tests against a real PostgreSQL server, which the tests initialize, start and stop.

#![allow(clippy::unwrap_used)]

mod encoding;
mod replication;
mod scram;
mod session;
mod sql;
mod support;
mod traits;
