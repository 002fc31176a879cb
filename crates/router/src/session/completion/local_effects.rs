//! Warns a client of the write endpoint about statements whose effect stays on one node, and which no event trigger of
//! the cluster sees: ALTER SYSTEM, new tables in a database that is not replicated, and unreplicated large objects.

use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::split_accepted;
use synapsedb_pg::sql::traits::{Flags, contains};

use super::databases::DatabaseState;
use crate::config::Endpoint;
use crate::session::context::SessionContext;
use crate::session::effects::Examination;
use crate::wire::messages::put_warning;

const DETAIL: &str = "The write endpoint uses another node after a failover or a switchover.";
const TABLE_HINT: &str = "Create the table in a replicated database. See `synapsedb database ls`.";

/// The warnings that a session must receive.
#[derive(Default)]
pub(crate) struct LocalEffects {
    /// A statement in progress creates a permanent table in a database that is not replicated.
    creates_table: bool,
    /// The transaction has defined a routine that can create such a table.
    defines_creation: bool,
    /// The session was warned about tables. Code can run for every row or request, so each warning is sent only once.
    has_warned_of_tables: bool,
    has_warned_of_large_objects: bool,
    /// The warnings about code, until the next ReadyForQuery.
    unsent: Option<Box<[u8]>>,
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
        self.defines_creation |= statements.iter().any(|statement| {
            matches!(statement.tag, "CREATE FUNCTION" | "CREATE PROCEDURE")
                && contains(statement.text.as_bytes(), b"create table")
        });
    }

    /// Records the code that the current statement can run.
    pub(super) fn note_code(
        &mut self,
        context: &SessionContext,
        databases: &DatabaseState,
        statement: &Examination,
    ) {
        let Examination { effects, traits, .. } = statement;
        let calls_new_code = self.defines_creation
            && traits.has(Flags::CALLS)
            && (traits.has(Flags::SEVERAL) || !traits.has(Flags::CREATES));
        let name = &context.account.database;
        if (calls_new_code || effects.has(&[Effect::CreatesTable]))
            && !self.creates_table
            && !self.has_warned_of_tables
            && databases.is_local(context)
        {
            let message = format!(
                "database \"{name}\" is not replicated: tables that a routine creates exist on this node only"
            );
            self.has_warned_of_tables = self.queue(context, &message, TABLE_HINT);
        }
        if effects.has(&[Effect::WritesLargeObject]) && !self.has_warned_of_large_objects {
            let hint = if databases.is_local(context) {
                "Store them in a replicated database. See `synapsedb database ls`."
            } else if context
                .cluster()
                .replication_of(name)
                .is_some_and(|it| !it.replicates_large_objects())
            {
                "Run `synapsedb large-objects enable`."
            } else {
                return;
            };
            let message = "large objects are not replicated: their changes affect this node only";
            self.has_warned_of_large_objects = self.queue(context, message, hint);
        }
    }

    /// The warnings that precede the current ReadyForQuery.
    pub(crate) fn take_warnings(&mut self) -> Option<Box<[u8]>> {
        self.unsent.take()
    }

    /// Queues a warning, and returns whether the warning applies.
    fn queue(&mut self, context: &SessionContext, message: &str, hint: &str) -> bool {
        let Some(warning) = warning_for(context, message, hint) else { return false };
        self.unsent = Some([&self.unsent.take().unwrap_or_default(), &warning[..]].concat().into());
        true
    }

    /// Resets the state when no request is in progress and no transaction is open.
    pub(super) fn clear(&mut self) {
        (self.creates_table, self.defines_creation) = (false, false);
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
                TABLE_HINT,
            )
        } else {
            return None;
        };
        warning_for(context, &message, hint)
    }
}

/// The warning, if the session can continue on another node.
fn warning_for(context: &SessionContext, message: &str, hint: &str) -> Option<Vec<u8>> {
    if context.route().to != Endpoint::Write || !context.cluster().has_several_nodes() {
        return None;
    }
    let mut warning = Vec::new();
    put_warning(&mut warning, message, DETAIL, hint);
    Some(warning)
}
