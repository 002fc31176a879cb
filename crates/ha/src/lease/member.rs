//! The role of every member: granting the primary's lease, and closing it at the request of the next primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::{peers, raft};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lease::{EXTENSION_MAX_MS, Promises};
use synapsedb_core::state::Level;
use synapsedb_core::version::VersionVector;
use synapsedb_replication as replication;
use synapsedb_router as router;
use synapsedb_router::Permit;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::dependencies::Dependencies;
use crate::failover;

/// The service that takes a [`Renewal`].
pub(super) const RENEW: &str = "lease.renew";
/// The service that takes the new epoch, and returns [`CloseResponse`].
pub(super) const CLOSE: &str = "lease.close";
/// The service that takes the previous primaries, and returns the member's spooled positions for them.
pub(super) const SPOOLED: &str = "lease.spooled";

/// The timeout for transactions on the previous primary to finish, and for that node to read its WAL to the end.
const ENDED_WITHIN: Duration = Duration::from_millis(300);
const LOOKED_EVERY: Duration = Duration::from_millis(3);

/// The primary's request to renew its lease.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Renewal {
    pub(super) epoch: Epoch,
    pub(super) length_ms: u64,
    /// The current expiry of the lease, on the clock of the receiving member.
    pub(super) until_ms: u64,
}

/// The response of a member that grants a renewal.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RenewalResponse {
    pub(super) clock_ms: u64,
    /// The member's router cannot connect to the primary's server.
    pub(super) cannot_reach: bool,
}

/// The response of a member whose router no longer forwards writes of earlier epochs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CloseResponse {
    /// How long each other node may still forward writes under this member's promises.
    pub(super) left_ms: BTreeMap<NodeId, u64>,
    /// The last primary that the member knows to have accepted writes.
    pub(super) last: Option<(Epoch, NodeId)>,
}

/// Why a member refuses to renew a lease or to close the earlier epochs.
#[derive(Debug, thiserror::Error)]
pub(super) enum EpochError {
    #[error("epoch {0} has ended")]
    Closed(Epoch),
    #[error("epoch {0} is not known on this node yet")]
    Unknown(Epoch),
}

/// This member's promises, and the epoch and primary of its latest permit.
#[derive(Default)]
struct LeaseState {
    promises: Promises,
    last: Option<(Epoch, NodeId)>,
}

/// This node's role in the lease protocol.
pub(super) struct Member {
    pub(super) config: failover::Config,
    pub(super) me: NodeId,
    pub(super) peers: peers::Handle,
    pub(super) raft: raft::Handle,
    pub(super) replication: replication::Handle,
    pub(super) databases: replication::databases::Handle,
    pub(super) router: router::Handle,
    /// Why this node is the primary but does not accept writes yet. Set only after a delay.
    pub(super) held_up: watch::Sender<Option<String>>,
    /// The router's permit changes only under this lock.
    lease_state: Mutex<LeaseState>,
}

impl Member {
    /// Starts serving the requests of the other members.
    pub(super) fn serve(config: failover::Config, dependencies: Dependencies<'_>) -> Arc<Self> {
        let Dependencies { cluster, replication, router, .. } = dependencies;
        let (me, peers, raft) = (cluster.identity.node, &cluster.peers, &cluster.raft);
        let member = Arc::new(Self {
            config,
            me,
            peers: peers.clone(),
            raft: raft.clone(),
            replication: replication.clone(),
            databases: dependencies.databases.clone(),
            router: router.clone(),
            held_up: watch::Sender::default(),
            lease_state: Mutex::default(),
        });
        // The previous agent process may have made any promise.
        let state = raft.state();
        for (node, _) in state.present() {
            member.promise(
                state.epoch,
                node,
                Permit::now_ms() + member.config.lease_ms + EXTENSION_MAX_MS,
            );
        }
        peers.serve_json(RENEW, &member, async |member, from, renewal| {
            member.grant(from, renewal).map_err(|error| error.to_string())
        });
        peers.serve_json(CLOSE, &member, async |member, _, epoch| {
            member.close(epoch).await.map_err(|error| error.to_string())
        });
        peers.serve_json(SPOOLED, &member, async |member, _, of: Vec<NodeId>| {
            Ok(member.spooled(&of).await)
        });
        member
    }

    /// Whether any agent in the cluster lacks lease support, in which case leases are not enforced.
    pub(super) fn has_older_peer(&self) -> bool {
        let is_older = |node| self.peers.level_of(node).is_some_and(|level| level < Level::LEASES);
        self.raft.state().active_nodes().any(is_older)
    }

    pub(super) fn needs_majority(&self) -> bool {
        synapsedb_core::lease::needs_majority(
            &self.raft.state(),
            self.router.writes_without_majority(),
        )
    }

