//! The state that the backup tasks and routes share: the backup store, the backup in progress, status and metrics.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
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
use synapsedb_cluster::{peers, postgres, raft};
use synapsedb_core::lsn::Lsn;
use synapsedb_replication as replication;
use time::OffsetDateTime;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::body::{ArchiveBody, CensusBody, DrillBody, FailureBody, RunningBody, StatusBody};
use super::config::Config;
use super::record::{Record, seconds};
use super::restore_test::RestoreTest;
use super::store::Store;
use super::table_checksums::TableChecksums;

/// How often the archive is asked to take what there is.
const ASKED_EVERY: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
/// How long the archive may take to begin, and to take what is there.
pub(super) const ARCHIVED_WITHIN: Duration = Duration::from_secs(300);
/// How long somebody waits who only wants the newest.
const ARCHIVED_AT_ONCE: Duration = Duration::from_secs(5);

/// Takes everything that has been committed to the disk, by a commit that a restore to an earlier moment looks for;
/// answers where the WAL ends then.
async fn written(local: &synapsedb_pg::Config) -> Result<Lsn> {
    let client = synapsedb_pg::client::connect(local).await?;
    client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
    Ok(synapsedb_pg::replication::identify(local).await?.lsn)
}

/// The configuration, handles and state that the backup tasks and routes share.
pub(super) struct BackupContext {
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) node_dir: PathBuf,
    pub(super) peers: peers::Handle,
    pub(super) raft: raft::Handle,
    pub(super) postgres: postgres::Handle,
    pub(super) replication: replication::Handle,
    /// Whether this node's WAL is to be archived; `None` until the store was asked: what is kept for it stays.
    pub(super) wanted: watch::Sender<Option<bool>>,
    /// Up to where it is; `None` while it is not.
    pub(super) archived: watch::Sender<Option<Lsn>>,
    /// Asks for the WAL to be archived without waiting for more.
    pub(super) archive_requested: Notify,
    pub(super) census: watch::Sender<CensusBody>,
    status: Mutex<BackupStatus>,
    pub(super) metrics: Metrics,
}

/// The state that the status and the warnings report.
#[derive(Default)]
struct BackupStatus {
    /// The moment by which the last backup is called.
    named_at: Option<OffsetDateTime>,
    running: Option<RunningBackup>,
    last: Option<Record>,
    failure: Option<FailureBody>,
    gap: Option<String>,
    drill: Option<RestoreTest>,
}

