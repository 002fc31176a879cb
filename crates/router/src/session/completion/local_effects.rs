//! Warns a client of the write endpoint about statements whose effect stays on one node, and which no event trigger of
//! the cluster sees: ALTER SYSTEM, and new tables in a database that is not replicated.

use synapsedb_pg::sql::split_accepted;
use synapsedb_pg::sql::traits::contains;

use crate::config::Endpoint;
use crate::session::context::SessionContext;
use crate::wire::messages::put_warning;

/// Whether a statement in progress creates a permanent table in a database that is not replicated.
#[derive(Default)]
pub(crate) struct LocalEffects {
    creates_table: bool,
}

impl LocalEffects {
    /// Records a query string that may create objects in such a database.
    pub(super) fn note_creation(&mut self, text: &[u8]) {
        let statements = split_accepted(&String::from_utf8_lossy(text)).unwrap_or_default();
        self.creates_table |= statements.iter().any(|statement| match statement.tag {
            "CREATE TABLE" | "CREATE TABLE AS" | "SELECT INTO" => !statement.temporary,
            "DO" => contains(statement.text.as_bytes(), b"create table"),
            _ => false,
        });
    }

    /// No request is in progress, and no transaction is open.
    pub(super) fn clear(&mut self) {
        self.creates_table = false;
    }

    /// Takes the body of a CommandComplete. Returns the warning that precedes it, if any.
    pub(crate) fn warning(&mut self, context: &SessionContext, body: &[u8]) -> Option<Vec<u8>> {
        let may_create =
            || body.starts_with(b"CREATE TABLE") || body.starts_with(b"SELECT") || body == b"DO\0";
        let (message, hint) = if body == b"ALTER SYSTEM\0" {
            (
                "ALTER SYSTEM is not replicated: it took effect on this node only".to_owned(),
                "Use `synapsedb config set` to change a parameter on all nodes.",
            )
        } else if self.creates_table && may_create() {
            self.creates_table = false;
            let name = &context.account.database;
            (
                format!(
                    "database \"{name}\" is not replicated: the table exists on this node only"
                ),
                "Create the table in a replicated database. See `synapsedb database ls`.",
            )
        } else {
            return None;
        };
        if context.route().to != Endpoint::Write || !context.cluster().has_several_nodes() {
            return None;
        }
        let mut warning = Vec::new();
        let detail = "The write endpoint uses another node after a failover or a switchover.";
        put_warning(&mut warning, &message, detail, hint);
        Some(warning)
    }
}
