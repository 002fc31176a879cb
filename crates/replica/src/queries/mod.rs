//! The statements that several crates run.

#![expect(missing_docs, reason = "each file begins with its description")]

pub const ADVANCE_SLOT: &str = include_str!("advance_slot.sql");
pub const DURABLE_PROGRESS: &str = include_str!("durable_progress.sql");
pub const INHERITED: &str = include_str!("inherited.sql");
pub const KEYLESS_INDEXES: &str = include_str!("keyless_indexes.sql");
pub const ORIGINS: &str = include_str!("origins.sql");
pub const PUT_ORIGIN: &str = include_str!("put_origin.sql");
pub const TABLE_FOREIGN_KEYS: &str = include_str!("table_foreign_keys.sql");
pub const TABLE_KEYS: &str = include_str!("table_keys.sql");
pub const UNQUARANTINE: &str = include_str!("unquarantine.sql");
pub const VISIBLE_COMMITS: &str = include_str!("visible_commits.sql");
pub const WAL_END: &str = include_str!("wal_end.sql");
pub const WRITE_PROBE: &str = include_str!("write_probe.sql");
