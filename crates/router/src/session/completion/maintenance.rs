//! Follows ANALYZE, VACUUM FULL, CLUSTER and REINDEX until they have committed on the primary, and then passes them to
//! the service that repeats them on the other nodes.

use std::collections::VecDeque;

use bytes::Bytes;
use synapsedb_cluster::maintenance_service::{MaintenanceCommand, MaintenanceContext};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::maintenance::Maintenance;

use crate::servers::connection;
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;

/// How many different commands of one transaction are tracked.
const COMMANDS_MAX: usize = 10_000;

/// The maintenance commands of a session's current transaction.
#[derive(Default)]
pub(crate) struct MaintenanceTracker {
    /// The statements whose completion the server has not reported.
    sent: VecDeque<Maintenance>,
    /// The result of the latest context query.
    context: Option<MaintenanceContext>,
    uncommitted: Vec<MaintenanceCommand>,
    committed: Vec<MaintenanceCommand>,
    /// A savepoint follows an uncommitted command, so a ROLLBACK may leave the command in effect.
    has_savepoint: bool,
    /// The latest statement failed or was a ROLLBACK.
    has_failed: bool,
}

impl MaintenanceTracker {
    /// Records statements that are being sent while no earlier request is in progress.
    pub(crate) fn sent(&mut self, statements: Vec<Maintenance>) {
        self.sent.extend(statements);
    }

    /// Takes the DataRow of a hidden statement. Returns whether it is the row of the context query.
    pub(crate) fn takes_row(&mut self, body: &[u8]) -> bool {
        if self.sent.is_empty() {
            return false;
        }
        let row = connection::row(&Bytes::copy_from_slice(body)).unwrap_or_default();
        let [Some(label), Some(encoded)] = &row[..] else { return false };
        if label != "synapsedb.maintenance" {
            return false;
        }
        self.context = MaintenanceContext::decode(encoded);
        true
    }

    /// The server has reported an error.
    pub(crate) fn failed(&mut self) {
        self.sent.clear();
        self.has_failed = true;
    }

    fn commit(&mut self) {
        self.committed.append(&mut self.uncommitted);
        self.has_savepoint = false;
    }

    /// Takes the body of a CommandComplete.
    pub(super) fn note_completion(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        body: &[u8],
    ) {
        if self.sent.is_empty() && self.uncommitted.is_empty() {
            return;
        }
        let tag = body.strip_suffix(b"\0").unwrap_or(body);
        self.has_failed = tag == b"ROLLBACK";
        match tag {
            b"COMMIT" => self.commit(),
            b"ROLLBACK" if !self.has_savepoint => self.uncommitted.clear(),
            b"SAVEPOINT" => self.has_savepoint = !self.uncommitted.is_empty(),
            _ => {}
        }
        if self.sent.front().is_some_and(|next| next.tag.as_bytes() == tag)
            && let Some(statement) = self.sent.pop_front()
        {
            self.note_maintenance(context, settings, statement);
        }
    }

    fn note_maintenance(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        statement: Maintenance,
    ) {
        let Some(database) = context.database_id() else {
            return;
        };
        let known = self.context.clone().unwrap_or_else(|| Self::known_context(context, settings));
        for command in known.commands(database, statement) {
            // These commands commit their own transactions.
            let is_committed = command.tag == "VACUUM" || command.is_concurrent;
            let list = if is_committed { &mut self.committed } else { &mut self.uncommitted };
            if list.len() < COMMANDS_MAX && list.last() != Some(&command) {
                list.push(command);
            }
        }
    }

    /// The context as of the start of the transaction, for the few positions at which no query can be inserted.
    fn known_context(context: &SessionContext, settings: &ClientSettings) -> MaintenanceContext {
        let setting = |name: &str| settings.wanted().get(name).cloned();
        let path = setting("search_path").map(|path| ("search_path".to_owned(), path));
        MaintenanceContext {
            session_user: setting("session_authorization")
                .unwrap_or_else(|| context.account.user.clone()),
            role: setting("role").unwrap_or_else(|| "none".to_owned()),
            settings: path.into_iter().collect(),
            temporary: Vec::new(),
        }
    }

    /// Takes a ReadyForQuery of the server of `origin`, and passes on the commands that have committed.
    pub(crate) fn responded(&mut self, context: &SessionContext, origin: NodeId, status: u8) {
        if status == b'I' && !self.has_failed {
            self.commit();
        }
        if !self.committed.is_empty()
            && let Some(service) = &context.cluster().maintenance
        {
            service.repeat(origin, std::mem::take(&mut self.committed));
        }
        if status == b'I' {
            *self = MaintenanceTracker::default();
        }
    }
}
