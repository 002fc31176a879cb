//! Invalidates the caches of all routers when a client has run DDL, before the client receives ReadyForQuery.

use std::rc::Rc;

use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_pg::sql::traits::Flags;

use super::Session;
use super::token_report::READY;
use crate::route::schema_version::announce;
use crate::servers::connection::Connection;

/// The DDL of a session that other routers do not know yet.
#[derive(Default)]
pub(super) struct DdlAnnouncement {
    /// The change of the current transaction.
    change: Option<SchemaChange>,
    /// The change for which a ReadyForQuery is withheld.
    pub(super) due: Option<SchemaChange>,
}

impl Session {
    /// Takes the body of a CommandComplete.
    pub(super) fn note_ddl(&mut self, body: &[u8]) {
        if !body.starts_with(b"CREATE ") && !body.starts_with(b"ALTER ") {
            return;
        }
        let tag = body.strip_suffix(b"\0").unwrap_or(body);
        // Temporary tables can be frequent. If the table is permanent after all, replication reports it.
        let may_be_temporary = tag.starts_with(b"CREATE TABLE") && self.traits.has(Flags::MAY_HOLD);
        if !may_be_temporary && !tag.ends_with(b" INDEX") {
            self.ddl.change = self.ddl.change.max(Some(SchemaChange::of(tag)));
        }
    }

    /// Takes a ReadyForQuery. Returns whether it is withheld until [`announce_ddl`](Self::announce_ddl).
    pub(super) fn withholds_for_ddl(&mut self, server: &Connection) -> bool {
        if server.status != b'I' {
            return false;
        }
        let defines = self.traits.has(Flags::DEFINES).then_some(SchemaChange::Routines);
        let Some(change) = self.ddl.change.take().max(defines) else { return false };
        self.worker.schema.advance(change);
        let is_last = server.expected.is_settled() && self.inbox.is_between_requests();
        if is_last {
            self.traits.remove(Flags::DEFINES);
        }
        if is_last && self.inbox.is_empty() && !self.inbox.is_fresh() && !self.ending {
            self.ddl.due = Some(change);
            return true;
        }
        let routes = Rc::clone(&self.worker.routes);
        self.worker.servers.events.spawn(async move {
            announce(&routes.cluster, change, |node| routes.answers(node)).await;
        });
        false
    }

    /// Announces the change, and sends the withheld ReadyForQuery.
    pub(super) async fn announce_ddl(&mut self, change: SchemaChange) {
        let routes = &self.worker.routes;
        announce(&routes.cluster, change, |node| routes.answers(node)).await;
        self.release_ddl_response();
    }

    /// Sends the withheld ReadyForQuery, if any, unless it also waits for the consistency token.
    pub(super) fn release_ddl_response(&mut self) {
        if self.ddl.due.take().is_some() && !self.token_report.keeps_ready() {
            self.unsent.extend_from_slice(&READY);
        }
    }
}
