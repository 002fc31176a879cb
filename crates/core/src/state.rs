//! The cluster state that is replicated through Raft, and the effect of each command on it.

mod command;
mod refusal;
mod reservation;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::command::{Command, Outcome};
pub use self::refusal::Refusal;
use crate::certificates::{Phase, Rotation};
use crate::configuration::Configuration;
use crate::database::{DatabasePositions, Databases};
use crate::ddl_lock::DdlLock;
use crate::gap::Gaps;
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::shard::ShardMap;
use crate::suspect::Suspects;
use crate::switchover::Cooldown;
use crate::term::Terms;
use crate::time::Timestamp;
use crate::zone::Labels;

/// The maximum number of current and removed members. Version vectors keep the entries of removed nodes, and their
/// encodings count the entries in one byte.
const ORIGINS_MAX: usize = 255;

/// The protocol level of an agent: the services and commands that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// The level of the first release, and the oldest that this version supports.
    pub const FIRST: Self = Self(1);
    /// Adds the primary's lease, pausing failover, draining, fencing and major version upgrades.
    pub const LEASES: Self = Self(2);
    /// Failover is atomic: terms are recorded, and endpoint transactions are stamped with them. Raft records
    /// the decisions on global transactions.
    pub const TERMS: Self = Self(3);
    /// Raft records the incomplete nodes. Verification covers generated columns and the rows of keyless tables.
    pub const GAPS: Self = Self(4);
    /// Raft records the suspect nodes, and automatic repair copies only the rows that are known to be missing.
    pub const CONTAINMENT: Self = Self(5);
    /// The level of this version.
    pub const OWN: Self = Self::CONTAINMENT;
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

/// Why the endpoints do not route to an active member. The member continues to replicate and vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Maintenance {
    /// The member receives new transactions only if no other node can take them.
    Drained,
    /// The member receives no transactions, regardless of the other nodes, and its running transactions are terminated.
    Fenced,
}

impl Maintenance {
    /// The name of the mode.
    pub fn word(self) -> &'static str {
        match self {
            Self::Drained => "drained",
            Self::Fenced => "fenced",
        }
    }
}

/// The agreed state of the cluster. The same commands in the same order produce the same state on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Every node that ever registered. Removed nodes are kept, so that their IDs are never reused.
    pub members: BTreeMap<NodeId, Member>,
    /// The node to which the write endpoint routes.
    pub primary: Option<NodeId>,
    /// Grows by one with every change of `primary`, and with every loss of a shard owner.
    pub epoch: Epoch,
    /// The protocol level that all members support.
    #[serde(default)]
    pub level: Level,
    /// Whether automatic failover is paused.
    #[serde(default)]
    pub paused: bool,
    /// The members that an operator has taken out of service.
    #[serde(default)]
    pub maintenance: BTreeMap<NodeId, Maintenance>,
    /// The terms of the primary and of former primaries.
    #[serde(default, skip_serializing_if = "Terms::is_unused")]
    pub terms: Terms,
    /// The settings that take precedence over the nodes' configuration files.
    #[serde(default, skip_serializing_if = "Configuration::is_unused")]
    pub configuration: Configuration,
    /// The node that may run DDL.
    #[serde(default, skip_serializing_if = "DdlLock::is_unused")]
    pub ddl_lock: DdlLock,
    /// The owners of the shards.
    #[serde(default, skip_serializing_if = "ShardMap::is_unused")]
    pub shards: ShardMap,
    /// The node that holds the replication slots of the write endpoint's clients. It does not follow the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_node: Option<NodeId>,
    /// The additional databases.
    #[serde(default, skip_serializing_if = "Databases::is_unused")]
    pub databases: Databases,
    /// The members that lack part of an acknowledged transaction.
    #[serde(default, skip_serializing_if = "Gaps::is_empty")]
    pub gaps: Gaps,
    /// The members in which verification has found a corrupt or differing table.
    #[serde(default, skip_serializing_if = "Suspects::is_empty")]
    pub suspects: Suspects,
    /// The IDs of the join tokens that have not been used, each with its host.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reservations: BTreeMap<NodeId, String>,
    /// The rotation of the CA that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_rotation: Option<Rotation>,
    /// The cooldown that the last automatic switchover has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switchover_cooldown: Option<Cooldown>,
    /// The zones and priorities that differ from the defaults.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<NodeId, Labels>,
}

