//! This crate's part of schema `synapsedb`. `synapsedb_ops::installed` defines the order of installation.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const DURABILITY: Script = ("the durability classes", include_str!("durability.sql"));
pub const PUBLICATIONS: Script =
    ("the publications for all tables", include_str!("publications.sql"));
pub const WRITER_SETTINGS: Script =
    ("the settings of writers", include_str!("writer_settings.sql"));
pub const MERGE_DEFECT: Script = ("the workaround for MERGE", include_str!("merge_defect.sql"));
pub const SETTINGS_TRIGGERS: Script =
    ("the triggers for those settings", include_str!("settings_triggers.sql"));
pub const VIRTUAL_COLUMNS: Script =
    ("the check for virtual columns", include_str!("virtual_columns.sql"));
pub const STARTUP_PUBLICATIONS: Script =
    ("the publications for all tables", "select synapsedb.maintain_publications()");
pub const STARTUP_SETTINGS_TRIGGERS: Script =
    ("the triggers for the settings of writers", include_str!("startup_settings_triggers.sql"));
