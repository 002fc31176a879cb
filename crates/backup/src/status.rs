//! A node's view of the cluster's backups, and the status and warnings that follow from it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::ClusterState;
use time::OffsetDateTime;

use super::body::{ArchiveBody, BackupBody, DrillBody, FailureBody, RunningBody, StatusBody};
use super::config::Config;
use super::record::{Record, seconds};
use super::restore_test::RestoreTest;

/// How long archiving may fail, or exceed `wal_delay_ms`, before that is reported.
pub(super) const TOLERANCE: Duration = Duration::from_secs(10);

/// The state that the backup tasks maintain.
#[derive(Default)]
pub(super) struct BackupStatus {
    /// The time in the ID of the last backup of this node.
    pub(super) named_at: Option<OffsetDateTime>,
    pub(super) running: Option<RunningBackup>,
    pub(super) failure: Option<FailureBody>,
    pub(super) drill: Option<RestoreTest>,
    /// Whether the store has been listed, its newest backup, and the error of the last listing.
    pub(super) is_listed: bool,
    pub(super) stored: Option<NewestBackup>,
    pub(super) store_error: Option<String>,
    /// The time of a backup that another node had reported before the last listing, if that listing lacked it.
    pub(super) missing: Option<OffsetDateTime>,
    pub(super) key_warning: Option<String>,
    /// Why this node's archive cannot be recovered to the present until another backup is taken.
    pub(super) gap: Option<String>,
    /// When archiving on this node started to fail, and the last error.
    pub(super) archive_error: Option<(Instant, String)>,
    pub(super) archive_delay: Duration,
    /// When the archiving node became unavailable.
    pub(super) archiver_lost_at: Option<Instant>,
    /// The last report of each other node.
    pub(super) peers: BTreeMap<NodeId, NodeReport>,
}

/// A backup in progress on this node.
#[derive(Clone)]
pub(super) struct RunningBackup {
    pub(super) body: RunningBody,
    pub(super) begun_at: OffsetDateTime,
    pub(super) cancel: Shutdown,
    /// Whether this backup can satisfy a backup request: it was started automatically and has no restore point yet.
    pub(super) is_joinable: bool,
}

/// The newest backup in a store.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NewestBackup {
    pub(super) source: (NodeId, Incarnation),
    #[serde(with = "time::serde::rfc3339")]
    pub(super) point_at: OffsetDateTime,
    pub(super) body: BackupBody,
}

impl From<&Record> for NewestBackup {
    fn from(record: &Record) -> Self {
        Self { source: record.copy.source(), point_at: record.point_at, body: record.into() }
    }
}

/// The backup status that a node reports to its peers.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeReport {
    pub(super) stored: Option<NewestBackup>,
    pub(super) running: Option<RunningBody>,
    pub(super) failure: Option<FailureBody>,
    pub(super) archive: ArchiveBody,
    #[serde(with = "time::serde::rfc3339::option")]
    pub(super) missing: Option<OffsetDateTime>,
}

impl BackupStatus {
    /// The newest backup of the cluster. It may be in a store that only another node can reach.
    pub(super) fn newest(&self) -> Option<&NewestBackup> {
        let reported = self.peers.values().filter_map(|peer| peer.stored.as_ref());
        reported.chain(&self.stored).max_by_key(|backup| backup.point_at)
    }

    /// The time of the newest backup, if this node has not found that backup in its own store.
    pub(super) fn unlisted(&self) -> Option<OffsetDateTime> {
        self.newest().map(|newest| newest.point_at).filter(|point_at| !self.has_listed(*point_at))
    }