/// A node as of its latest registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The identity of its data. A different UUID with the same ID is a different node.
    pub uuid: String,
    /// The incarnation of its data.
    pub incarnation: Incarnation,
    /// Whether the node belongs to the cluster.
    pub status: MemberStatus,
    /// The node's listen addresses.
    pub addresses: Addresses,
    /// PostgreSQL's own identifier of the data directory (decimal, as `pg_control_system()` prints it); empty when it
    /// was not yet known.
    pub system_identifier: String,
    /// The server's `server_version_num`, such as 150018; zero when it was not yet known.
    pub postgres_version: u32,
}

impl Member {
    /// Whether the member has never been active, and therefore does not vote.
    pub fn is_unfinished_join(&self) -> bool {
        self.status == MemberStatus::Joining && self.incarnation == Incarnation::FIRST
    }
}

/// Whether a member belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberStatus {
    /// The node's data is being copied. The other nodes retain transactions for it, and it serves no clients yet.
    Joining,
    /// The node is a full member.
    Active,
    /// The node is about to be removed. Its remaining transactions are received, and it no longer serves clients.
    Leaving,
    /// The node was removed permanently.
    Removed,
}

/// Where a member listens, each as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// Agent to agent: TCP with mutual TLS, and gossip datagrams on the same port number.
    pub peers: String,
    /// The PostgreSQL server.
    pub postgres: String,
    /// The first of the agent's HTTP ports.
    pub http: String,
}

