//! Owns the plain server and the cluster, runs batches of scenarios, and restores the cluster after a failure.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::future::join_all;

use super::execution::{Execution, execute};
use super::failure::{Failure, Symptom};
use super::reference::{Expectation, Reference};
use super::script::Script;
use super::shrink::shrink;
use super::target::Target;
use crate::binary::Binary;
use crate::cluster::Cluster;

/// The cluster on which the scenarios run.
pub enum Deployment {
    /// A new cluster of this many agents with default settings.
    Temporary(Binary, u16),
    /// The running cluster in this directory.
    Running(PathBuf),
}

/// The result of scenarios that ran concurrently.
pub(super) struct Batch {
    pub(super) executions: Vec<Execution>,
    /// A failure that any of the scenarios may have caused.
    pub(super) failure: Option<Failure>,
}

/// A plain server and a cluster of the same PostgreSQL version.
pub struct Harness {
    reference: Reference,
    target: Target,
    temporary: Option<Cluster>,
    bin_dir: PathBuf,
    /// The incident counters after the last batch.
    counters: Vec<String>,
    is_unavailable: bool,
}

impl Harness {
    /// Starts the servers with the PostgreSQL binaries in `bin_dir`.
    ///
    /// # Errors
    /// When a server does not start, or a running cluster is unsuitable.
    pub async fn start(deployment: Deployment, bin_dir: &Path) -> Result<Self> {
        let reference = Reference::start(bin_dir).await?;
        let (data, temporary) = match deployment {
            Deployment::Temporary(binary, nodes) => {
                let cluster = start_cluster(&binary, nodes, bin_dir).await;
                (cluster.data().to_owned(), Some(cluster))
            }
            Deployment::Running(data) => (data, None),
        };
        let target = Target::connect(&data, reference.major_version()).await?;
        let counters = target.incident_counters().await?;
        let bin_dir = bin_dir.to_owned();
        Ok(Self { reference, target, temporary, bin_dir, counters, is_unavailable: false })
    }

    /// Runs a script alone, and returns its first failure.
    ///
    /// # Errors
    /// When the plain server fails, or the cluster is unusable after an earlier failure.
    pub async fn replay(&mut self, script: &Script) -> Result<Option<Failure>> {
        let scenario = self.reference.record(script).await?;
        let batch = self.run_batch(&[scenario]).await?;
        let mut failures = batch.executions.into_iter().flat_map(|execution| execution.failures);
        Ok(failures.next().map(|(_, failure)| failure).or(batch.failure))
    }

    /// Returns the smallest script with the same symptom that is found within `limit`, and its failure.
    ///
    /// # Errors
    /// As for [`Harness::replay`].
    pub async fn shrink(
        &mut self,
        script: Script,
        mut failure: Failure,
        limit: Duration,
    ) -> Result<(Script, Failure)> {
        let fails = async |candidate: &Script| match self.replay(candidate).await? {
            Some(found) if found.symptom == failure.symptom => {
                failure = found;
                Ok(true)
            }
            _ => Ok(false),
        };
        let script = shrink(script, Instant::now() + limit, fails).await?;
        Ok((script, failure))
    }

    /// Removes a temporary cluster, or the test's objects from a running cluster.
    ///
    /// # Errors
    /// When the objects cannot be dropped.
    pub async fn finish(self) -> Result<()> {
        match self.temporary {
            Some(_) => Ok(()),
            None => self.target.uninstall().await,
        }
    }

    pub(super) fn reference(&self) -> &Reference {
        &self.reference
    }

    pub(super) fn target(&self) -> &Target {
        &self.target
    }

    /// Keeps the data and the logs of a temporary cluster.
    pub(super) fn keep_data(&self) {
        self.temporary.iter().for_each(Cluster::keep);
    }

    pub(super) async fn run_batch(&mut self, scenarios: &[Vec<Expectation>]) -> Result<Batch> {
        if self.is_unavailable {
            self.replace_cluster().await?;
        }
        let running =
            scenarios.iter().map(|scenario| execute(&self.target, &self.reference, scenario));
        let mut executions = join_all(running).await;
        let failure = self.check_counters().await.err();
        if let Some(shared) = &failure {
            self.is_unavailable = shared.symptom == Symptom::Unavailable;
            for (_, own) in
                executions.iter_mut().filter_map(|execution| execution.failures.last_mut())
            {
                own.detail =
                    format!("{}\nin the cluster:\n{}", own.detail.trim_end(), shared.detail);
            }
        }
        Ok(Batch { executions, failure })
    }

    async fn check_counters(&mut self) -> Result<(), Failure> {
        self.target.catch_up().await?;
        let mut evidence = self.target.clear_quarantine().await?;
        let counters = self.target.incident_counters().await?;
        evidence.extend(counters.iter().filter(|line| !self.counters.contains(line)).cloned());
        self.counters = counters;
        match evidence.is_empty() {
            true => Ok(()),
            false => Err(Failure { symptom: Symptom::Incident, detail: evidence.join("\n") }),
        }
    }

    async fn replace_cluster(&mut self) -> Result<()> {
        let Some(binary) = self.temporary.take().map(|cluster| cluster.binary().clone()) else {
            bail!("cannot continue because the cluster is unavailable; see `synapsedb status`");
        };
        let nodes = self.target.nodes().try_into()?;
        let cluster = self.temporary.insert(start_cluster(&binary, nodes, &self.bin_dir).await);
        self.target = Target::connect(cluster.data(), self.reference.major_version()).await?;
        self.counters = self.target.incident_counters().await?;
        self.is_unavailable = false;
        Ok(())
    }
}

async fn start_cluster(binary: &Binary, nodes: u16, bin_dir: &Path) -> Cluster {
    let cluster = lay_out_cluster(binary, nodes, bin_dir);
    cluster.start().await;
    cluster
}

pub(super) fn lay_out_cluster(binary: &Binary, nodes: u16, bin_dir: &Path) -> Cluster {
    let cluster = binary.lay_out(nodes);
    // With the default binaries, the fixture copies a template instead of running initdb.
    if !crate::postgres::programs(None).is_ok_and(|default| default == bin_dir) {
        for node in cluster.nodes() {
            node.configure("postgres.bin_dir", bin_dir.display().to_string());
        }
    }
    cluster
}
