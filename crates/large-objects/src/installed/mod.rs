//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const LARGE_OBJECTS: Script =
    ("the tables of large objects", include_str!("large_objects.sql"));
pub const LARGE_OBJECT_CAPTURE: Script =
    ("the capture of large objects", include_str!("large_object_capture.sql"));
pub const LARGE_OBJECT_WRAPPERS: Script =
    ("the wrappers of large object functions", include_str!("large_object_wrappers.sql"));
pub const STARTUP_LARGE_OBJECT_WRAPPERS: Script =
    ("the wrappers of large object functions", "select synapsedb.update_large_object_wrappers()");
