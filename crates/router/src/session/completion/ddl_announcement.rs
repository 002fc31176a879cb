//! Invalidates the caches of all routers when a client has run DDL, before the client receives ReadyForQuery.

use std::rc::Rc;

use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_pg::sql::traits::Flags;

use crate::route::schema_version::{announce, announce_for_client};
use crate::session::context::SessionContext;

/// The DDL of a session that other routers do not know yet.
#[derive(Default)]
pub(crate) struct DdlAnnouncement {
    /// The change of the current transaction.
    change: Option<SchemaChange>,
    /// The change for which a ReadyForQuery is withheld.
    due: Option<SchemaChange>,
}

impl DdlAnnouncement {
    /// Takes the body of a CommandComplete.
    pub(super) fn note_completion(&mut self, body: &[u8], traits: Flags) {
        if !body.starts_with(b"CREATE ")
            && !body.starts_with(b"ALTER ")
            && !body.ends_with(b" ROLE\0")
        {
            return;
        }
        let tag = body.strip_suffix(b"\0").unwrap_or(body);
        // Temporary tables can be frequent. If the table is permanent after all, replication reports it.
        let may_be_temporary = tag.starts_with(b"CREATE TABLE") && traits.has(Flags::MAY_HOLD);
        if !may_be_temporary && !tag.ends_with(b" INDEX") {
            self.change = self.change.max(Some(SchemaChange::of(tag)));
        }
    }

    /// Returns whether the client waits for [`announce`](Self::announce). Unless the client `may_wait`, a change is
    /// announced in the background.
    pub(crate) fn transaction_ended(
        &mut self,
        context: &SessionContext,
        traits: Flags,
        may_wait: bool,
    ) -> bool {
        let defines = traits.has(Flags::DEFINES).then_some(SchemaChange::Routines);
        let Some(change) = self.change.take().max(defines) else { return false };
        context.worker.schema.advance(change);
        if may_wait {
            self.due = Some(change);
            return true;
        }
        let routes = Rc::clone(&context.worker.routes);
        context.worker.servers.events.spawn(async move {
            announce(&routes.cluster, change, |node| routes.answers(node)).await;
        });
        false
    }

    pub(crate) async fn announce(&mut self, context: &SessionContext) {
        if let Some(change) = self.due.take() {
            announce_for_client(&context.worker.routes, change).await;
        }
    }
}