    /// Whether this node's store has a backup of this time or later.
    pub(super) fn has_listed(&self, point_at: OffsetDateTime) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.point_at >= point_at)
    }

    /// The warning that only some hosts can read the newest backup.
    fn unshared(&self, state: &ClusterState, me: NodeId, own: &NodeReport) -> Option<String> {
        let (newest, mut hosts, mut is_lacking) = (self.newest()?, Vec::new(), false);
        for (node, member) in &state.members {
            let report = if *node == me { Some(own) } else { self.peers.get(node) };
            let Some(report) = report else { continue };
            if report.stored.as_ref().is_some_and(|stored| stored.body.id == newest.body.id) {
                let host = member.addresses.peers.rsplit_once(':').unwrap_or_default().0;
                hosts.push(format!("{host} (node {node})"));
            } else {
                // An older backup can be missing because backup.store has changed since then.
                is_lacking |= report.missing >= Some(newest.point_at);
            }
        }
        (is_lacking && !hosts.is_empty()).then(|| {
            format!(
                "the backup store is not shared: the newest backup exists only on {}. Set backup.store to a bucket or \
                 a directory that all hosts share",
                hosts.join(", ")
            )
        })
    }

    /// This node's last failure, unless a backup that started later has succeeded.
    pub(super) fn current_failure(&self) -> Option<&FailureBody> {
        self.failure
            .as_ref()
            .filter(|failure| self.newest().is_none_or(|newest| newest.body.begun_at <= failure.at))
    }

    /// Why this node does not archive its WAL in time.
    pub(super) fn archive_problem(&self, config: &Config) -> Option<String> {
        let is_late = self.archive_delay >= Duration::from_millis(config.wal_delay_ms) + TOLERANCE;
        match &self.archive_error {
            Some((since, error)) if is_late || since.elapsed() >= TOLERANCE => Some(format!(
                "WAL archiving is failing, so recent commits cannot be restored: {error}"
            )),
            _ => is_late.then(|| {
                format!(
                    "WAL archiving is {} s behind: the backup store {} is slow or unavailable",
                    self.archive_delay.as_secs(),
                    config.store
                )
            }),
        }
    }

    /// The warning that the archiving node is unavailable.
    pub(super) fn archiver_loss(&self) -> Option<String> {
        self.archiver_lost_at.filter(|since| since.elapsed() >= TOLERANCE)?;
        Some(format!(
            "node {} no longer archives WAL, so recent commits cannot be restored until a new backup is complete",
            self.newest()?.body.node
        ))
    }

    /// The cluster-wide status, given the report of this node.
    pub(super) fn body(
        &self,
        config: &Config,
        state: &ClusterState,
        me: NodeId,
        own: &NodeReport,
    ) -> StatusBody {
        let reports = || self.peers.values().chain([own]);
        let archiver = self.newest().map(|newest| newest.source.0);
        let report =
            archiver.filter(|node| *node != me).map_or(Some(own), |node| self.peers.get(&node));
        let archive = report.map(|report| report.archive.clone()).unwrap_or_default();
        let failures = reports().filter_map(|report| report.failure.as_ref());
        StatusBody {
            store: config.store.clone(),
            unshared: self.unshared(state, me, own),
            running: reports().rev().find_map(|report| report.running.clone()),
            last: self.newest().map(|newest| newest.body.clone()),
            failure: failures.max_by_key(|failure| &failure.at).cloned(),
            drill: self.drill.as_ref().map(|drill| DrillBody {
                id: drill.id.clone(),
                at: seconds(drill.at),
                failure: drill.failure.clone(),
                compared: drill.compared.clone(),
            }),
            archive: ArchiveBody {
                wanted: own.archive.wanted,
                node: archiver.map(NodeId::get),
                problem: self.archiver_loss().or(archive.problem),
                ..archive
            },
        }
    }

    pub(super) fn warnings(&self, config: &Config) -> Vec<String> {
        let warnings = [
            self.current_failure()
                .map(|failure| format!("backup {} failed: {}", failure.id, failure.reason)),
            self.archiver_loss().or(self.archive_problem(config)).or(self.store_error.clone()),
            self.gap.clone(),
            self.key_warning.clone(),
            self.drill.as_ref().and_then(|drill| {
                Some(format!(
                    "the restore test of backup {} failed: {}",
                    drill.id,
                    drill.failure.as_ref()?
                ))
            }),
        ];
        warnings.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::state::{Addresses, Command};

    use super::*;

    #[test]
    fn a_store_is_unshared_only_if_a_listing_lacked_the_newest_backup() {
        let [owner, other] = [1, 2].map(|number| NodeId::new(number).unwrap());
        let mut state = ClusterState::default();
        for node in [owner, other] {
            state.apply(&Command::RegisterMember {
                node,
                uuid: node.to_string(),
                incarnation: Incarnation::FIRST,
                addresses: Addresses::default(),
                system_identifier: node.to_string(),
                postgres_version: 150_000,
            });
        }
        let point_at =
            OffsetDateTime::from_unix_timestamp_nanos(1_750_000_000_123_456_789).unwrap();
        let body = BackupBody::default();
        let stored = Some(NewestBackup { source: (owner, Incarnation::FIRST), point_at, body });
        let own = NodeReport { stored: stored.clone(), ..NodeReport::default() };
        let mut status = BackupStatus { stored, ..BackupStatus::default() };
        for (missing, is_unshared) in
            [(None, false), (Some(point_at - TOLERANCE), false), (Some(point_at), true)]
        {
            let sent = serde_json::to_string(&NodeReport { missing, ..NodeReport::default() });
            status.peers.insert(other, serde_json::from_str(&sent.unwrap()).unwrap());
            assert_eq!(status.unshared(&state, owner, &own).is_some(), is_unshared, "{missing:?}");
        }
    }
}