    /// Records that a node is permitted to forward writes until `until_ms`. Returns false if it must not be.
    pub(super) fn promise(&self, epoch: Epoch, node: NodeId, until_ms: u64) -> bool {
        let promises = &mut self.lease_state().promises;
        let promised_until_ms =
            |promises: &Promises| promises.left_ms(0).remove(&node).unwrap_or(0);
        let before_ms = promised_until_ms(promises);
        let is_promised = promises.make(epoch, node, until_ms);
        assert!(promised_until_ms(promises) >= before_ms, "a promise must never be shortened");
        is_promised
    }

    /// Permits this agent's router to forward writes to the primary of an epoch, unless the epoch is closed.
    pub(super) fn permit(&self, epoch: Epoch, primary: NodeId, until_ms: u64) {
        let mut lease_state = self.lease_state();
        if lease_state.promises.make(epoch, self.me, until_ms) {
            assert!(
                lease_state.last.is_none_or(|(last, _)| last <= epoch),
                "the epoch of a permit must never move backward"
            );
            if let Some((last, node)) = lease_state.last.replace((epoch, primary))
                && (node != primary || epoch.0 > last.0 + 1)
                && !self.has_older_peer()
            {
                self.router.permit().begin_generation();
            }
            // Where no term is open and writes need no majority, no takeover depends on the end of this permit.
            let is_bounded = self.needs_majority() || self.raft.state().terms.has_open();
            self.set_permit(epoch, if is_bounded { until_ms } else { Permit::NEVER_MS });
            match (self.has_older_peer(), self.needs_majority()) {
                (true, _) => self.router.permit().give_unlimited(),
                // An earlier state may still list an owner whose term has ended.
                (false, true) if self.raft.state().epoch == epoch => {
                    self.router.permit().give_with_owners(primary, until_ms)
                }
                (false, true) => self.router.permit().give(primary, until_ms),
                (false, false) => self.router.permit().give(primary, Permit::NEVER_MS),
            }
        }
    }

    fn grant(&self, primary: NodeId, renewal: Renewal) -> Result<RenewalResponse, EpochError> {
        let Renewal { epoch, length_ms, until_ms } = renewal;
        let clock_ms = Permit::now_ms();
        let end_ms = clock_ms.saturating_add(length_ms);
        if !self.promise(epoch, primary, end_ms) {
            return Err(EpochError::Closed(epoch));
        }
        // A later expiry time was based on the clock from before this host was restarted.
        self.permit(epoch, primary, if until_ms <= end_ms { until_ms } else { 0 });
        Ok(RenewalResponse { clock_ms, cannot_reach: self.router.cannot_reach(primary) })
    }

    /// Ends the writes of the epochs before this one.
    pub(super) async fn close(&self, epoch: Epoch) -> Result<CloseResponse, EpochError> {
        // Once the epoch is in the stored state, a restarted agent does not grant an earlier epoch either.
        let mut state = self.raft.watch();
        let known = async { state.wait_for(|state| state.epoch >= epoch).await.is_ok() };
        if timeout(ENDED_WITHIN, known).await != Ok(true) {
            return Err(EpochError::Unknown(epoch));
        }
        let earlier = self.lease_state().last.filter(|(last, _)| *last < epoch);
        if let Some((_, node)) = earlier {
            let ended = async {
                while self.router.permit().allows(node) && self.router.writing_at(node).await > 0 {
                    sleep(LOOKED_EVERY).await;
                }
            };
            // A transaction that is still open by then can no longer deliver a response to its client.
            let _ = timeout(ENDED_WITHIN, ended).await;
        }
        let mut lease_state = self.lease_state();
        if lease_state.last.is_none_or(|(last, _)| last < epoch) {
            self.router.permit().revoke();
            self.set_permit(epoch, 0);
        }
        lease_state.promises.close_before(epoch);
        if let Some((last, _)) = lease_state.last.filter(|(last, _)| *last < epoch) {
            let is_renewable = lease_state.promises.clone().make(last, self.me, 0);
            assert!(!is_renewable, "the permit of a closed epoch must not be renewable");
        }
        Ok(CloseResponse {
            left_ms: lease_state.promises.left_ms(Permit::now_ms()),
            last: lease_state.last,
        })
    }

    /// The positions up to which this node can relay these origins.
    pub(super) async fn spooled(&self, of: &[NodeId]) -> VersionVector {
        if of.contains(&self.me) && !self.router.server_has_failed(self.me) {
            // Afterwards all its commits are in the spool. If its server has failed, no more can be read.
            let _ = self.replication.position_of(self.me, ENDED_WITHIN).await;
        }
        self.replication.spooled().iter().filter(|(origin, _)| of.contains(origin)).collect()
    }

    /// The replication of the main database and of each active one.
    pub(super) fn replications(&self) -> Vec<replication::Handle> {
        [vec![self.replication.clone()], self.databases.active()].concat()
    }

    fn set_permit(&self, epoch: Epoch, until_ms: u64) {
        self.replication.set_permit(epoch, until_ms);
        self.databases.set_permit(epoch, until_ms);
    }

    fn lease_state(&self) -> MutexGuard<'_, LeaseState> {
        let mut lease_state = self.lease_state.lock();
        lease_state.promises.close_before(self.raft.state().epoch);
        lease_state
    }
}
