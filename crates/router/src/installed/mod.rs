//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const SEQUENCE_VALUES: Script =
    ("the sequence values of pooled sessions", include_str!("sequence_values.sql"));
