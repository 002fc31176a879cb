//! Compares the rows of all nodes, and repairs differing rows from a chosen node.
//!
//! The node that receives the request coordinates ([`job`], [`table`]). It splits a table into primary key ranges, has
//! every node compute the row count and hash of each range ([`local`]), and splits differing ranges until their rows
//! can be listed. A differing row is checked again after every node has applied what the others had committed, and is
//! reported only once it has stopped changing (`core::verify`). Repairs ([`repair`]) keep the original commit
//! timestamps and are not replicated.

pub mod api;
pub mod background;
pub mod differences;
mod findings;
mod job;
mod journal;
mod key_order;
mod local;
mod protocol;
mod quarantined_rows;
pub(crate) mod reconcile;
mod repair;
mod resolved;
mod round;
mod statements;
mod table;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::ids::NodeId;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::api::sql_words;
use api::{JobBody, JobState};
pub use journal::last_pass;

/// The metrics of comparisons. The coordinator counts them, except that the repaired node counts repairs.
#[derive(Default)]
struct Metrics {
    jobs: Counter,
    failures: Counter,
    rows: Counter,
    ranges: Counter,
    differences: Counter,
    repaired_rows: Counter,
    suspect: Gauge,
}

impl Metrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let mut add = |name: &str, help: &str, counter: &Counter| {
            registry.register(
                format!("synapsedb_replication_verify_{name}"),
                help,
                counter.clone(),
            );
        };
        add("jobs", "Comparisons of the nodes coordinated here", &metrics.jobs);
        add("failures", "Comparisons that could not be finished", &metrics.failures);
        add("rows", "Rows compared", &metrics.rows);
        add("ranges", "Ranges of rows whose hashes were compared", &metrics.ranges);
        add("differences", "Rows found to differ between nodes", &metrics.differences);
        add(
            "repaired_rows",
            "Rows of this node repaired from another node",
            &metrics.repaired_rows,
        );
        registry.register(
            "synapsedb_replication_suspect",
            "1 if a table of this node is corrupt or differs from the majority in any database",
            metrics.suspect.clone(),
        );
        metrics
    }
}

/// A comparison: its request, progress and results.
pub(crate) struct Job {
    id: Uuid,
    body: Mutex<JobBody>,
    /// The agent started the comparison, which therefore must not prevent an operator from starting another.
    is_automatic: bool,
    cancelled: CancellationToken,
    findings: Mutex<resolved::Findings>,
    /// The time spent waiting for replication, which puts no load on the servers.
    waited: Mutex<Duration>,
}

impl Job {
    fn new(id: Uuid, is_automatic: bool, body: JobBody) -> Self {
        let (cancelled, findings, waited) = Default::default();
        Self { id, is_automatic, body: Mutex::new(body), cancelled, findings, waited }
    }

    fn automatic(node: &ThisNode) -> Self {
        let id = Uuid::new_v4();
        Self::new(id, true, JobBody::waiting(id, node.identity.node.get(), None, None))
    }

    fn update(&self, change: impl FnOnce(&mut JobBody)) {
        change(&mut self.body.lock());
    }

    fn body(&self) -> JobBody {
        self.body.lock().clone()
    }
}

/// How many ended comparisons are tracked.
const ENDED_MAX: usize = 64;

type SessionSlot = Arc<tokio::sync::Mutex<Option<local::VerifySession>>>;

/// The comparisons of this node.
pub struct Comparisons {
    pub(crate) node: Arc<ThisNode>,
    pub(crate) recent: Arc<RecentWrites>,
    /// The persistent state of background verification.
    pub journal: journal::Journal,
    /// Notified when a table with a gap has been found equal on all nodes, or a change has been retried.
    pub(crate) repair_due: Notify,
    differences: differences::Differences,
    /// The requested comparisons, oldest first.
    jobs: Mutex<VecDeque<Arc<Job>>>,
    asked: Notify,
    /// The local session of the requested comparison, and that of each node's automatic comparison.
    sessions: Mutex<BTreeMap<Option<NodeId>, SessionSlot>>,
    /// Held while this node coordinates an automatic comparison.
    coordinating: tokio::sync::Mutex<()>,
    /// The most recently ended comparisons, whose requests may still arrive.
    ended: Mutex<VecDeque<Uuid>>,
    metrics: Metrics,
}

