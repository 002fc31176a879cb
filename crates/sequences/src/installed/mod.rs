//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const SEQUENCES: Script = ("the sequences", include_str!("sequences.sql"));
pub const UNDIVIDED_SEQUENCES: Script =
    ("the positions of undivided sequences", include_str!("undivided_sequences.sql"));
pub const SEQUENCE_COPIES: Script =
    ("the sequences of dumps and copies", include_str!("sequence_copies.sql"));
