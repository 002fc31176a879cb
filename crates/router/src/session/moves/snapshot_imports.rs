//! Moves a transaction that imports a snapshot to the node that exported it.

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::session_scope::imported_snapshot;
use synapsedb_pg::sql::traits::Flags;

use super::{MoveAction, MoveState, SnapshotImport};
use crate::route::snapshots;
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::second_text;
use crate::wire::request::messages_of;

impl Planner<'_, '_> {
    /// Handles a Query. Returns `None` if it continues as usual.
    pub(crate) fn follow_query_snapshot(&mut self, text: &[u8], seen: Flags) -> Option<Plan> {
        if !seen.has(Flags::UTILITY) || self.client.inbox.is_batch_open() {
            return None;
        }
        self.follow_snapshot(imported_snapshot(text)?)
            .or_else(|| Some(Plan::Refuse(self.snapshot_refusal()?)))
    }

    /// Handles a message that may start a batch. Returns `None` if it continues as usual.
    pub(crate) fn follow_batch_snapshot(&mut self) -> Option<Plan> {
        let tag = self.message.tag;
        if !matches!(tag, b'P' | b'B' | b'C') || self.client.inbox.is_batch_open() {
            return None;
        }
        let id = messages_of(self.message.input)
            .take_while(|(tag, _)| !matches!(tag, b'S' | b'Q'))
            .filter_map(|(tag, body)| (tag == b'P').then(|| second_text(body))?)
            .filter(|text| self.statements.parsed_traits(self.context, text).has(Flags::UTILITY))
            .find_map(imported_snapshot)?;
        let plan = self.follow_snapshot(id);
        if let Some(refusal) = self.snapshot_refusal() {
            // After this error, the server skips the batch.
            self.run_once(&refusal);
        }
        plan
    }

    /// Holds back the request until the snapshot has been located.
    fn follow_snapshot(&mut self, id: String) -> Option<Plan> {
        self.shards.note_snapshot_import();
        if self.routing.reading.only.is_some() || self.context.is_replication() {
            return None;
        }
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        let locks = &mut *self.moves;
        if locks.snapshot.is_some() {
            // The transaction cannot move again.
            locks.history.note_unknown();
            self.shards.bind_to_node();
            return None;
        }
        locks.snapshot = Some(Box::new(SnapshotImport { id, is_ambiguous: false }));
        Some(Plan::Stop(StopReason::Move(MoveAction::MoveToSnapshot)))
    }

    fn snapshot_refusal(&self) -> Option<String> {
        let import = self.moves.snapshot.as_ref().filter(|import| import.is_ambiguous)?;
        Some(raise(
            "40001",
            &format!("snapshot identifier \"{}\" is ambiguous", import.id),
            "Several nodes have exported a snapshot with this identifier. No snapshot was imported.",
            "Export another snapshot, or select the node with synapsedb.route.",
        ))
    }
}

impl MoveState {
    /// The node that has exported the snapshot of the next request. If there is none, the server reports the error.
    pub(crate) async fn locate_snapshot(&mut self, context: &SessionContext) -> Option<NodeId> {
        let import = self.snapshot.as_mut()?;
        let nodes = snapshots::exporters(context.cluster(), &import.id).await;
        import.is_ambiguous = nodes.len() > 1;
        nodes.first().copied().filter(|_| !import.is_ambiguous)
    }
}
