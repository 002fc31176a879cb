//! Keeps a node's agent stopped while a task replaces its data, and reports the task's progress on its HTTP ports.

use std::time::Duration;

use anyhow::Result;
use axum::routing::get;
use synapsedb_cluster::component::{Component, Components, Port};
use synapsedb_cluster::http::{self, Privileged};
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::runtime::tasks::Shutdown;
use tokio::task::JoinHandle;

use super::context::{Journal, LocalNode};
use super::task::Record;
use super::{process, report};
use crate::client::progress::Progress as _;

const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds the agent's lock and HTTP ports until it is dropped.
pub(super) struct StoppedNode<'a> {
    local: &'a LocalNode,
    http: Option<(Shutdown, JoinHandle<Result<()>>)>,
    _lock: Option<PidFile>,
}

impl<'a> StoppedNode<'a> {
    pub(super) fn new(local: &'a LocalNode, journal: &mut Journal) -> Result<Self> {
        journal.update(|record| record.blocks_agent = true)?;
        let what = format!("Stopping node {}", local.node.id);
        journal.report(&what);
        let mut stopped = Self { local, http: None, _lock: None };
        let lock = process::hold_agent(&local.cluster, &local.node, |activity| {
            journal.report(&format!("{what}: {activity}"));
            // The agent closes its ports before a long checkpoint ends, and the job must not consider the node lost.
            stopped.http = stopped.http.take().or_else(|| serve(local).ok());
        })?;
        stopped._lock = Some(lock);
        if stopped.http.is_none() {
            stopped.http = serve(local)
                .inspect_err(|error| tracing::warn!("could not serve HTTP: {error:#}"))
                .ok();
        }
        Ok(stopped)
    }

    /// Lets the agent start.
    pub(super) fn release(self, journal: &mut Journal) -> Result<()> {
        drop(self);
        journal.update(|record| record.blocks_agent = false)
    }
}

impl Drop for StoppedNode<'_> {
    fn drop(&mut self) {
        if let Some((stop, task)) = self.http.take() {
            stop.cancel();
            let _ = self.local.runtime.block_on(task);
        }
    }
}

fn serve(local: &LocalNode) -> Result<(Shutdown, JoinHandle<Result<()>>)> {
    let _runtime = local.runtime.enter();
    let (config, identity, stop) = (&local.config, local.config.identity()?, Shutdown::new());
    let (dir, me) = (local.dir.clone(), identity.clone());
    let report =
        move |privileged: Privileged| async move { report::respond(&dir, &me, None, privileged) };
    let dir = local.dir.clone();
    let activity = move || {
        Some(Record::read(&dir).ok().flatten().map(|record| record.activity).unwrap_or_default())
    };
    let mut components = Components::new(stop.clone());
    components.add(
        Component::new(())
            .with_routes(
                Port::Raft,
                axum::Router::new().route(report::ROUTE, get(report)),
                Default::default(),
            )
            .with_readiness_check("operation", activity),
    );
    let tls = synapsedb_cluster::tls::renew_and_load(&config.tls, &identity, &config.ca_dir()).ok();
    let surface = components.take_api_surface();
    components.add(http::new(
        config.http.clone(),
        identity,
        config.node.development,
        tls,
        surface,
    )?);
    Ok((stop, tokio::spawn(components.run(STOP_TIMEOUT))))
}
