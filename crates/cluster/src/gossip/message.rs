//! The payload of a datagram: a SWIM message, a heartbeat or a goodbye.
//!
//! ```text
//! 1 | foca's bytes
//! 2 | incarnation u32, start u64, counter u64, ready u8, wal_lsn u64, published_lsn u64, unread_bytes u64,
//!     lag_ms u64, applied, received: each n u8, n × (node u16, lsn u64),
//!     with the flag HAS_SYNC_TIMES: median_ms u64, longest_ms u64, stalled_ms u64,
//!     m u8, m × (node u16, incarnation u32, start u64, age_ms u32)
//! 3 | incarnation u32, start u64
//! ```

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use synapsedb_core::disk::SyncTimes;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

use super::instance::AgentInstance;
use super::{Facts, Fault};

const SWIM: u8 = 1;
const HEARTBEAT: u8 = 2;
const GOODBYE: u8 = 3;

/// The contents of a datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// A SWIM message, which is passed to foca.
    Swim(Bytes),
    /// The sender is alive and reports its state.
    Heartbeat(Heartbeat),
    /// The sender is shutting down cleanly.
    Goodbye(AgentInstance),
}

/// A periodic liveness message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub(super) instance: AgentInstance,
    /// Increases with every heartbeat of an instance.
    pub(super) counter: u64,
    pub(super) facts: Facts,
    /// The nodes from which the sender has received heartbeats, and their age.
    pub(super) hears: BTreeMap<NodeId, Observation>,
}

/// The sender's latest information about another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Observation {
    /// The latest instance that the sender knows, from any source.
    pub(super) incarnation: Incarnation,
    /// See `incarnation`.
    pub(super) start: u64,
    /// The age of the last heartbeat; [`Observation::NEVER`] if the node is known only through other nodes.
    pub(super) age_ms: u32,
}

impl Observation {
    /// The age of a heartbeat that was never received, or is at least this old.
    pub(super) const NEVER: u32 = u32::MAX;
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        match self {
            Self::Swim(bytes) => {
                out.put_u8(SWIM);
                out.put_slice(bytes);
            }
            Self::Goodbye(instance) => {
                out.put_u8(GOODBYE);
                put_instance(&mut out, instance);
            }
            Self::Heartbeat(heartbeat) => {
                out.put_u8(HEARTBEAT);
                heartbeat.encode(&mut out);
            }
        }
        out
    }

    /// Returns `None` if the bytes are not a valid message from `sender`.
    pub(super) fn decode(sender: NodeId, payload: Vec<u8>) -> Option<Self> {
        let mut from = Bytes::from(payload);
        let message = match from.try_get_u8().ok()? {
            SWIM => return Some(Self::Swim(from)),
            HEARTBEAT => Self::Heartbeat(Heartbeat::decode(sender, &mut from)?),
            GOODBYE => Self::Goodbye(get_instance(sender, &mut from)?),
            _ => return None,
        };
        from.is_empty().then_some(message)
    }
}

/// A heartbeat's flags. An agent that knows only the first flag considers a node with any other flag not ready.
const READY: u8 = 1;
/// See [`READY`].
const CLOCK_SET_BACK: u8 = 2;
/// An agent that does not know this flag ignores it.
const SHORT_OF_SPACE: u8 = 4;
/// The position of the two [`Fault`] bits.
const FAULT_SHIFT: u8 = 3;
/// The heartbeat includes [`SyncTimes`].
const HAS_SYNC_TIMES: u8 = 32;

impl Heartbeat {
    fn encode(&self, out: &mut Vec<u8>) {
        put_instance(out, &self.instance);
        out.put_u64(self.counter);
        let clock = if self.facts.clock_set_back { CLOCK_SET_BACK } else { 0 };
        let space = if self.facts.short_of_space { SHORT_OF_SPACE } else { 0 };
        let fault = self.facts.fault.map_or(0, |fault| (fault as u8) << FAULT_SHIFT);
        let disk = if self.facts.disk.is_some() { HAS_SYNC_TIMES } else { 0 };
        out.put_u8(u8::from(self.facts.postgres_ready) | clock | space | fault | disk);
        out.put_u64(self.facts.wal_lsn.0);
        out.put_u64(self.facts.published_lsn.0);
        out.put_u64(self.facts.unread_bytes);
        out.put_u64(self.facts.lag_ms);
        put_vector(out, &self.facts.applied);
        put_vector(out, &self.facts.received);
        if let Some(times) = self.facts.disk {
            out.put_u64(times.median_ms);
            out.put_u64(times.longest_ms);
            out.put_u64(times.stalled_ms);
        }
        out.put_u8(u8::try_from(self.hears.len()).unwrap_or(u8::MAX));
        for (node, heard) in &self.hears {
            out.put_u16(node.get());
            out.put_u32(heard.incarnation.0);
            out.put_u64(heard.start);
            out.put_u32(heard.age_ms);
        }
    }

