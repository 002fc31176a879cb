//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const DATABASES: Script = ("the list of databases", include_str!("databases.sql"));
pub const DATABASE_COPY: Script = ("the copying of databases", include_str!("database_copy.sql"));
pub const SUBSCRIPTION: Script = ("the view of subscriptions", include_str!("subscription.sql"));
pub const ORPHANS: Script = ("the records of orphans", include_str!("orphans.sql"));
pub const UNLOGGED: Script = ("the emptying of unlogged tables", include_str!("unlogged.sql"));
