//! The cluster of a run, its commands and its time limits.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Deserialize;

use super::catalog::Impact;
use crate::{Cluster, try_eventually};

/// The longest time for which a neighbor may stop a client.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The same limit if a node fails.
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// A running cluster of three nodes.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    /// The limit for each step and each wait.
    pub(super) timeout: Duration,
    pub(super) limits_pauses: bool,
}

/// A part of the output of `synapsedb status`.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    verdict: String,
    primary: Option<u16>,
    pub(super) reasons: Vec<String>,
}

impl Fixture {
    /// Runs a `synapsedb` command, which may fail.
    pub(super) async fn output(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = tokio::process::Command::from(self.cluster.binary().command(arguments));
        command.env("SYNAPSEDB_DATA", self.cluster.data()).kill_on_drop(true);
        Ok(command.output().await?)
    }

    /// Runs a `synapsedb` command that must succeed.
    pub(super) async fn command(&self, arguments: &[&str]) -> Result<()> {
        let output = self.output(arguments).await?;
        ensure!(output.status.success(), "synapsedb {} failed: {output:?}", arguments.join(" "));
        Ok(())
    }

    pub(super) async fn status(&self) -> Result<Status> {
        let output = self.output(&["status", "--json"]).await?;
        serde_json::from_slice(&output.stdout).context("could not read the cluster status")
    }

    /// Waits until the cluster is healthy, and returns its primary.
    pub(super) async fn await_health(&self) -> Result<u16> {
        let mut primary = None;
        try_eventually(self.timeout, async || {
            let status = self.status().await.map_err(|error| format!("{error:#}"))?;
            primary = status.primary;
            if status.verdict == "healthy" { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await
        .map_err(|reason| anyhow!("the cluster did not become healthy: {reason}"))?;
        primary.context("the cluster has no primary")
    }

    pub(super) fn pause_max(&self, impact: Impact) -> Duration {
        match impact {
            _ if !self.limits_pauses => Duration::MAX,
            Impact::Database | Impact::Cluster => PAUSE_MAX,
            Impact::Outage => OUTAGE_PAUSE_MAX,
        }
    }
}
