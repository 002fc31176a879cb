//! Moves a transaction that imports a snapshot to the node that exported it.

use synapsedb_pg::sql::session_scope::imported_snapshot;
use synapsedb_pg::sql::traits::Flags;

use super::{Forwarder, Step};
use crate::route::snapshots;
use crate::servers::session_entry::Termination;
use crate::session::advisory_locks::{LockAction, SnapshotImport};
use crate::session::router_settings::raise;
use crate::session::{Checkout, Session};
use crate::wire::messages::second_text;
use crate::wire::request::messages_of;

impl Forwarder<'_, '_> {
    /// Handles a Query. Returns `None` if it continues as usual.
    pub(super) fn follow_query_snapshot(
        &mut self,
        text: &[u8],
        seen: Flags,
        length: usize,
    ) -> Option<Step> {
        if !seen.has(Flags::UTILITY) || self.session.inbox.is_batch_open() {
            return None;
        }
        self.follow_snapshot(imported_snapshot(text)?)
            .or_else(|| Some(self.replace_with_error(&self.snapshot_refusal()?, length)))
    }

    /// Handles a message that may start a batch. Returns `None` if it continues as usual.
    pub(super) fn follow_batch_snapshot(&mut self, tag: u8) -> Option<Step> {
        if !matches!(tag, b'P' | b'B' | b'C') || self.session.inbox.is_batch_open() {
            return None;
        }
        let id = messages_of(&self.data[self.at..])
            .take_while(|(tag, _)| !matches!(tag, b'S' | b'Q'))
            .filter_map(|(tag, body)| (tag == b'P').then(|| second_text(body))?)
            .filter(|text| self.session.parsed_traits(text).has(Flags::UTILITY))
            .find_map(imported_snapshot)?;
        let step = self.follow_snapshot(id);
        if let Some(refusal) = self.snapshot_refusal() {
            // After this error, the server skips the batch.
            self.run_once(&refusal);
        }
        step
    }

    /// Holds back the request until the snapshot has been located.
    fn follow_snapshot(&mut self, id: String) -> Option<Step> {
        self.session.shards.transaction.imports_snapshot = true;
        if self.session.reading.only.is_some()
            || self.session.baseline.dedicated == Some("replication")
        {
            return None;
        }
        if self.is_busy() {
            return Some(self.wait());
        }
        let locks = &mut self.session.locks;
        if locks.snapshot.is_some() {
            // The transaction cannot move again.
            locks.history.note_unknown();
            self.session.shards.transaction.is_bound = true;
            return None;
        }
        locks.snapshot = Some(Box::new(SnapshotImport { id, is_ambiguous: false }));
        locks.due = Some(LockAction::MoveToSnapshot);
        Some(Step::More)
    }

    fn snapshot_refusal(&self) -> Option<String> {
        let import = self.session.locks.snapshot.as_ref().filter(|import| import.is_ambiguous)?;
        Some(raise(
            "40001",
            &format!("snapshot identifier \"{}\" is ambiguous", import.id),
            "Several nodes have exported a snapshot with this identifier. No snapshot was imported.",
            "Export another snapshot, or select the node with synapsedb.route.",
        ))
    }
}

impl Session {
    /// Moves the transaction to the snapshot of its next request. If no node has it, the server reports the error.
    pub(in crate::session) async fn move_to_snapshot(
        &mut self,
        checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        if let Some(import) = &mut self.locks.snapshot {
            let nodes = snapshots::exporters(&self.worker.routes.cluster, &import.id).await;
            import.is_ambiguous = nodes.len() > 1;
            if let [node] = nodes[..] {
                return self.move_to_node(node, checkout).await;
            }
        }
        self.resume_on(checkout, None).await
    }
}
