//! The state that the backup tasks and routes share: the backup store, the backup in progress, status and metrics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::wait::Wait;
use synapsedb_cluster::{gossip, peers, postgres, raft};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::stall::Work;
use synapsedb_replication as replication;
use time::OffsetDateTime;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::body::{ArchiveBody, CensusBody, FailureBody, RunningBody, StatusBody};
use super::config::Config;
use super::configuration::NodeSettings;
use super::encryption::Keys;
use super::record::{Record, seconds};
use super::restore_test::RestoreTest;
use super::shard_rows::Export;
use super::status::{BackupStatus, NodeReport, RunningBackup};
use super::store::Store;
use super::table_checksums::TableChecksums;

/// The interval between requests to archive the pending WAL.
const ASKED_EVERY: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
/// The timeout for archiving to start, and for the pending WAL to be archived.
pub(super) const ARCHIVED_WITHIN: Duration = Duration::from_secs(300);
/// The timeout for a caller that only wants the latest commits to be archived.
const ARCHIVED_AT_ONCE: Duration = Duration::from_secs(5);

/// Flushes all commits to disk by making one more commit. Recovery to an earlier time needs that commit as its stop
/// point. Returns the resulting end of the WAL.
pub(super) async fn written(local: &synapsedb_pg::Config) -> Result<Lsn> {
    let client = synapsedb_pg::client::connect(local).await?;
    client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
    Ok(synapsedb_pg::replication::identify(local).await?.lsn)
}

/// The configuration, handles and state that the backup tasks and routes share.
pub(super) struct BackupContext {
    pub(super) config: Config,
    pub(super) settings: Arc<dyn NodeSettings>,
    pub(super) shards: Export,
    pub(super) identity: Identity,
    pub(super) peers: peers::Handle,
    pub(super) raft: raft::Handle,
    pub(super) postgres: postgres::Handle,
    pub(super) replication: replication::Handle,
    pub(super) databases: replication::databases::Handle,
    /// Whether this node must archive its WAL; `None` until the store has been listed, during which WAL is retained.
    pub(super) wanted: watch::Sender<Option<bool>>,
    /// The position up to which WAL is archived; `None` while archiving is inactive.
    pub(super) archived: watch::Sender<Option<Lsn>>,
    /// Requests that the pending WAL be archived immediately.
    pub(super) archive_requested: Notify,
    pub(super) census: watch::Sender<CensusBody>,
    pub(super) status: Mutex<BackupStatus>,
    /// Notified when the store has been listed.
    pub(super) listed: Notify,
    /// Requests a listing before the next one is due.
    pub(super) list_requested: Notify,
    /// The keys that were read last.
    keys: Mutex<Option<Arc<Keys>>>,
    reloading: tokio::sync::Mutex<()>,
    gossip: gossip::Handle,
    pub(super) metrics: Metrics,
}

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) made: Counter,
    pub(super) failed: Counter,
    archive_failing: Gauge,
    archive_delay: Gauge,
    last_at: Gauge,
    last_bytes: Gauge,
    tried_at: Gauge,
    tried_well: Gauge,
    tried_rows: Gauge,
    pub(super) wal_bytes: Counter,
}

impl Metrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let counters = [
            ("made", "Backups taken by this node", &metrics.made),
            ("failed", "Backups that failed on this node", &metrics.failed),
            ("archived_wal_bytes", "WAL of this node that was archived", &metrics.wal_bytes),
        ];
        for (name, help, counter) in counters {
            registry.register(format!("synapsedb_backup_{name}"), help, counter.clone());
        }
        let gauges = [
            (
                "archive_failing",
                "1 if WAL archiving is failing, late or interrupted",
                &metrics.archive_failing,
            ),
            (
                "archive_delay_seconds",
                "Age of the oldest unarchived WAL of this node",
                &metrics.archive_delay,
            ),
            (
                "last_timestamp_seconds",
                "Time of the newest backup known to this node",
                &metrics.last_at,
            ),
            ("last_bytes", "Size of the newest backup in the backup store", &metrics.last_bytes),
            ("drill_timestamp_seconds", "Time of the last restore test", &metrics.tried_at),
            ("drill_succeeded", "1 if the last restore test succeeded", &metrics.tried_well),
            (
                "drill_rows",
                "Rows that matched the source node in the last restore test",
                &metrics.tried_rows,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(format!("synapsedb_backup_{name}"), help, gauge.clone());
        }
        metrics
    }
}