impl ClusterState {
    /// Applies `command`, or refuses it and changes nothing.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let outcome = self.execute(command);
        if outcome == Ok(Outcome::Applied) {
            self.update_replicas();
            self.prune_references();
        }
        outcome.unwrap_or_else(Outcome::Refused)
    }

    fn execute(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::RegisterMember {
                node,
                uuid,
                incarnation,
                addresses,
                system_identifier,
                postgres_version,
            } => self.register(
                *node,
                Member {
                    uuid: uuid.clone(),
                    incarnation: *incarnation,
                    status: MemberStatus::Active,
                    addresses: addresses.clone(),
                    system_identifier: system_identifier.clone(),
                    postgres_version: *postgres_version,
                },
            ),
            Command::AdmitMember { node, uuid, incarnation, addresses } => {
                self.admit(*node, uuid, *incarnation, addresses)
            }
            Command::DismissMember { node } => self.dismiss(*node),
            Command::SetPrimary { node, expected } => self.set_primary(*node, *expected),
            Command::SwitchPrimary { node, expected, at } => self.switch(*node, *expected, *at),
            Command::RemoveMember { node } => self.remove(*node),
            Command::RaiseLevel { level } => Ok(self.raise_level(*level)),
            Command::Pause { paused } => {
                Ok(changed(std::mem::replace(&mut self.paused, *paused) != *paused))
            }
            Command::SetMaintenance { node, maintenance } => {
                self.set_maintenance(*node, *maintenance)
            }
            Command::BeginTerm { node, epoch, ends, databases } => {
                self.begin_term(*node, *epoch, ends, databases)
            }
            Command::Database(id, change) => Ok(changed(self.change_database(*id, change))),
            Command::GrantDdlLock { node, expected } => {
                self.known_present(*node).map(|()| changed(self.ddl_lock.grant(*node, *expected)))
            }
            Command::Configure { expected, configuration } => {
                Ok(changed(self.configuration.replace(*expected, configuration)))
            }
            Command::ClaimSlots { node } => self.known_present(*node).map(|()| {
                changed(self.slot_node.is_none() && self.slot_node.replace(*node).is_none())
            }),
            Command::ReleaseSlots { node } => {
                Ok(changed(self.slot_node.take_if(|holder| holder == node).is_some()))
            }
            Command::PruneTerm { id, end } => Ok(changed(self.prune_term(*id, *end))),
            Command::Shards { expected, change } => Ok(changed(
                *expected == self.shards.version && self.change_shards(change).is_some(),
            )),
            Command::SetGap { node, database, gap } => self
                .known_present(*node)
                .map(|()| changed(self.gaps.set(*node, *database, gap.as_ref()))),
            Command::SetSuspicion { node, database, suspicion } => self
                .known_present(*node)
                .map(|()| changed(self.suspects.set(*node, *database, suspicion.as_ref()))),
            Command::SetLabels { node, labels } => {
                self.known_present(*node).map(|()| changed(self.set_labels(*node, labels)))
            }
            Command::ReserveNodeId { host, earlier } => self.reserve(host.as_deref(), earlier),
            Command::RotateCa { expected, next } => Ok(self.rotate_ca(expected, next)),
            Command::Decide { .. } | Command::Job(_) => Ok(Outcome::Unchanged),
        }
    }

    /// The ID for a new node: the first with a free slot above the IDs of all known nodes and above `reserved`.
    ///
    /// # Errors
    /// No node can be added.
    pub fn next_node_id(&self, reserved: Option<NodeId>) -> Result<NodeId, Refusal> {
        let last = self.members.keys().copied().chain(reserved).max().map_or(0, NodeId::get);
        (last + 1..)
            .map_while(NodeId::new)
            .map(|node| self.check_new_node(node).map(|()| node))
            .find(|result| !matches!(result, Err(Refusal::SlotInUse { .. })))
            .unwrap_or(Err(Refusal::NodeIdsExhausted))
    }

    /// Checks that a node with an unused ID can be added.
    ///
    /// # Errors
    /// The cluster is full, its certificates are being replaced, or a member has the node's slot.
    pub fn check_new_node(&self, node: NodeId) -> Result<(), Refusal> {
        self.check_rotation()?;
        if self.present().count() >= usize::from(NodeId::SLOTS) {
            return Err(Refusal::ClusterFull);
        }
        if self.members.len() >= ORIGINS_MAX {
            return Err(Refusal::NodeIdsExhausted);
        }
        let rival = self.present().find(|(member, _)| member.slot() == node.slot());
        rival.map_or(Ok(()), |(member, _)| Err(Refusal::SlotInUse { node, member }))
    }

    /// Checks that the members still use the CA that issues the certificates of new nodes.
    ///
    /// # Errors
    /// A rotation of the CA is past its first phase.
    pub fn check_rotation(&self) -> Result<(), Refusal> {
        if replaces_certificates(self.ca_rotation.as_ref()) {
            Err(Refusal::CaRotation)
        } else {
            Ok(())
        }
    }

    /// A member that has never been active.
    pub fn unfinished_join(&self) -> Option<NodeId> {
        self.present().find(|(_, member)| member.is_unfinished_join()).map(|(node, _)| node)
    }

    /// The member with this ID if it is active.
    pub fn active(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node).filter(|member| member.status == MemberStatus::Active)
    }

    /// The members that have not been removed, in order.
    pub fn present(&self) -> impl Iterator<Item = (NodeId, &Member)> + '_ {
        let there = |member: &Member| member.status != MemberStatus::Removed;
        self.members
            .iter()
            .filter(move |(_, member)| there(member))
            .map(|(&node, member)| (node, member))
    }

    /// The IDs of the active members, in order.
    pub fn active_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let active = |member: &Member| member.status == MemberStatus::Active;
        self.members.iter().filter(move |(_, member)| active(member)).map(|(&node, _)| node)
    }

    /// Whether the endpoints must never route to a node.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.maintenance.get(&node) == Some(&Maintenance::Fenced)
    }

    /// Whether the states differ only in fields that do not affect the lease, such as the terms and the shard map.
    pub fn equals_but_for_terms(&self, other: &Self) -> bool {
        *self
            == Self {
                terms: self.terms.clone(),
                ddl_lock: self.ddl_lock,
                slot_node: self.slot_node,
                configuration: self.configuration.clone(),
                shards: self.shards.clone(),
                databases: self.databases.clone(),
                gaps: self.gaps.clone(),
                suspects: self.suspects.clone(),
                reservations: self.reservations.clone(),
                ca_rotation: self.ca_rotation.clone(),
                labels: self.labels.clone(),
                ..other.clone()
            }
    }

    /// Removes all references to removed members and dropped databases.
    fn prune_references(&mut self) {
        let present: Vec<NodeId> = self.present().map(|(node, _)| node).collect();
        let dropped = &self.databases.dropped;
        let exists = |node, database| present.contains(&node) && !dropped.contains(&database);
        self.gaps.prune(self.primary, exists);
        self.suspects.prune(exists);
        self.reservations.retain(|node, _| !self.members.contains_key(node));
        self.slot_node = self.slot_node.filter(|node| present.contains(node));
    }

    fn rotate_ca(&mut self, expected: &Option<Rotation>, next: &Option<Rotation>) -> Outcome {
        // A node that was admitted after the proposer's check might not trust the new CA.
        let awaits_join = replaces_certificates(next.as_ref()) && self.unfinished_join().is_some();
        let applies = self.ca_rotation == *expected && expected != next && !awaits_join;
        if applies {
            self.ca_rotation.clone_from(next);
        }
        changed(applies)
    }

    fn raise_level(&mut self, level: Level) -> Outcome {
        let level = self.level.max(level);
        changed(std::mem::replace(&mut self.level, level) != level)
    }

    fn begin_term(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        ends: &BTreeMap<NodeId, Lsn>,
        databases: &DatabasePositions,
    ) -> Result<Outcome, Refusal> {
        let primary =
            self.active(node).filter(|_| (self.primary, self.epoch) == (Some(node), epoch));
        let Some(incarnation) = primary.map(|member| member.incarnation) else {
            return Err(Refusal::StaleEpoch { expected: epoch, current: self.epoch });
        };
        self.databases.begin_terms((node, incarnation), epoch, ends, databases);
        Ok(changed(self.terms.begin((node, incarnation), epoch, ends, &self.shards)))
    }

    fn set_maintenance(
        &mut self,
        node: NodeId,
        wanted: Option<Maintenance>,
    ) -> Result<Outcome, Refusal> {
        self.known_present(node)?;
        let Some(wanted) = wanted else {
            return Ok(changed(self.maintenance.remove(&node).is_some()));
        };
        if self.active_nodes().all(|other| other == node || self.maintenance.contains_key(&other)) {
            return Err(Refusal::LastInService { node });
        }
        if wanted == Maintenance::Fenced {
            self.disown(node);
        }
        Ok(changed(self.maintenance.insert(node, wanted) != Some(wanted)))
    }

    fn register(&mut self, node: NodeId, mut new: Member) -> Result<Outcome, Refusal> {
        let Some(known) = self.members.get(&node) else {
            self.check_new_node(node)?;
            self.members.insert(node, new);
            return Ok(Outcome::Applied);
        };
        if known.uuid != new.uuid {
            let (known, got) = (known.uuid.clone(), new.uuid);
            return Err(Refusal::OtherIdentity { node, known, got });
        }
        if known.status == MemberStatus::Removed {
            return Err(Refusal::RemovedMember { node });
        }
        if new.incarnation < known.incarnation {
            let (known, got) = (known.incarnation, new.incarnation);
            return Err(Refusal::OldIncarnation { node, known, got });
        }
        if known.status == MemberStatus::Leaving {
            new.status = MemberStatus::Leaving;
        }
        if new.incarnation == known.incarnation {
            // An agent can register before its server responds; unknown fields then keep their previous values.
            if new.system_identifier.is_empty() {
                new.system_identifier.clone_from(&known.system_identifier);
            }
            if new.postgres_version == 0 {
                new.postgres_version = known.postgres_version;
            }
            // pg_upgrade changes the system identifier. An older agent would decide differently.
            let is_upgraded = self.level >= Level::LEASES
                && new.postgres_version / 10_000 > known.postgres_version / 10_000;
            if !known.system_identifier.is_empty()
                && !is_upgraded
                && known.system_identifier != new.system_identifier
            {
                let (known, got) = (known.system_identifier.clone(), new.system_identifier);
                return Err(Refusal::OtherServer { node, known, got });
            }
        }
        if *known == new {
            return Ok(Outcome::Unchanged);
        }
        if new.incarnation > known.incarnation {
            self.evict(node);
        }
        self.members.insert(node, new);
        Ok(Outcome::Applied)
    }

    fn admit(
        &mut self,
        node: NodeId,
        uuid: &str,
        incarnation: Incarnation,
        addresses: &Addresses,
    ) -> Result<Outcome, Refusal> {
        let new = Member {
            uuid: uuid.to_owned(),
            incarnation,
            status: MemberStatus::Joining,
            addresses: addresses.clone(),
            system_identifier: String::new(),
            postgres_version: 0,
        };
        if let Some(known) = self.members.get(&node) {
            if known.uuid != uuid {
                let (known, got) = (known.uuid.clone(), uuid.to_owned());
                return Err(Refusal::OtherIdentity { node, known, got });
            }
            let known = match known.status {
                MemberStatus::Removed => return Err(Refusal::RemovedMember { node }),
                MemberStatus::Joining if *known == new => return Ok(Outcome::Unchanged),
                MemberStatus::Joining if known.incarnation == incarnation => {
                    Incarnation(incarnation.0 - 1)
                }
                MemberStatus::Joining | MemberStatus::Active | MemberStatus::Leaving => {
                    known.incarnation
                }
            };
            let expected = Incarnation(known.0 + 1);
            if incarnation != expected {
                return Err(Refusal::NotTheNextIncarnation {
                    node,
                    known,
                    expected,
                    got: incarnation,
                });
            }
            if self.active_nodes().all(|active| active == node) {
                return Err(Refusal::LastMember { node });
            }
        } else {
            self.check_new_node(node)?;
            self.check_turn(node)?;
        }
        self.members.insert(node, new);
        self.disown(node);
        Ok(Outcome::Applied)
    }

    fn dismiss(&mut self, node: NodeId) -> Result<Outcome, Refusal> {
        self.known_present(node)?;
        if self.active_nodes().all(|active| active == node) {
            return Err(Refusal::LastMember { node });
        }
        match self.members.get_mut(&node) {
            Some(member) if member.status != MemberStatus::Leaving => {
                member.status = MemberStatus::Leaving;
                self.disown(node);
                Ok(Outcome::Applied)
            }
            _ => Ok(Outcome::Unchanged),
        }
    }

    fn set_primary(&mut self, node: NodeId, expected: Epoch) -> Result<Outcome, Refusal> {
        // Check staleness first: a proposer with an old epoch did not know the state that is validated here.
        if expected != self.epoch {
            return Err(Refusal::StaleEpoch { expected, current: self.epoch });
        }
        self.known_active(node)?;
        if self.is_fenced(node) {
            return Err(Refusal::Fenced { node });
        }
        if self.primary == Some(node) {
            return Ok(Outcome::Unchanged);
        }
        self.own(Some(node));
        Ok(Outcome::Applied)
    }

    fn switch(&mut self, node: NodeId, expected: Epoch, at: Timestamp) -> Result<Outcome, Refusal> {
        let outcome = self.set_primary(node, expected)?;
        if outcome == Outcome::Applied {
            self.switchover_cooldown = Some(Cooldown::following(self.switchover_cooldown, at));
        }
        Ok(outcome)
    }

    fn remove(&mut self, node: NodeId) -> Result<Outcome, Refusal> {
        if self.release(node) {
            return Ok(Outcome::Applied);
        }
        match self.known_present(node) {
            Ok(()) => {}
            Err(Refusal::RemovedMember { .. }) => return Ok(Outcome::Unchanged),
            Err(refusal) => return Err(refusal),
        }
        if self.active_nodes().all(|active| active == node) {
            return Err(Refusal::LastMember { node });
        }
        if let Some(member) = self.members.get_mut(&node) {
            member.status = MemberStatus::Removed;
        }
        self.configuration.remove_node(node);
        self.labels.remove(&node);
        self.maintenance.remove(&node);
        self.disown(node);
        Ok(Outcome::Applied)
    }

    fn known_active(&self, node: NodeId) -> Result<(), Refusal> {
        match self.members.get(&node).map(|member| member.status) {
            Some(MemberStatus::Active) => Ok(()),
            Some(MemberStatus::Joining | MemberStatus::Leaving) => Err(Refusal::NotActive { node }),
            Some(MemberStatus::Removed) => Err(Refusal::RemovedMember { node }),
            None => Err(Refusal::UnknownMember { node }),
        }
    }

    fn known_present(&self, node: NodeId) -> Result<(), Refusal> {
        match self.known_active(node) {
            Err(Refusal::NotActive { .. }) => Ok(()),
            known => known,
        }
    }

    fn disown(&mut self, node: NodeId) {
        self.evict(node);
        if self.primary == Some(node) {
            self.own(None);
        }
    }

    fn own(&mut self, primary: Option<NodeId>) {
        self.primary = primary;
        self.begin_epoch(primary);
    }
}

fn replaces_certificates(rotation: Option<&Rotation>) -> bool {
    rotation.is_some_and(|rotation| rotation.phase != Phase::Trust)
}

fn changed(has_changed: bool) -> Outcome {
    if has_changed { Outcome::Applied } else { Outcome::Unchanged }
}