/// A backup in progress.
#[derive(Clone)]
pub(super) struct RunningBackup {
    pub(super) id: String,
    phase: &'static str,
    bytes: u64,
    of_bytes: u64,
    pub(super) begun_at: OffsetDateTime,
    pub(super) cancel: Shutdown,
}

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) made: Counter,
    pub(super) failed: Counter,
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
        node_dir: &Path,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: &replication::Handle,
        registry: &mut Registry,
    ) -> Self {
        let (identity, peers, raft) = (cluster.identity.clone(), &cluster.peers, &cluster.raft);
        Self {
            config,
            identity,
            node_dir: node_dir.to_owned(),
            peers: peers.clone(),
            raft: raft.clone(),
            postgres: postgres.clone(),
            replication: replication.clone(),
            wanted: watch::Sender::new(None),
            archived: watch::Sender::new(None),
            archive_requested: Notify::new(),
            census: watch::Sender::default(),
            status: Mutex::default(),
            metrics: Metrics::register(registry),
        }
    }

    /// The backups of this cluster.
    pub(super) fn store(&self) -> Result<Store> {
        Ok(Store::open(&self.config)?.below(&self.identity.cluster_id.to_string()))
    }

    /// Whether all nodes have the same store as far as can be told: a bucket, or a directory of the only machine.
    pub(super) fn sees_all_stores(&self) -> bool {
        let state = self.raft.state();
        let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
        let hosts: BTreeSet<_> =
            state.present().map(|(_, member)| host(&member.addresses.peers)).collect();
        self.config.store.contains("://") || hosts.len() <= 1
    }

    /// Waits until the WAL of this node is archived through `lsn`, without the usual delay.
    pub(super) async fn archive_through(&self, lsn: Lsn) -> Result<()> {
        let mut archived = self.archived.subscribe();
        let reached = async {
            loop {
                // What is to be archived may not have come to the archiver yet when it is asked.
                self.archive_requested.notify_one();
                let there = archived.wait_for(|there| there.is_none_or(|there| there >= lsn));
                if let Ok(there) = timeout(ASKED_EVERY, there).await {
                    return there.map(|there| *there);
                }
            }
        };
        let reached = timeout(ARCHIVED_WITHIN, reached).await;
        let reached = reached.context("timed out waiting for WAL to be archived")?;
        let reached = reached.context("the agent is stopping")?;
        reached.context("WAL archiving was interrupted")?;
        Ok(())
    }

    /// Waits until what was committed by now is archived, if the WAL is archived at all.
    pub(super) async fn archive_now(&self) {
        if self.archived.borrow().is_some()
            && let Ok(written) = written(&self.postgres.local().named("synapsedb archive")).await
        {
            let _ = timeout(ARCHIVED_AT_ONCE, self.archive_through(written)).await;
        }
    }

    /// Begins a census of this node's rows, unless one is under way.
    pub(super) fn begin_census(self: Arc<Self>) {
        let counting = |tables, of_tables| CensusBody::Counting { tables, of_tables };
        if let CensusBody::Counting { .. } = self.census.send_replace(counting(0, 0)) {
            return;
        }
        tokio::spawn(async move {
            let local = self.postgres.local().named("synapsedb archive");
            let taken = async {
                self.archived.borrow().context("the WAL of the node is not being archived")?;
                let progress = |done, all| drop(self.census.send_replace(counting(done, all)));
                let census = TableChecksums::of_running(&local, progress).await?;
                self.archive_through(written(&local).await?).await?;
                anyhow::Ok(CensusBody::Done(census))
            };
            let ended = taken
                .await
                .unwrap_or_else(|error| CensusBody::Failed { reason: format!("{error:#}") });
            self.census.send_replace(ended);
        });
    }

    /// Begins to make a backup, unless one is being made here.
    pub(super) fn begin(&self, begun_at: OffsetDateTime) -> Result<RunningBackup> {
        let mut status = self.status.lock();
        if let Some(running) = &status.running {
            bail!("backup {} is already in progress on this node", running.id);
        }
        // Two in one second would have one name.
        let named_at = status.named_at.map_or(begun_at, |last| begun_at.max(last + SECOND));
        status.named_at = Some(named_at);
        let id = seconds(named_at).replace(['-', ':'], "");
        let running = RunningBackup {
            id: format!("{id}-{}", self.identity.node),
            phase: "starting",
            bytes: 0,
            of_bytes: 0,
            begun_at,
            cancel: Shutdown::new(),
        };
        status.running = Some(running.clone());
        Ok(running)
    }

    /// Says whether the newest backup is of this node, whose WAL is archived then. While one is being made here, it is
    /// anyway: both are decided under one lock. Answers whether one is.
    pub(super) fn update_archiving(&self, is_own: bool) -> bool {
        let status = self.status.lock();
        if status.running.is_none() {
            let is_own = Some(is_own);
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, is_own) != is_own);
        }
        status.running.is_some()
    }

    /// What is being done for the backup.
    pub(super) fn set_phase(&self, phase: &'static str) {
        if let Some(running) = &mut self.status.lock().running {
            running.phase = phase;
        }
    }

    /// How much of it has been copied, and how much there is.
    pub(super) fn set_progress(&self, bytes: u64, of_bytes: u64) {
        if let Some(running) = &mut self.status.lock().running {
            (running.bytes, running.of_bytes) = (bytes, of_bytes.max(bytes));
        }
    }

    pub(super) fn end(&self, ended: &Result<Record>) {
        let mut status = self.status.lock();
        let id = status.running.take().map(|running| running.id).unwrap_or_default();
        match ended {
            Ok(record) => {
                self.metrics.made.inc();
                (status.failure, status.gap) = (None, None);
                drop(status);
                self.set_newest(Some(record.clone()));
            }
            Err(error) => {
                self.metrics.failed.inc();
                let (at, reason) = (seconds(OffsetDateTime::now_utc()), format!("{error:#}"));
                status.failure = Some(FailureBody { id, at, reason });
            }
        }
    }

    /// Stops the backup that is being made here; answers which.
    pub(super) fn cancel(&self) -> Option<String> {
        let status = self.status.lock();
        let running = status.running.as_ref()?;
        running.cancel.cancel();
        Some(running.id.clone())
    }

    /// The newest backup of the cluster is this.
    pub(super) fn set_newest(&self, newest: Option<Record>) {
        if let Some(record) = &newest {
            self.metrics.last_at.set(record.point_at.unix_timestamp());
            self.metrics.last_bytes.set(i64::try_from(record.stored_bytes).unwrap_or(i64::MAX));
        }
        self.status.lock().last = newest;
    }

    /// What came of the last backup that was restored to try it.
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

    /// What of the WAL is missing in the archive, until another backup is made.
    pub(super) fn set_gap(&self, text: String) {
        self.status.lock().gap = Some(text);
    }

    /// Whether some is.
    pub(super) fn has_gap(&self) -> bool {
        self.status.lock().gap.is_some()
    }

    pub(super) fn status(self: &Arc<Self>) -> StatusBody {
        let status = self.status.lock();
        let running = status.running.as_ref().map(|running| RunningBody {
            id: running.id.clone(),
            phase: running.phase,
            bytes: running.bytes,
            of_bytes: running.of_bytes,
            begun_at: seconds(running.begun_at),
        });
        StatusBody {
            store: self.config.store.clone(),
            running,
            last: status.last.as_ref().map(Into::into),
            failure: status.failure.clone(),
            drill: status.drill.as_ref().map(|drill| DrillBody {
                id: drill.id.clone(),
                at: seconds(drill.at),
                failure: drill.failure.clone(),
                compared: drill.compared.clone(),
            }),
            archive: ArchiveBody {
                wanted: self.wanted.borrow().unwrap_or(false),
                archived_lsn: self.archived.borrow().map(|lsn| lsn.to_string()),
                gap: status.gap.clone(),
            },
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let status = self.status.lock();
        let failed = status
            .failure
            .as_ref()
            .map(|failure| format!("backup {} failed: {}", failure.id, failure.reason));
        let useless = status.drill.as_ref().and_then(|drill| {
            let failure = drill.failure.as_ref()?;
            Some(format!("the restore test of backup {} failed: {failure}", drill.id))
        });
        failed.into_iter().chain(status.gap.clone()).chain(useless).collect()
    }
}