impl BackupContext {
    pub(super) fn new(
        config: Config,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: &replication::Handle,
        databases: &replication::databases::Handle,
        (settings, shards): (Arc<dyn NodeSettings>, Export),
        registry: &mut Registry,
    ) -> Self {
        let (identity, peers, raft) = (cluster.identity.clone(), &cluster.peers, &cluster.raft);
        Self {
            config,
            settings,
            shards,
            identity,
            peers: peers.clone(),
            raft: raft.clone(),
            postgres: postgres.clone(),
            replication: replication.clone(),
            databases: databases.clone(),
            wanted: watch::Sender::new(None),
            archived: watch::Sender::new(None),
            archive_requested: Notify::new(),
            census: watch::Sender::default(),
            status: Mutex::default(),
            listed: Notify::new(),
            list_requested: Notify::new(),
            keys: Mutex::default(),
            reloading: tokio::sync::Mutex::default(),
            gossip: cluster.gossip.clone(),
            metrics: Metrics::register(registry),
        }
    }

    /// The backups of this cluster.
    pub(super) fn store(&self) -> Result<Store> {
        let keys = match &mut *self.keys.lock() {
            Some(keys) => keys.clone(),
            unread => unread.insert(Arc::new(Keys::load(&self.config)?)).clone(),
        };
        Ok(Store::with_keys(&self.config, keys)?.below(&self.identity.cluster_id.to_string()))
    }

    /// Reads the configured keys, so that a change needs no restart. If they are unreadable, the previous key remains
    /// in use; without one this fails, because nothing may be written unencrypted.
    pub(super) async fn reload_keys(&self) -> Result<Arc<Keys>> {
        let _reloading = self.reloading.lock().await;
        let settings = self.settings.clone();
        let read = tokio::task::spawn_blocking(move || {
            settings.current().map(|config| Keys::load(&config))
        })
        .await?;
        let previous = self.keys.lock().clone();
        let keys = match (read, &previous) {
            (Ok(Ok(keys)), _) => Arc::new(keys),
            (Ok(Err(error)), Some(previous)) if previous.is_empty() => return Err(error),
            (Ok(Err(error)) | Err(error), None) => return Err(error),
            (Ok(Err(error)) | Err(error), Some(previous)) => {
                self.status.lock().key_warning = Some(format!(
                    "WAL archiving keeps its previous encryption settings: {error:#}"
                ));
                return Ok(previous.clone());
            }
        };
        *self.keys.lock() = Some(keys.clone());
        self.status.lock().key_warning = None;
        if let Some(previous) = previous.filter(|previous| *previous != keys) {
            tracing::info!("the backup encryption keys have changed");
            if !keys.can_read(&previous) && *self.wanted.borrow() == Some(true) {
                self.set_gap("the encryption key has changed; a new backup is required".to_owned());
            }
            self.list_requested.notify_one();
        }
        Ok(keys)
    }

    /// This node and its incarnation.
    pub(super) fn source(&self) -> (NodeId, Incarnation) {
        (self.identity.node, self.identity.incarnation)
    }

    /// Whether this incarnation of a node is an active member and available.
    pub(super) fn can_archive(&self, (node, incarnation): (NodeId, Incarnation)) -> bool {
        self.is_available(node)
            && self
                .raft
                .state()
                .active(node)
                .is_some_and(|member| member.incarnation == incarnation)
    }

