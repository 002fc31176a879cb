//! The process IDs that are reported to clients, which encode the agent and the worker that own the session.
//!
//! The IDs of PostgreSQL's own processes are below 2²² (the highest `pid_max` of Linux), and these are above.

use synapsedb_core::ids::NodeId;

const SESSION_BITS: u32 = 19;
const WORKER_BITS: u32 = 3;
const NODE_BITS: u32 = 9;

/// The number of distinct session IDs per worker.
pub(crate) const SESSIONS_MAX: u32 = 1 << SESSION_BITS;
/// The number of distinct worker IDs per agent.
pub(crate) const WORKERS_MAX: u16 = 1 << WORKER_BITS;

/// The agent and worker that own a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    /// The slot of the agent's node.
    pub(crate) slot: u16,
    pub(crate) worker: u16,
}

pub(crate) fn make(node: NodeId, worker: u16, session: u32) -> u32 {
    let node = u32::from(node.slot());
    let worker = u32::from(worker % WORKERS_MAX);
    (node << (SESSION_BITS + WORKER_BITS)) | (worker << SESSION_BITS) | (session % SESSIONS_MAX)
}

/// The owner of a session; `None` for the process ID of a server.
pub(crate) fn owner(pid: u32) -> Option<Owner> {
    let slot = pid >> (SESSION_BITS + WORKER_BITS);
    let worker = (pid >> SESSION_BITS) % u32::from(WORKERS_MAX);
    (slot > 0 && slot < 1 << NODE_BITS)
        .then_some(Owner { slot: slot as u16, worker: worker as u16 })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_process_id_encodes_its_owner_and_exceeds_any_server_pid() {
        for (node, worker, session) in [(1, 0, 0), (3, 7, SESSIONS_MAX - 1), (16, 2, 77)] {
            let pid = make(NodeId::new(node).unwrap(), worker, session);
            assert!(pid >= 1 << 22, "{pid}");
            assert!(i32::try_from(pid).is_ok());
            assert_eq!(owner(pid), Some(Owner { slot: node, worker }));
        }
        assert_eq!(owner(4_194_303), None);
        assert_eq!(owner(u32::MAX), None);
    }
}