    fn decode(sender: NodeId, from: &mut Bytes) -> Option<Self> {
        let instance = get_instance(sender, from)?;
        let counter = from.try_get_u64().ok()?;
        let flags = from.try_get_u8().ok()?;
        let facts = Facts {
            postgres_ready: flags & READY != 0,
            clock_set_back: flags & CLOCK_SET_BACK != 0,
            short_of_space: flags & SHORT_OF_SPACE != 0,
            fault: [Fault::Server, Fault::Disk, Fault::Unreached]
                .into_iter()
                .find(|fault| *fault as u8 == flags >> FAULT_SHIFT & 3),
            wal_lsn: Lsn(from.try_get_u64().ok()?),
            published_lsn: Lsn(from.try_get_u64().ok()?),
            unread_bytes: from.try_get_u64().ok()?,
            lag_ms: from.try_get_u64().ok()?,
            applied: get_vector(from)?,
            received: get_vector(from)?,
            disk: if flags & HAS_SYNC_TIMES == 0 { None } else { Some(get_sync_times(from)?) },
        };
        let mut hears = BTreeMap::new();
        for _ in 0..from.try_get_u8().ok()? {
            let node = NodeId::new(from.try_get_u16().ok()?)?;
            let heard = Observation {
                incarnation: Incarnation(from.try_get_u32().ok()?),
                start: from.try_get_u64().ok()?,
                age_ms: from.try_get_u32().ok()?,
            };
            hears.insert(node, heard);
        }
        Some(Self { instance, counter, facts, hears })
    }
}

fn put_vector(out: &mut Vec<u8>, vector: &VersionVector) {
    // The cluster state admits at most 255 origins.
    out.put_u8(u8::try_from(vector.len()).unwrap_or(u8::MAX));
    for (origin, lsn) in vector.iter() {
        out.put_u16(origin.get());
        out.put_u64(lsn.0);
    }
}

fn get_vector(from: &mut Bytes) -> Option<VersionVector> {
    let mut vector = VersionVector::new();
    for _ in 0..from.try_get_u8().ok()? {
        let origin = NodeId::new(from.try_get_u16().ok()?)?;
        vector.advance(origin, Lsn(from.try_get_u64().ok()?));
    }
    Some(vector)
}

fn get_sync_times(from: &mut Bytes) -> Option<SyncTimes> {
    Some(SyncTimes {
        median_ms: from.try_get_u64().ok()?,
        longest_ms: from.try_get_u64().ok()?,
        stalled_ms: from.try_get_u64().ok()?,
    })
}

fn put_instance(out: &mut Vec<u8>, instance: &AgentInstance) {
    out.put_u32(instance.incarnation.0);
    out.put_u64(instance.start);
}

fn get_instance(node: NodeId, from: &mut Bytes) -> Option<AgentInstance> {
    let incarnation = Incarnation(from.try_get_u32().ok()?);
    Some(AgentInstance { node, incarnation, start: from.try_get_u64().ok()? })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn messages_round_trip_and_truncated_messages_are_rejected() {
        let node = NodeId::new(2).unwrap();
        let instance = AgentInstance { node, incarnation: Incarnation(3), start: 77 };
        let applied = [(node, Lsn(5)), (NodeId::new(16).unwrap(), Lsn(u64::MAX))];
        let heard = Observation { incarnation: Incarnation(1), start: 9, age_ms: 40 };
        let heartbeat = Heartbeat {
            instance,
            counter: 8,
            facts: Facts {
                postgres_ready: true,
                clock_set_back: true,
                short_of_space: true,
                fault: Some(Fault::Disk),
                disk: Some(SyncTimes { median_ms: 1, longest_ms: 4_000, stalled_ms: 3_000 }),
                applied: applied.into_iter().collect(),
                received: [(node, Lsn(9))].into_iter().collect(),
                wal_lsn: Lsn(6),
                published_lsn: Lsn(4),
                unread_bytes: 2,
                lag_ms: 3,
            },
            hears: [(NodeId::new(1).unwrap(), heard)].into(),
        };
        for message in [Message::Heartbeat(heartbeat), Message::Goodbye(instance)] {
            let bytes = message.encode();
            assert_eq!(Message::decode(node, bytes.clone()), Some(message));
            for length in 0..bytes.len() {
                assert_eq!(Message::decode(node, bytes[..length].to_vec()), None);
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = Message::decode(NodeId::new(1).unwrap(), bytes);
        }
    }
}
