//! The database properties that determine which endpoint transactions the routers mark or warn about.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use synapsedb_pg::client::Client;

/// See the [module](self).
#[derive(Debug, Default)]
pub struct MarkingRules {
    is_forbidden: AtomicBool,
    is_scope_configured: AtomicBool,
    has_local_large_objects: AtomicBool,
}

impl MarkingRules {
    /// Whether all roles may write markers.
    pub fn is_allowed(&self) -> bool {
        !self.is_forbidden.load(Ordering::Relaxed)
    }

    /// Whether the server's configuration sets the commit scope.
    pub fn is_scope_configured(&self) -> bool {
        self.is_scope_configured.load(Ordering::Relaxed)
    }

    /// Whether the database's large objects are replicated.
    pub fn replicates_large_objects(&self) -> bool {
        !self.has_local_large_objects.load(Ordering::Relaxed)
    }

    /// Reads the facts from the catalogs.
    ///
    /// # Errors
    /// The server reports an error.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let row = client.query_one_again(include_str!("sql/marking_rules.sql"), &[]).await?;
        self.is_forbidden.store(!row.get::<_, bool>(0), Ordering::Relaxed);
        self.is_scope_configured.store(row.get(1), Ordering::Relaxed);
        self.has_local_large_objects.store(row.get(2), Ordering::Relaxed);
        Ok(())
    }
}
