//! The facts about the database that decide which endpoint transactions the routers mark.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use anyhow::{Context as _, Result};
use synapsedb_pg::client::Client;
use synapsedb_pg::sql::traits::contains;

/// The kinds of objects through which a query can call a function that it does not name, and those that contain them.
const CALLING_OBJECTS: [&str; 10] = [
    "VIEW",
    "RULE",
    "POLICY",
    "FUNCTION",
    "ROUTINE",
    "OPERATOR",
    "CAST",
    "DOMAIN",
    "AGGREGATE",
    "EXTENSION",
];
/// How many checks must find nothing after such DDL. One may be running already, or start before its commit is visible.
const CHECKS_AFTER_DDL: u8 = 2;

/// See the [module](self).
#[derive(Debug, Default)]
pub struct MarkingRules {
    is_forbidden: AtomicBool,
    /// How many more checks must find no object through which a query can write.
    checks_left: AtomicU8,
    /// How many more checks must find nothing that can set the commit scope without a statement that names it.
    scope_checks_left: AtomicU8,
    /// The same for routines and configuration that mention the scope.
    mention_checks_left: AtomicU8,
}

impl MarkingRules {
    /// Whether all roles may write markers.
    pub fn is_allowed(&self) -> bool {
        !self.is_forbidden.load(Ordering::Relaxed)
    }

    /// Whether a query may write although it names no function.
    pub fn may_queries_write(&self) -> bool {
        self.checks_left.load(Ordering::Relaxed) > 0
    }

    /// Whether a routine or the server's configuration may set the commit scope.
    pub fn may_set_scope_indirectly(&self) -> bool {
        self.scope_checks_left.load(Ordering::Relaxed) > 0
    }

    /// Whether a routine or the server's configuration mentions the commit scope.
    pub fn is_scope_mentioned(&self) -> bool {
        self.mention_checks_left.load(Ordering::Relaxed) > 0
    }

    /// A DDL statement with this command tag and text commits on this node.
    pub fn note_ddl(&self, tag: &str, text: &str) {
        let mentions = |word: &[u8]| contains(text.as_bytes(), word);
        if matches!(tag, "CREATE FUNCTION" | "CREATE PROCEDURE")
            && (mentions(b"commit_scope") || mentions(b"set_config"))
        {
            self.scope_checks_left.store(CHECKS_AFTER_DDL, Ordering::Relaxed);
            if mentions(b"commit_scope") || mentions(b"'synapsedb.") {
                self.mention_checks_left.store(CHECKS_AFTER_DDL, Ordering::Relaxed);
            }
        }
        let Some(("CREATE" | "ALTER", object)) = tag.split_once(' ') else { return };
        if CALLING_OBJECTS.contains(&object) || tag == "CREATE SCHEMA" {
            self.checks_left.store(CHECKS_AFTER_DDL, Ordering::Relaxed);
        }
    }

    /// Reads the facts from the catalogs.
    ///
    /// # Errors
    /// The server reports an error.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let rows = client.query_again(include_str!("sql/marking_rules.sql"), &[]).await?;
        let row = rows.first().context("the query for the marking rules returned no row")?;
        self.is_forbidden.store(!row.get::<_, bool>(0), Ordering::Relaxed);
        for (checks_left, column) in
            [(&self.checks_left, 1), (&self.scope_checks_left, 2), (&self.mention_checks_left, 3)]
        {
            let least = u8::from(row.get::<_, bool>(column));
            let next = |left: u8| Some(left.saturating_sub(1).max(least));
            let _ = checks_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        }
        Ok(())
    }
}
