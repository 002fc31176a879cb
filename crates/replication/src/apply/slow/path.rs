//! Functions of users' tables, in an index or a check, that name others without a schema: where they were written, the
//! session's `search_path` found these. The lanes have none of a user, so statements on such a table search the table's
//! schema and `public` once a function has failed.

use bytes::Bytes;

use super::super::lane::Lane;
use super::SlowPath;
use crate::recent::relation_id;

impl SlowPath {
    /// Whether statements on the table need its schema and `public` in the `search_path`.
    pub(in super::super) fn searches_schema(&self, table: &str) -> bool {
        self.path.contains(table)
    }
}

impl Lane<'_> {
    /// Whether a row may be refused for want of a `search_path`, and its table had none yet. The table's next plan has.
    pub(super) fn learns_path(&mut self, raw: &Bytes, sqlstate: Option<&str>) -> bool {
        // No such function, table, type or schema.
        let is_named = matches!(sqlstate, Some("42883" | "42P01" | "42704" | "3F000"));
        if !is_named || !matches!(raw.first(), Some(b'I' | b'U' | b'D')) {
            return false;
        }
        let Some((_, Some(plan))) = self.plans.named(relation_id(raw)) else { return false };
        self.slow.path.insert(self.plans[plan].table().to_owned())
    }
}
