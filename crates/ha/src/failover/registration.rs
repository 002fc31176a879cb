//! This node's member record: its contents, and whether the cluster state needs an update.

use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::{postgres, raft};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Addresses, ClusterState, Command, Member, MemberStatus};
use synapsedb_replication as replication;
use tokio::sync::watch;

use super::Registration;

/// The command that updates this node's registration; `None` if the registration is up to date.
pub(super) fn due(
    state: &ClusterState,
    identity: &Identity,
    registration: &Registration,
) -> Option<Command> {
    let removed = |known: &Member| known.status == MemberStatus::Removed;
    // A removed node stops automatically once its server has been released.
    if registration.held || state.members.get(&identity.node).is_some_and(removed) {
        return None;
    }
    let uuid = identity.uuid.to_string();
    let known = state.members.get(&identity.node).is_some_and(|known| {
        // Unknown values are not registered, so the cluster keeps its current values.
        let same_server = registration.system_identifier.is_empty()
            || known.system_identifier == registration.system_identifier;
        let same_version = registration.postgres_version == 0
            || known.postgres_version == registration.postgres_version;
        known.uuid == uuid
            && known.incarnation == identity.incarnation
            && matches!(known.status, MemberStatus::Active | MemberStatus::Leaving)
            && known.addresses == registration.addresses
            && same_server
            && same_version
    });
    if known {
        return None;
    }
    Some(Command::RegisterMember {
        node: identity.node,
        uuid,
        incarnation: identity.incarnation,
        addresses: registration.addresses.clone(),
        system_identifier: registration.system_identifier.clone(),
        postgres_version: registration.postgres_version,
    })
}

/// The readiness check for membership: routers and operations use a node only once the cluster has activated it.
pub(super) fn readiness_check(
    raft: raft::Handle,
    identity: Identity,
) -> impl Fn() -> Option<String> {
    move || {
        let is_activated = |me: &Member| {
            // Until a third node votes, the cluster does not survive the loss of another.
            me.incarnation == identity.incarnation
                && me.status != MemberStatus::Joining
                && (me.status != MemberStatus::Active || raft.is_voter())
        };
        let is_ready = raft.state().members.get(&identity.node).is_some_and(is_activated);
        (!is_ready).then(|| "the cluster has not activated this node yet".to_owned())
    }
}

/// Warns of an unfinished removal, which leaves the node ready but without clients or a vote.
pub(super) fn warnings(raft: raft::Handle, me: NodeId) -> impl Fn() -> Vec<String> {
    move || {
        let status = raft.state().members.get(&me).map(|member| member.status);
        let warning = (status == Some(MemberStatus::Leaving)).then(|| {
            format!(
                "it is being removed, and serves no clients. Finish the removal with `synapsedb node part {me}`, or \
                 keep the node with `synapsedb node reseed {me}`"
            )
        });
        warning.into_iter().collect()
    }
}

/// The task that determines the server's version and identity, and when the node may participate in the cluster.
pub(super) struct Task {
    health: watch::Receiver<postgres::Health>,
    /// Whether the peers have confirmed that this node's data is the data that they know.
    may_publish: watch::Receiver<bool>,
    replication: replication::Handle,
    raft: raft::Handle,
    me: NodeId,
    told: watch::Sender<Registration>,
}

/// This node's registration, and the loop that keeps it up to date. `addresses` are the node's listen addresses.
pub(super) fn of_this_node(
    addresses: Addresses,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
    raft: &raft::Handle,
    me: NodeId,
) -> (watch::Receiver<Registration>, Task) {
    let known = Registration { held: true, addresses, ..Registration::default() };
    let (told, registration) = watch::channel(known);
    let (health, may_publish) = (postgres.health(), replication.may_publish());
    let (replication, raft) = (replication.clone(), raft.clone());
    (registration, Task { health, may_publish, replication, raft, me, told })
}

/// How often a joining node checks whether it has caught up.
const BEHIND_POLL: Duration = Duration::from_millis(250);

impl Task {
    /// Whether this node is joining and has not caught up with its peers, which it must do before it participates. A
    /// node does not know its status until it has applied the leader's log.
    fn is_behind(&self) -> bool {
        let joining = |me: &Member| me.status == MemberStatus::Joining;
        let joining = self.raft.state().members.get(&self.me).is_some_and(joining);
        let is_informed = self.raft.leader().is_some() && self.raft.has_current_state();
        !is_informed || (joining && !self.replication.has_caught_up())
    }

    pub(super) async fn run(mut self, stop: Shutdown) -> Result<()> {
        loop {
            let health = self.health.borrow_and_update().clone();
            let known = *self.may_publish.borrow_and_update();
            let held = !known || self.is_behind();
            self.told.send_if_modified(|told| {
                let freed = told.held && !held;
                told.held &= held;
                let news = health.version != 0
                    && (told.postgres_version, &told.system_identifier)
                        != (health.version, &health.system_identifier);
                if news {
                    told.postgres_version = health.version;
                    told.system_identifier = health.system_identifier;
                }
                news || freed
            });
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(BEHIND_POLL), if known && held => {}
                changed = self.health.changed() => changed.context("the PostgreSQL component has stopped")?,
                changed = self.may_publish.changed() => changed.context("replication has stopped")?,
            }
        }
    }
}
