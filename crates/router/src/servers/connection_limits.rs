//! Makes the pools of all agents free connections when a server has refused one because of a limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_cluster::peers;
use synapsedb_core::ids::NodeId;

use super::Servers;
use super::connect_error::ConnectError;
use super::workers::{AdminCommand, Workers};

const SERVICE: &str = "router.make_room";
/// The timeout of a request to another agent, and the minimum interval between requests.
const INTERVAL: Duration = Duration::from_millis(250);

impl Servers {
    /// Records the result of an attempt to open a connection outside a pool.
    pub(crate) fn note_attempt(&self, node: NodeId, user: &str, error: Option<&ConnectError>) {
        let Some(error) = error else { return self.reached(node) };
        self.failed_to_reach(node, error);
        self.make_room(user, error);
    }

    /// Frees connections after a limit was reached: those of the role, or of all roles if the server is full.
    pub(crate) fn make_room(&self, user: &str, error: &ConnectError) {
        if !error.is_too_many() {
            return;
        }
        let role = (!error.is_server_full()).then(|| user.to_owned());
        if let Some(peers) = &self.dialer.peers
            && self.room_requested.get().is_none_or(|at| at.elapsed() >= INTERVAL)
        {
            self.room_requested.set(Some(Instant::now()));
            for node in peers.others() {
                let (peers, role) = (peers.clone(), role.clone());
                // An agent of an earlier release lacks the service.
                self.events.spawn(async move {
                    _ = peers.call_json::<u64>(node, SERVICE, &role, INTERVAL).await
                });
            }
        }
        let workers = Arc::clone(&self.workers);
        self.events.spawn(async move { _ = workers.order(&AdminCommand::CloseIdleOf(role)).await });
    }
}

/// Serves the requests of other agents.
pub(crate) fn serve(workers: &Arc<Workers>, peers: &peers::Handle) {
    peers.serve_json(
        SERVICE,
        &Arc::new(Arc::downgrade(workers)),
        async |workers, _, role: Option<String>| {
            let workers = workers.upgrade().ok_or("the agent is stopping")?;
            Ok(workers.order(&AdminCommand::CloseIdleOf(role)).await)
        },
    );
}