impl Comparisons {
    /// Opens the journal and registers the metrics.
    pub fn new(recent: Arc<RecentWrites>, registry: &mut Registry) -> Self {
        Self {
            node: recent.node.clone(),
            journal: journal::Journal::open(&recent),
            recent,
            repair_due: Notify::new(),
            differences: differences::Differences::default(),
            jobs: Mutex::default(),
            asked: Notify::new(),
            sessions: Mutex::default(),
            coordinating: tokio::sync::Mutex::default(),
            ended: Mutex::default(),
            metrics: Metrics::register(registry),
        }
    }

    /// Records the end of a comparison of any coordinator.
    fn note_end(&self, job: Uuid) {
        let mut ended = self.ended.lock();
        if ended.len() >= ENDED_MAX {
            ended.pop_front();
        }
        ended.push_back(job);
    }

    fn has_ended(&self, job: Uuid) -> bool {
        self.ended.lock().contains(&job)
    }

    /// Queues a comparison. If another is unfinished, returns that one as the error.
    fn start(&self, body: JobBody, id: Uuid, jobs_max: usize) -> Result<Arc<Job>, Uuid> {
        let mut jobs = self.jobs.lock();
        if let Some(other) = jobs.iter().find(|job| !job.body().state.is_over()) {
            return Err(other.id);
        }
        while jobs.len() >= jobs_max.max(1) {
            jobs.pop_front();
        }
        let job = Arc::new(Job::new(id, false, body));
        jobs.push_back(job.clone());
        self.asked.notify_one();
        Ok(job)
    }

    /// The tables that differed in their last comparison, in the background or coordinated by this node.
    pub fn different_tables(&self) -> Vec<String> {
        let mut different = BTreeSet::new();
        for job in self.jobs.lock().iter() {
            let body = job.body();
            if body.state != JobState::Done {
                continue;
            }
            if body.table.is_none() {
                // Tables that have been renamed since are now listed under their new names.
                different.clear();
            }
            let findings = job.findings.lock();
            for table in &body.tables {
                let name = format!("{}.{}", table.schema, table.name);
                let differs = table.left > 0 || table.schema_difference.is_some();
                match differs && !findings.resolved.contains(&name) {
                    true => drop(different.insert(name)),
                    false => drop(different.remove(&name)),
                }
            }
        }
        different.extend(self.differences.table_names());
        different.into_iter().collect()
    }

    fn find(&self, id: Uuid) -> Option<Arc<Job>> {
        self.jobs.lock().iter().find(|job| job.id == id).cloned()
    }

    async fn next(&self) -> Arc<Job> {
        loop {
            let waiting =
                self.jobs.lock().iter().find(|job| job.body().state == JobState::Waiting).cloned();
            match waiting {
                Some(job) => return job,
                None => self.asked.notified().await,
            }
        }
    }
}

/// Runs the requested comparisons one at a time until shutdown.
pub async fn run(comparisons: Arc<Comparisons>, stop: Shutdown) -> Result<()> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = async {
                let job = comparisons.next().await;
                let started = SystemTime::now();
                job::run(&comparisons, &job).await;
                findings::share_job(&comparisons, &job.body(), started).await;
                if let Err(error) = comparisons.identify_findings(&job).await {
                    tracing::debug!("could not look up the differing tables: {error:#}");
                }
            } => {}
        }
    }
}

/// Responds to the coordinators on other nodes.
pub fn serve(comparisons: &Arc<Comparisons>) {
    findings::serve(comparisons);
    let serving = comparisons.clone();
    comparisons.node.peers.serve(protocol::SERVICE, move |from, body: Bytes| {
        let comparisons = serving.clone();
        Box::pin(async move {
            let call = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
            local::answer(&comparisons, from, call).await.map_err(|error| sql_words(&error))
        })
    });
}
