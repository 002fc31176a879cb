//! All direct writes to system catalogs, each with the reason why no supported command can replace it.
//!
//! The functions run with their caller's privileges, and only superusers may execute them. The plain scripts do not
//! need the internal schema of this release. Tidy rejects catalog writes elsewhere. A new one needs an entry in
//! `docs/uninstalling.md`, and a case in the test `catalog_writes_work_on_this_major_version`.

#![expect(missing_docs, reason = "each script has its description")]

use synapsedb_cluster::postgres::Script;

pub const FUNCTIONS: Script = (
    "the functions that write catalogs",
    concat!(
        include_str!("relations.sql"),
        include_str!("triggers.sql"),
        include_str!("objects.sql"),
        include_str!("large_objects.sql"),
    ),
);
pub const HIDE: Script = ("the dump exclusions", include_str!("hide.sql"));
pub const REVEAL: Script = ("the removal of dump exclusions", include_str!("reveal.sql"));
pub const RENAME_ORIGIN: &str = include_str!("rename_origin.sql");
pub const EXPORT_ORIGINS: &str = include_str!("export_origins.sql");
pub(crate) const RECORD_VERSION: &str = include_str!("record_schema_version.sql");
