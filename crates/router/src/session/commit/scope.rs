//! Tracks whether a session's `synapsedb.commit_scope` may be other than `local`, and words the related errors.
//!
//! The server session stores the value, so SET LOCAL, savepoints, RESET and role defaults behave as for any parameter.
//! The router only tracks whether the value *may* be global. If so, it reads the value with a *probe* before each
//! commit (see `interception`). Every other commit is preceded by the scope guard, which fails if the router
//! has missed a change (see `marker_sql`), or its request is preceded by an inspection (see `inspection`).

use bytes::Bytes;
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::Scope;
use synapsedb_pg::sql::traits::{Flags, contains, mentions_commit_scope};

use super::CommitState;
use super::written_table::WrittenTable;
use crate::route::default_scopes;
use crate::servers::connection::{self, Connection};
use crate::servers::settings::{COMMIT_SCOPE, is_local_scope};
use crate::session::context::SessionContext;
use crate::session::effects::SCOPE;
use crate::session::routing::router_settings::SettingError;
use crate::session::settings::ClientSettings;
use crate::session::shards::ShardState;
use crate::wire::messages::{self, error_field};

pub(super) const ROLLED_BACK: &str = "The transaction was rolled back.";
pub(super) const USE_LOCAL: &str =
    "Run SET LOCAL synapsedb.commit_scope = 'local' first to commit without a vote.";
pub(super) const USE_LOCAL_SESSION: &str =
    "Run SET synapsedb.commit_scope = 'local' by itself first to commit without a vote.";
/// The invalid boolean with which the scope guard fails.
const MISSED: &str = "\"synapsedb.commit_scope is not local\"";

/// Parses a value of `synapsedb.commit_scope`; `None` is `local`.
///
/// # Errors
/// The value is invalid.
pub(crate) fn parse_scope(value: &str) -> Result<Option<Scope>, SettingError> {
    match value.to_ascii_lowercase().as_str() {
        "majority" => Ok(Some(Scope::Majority)),
        "all" => Ok(Some(Scope::All)),
        local if is_local_scope(local) => Ok(None),
        _ => Err(SettingError::CommitScope(value.to_owned())),
    }
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The transaction has failed, so the scope is unknown.
    Failed,
    Local,
    Global {
        value: String,
        has_written: bool,
        /// The commit will run the query of a WITH HOLD cursor, which may write.
        holds_cursor: bool,
    },
}

/// An intercepted statement that ends a write transaction in a global scope. It is the first message of the input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    /// The traits of the statement: COMMIT, COMMIT AND CHAIN or PREPARE TRANSACTION.
    pub(crate) traits: Flags,
    /// Whether the transaction is a block, rather than an implicit transaction.
    pub(super) in_block: bool,
}

/// The state of the commit scope on the session's current server connection.
#[derive(Debug, Default)]
pub(crate) struct ScopeState {
    /// The session's value was not `local` when the state was last determined.
    is_global: bool,
    /// RESET selects a scope other than `local`.
    pub(super) resets_to_global: bool,
    /// An inspection could not rule out a global scope for the current transaction.
    pub(super) is_suspect: bool,
    /// The router has made the transaction read-only for its commit.
    pub(super) is_read_only: bool,
    /// The transaction may change the scope of a role or a database.
    changes_default: bool,
    /// The client's next message has been inspected, and may set the scope.
    pub(super) has_setter: bool,
    is_probing: bool,
    /// The probe for the current message follows the query for hidden changes.
    pub(super) follows_report: bool,
    /// The result of the probe that precedes the client's next message.
    pub(super) probe: Option<Probe>,
    /// The router has just responded to a commit itself.
    pub(super) has_responded: bool,
    /// A commit by Execute has failed, so the router skips the client's messages up to the next Sync.
    pub(super) is_skipping: bool,
    /// The rest of the current client message is dropped.
    pub(super) drops_input: bool,
    pub(crate) written: WrittenTable,
}

impl ScopeState {
    /// The current message is not forwarded. If it `is_incomplete`, its rest is dropped when it arrives.
    pub(crate) fn drop_rest(&mut self, is_incomplete: bool) {
        self.drops_input = is_incomplete;
    }

