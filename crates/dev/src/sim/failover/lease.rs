//! Renewing, granting and closing the write lease: a model of `member.rs` and `task.rs` in `ha::lease`.

use std::collections::BTreeMap;

use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lease::{Grant, Lease, Promises};

use super::network::Message;
use super::world::World;

pub(super) const LEASE_MS: u64 = 800;

/// A router may forward writes to `primary` until its own clock shows `until_ms`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Permit {
    pub epoch: Epoch,
    pub primary: NodeId,
    until_ms: u64,
}

#[derive(Default)]
pub(super) struct LeaseState {
    /// Set on a primary that has completed the takeover of its current epoch.
    pub held: Option<Lease>,
    promises: Promises,
    permit: Option<Permit>,
}

pub(super) struct CloseResponse {
    pub left_ms: BTreeMap<NodeId, u64>,
    /// The epoch of the member's latest permit.
    pub last: Option<Epoch>,
}

impl World {
    pub fn valid_permit(&self, me: NodeId) -> Option<Permit> {
        self[me].memory.lease.permit.filter(|permit| self.clock_ms(me) < permit.until_ms)
    }

    /// Assumes a full lease promise to every node, because a restarted agent does not know what it had promised.
    pub fn assume_earlier_promises(&mut self, me: NodeId) {
        for node in self.ids() {
            self.promise(me, self[me].state.epoch, node, self.clock_ms(me) + LEASE_MS);
        }
    }

    pub fn renew_lease(&mut self, me: NodeId) {
        let Some(lease) = self[me].memory.lease.held.clone() else { return };
        let (epoch, asked_ms) = (self[me].state.epoch, self.clock_ms(me));
        for peer in self.peers(me) {
            let (here_ms, until_ms) = match self.recent_heartbeat(me, peer) {
                Some(_) => (lease.until_ms(asked_ms), lease.until_at_ms(peer, asked_ms)),
                None => (0, 0),
            };
            if self.promise(me, epoch, peer, here_ms) {
                self.send(me, peer, Message::Renew { epoch, asked_ms, until_ms });
            }
        }
    }

    pub fn on_renewal(
        &mut self,
        me: NodeId,
        primary: NodeId,
        epoch: Epoch,
        asked_ms: u64,
        until_ms: u64,
    ) {
        let clock_ms = self.clock_ms(me);
        if self.promise(me, epoch, primary, clock_ms + LEASE_MS) {
            self.set_permit(me, Permit { epoch, primary, until_ms });
            self.send(me, primary, Message::Granted { epoch, asked_ms, clock_ms });
        }
    }

    pub fn on_grant(
        &mut self,
        me: NodeId,
        from: NodeId,
        epoch: Epoch,
        asked_ms: u64,
        its_clock_ms: u64,
    ) {
        let answered_ms = self.clock_ms(me);
        if epoch == self[me].state.epoch
            && let Some(lease) = &mut self[me].memory.lease.held
        {
            lease.granted(from, Grant { asked_ms, its_clock_ms, answered_ms });
            let until_ms = lease.until_ms(answered_ms);
            self.set_permit(me, Permit { epoch, primary: me, until_ms });
        }
    }

    /// Closes the epochs before `epoch`, unless the node's durable state does not have that epoch yet.
    pub fn close_epochs(&mut self, me: NodeId, epoch: Epoch) -> Option<CloseResponse> {
        if self[me].state.epoch < epoch {
            return None;
        }
        let now_ms = self.clock_ms(me);
        let LeaseState { promises, permit, .. } = &mut self[me].memory.lease;
        if let Some(permit) = permit.as_mut().filter(|permit| permit.epoch < epoch) {
            permit.until_ms = 0;
        }
        promises.close_before(epoch);
        Some(CloseResponse {
            left_ms: promises.left_ms(now_ms),
            last: permit.map(|permit| permit.epoch),
        })
    }

    fn set_permit(&mut self, me: NodeId, permit: Permit) {
        if self.promise(me, permit.epoch, me, permit.until_ms) {
            self[me].memory.lease.permit = Some(permit);
            self.check_single_writer();
        }
    }

    fn promise(&mut self, me: NodeId, epoch: Epoch, to: NodeId, until_ms: u64) -> bool {
        let node = &mut self[me];
        node.memory.lease.promises.close_before(node.state.epoch);
        node.memory.lease.promises.make(epoch, to, until_ms)
    }
}
