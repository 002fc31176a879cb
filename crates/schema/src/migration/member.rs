//! This node's part in migrations, and the requests that it sends to any member, including itself.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, to_value};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_core::ids::NodeId;
use synapsedb_cross_shard::Unguarded;
use synapsedb_jobs::{Liveness, StepError};
use synapsedb_pg::sql::script::Kind;

use super::history::History;
use super::script::Script;
use super::server::{IndexBuild, Server};
use super::store::Store;
use super::submission::Submission;

const SERVICE: &str = "schema.migration";
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Member {
    pub(super) cluster: ClusterHandles,
    pub(super) server: Server,
    pub(super) store: Store,
    pub(super) replication: Arc<dyn ReplicationService>,
    pub(super) maintenance: Arc<dyn MaintenanceService>,
    pub(super) jobs: synapsedb_jobs::Handle,
    /// The job that last had a temporary failure on this node, and the weight of its failures.
    pub(super) retries: parking_lot::Mutex<(String, u32)>,
}

/// A request, with the type of its response.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Request {
    /// `()`
    Store(String, Submission),
    /// `Option<Submission>`
    Fetch(String),
    /// `Option<String>`
    MissingExtension(Vec<(String, Option<String>)>),
    /// `Leftover`
    Quiesce(Option<IndexBuild>),
    /// `Report`
    Report(Vec<String>),
}

pub(super) fn serve(member: &Arc<Member>) {
    let peers = &member.cluster.peers;
    peers.serve_json(SERVICE, member, async |member: Arc<Member>, _, request: Request| {
        member.respond(request).await.map_err(|error| format!("{error:#}"))
    });
}

impl Member {
    /// The parameters of a job identify its database. They are empty for the main database.
    pub(super) fn job_parameters(&self) -> String {
        self.cluster.raft.database().qualify("")
    }

    pub(super) async fn call<A: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
    ) -> Result<A> {
        if node == self.cluster.identity.node {
            return Ok(serde_json::from_value(self.respond(request.clone()).await?)?);
        }
        self.cluster.peers.call_json(node, SERVICE, request, CALL_TIMEOUT).await
    }

    /// Sends a request to several members concurrently.
    pub(super) async fn call_all<A: DeserializeOwned>(
        &self,
        nodes: &[NodeId],
        request: &Request,
    ) -> Vec<(NodeId, Result<A>)> {
        let calls: Vec<_> = nodes.iter().map(|node| self.call(*node, request)).collect();
        nodes.iter().copied().zip(join_all(calls).await).collect()
    }

    /// The active members that are not known to be lost.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        let lost = Liveness::default().observe(&self.cluster.gossip.view()).lost;
        self.cluster.raft.state().active_nodes().filter(|node| !lost.contains(node)).collect()
    }

    pub(super) async fn history(&self) -> Result<History> {
        History::read(&self.server.agent().await?).await
    }

    /// The submission of a job, from this node or from a member that has it.
    pub(super) async fn submission(&self, job: &str) -> Result<Submission, StepError> {
        if let Some(submission) = self.store.get(job).await? {
            return Ok(submission);
        }
        let members: Vec<NodeId> = self.cluster.raft.state().active_nodes().collect();
        let mut failure = None;
        for node in members {
            match self.call::<Option<Submission>>(node, &Request::Fetch(job.to_owned())).await {
                Ok(Some(submission)) => {
                    self.store.put(job, submission.clone()).await?;
                    return Ok(submission);
                }
                Ok(None) => {}
                Err(error) => failure = Some(error.context("could not fetch the migration files")),
            }
        }
        let lost =
            "no node has the files of this job. Run `synapsedb schema apply` again to continue";
        Err(failure.map_or_else(|| StepError::Failed(lost.to_owned()), StepError::Retry))
    }

    /// Checks what can be checked before anything runs: that no applied file has changed, that no statement needs the
    /// shards of other nodes, and that the nodes that respond have the extensions.
    pub(super) async fn check(&self, scripts: &[Script], history: &History) -> Result<()> {
        let (mut extensions, mut unguarded) = (Vec::new(), Unguarded::default());
        let partial = self.server.partial_schema().await?;
        for script in scripts {
            let start = history.resume_at(script)?.unwrap_or(script.statements.len());
            for statement in &script.statements[start..] {
                if let Some(schema) = &partial {
                    anyhow::ensure!(
                        unguarded.check(schema, statement.text.as_bytes()) == Ok(false),
                        "{}, line {}: the statement may use the rows of a partially stored table; run it at the write \
                         endpoint instead",
                        script.name,
                        statement.line
                    );
                }
                if let Kind::Extension { name, version } = &statement.kind {
                    extensions.push((name.clone(), version.clone()));
                }
            }
        }
        if extensions.is_empty() {
            return Ok(());
        }
        let request = Request::MissingExtension(extensions);
        for (node, response) in self.call_all::<Option<String>>(&self.reachable(), &request).await {
            if let Ok(Some(extension)) = response {
                return Err(anyhow!(
                    "extension {extension} is not available on node {node}; install it on every host"
                ));
            }
        }
        Ok(())
    }

    async fn respond(&self, request: Request) -> Result<Value> {
        Ok(match request {
            Request::Store(job, submission) => {
                self.store.put(&job, submission).await?;
                Value::Null
            }
            Request::Fetch(job) => to_value(self.store.get(&job).await?)?,
            Request::MissingExtension(all) => to_value(self.server.missing_extension(&all).await?)?,
            Request::Quiesce(build) => to_value(self.server.quiesce(build.as_ref()).await?)?,
            Request::Report(files) => to_value(self.server.report(&files).await?)?,
        })
    }
}
