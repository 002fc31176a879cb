//! The clients of the write and read endpoints: a model of `router`, with `failover.incomplete = "reject"`.

use synapsedb_core::database::DatabaseId;
use synapsedb_core::durability::Class;
use synapsedb_core::ids::NodeId;

use super::config::Rule;
use super::data::Transfer;
use super::lease::Permit;
use super::network::Message;
use super::report::Event;
use super::world::World;

/// How long a session may continue after its router has learned of another primary.
const PRIMARY_CHANGE_GRACE_MS: u64 = 200;

/// A client that waits for the response to its commit.
pub(super) struct Session {
    started_under: Permit,
    class: Class,
    has_response: bool,
    deadline_ms: u64,
}

impl World {
    pub fn serve_clients(&mut self, me: NodeId) {
        self.forward_responses(me);
        if self.has_clients && self.chance.percent(36 / u64::from(self.config.nodes)) {
            let class = *self.chance.one_of(&[Class::Local, Class::Quorum, Class::Quorum]);
            self.write(me, class);
            let node = *self.chance.one_of(&self.voters);
            self.read(me, node);
        }
    }

    pub fn write(&mut self, me: NodeId, class: Class) {
        let Some(permit) = self.valid_permit(me) else { return };
        if self[me].state.primary != Some(permit.primary) || !self.may_route(me, permit.primary) {
            return;
        }
        self.check_primary(me, permit.primary);
        let transfer = Transfer(self.next_id());
        let session =
            Session { started_under: permit, class, has_response: false, deadline_ms: u64::MAX };
        self[me].memory.sessions.insert(transfer, session);
        self.send(me, permit.primary, Message::Write(transfer, class));
    }

    /// Simulates a read, which takes no time.
    pub fn read(&mut self, me: NodeId, node: NodeId) {
        if self.appears_ready(me, node) && self.is_connected(me, node) && self.may_route(me, node) {
            self.report.add(Event::Read, 1);
            self.check_no_partial_transaction(me, node);
        }
    }

    pub fn on_committed(&mut self, me: NodeId, transfer: Transfer) {
        if let Some(session) = self[me].memory.sessions.get_mut(&transfer) {
            session.has_response = true;
        }
    }

    pub fn interrupt_misrouted_sessions(&mut self, me: NodeId) {
        let (now_ms, primary) = (self.clock_ms(me), self[me].state.primary);
        for session in self[me].memory.sessions.values_mut() {
            if primary != Some(session.started_under.primary) {
                session.deadline_ms = session.deadline_ms.min(now_ms + PRIMARY_CHANGE_GRACE_MS);
            }
        }
    }

    fn forward_responses(&mut self, me: NodeId) {
        let (now_ms, permit, config) = (self.clock_ms(me), self.valid_permit(me), self.config);
        let may_forward = |started: Permit| {
            !config.follows(Rule::RespondUnderPermit)
                || permit.is_some_and(|permit| {
                    permit.primary == started.primary
                        && (permit.epoch == started.epoch
                            || !config.follows(Rule::RespondInSameEpoch))
                })
        };
        let mut sessions = std::mem::take(&mut self[me].memory.sessions);
        sessions.retain(|transfer, session| {
            let is_open = now_ms < session.deadline_ms;
            let is_forwarded =
                is_open && session.has_response && may_forward(session.started_under);
            if is_forwarded {
                self.observe_acknowledgment(me, *transfer, session.class);
            }
            is_open && !is_forwarded
        });
        self[me].memory.sessions = sessions;
    }

    fn may_route(&mut self, me: NodeId, node: NodeId) -> bool {
        let is_blocked = self[me].state.gaps.blocking(node, DatabaseId::MAIN).is_some();
        self.report.add(Event::IncompleteNodeAvoided, is_blocked.into());
        !is_blocked
    }
}
