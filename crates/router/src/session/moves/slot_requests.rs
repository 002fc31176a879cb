//! Moves a request that uses replication slots to the slot node, or refuses it. Another node would report that the
//! slots do not exist, and a consumer would create them again with a gap.

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::slots::{self, SlotUse};

use super::MoveAction;
use crate::config::Endpoint;
use crate::session::routing::router_settings::raise;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::second_text;
use crate::wire::request::messages_of;

impl Planner<'_, '_> {
    /// Handles a Query. Returns `None` if it continues as usual.
    pub(crate) fn follow_query_slots(&mut self, text: &[u8]) -> Option<Plan> {
        if !self.follows_slots() {
            return None;
        }
        let usage = slots::usage(text)?;
        self.follow_slots(usage).or_else(|| Some(Plan::Refuse(self.slot_refusal(usage)?)))
    }

    /// Handles a message of the extended protocol. Returns `None` if it continues as usual.
    pub(crate) fn follow_batch_slots(&mut self) -> Option<Plan> {
        let tag = self.message.tag;
        if !matches!(tag, b'P' | b'B' | b'C') || !self.follows_slots() {
            return None;
        }
        let (has_slots, is_open) = (self.slot_node().is_some(), self.client.inbox.is_batch_open());
        if is_open && !has_slots {
            return None;
        }
        let mut replaces_unnamed = false;
        let usage = messages_of(self.message.input)
            .take(if is_open { 1 } else { usize::MAX })
            .take_while(|(tag, _)| !matches!(tag, b'S' | b'Q'))
            .filter_map(|(tag, body)| match tag {
                b'P' => {
                    replaces_unnamed |= body.starts_with(b"\0");
                    second_text(body)
                }
                b'B' if has_slots => {
                    let name =
                        second_text(body).filter(|it| !it.is_empty() || !replaces_unnamed)?;
                    Some(self.statements.prepared_text(name)?.0)
                }
                _ => None,
            })
            .filter_map(slots::usage)
            .max()?;
        self.follow_slots(usage).or_else(|| {
            // After this error, the server skips the batch.
            self.run_once(&self.slot_refusal(usage)?);
            None
        })
    }

    /// Holds back the request until the session has tried to move.
    fn follow_slots(&mut self, usage: SlotUse) -> Option<Plan> {
        let is_placed = match self.slot_node() {
            Some(node) => node == self.server.node(),
            None => usage != SlotUse::Creates,
        };
        if is_placed || self.client.inbox.is_batch_open() {
            return None;
        }
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        if std::mem::replace(&mut self.moves.has_sought_slots, true) {
            return None;
        }
        Some(Plan::Stop(StopReason::Move(MoveAction::MoveToSlots)))
    }

    fn slot_refusal(&self, usage: SlotUse) -> Option<String> {
        if usage == SlotUse::OmitsOrigins {
            return Some(raise(
                "0A000",
                "cannot omit the changes that have a replication origin",
                "The changes of all other nodes have an origin. No change was consumed.",
                "Use origin = any, and do not specify only-local.",
            ));
        }
        let node = self.slot_node().filter(|node| *node != self.server.node())?;
        Some(raise(
            "0A000",
            &format!("cannot use replication slots here, because they are on node {node}"),
            "The transaction or session cannot move to that node. The statement was not executed.",
            "Run the statement first in its transaction, in an unpinned session, or connect to that node's server.",
        ))
    }

    fn follows_slots(&self) -> bool {
        self.context.policy() != Endpoint::Read
            && self.split.hint().is_none_or(|hint| hint.place().0 == Endpoint::Write)
    }

    fn slot_node(&self) -> Option<NodeId> {
        self.context.cluster().state.borrow().slot_node
    }
}