    /// Whether the agent of a node is running, according to gossip.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.gossip.view().may_be_running(node)
    }

    /// Whether the agent and the server of a node respond, according to gossip.
    pub(super) fn is_available(&self, node: NodeId) -> bool {
        self.gossip.view().members.get(&node).is_some_and(|member| {
            member.state == gossip::MemberState::Alive
                && member.facts.as_ref().is_some_and(gossip::Facts::server_is_up)
        })
    }

    /// Whether all nodes are known to use the same store: it is a bucket, or a directory in a single-host cluster.
    pub(super) fn sees_all_stores(&self) -> bool {
        let state = self.raft.state();
        let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
        let hosts: BTreeSet<_> =
            state.present().map(|(_, member)| host(&member.addresses.peers)).collect();
        self.config.store.trim().trim_start_matches("file://").contains("://") || hosts.len() <= 1
    }

    /// Waits until the WAL of this node is archived through `lsn`, without the usual delay.
    pub(super) async fn archive_through(&self, lsn: Lsn) -> Result<()> {
        let mut archived = self.archived.subscribe();
        let reached = async {
            loop {
                // The WAL may not have reached the archiver yet when it receives the request.
                self.archive_requested.notify_one();
                let there = archived.wait_for(|there| there.is_none_or(|there| there >= lsn));
                if let Ok(there) = timeout(ASKED_EVERY, there).await {
                    return there.map(|there| *there);
                }
            }
        };
        let observe = || {
            let position = self.archived.borrow().unwrap_or(Lsn::ZERO);
            Work { counters: [("archived".to_owned(), position.0)].into(), ..Work::default() }
        };
        let reached = Wait::unless_stalled(ARCHIVED_WITHIN).run(reached, observe, |_| {}).await;
        let reached = reached.context("timed out waiting for WAL to be archived")?;
        let reached = reached.context("the agent is stopping")?;
        reached.context("WAL archiving was interrupted")?;
        Ok(())
    }

    /// Briefly waits until all commits so far are archived. Returns false if the archiver is running but lags.
    pub(super) async fn archive_now(&self) -> bool {
        if self.archived.borrow().is_none() {
            return true;
        }
        let local = self.postgres.local().named("synapsedb archive");
        timeout(ARCHIVED_AT_ONCE, async { self.archive_through(written(&local).await?).await })
            .await
            .is_ok()
    }

    /// Starts a census of this node's rows, unless one is in progress.
    pub(super) fn begin_census(self: Arc<Self>, database: Option<String>) {
        let counting = |tables, of_tables| CensusBody::Counting { tables, of_tables };
        if let CensusBody::Counting { .. } = self.census.send_replace(counting(0, 0)) {
            return;
        }
        tokio::spawn(async move {
            let local = self.postgres.local().named("synapsedb archive");
            let taken = async {
                self.archived.borrow().context("the WAL of the node is not being archived")?;
                let progress = |done, all| drop(self.census.send_replace(counting(done, all)));
                if let Some(name) = database.as_ref().filter(|name| **name != local.database) {
                    let found = self.raft.state().databases.find(name);
                    found.context("the database does not exist or is not replicated")?;
                }
                let counted = local.in_database(database.as_ref().unwrap_or(&local.database));
                let census = TableChecksums::of_running(&counted, progress).await?;
                self.archive_through(written(&local).await?).await?;
                anyhow::Ok(CensusBody::Done(census))
            };
            let ended = taken
                .await
                .unwrap_or_else(|error| CensusBody::Failed { reason: format!("{error:#}") });
            self.census.send_replace(ended);
        });
    }

    /// Starts a backup, unless one is in progress on this node.
    pub(super) fn begin(
        &self,
        begun_at: OffsetDateTime,
        is_joinable: bool,
    ) -> Result<RunningBackup> {
        let mut status = self.status.lock();
        if let Some(running) = &status.running {
            bail!("backup {} is already in progress on this node", running.body.id);
        }
        // Two backups in the same second would have the same ID.
        let named_at = status.named_at.map_or(begun_at, |last| begun_at.max(last + SECOND));
        status.named_at = Some(named_at);
        let id = seconds(named_at).replace(['-', ':'], "");
        let body = RunningBody {
            id: format!("{id}-{}", self.identity.node),
            node: self.identity.node.get(),
            phase: "starting".to_owned(),
            bytes: 0,
            of_bytes: 0,
            begun_at: seconds(begun_at),
        };
        let running = RunningBackup { body, begun_at, cancel: Shutdown::new(), is_joinable };
        status.running = Some(running.clone());
        Ok(running)
    }

    /// Starts or stops archiving. The caller holds the status lock or has a backup in progress.
    pub(super) fn set_wanted(&self, is_wanted: bool) {
        self.wanted.send_if_modified(|wanted| wanted.replace(is_wanted) != Some(is_wanted));
    }

    /// Sets the current phase of the backup.
    pub(super) fn set_phase(&self, phase: &'static str) {
        if let Some(running) = &mut self.status.lock().running {
            running.body.phase = phase.to_owned();
        }
    }

    /// Sets the number of bytes copied, and the total.
    pub(super) fn set_progress(&self, bytes: u64, of_bytes: u64) {
        if let Some(running) = &mut self.status.lock().running {
            (running.body.bytes, running.body.of_bytes) = (bytes, of_bytes.max(bytes));
        }
    }

    pub(super) fn end(&self, ended: &Result<Record>) {
        let mut status = self.status.lock();
        let id = status.running.take().map(|running| running.body.id).unwrap_or_default();
        match ended {
            Ok(record) => {
                self.metrics.made.inc();
                (status.failure, status.gap) = (None, None);
                (status.is_listed, status.stored) = (true, Some(record.into()));
                status.archiver_lost_at = None;
                drop(status);
                self.update_metrics();
            }
            Err(error) => {
                self.metrics.failed.inc();
                let (at, reason) = (seconds(OffsetDateTime::now_utc()), format!("{error:#}"));
                status.failure = Some(FailureBody { id, at, reason });
            }
        }
    }

    /// Cancels the backup in progress on this node, and returns its ID.
    pub(super) fn cancel(&self) -> Option<String> {
        let status = self.status.lock();
        let running = status.running.as_ref()?;
        running.cancel.cancel();
        Some(running.body.id.clone())
    }

    pub(super) fn update_metrics(&self) {
        let status = self.status.lock();
        if let Some(newest) = status.newest() {
            self.metrics.last_at.set(newest.point_at.unix_timestamp());
            self.metrics.last_bytes.set(newest.body.stored_bytes.cast_signed());
        }
        let problem = status.archiver_loss().or(status.archive_problem(&self.config));
        self.metrics.archive_failing.set(i64::from(problem.is_some() || status.gap.is_some()));
        self.metrics.archive_delay.set(status.archive_delay.as_secs().cast_signed());
    }

    /// Records the result of the last restore test.
    pub(super) fn set_restore_test(&self, drill: Option<RestoreTest>) {
        if let Some(drill) = &drill {
            self.metrics.tried_at.set(drill.at.unix_timestamp());
            self.metrics.tried_well.set(i64::from(drill.failure.is_none()));
            self.metrics
                .tried_rows
                .set(drill.compared.as_ref().map_or(0, |compared| compared.rows));
        }
        self.status.lock().drill = drill;
    }

    /// Records a gap in the WAL archive, which is reported until the next backup.
    pub(super) fn set_gap(&self, text: String) {
        tracing::warn!("{text}");
        self.status.lock().gap = Some(text);
    }

    /// Whether the WAL archive has a gap.
    pub(super) fn has_gap(&self) -> bool {
        self.status.lock().gap.is_some()
    }

    /// The state of this node.
    pub(super) fn report(&self) -> NodeReport {
        let status = self.status.lock();
        let wanted = self.wanted.borrow().unwrap_or(false);
        NodeReport {
            stored: status.stored.clone(),
            missing: status.missing,
            running: status.running.as_ref().map(|running| running.body.clone()),
            failure: status.current_failure().cloned(),
            archive: ArchiveBody {
                wanted,
                archived_lsn: self.archived.borrow().map(|lsn| lsn.to_string()),
                gap: status.gap.clone(),
                node: wanted.then_some(self.identity.node.get()),
                delay_seconds: status.archive_delay.as_secs(),
                problem: status.archive_problem(&self.config),
            },
        }
    }

    /// The state of the cluster, as of the last reports of the other nodes.
    pub(super) fn status(&self) -> StatusBody {
        let (own, state) = (self.report(), self.raft.state());
        self.status.lock().body(&self.config, &state, self.identity.node, &own)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.status.lock().warnings(&self.config)
    }
}