    /// The state for a connection whose settings are known.
    pub(crate) fn of(server: &Connection) -> Self {
        let value = server.applied.get(COMMIT_SCOPE);
        let is_global = value.map_or(server.starts_global, |value| !is_local_scope(value));
        Self { is_global, resets_to_global: server.starts_global, ..Self::default() }
    }

    /// The state for a connection whose settings could not be read.
    pub(crate) fn unknown(server: &Connection) -> Self {
        Self { is_global: true, ..Self::of(server) }
    }

    /// Records a statement of the client.
    pub(crate) fn note_text(&mut self, text: &[u8], seen: Flags) {
        // These are the traits of ALTER ROLE, ALTER DATABASE and DO.
        self.changes_default |= seen.has(Flags::SETS_UNNAMED)
            && seen.has(Flags::UTILITY)
            && contains(text, b"alter")
            && (mentions_commit_scope(text) || contains(text, b"reset") && contains(text, b"all"));
    }

    /// Discards the results that applied to the client message that has just been handled.
    pub(crate) fn message_done(&mut self) {
        (self.probe, self.has_setter, self.follows_report) = (None, false, false);
    }

    /// The last outstanding ReadyForQuery has arrived.
    pub(crate) fn responded(&mut self, status: u8) {
        self.is_read_only = false;
        self.is_suspect &= status != b'I';
    }

    /// Holds the client's messages back until the hidden statements have their responses.
    pub(crate) fn start_probe(&mut self) {
        (self.is_probing, self.probe) = (true, None);
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.is_probing
    }

    /// Takes the DataRow of a hidden statement. The probe's row is the last.
    pub(crate) fn note_row(&mut self, body: &[u8]) {
        let row = connection::row(&Bytes::copy_from_slice(body)).unwrap_or_default();
        let [value, Some(has_written), Some(holds_cursor)] = &row[..] else { return };
        let (has_written, holds_cursor) = (has_written == "t", holds_cursor == "t");
        self.probe = Some(match value.clone().filter(|value| !is_local_scope(value)) {
            Some(value) => Probe::Global { value, has_written, holds_cursor },
            None => Probe::Local,
        });
    }

    /// Whether the response to the probe has just ended.
    pub(crate) fn finishes_probe(&mut self, server: &Connection) -> bool {
        if !self.is_probing || !server.expected.is_drained() || server.passing > 0 {
            return false;
        }
        self.is_probing = false;
        if self.probe.is_none() || server.expected.is_skipping() {
            self.probe = Some(Probe::Failed);
        }
        true
    }

    /// The server has reported that the transaction needs votes.
    pub(crate) fn suspect(&mut self) {
        self.is_suspect = true;
    }

    pub(crate) fn changes_default(&self) -> bool {
        self.changes_default
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.has_responded
    }

    pub(crate) fn take_responded(&mut self) -> bool {
        std::mem::take(&mut self.has_responded)
    }

    /// Whether the beginning of the current request was sent before the scope was checked.
    pub(crate) fn has_split_request(&self) -> bool {
        self.probe.is_some() || self.is_skipping
    }

    /// Takes a client message of this type. Returns whether it is skipped after a failed commit.
    pub(crate) fn skips(&mut self, tag: u8) -> bool {
        self.is_skipping &= !matches!(tag, b'S' | b'X');
        self.is_skipping
    }

    /// Takes a part of a client message's body. Returns whether it is dropped.
    pub(crate) fn drops_chunk(&mut self, has_more: bool) -> bool {
        let drops = self.drops_input;
        self.drops_input &= has_more;
        drops
    }

    /// The intercepted commit needs no vote, and continues as a local one.
    pub(crate) fn commit_locally(&mut self) {
        let probe = self.probe.replace(Probe::Local);
        self.is_read_only = matches!(probe, Some(Probe::Global { holds_cursor: true, .. }));
    }
}

impl CommitState {
    /// Whether the commits on the current server connection get the scope guard, alone or as part of a marker.
    pub(super) fn guards_scope(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
        server: &Connection,
    ) -> bool {
        !context.route().guarded
            && !context.is_replication()
            && context.worker.markers.is_replicated(&context.account.database)
            && (context.marks_endpoint()
                || self.is_scope_uncertain(context, settings)
                || self.confirmation.may_lack_warnings(server))
    }

