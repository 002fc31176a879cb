//! What the parts of this component have in common: the store, what is under way, and what is told of it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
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
use super::census::Census;
use super::config::Config;
use super::drill::Drill;
use super::record::{Record, seconds};
use super::store::Store;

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

/// See the module.
pub(super) struct Shared {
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
    pub(super) at_once: Notify,
    pub(super) census: watch::Sender<CensusBody>,
    told: Mutex<Told>,
    pub(super) metrics: Metrics,
}

#[derive(Default)]
struct Told {
    /// The moment by which the last backup is called.
    named_at: Option<OffsetDateTime>,
    running: Option<Running>,
    last: Option<Record>,
    failure: Option<FailureBody>,
    gap: Option<String>,
    drill: Option<Drill>,
}

/// A backup that is being made.
#[derive(Clone)]
pub(super) struct Running {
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
            ("made", "Backups that this node has made", &metrics.made),
            ("failed", "Backups that were begun here and are not complete", &metrics.failed),
            ("archived_wal_bytes", "WAL of this node that was archived", &metrics.wal_bytes),
        ];
        for (name, help, counter) in counters {
            registry.register(format!("synapsedb_backup_{name}"), help, counter.clone());
        }
        let gauges = [
            (
                "last_timestamp_seconds",
                "When the newest backup was made, as far as this node knows",
                &metrics.last_at,
            ),
            ("last_bytes", "How large the newest backup is in the store", &metrics.last_bytes),
            (
                "drill_timestamp_seconds",
                "When a backup was last restored to try it",
                &metrics.tried_at,
            ),
            ("drill_succeeded", "1 if that backup was whole", &metrics.tried_well),
            (
                "drill_rows",
                "Rows of it that were found equal to those of its node",
                &metrics.tried_rows,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(format!("synapsedb_backup_{name}"), help, gauge.clone());
        }
        metrics
    }
}

