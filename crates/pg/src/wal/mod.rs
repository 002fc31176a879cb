//! Reads a server's WAL without logical decoding, for the transactions at which logical decoding fails.
//!
//! The formats are those of PostgreSQL 15 to 18 on little-endian 64-bit platforms. On any other server, [`Reader`]
//! returns an error.

mod reader;
mod record;
pub mod tuple;

pub use reader::Reader;
pub use record::{Commit, Content, Record, RelationFile, RowChange};