    /// Whether the scope may be set in a way that the router does not track. If not, no check is added.
    pub(super) fn is_scope_uncertain(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
    ) -> bool {
        self.may_hide_scope
            || self.may_be_global(context, settings)
            || settings.effects.exist(SCOPE)
            || settings.effects.current().effects.has(SCOPE)
            || settings.effects.is_pending()
            || context.worker.markers.is_scope_configured(&context.account.database)
    }

    /// Whether a commit on the current server connection may have a scope other than `local`.
    pub(super) fn may_be_global(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
    ) -> bool {
        let is_suspect = self.scope.is_suspect || self.has_hidden_scope;
        (is_suspect || settings.traits().has(Flags::SETS_SCOPE) || self.may_stay_global(settings))
            && !context.route().guarded
    }

    /// Whether the scope may be other than `local` after the current transaction.
    pub(super) fn may_stay_global(&self, settings: &ClientSettings) -> bool {
        let may_change = self.scope.resets_to_global || settings.traits().has(Flags::SETS_SCOPE);
        self.scope.is_global || may_change && settings.traits().has(Flags::MAY_SET)
    }

    /// If the transaction that has ended on `origin` may have changed the scope of a role or a database, waits until
    /// the change applies to logins on every node.
    pub(crate) async fn await_default_scope(
        &mut self,
        context: &SessionContext,
        out: &mut Vec<u8>,
        origin: NodeId,
    ) {
        let cluster = context.cluster();
        if !std::mem::take(&mut self.scope.changes_default) || cluster.replication.is_none() {
            return;
        }
        for node in default_scopes::wait_for_members(cluster, origin).await {
            let message = format!(
                "the defaults of synapsedb.commit_scope have not been replicated to node {node} yet"
            );
            let detail = "Sessions that start through that node can still get the previous scope.";
            let hint = "Check the replication lag with `synapsedb status`.";
            messages::put_warning(out, &message, detail, hint);
        }
    }

    /// The error that replaces a server's ErrorResponse whose real cause is the commit scope.
    pub(crate) fn explain(
        &mut self,
        context: &SessionContext,
        shards: &ShardState,
        server: &Connection,
        body: &[u8],
    ) -> Option<Bytes> {
        let is_hidden = self.wrapper.is_hidden_for_scope() || self.marking.is_hidden_block();
        let (message, hint) = match error_field(body, b'C')? {
            "2D000" if is_hidden && shards.is_distributed() => (
                "a procedure or DO block cannot end a transaction that may need two-phase commit",
                "It locks rows in a database with distributed tables, or has a global scope. Commit from the client.",
            ),
            "2D000" if is_hidden => (
                "a procedure or DO block cannot end a transaction unless synapsedb.commit_scope is \"local\"",
                USE_LOCAL_SESSION,
            ),
            "25006" if self.scope.is_read_only => (
                "the query of a WITH HOLD cursor cannot write unless synapsedb.commit_scope is \"local\"",
                USE_LOCAL,
            ),
            "22P02" if error_field(body, b'M')?.contains(MISSED) => {
                self.has_hidden_scope = true;
                // After a reload of the server's configuration, only new connections know their initial scope.
                context.account.pool(&context.worker.servers, &server.cancel.address).renew();
                (
                    "cannot commit because synapsedb.commit_scope was changed in a way that the router cannot detect",
                    "Retry the transaction in this session, or set the scope with SET or SET LOCAL.",
                )
            }
            _ => return None,
        };
        Some(messages::error("0A000", message, Some(ROLLED_BACK), Some(hint)))
    }
}

#[cfg(test)]
mod tests {
    use synapsedb_pg::sql::traits::Traits;

    use super::*;

    #[test]
    fn changes_of_default_scopes_are_recognized() {
        for (text, changes) in [
            ("ALTER ROLE app SET synapsedb.commit_scope = 'all'", true),
            ("alter database d reset synapsedb.commit_scope", true),
            ("alter user app in database d reset all", true),
            ("alter role app set work_mem = '1MB'", false),
            ("alter table t add commit_scope text", false),
            ("set synapsedb.commit_scope = 'all'", false),
        ] {
            let mut scope = ScopeState::default();
            scope.note_text(text.as_bytes(), Traits::of(text.as_bytes()).flags);
            assert_eq!(scope.changes_default, changes, "{text}");
        }
    }
}