impl Shared {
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
            at_once: Notify::new(),
            census: watch::Sender::default(),
            told: Mutex::default(),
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
                self.at_once.notify_one();
                let there = archived.wait_for(|there| there.is_none_or(|there| there >= lsn));
                if let Ok(there) = timeout(ASKED_EVERY, there).await {
                    return there.map(|there| *there);
                }
            }
        };
        let reached = timeout(ARCHIVED_WITHIN, reached).await;
        let reached = reached.context("the WAL is not archived in time")?;
        let reached = reached.context("the agent is stopping")?;
        reached.context("the archive of the WAL was interrupted")?;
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
                self.archived.borrow().context("its WAL is not being archived")?;
                let tell = |done, all| drop(self.census.send_replace(counting(done, all)));
                let census = Census::of_running(&local, tell).await?;
                self.archive_through(written(&local).await?).await?;
                anyhow::Ok(CensusBody::Done(census))
            };
            let ended = taken
                .await
                .unwrap_or_else(|error| CensusBody::Failed { reason: format!("{error:#}") });
            self.census.send_replace(ended);
        });
    }

    fn told(&self) -> MutexGuard<'_, Told> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to make a backup, unless one is being made here.
    pub(super) fn begin(&self, begun_at: OffsetDateTime) -> Result<Running> {
        let mut told = self.told();
        if let Some(running) = &told.running {
            bail!("backup {} is under way on this node", running.id);
        }
        // Two in one second would have one name.
        let named_at = told.named_at.map_or(begun_at, |last| begun_at.max(last + SECOND));
        told.named_at = Some(named_at);
        let id = seconds(named_at).replace(['-', ':'], "");
        let running = Running {
            id: format!("{id}-{}", self.identity.node),
            phase: "starting",
            bytes: 0,
            of_bytes: 0,
            begun_at,
            cancel: Shutdown::new(),
        };
        told.running = Some(running.clone());
        Ok(running)
    }

    /// Says whether the newest backup is of this node, whose WAL is archived then. While one is being made here, it is
    /// anyway: both are decided under one lock. Answers whether one is.
    pub(super) fn settle(&self, is_own: bool) -> bool {
        let told = self.told();
        if told.running.is_none() {
            let is_own = Some(is_own);
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, is_own) != is_own);
        }
        told.running.is_some()
    }

    /// What is being done for the backup.
    pub(super) fn now(&self, phase: &'static str) {
        if let Some(running) = &mut self.told().running {
            running.phase = phase;
        }
    }

    /// How much of it has been copied, and how much there is.
    pub(super) fn copied(&self, bytes: u64, of_bytes: u64) {
        if let Some(running) = &mut self.told().running {
            (running.bytes, running.of_bytes) = (bytes, of_bytes.max(bytes));
        }
    }

    pub(super) fn end(&self, ended: &Result<Record>) {
        let mut told = self.told();
        let id = told.running.take().map(|running| running.id).unwrap_or_default();
        match ended {
            Ok(record) => {
                self.metrics.made.inc();
                (told.failure, told.gap) = (None, None);
                drop(told);
                self.learn(Some(record.clone()));
            }
            Err(error) => {
                self.metrics.failed.inc();
                let (at, reason) = (seconds(OffsetDateTime::now_utc()), format!("{error:#}"));
                told.failure = Some(FailureBody { id, at, reason });
            }
        }
    }

    /// Stops the backup that is being made here; answers which.
    pub(super) fn cancel(&self) -> Option<String> {
        let told = self.told();
        let running = told.running.as_ref()?;
        running.cancel.cancel();
        Some(running.id.clone())
    }

    /// The newest backup of the cluster is this.
    pub(super) fn learn(&self, newest: Option<Record>) {
        if let Some(record) = &newest {
            self.metrics.last_at.set(record.point_at.unix_timestamp());
            self.metrics.last_bytes.set(i64::try_from(record.stored_bytes).unwrap_or(i64::MAX));
        }
        self.told().last = newest;
    }

    /// What came of the last backup that was restored to try it.
    pub(super) fn tried(&self, drill: Option<Drill>) {
        if let Some(drill) = &drill {
            self.metrics.tried_at.set(drill.at.unix_timestamp());
            self.metrics.tried_well.set(i64::from(drill.failure.is_none()));
            self.metrics
                .tried_rows
                .set(drill.compared.as_ref().map_or(0, |compared| compared.rows));
        }
        self.told().drill = drill;
    }

    /// What of the WAL is missing in the archive, until another backup is made.
    pub(super) fn gap(&self, text: String) {
        self.told().gap = Some(text);
    }

    /// Whether some is.
    pub(super) fn has_gap(&self) -> bool {
        self.told().gap.is_some()
    }

    pub(super) fn status(self: &Arc<Self>) -> StatusBody {
        let told = self.told();
        let running = told.running.as_ref().map(|running| RunningBody {
            id: running.id.clone(),
            phase: running.phase,
            bytes: running.bytes,
            of_bytes: running.of_bytes,
            begun_at: seconds(running.begun_at),
        });
        StatusBody {
            store: self.config.store.clone(),
            running,
            last: told.last.as_ref().map(Into::into),
            failure: told.failure.clone(),
            drill: told.drill.as_ref().map(|drill| DrillBody {
                id: drill.id.clone(),
                at: seconds(drill.at),
                failure: drill.failure.clone(),
                compared: drill.compared.clone(),
            }),
            archive: ArchiveBody {
                wanted: self.wanted.borrow().unwrap_or(false),
                archived_lsn: self.archived.borrow().map(|lsn| lsn.to_string()),
                gap: told.gap.clone(),
            },
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let told = self.told();
        let failed = told
            .failure
            .as_ref()
            .map(|failure| format!("backup {} was not made: {}", failure.id, failure.reason));
        let useless = told.drill.as_ref().and_then(|drill| {
            let failure = drill.failure.as_ref()?;
            Some(format!("backup {} was restored to try it, and {failure}", drill.id))
        });
        failed.into_iter().chain(told.gap.clone()).chain(useless).collect()
    }
}
