//! PostgreSQL's wire protocol (client and server side), logical replication and SQL analysis.
//!
//! This crate knows nothing about clusters: an origin is only a name here. There are two kinds of connection:
//! [`client`] for control SQL (a `tokio_postgres` client) and [`conn`] for performance-critical work (its own framing,
//! with pipelining left to the caller). [`replication`] reads a logical slot, [`pgoutput`] decodes the slot's messages,
//! [`base_backup`] copies a server and its WAL, [`wire`] defines the messages of both directions, [`sql`] analyzes
//! statements with PostgreSQL's parser, [`quote`] quotes identifiers and literals, and [`scram`] implements password
//! verifiers and authentication. [`wal`] reads WAL records without logical decoding, and [`encoding`] converts
//! the text of databases that are not in UTF-8.

pub mod backup_filter;
pub mod base_backup;
pub mod client;
pub mod config;
pub mod conn;
pub mod encoding;
pub mod error;
mod libpq;
pub mod pgoutput;
pub mod quote;
pub mod readiness;
pub mod relay;
pub mod replication;
pub mod scram;
pub mod sql;
pub mod text_conversion;
pub mod tls;
mod transport;
pub mod wal;
pub mod wire;

pub use config::{Config, Host};
pub use error::{Error, ErrorKind, Result};
