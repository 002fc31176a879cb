//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const MARK_COMMIT: Script = (
    "the outcome marker of sessions with their own backend",
    concat!(
        include_str!("mark_commit.sql"),
        include_str!("../session/commit/outcome_marker.sql"),
        include_str!("../session/commit/enable_warnings.sql"),
        include_str!("../session/commit/scope_guard.sql"),
        ";\nend\n$mark$;\n"
    ),
);

pub const SEQUENCE_VALUES: Script =
    ("the sequence values of pooled sessions", include_str!("sequence_values.sql"));
