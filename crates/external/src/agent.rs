//! The components that imports and links use, and the connections of one job.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::gossip::{Facts, MemberState, MemberView};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres::{self, settings};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{Job, Placement};
use synapsedb_pg::Config;
use synapsedb_pg::client::{self, Client};
use synapsedb_replication::databases::{self, InUse};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::request::Request;

/// The timeout of a call to another agent.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps statements, which can contain passwords, out of the server's log and statistics. Needs a superuser.
pub(crate) const UNLOGGED: [(&str, &str); 7] = [
    ("log_statement", "none"),
    ("log_min_messages", "panic"),
    ("log_min_error_statement", "panic"),
    ("log_min_duration_statement", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("pg_stat_statements.track", "none"),
    ("track_activities", "off"),
];

/// The component's dependencies on its agent.
pub struct Agent {
    /// The membership.
    pub cluster: ClusterHandles,
    /// The local server.
    pub postgres: postgres::Handle,
    /// The replication of the main database.
    pub replication: synapsedb_replication::Handle,
    /// The additional databases.
    pub databases: databases::Handle,
    /// The jobs.
    pub jobs: synapsedb_jobs::Handle,
    /// `node.data_dir`.
    pub dir: PathBuf,
    /// `tls.gossip_key`.
    pub key_file: PathBuf,
}

/// The parameters of every job of this component. A cutover or a verification has the request of its import or link.
#[derive(Serialize, Deserialize)]
pub(crate) struct Parameters {
    pub(crate) sealed: String,
    #[serde(default)]
    pub(crate) ignore_schema_changes: bool,
}

/// An import or a link.
pub(crate) struct Context {
    pub(crate) agent: Arc<Agent>,
    pub(crate) request: Request,
    /// The name of the job's sessions, and of the objects that the job creates.
    pub(crate) name: String,
    /// The connection parameters of the remote server. Sessions use [`Context::remote_login`] instead.
    pub(crate) remote: Config,
    remote_login: OnceCell<Config>,
    pub(crate) local: Config,
}

impl Agent {
    pub(crate) fn node(&self) -> NodeId {
        self.cluster.identity.node
    }

    /// The active members that are not known to be down. A node that is only slow must still be waited for.
    pub(crate) fn running(&self) -> Vec<NodeId> {
        let view = self.cluster.gossip.view();
        let is_running = |member: &MemberView| {
            matches!(member.state, MemberState::Alive | MemberState::Suspect)
                && member.facts.as_ref().is_some_and(Facts::server_is_up)
        };
        self.cluster
            .raft
            .state()
            .active_nodes()
            .filter(|node| view.members.get(node).is_some_and(is_running))
            .collect()
    }

    /// Waits until the running nodes have applied what this node has committed.
    pub(crate) async fn await_nodes(&self) {
        let attempt = async |limit| {
            let published = self.replication.position_of(self.node(), limit).await?.published;
            let additional = self.databases.committed(self.node(), limit).await?;
            for node in self.running() {
                while self.running().contains(&node) {
                    let target = [(self.node(), published)].into_iter().collect();
                    if self.replication.wait_for_position(node, target, limit).await.is_ok()
                        && self.databases.wait_for(node, &additional, limit).await.is_ok()
                    {
                        break;
                    }
                    tokio::time::sleep(limit / 50).await;
                }
            }
            anyhow::Ok(())
        };
        while attempt(Duration::from_secs(5)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Serves [`Context::call`].
    pub(crate) fn serve<Q, A, F>(
        self: &Arc<Self>,
        service: &'static str,
        handler: impl Fn(Context, Q) -> F + Copy + Send + Sync + 'static,
    ) where
        Q: DeserializeOwned + Send + 'static,
        A: Serialize,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        self.cluster.peers.serve_json(
            service,
            self,
            move |agent, _, (id, request): (String, Q)| async move {
                // This node may not have applied the job yet.
                let _ = timeout(
                    CALL_TIMEOUT,
                    agent.jobs.watch().wait_for(|table| table.get(&id).is_some()),
                )
                .await;
                let context =
                    Context::of(&agent, &id).map_err(|error| Context::describe(&error))?;
                handler(context, request).await.map_err(|error| Context::describe(&error))
            },
        );
    }
}

impl Context {
    /// Creates the context of the import or link whose job is `id`.
    pub(crate) fn of(agent: &Arc<Agent>, id: &str) -> Result<Self> {
        let table = agent.jobs.table();
        let job =
            &table.get(id).with_context(|| format!("job \"{id}\" does not exist"))?.definition;
        let request = Request::open(
            &serde_json::from_str::<Parameters>(&job.parameters)?.sealed,
            &agent.key_file,
        )?;
        let name = format!("synapsedb_{}_{id}", job.kind);
        let main = agent.postgres.local().with_server_conversion();
        // Without a space in the name, the server treats the session's DDL like that of a user.
        let local = main.in_database(job.database.as_ref().unwrap_or(&main.database)).named(&name);
        let mut remote = settings::pinned(&request.remote()?.named(&name));
        // Servers before version 14 reject this setting.
        remote.options.retain(|(setting, _)| setting != "idle_session_timeout");
        Ok(Self {
            agent: agent.clone(),
            request,
            name,
            remote,
            remote_login: OnceCell::new(),
            local,
        })
    }

    /// Calls a service of a node for this job, or runs `here` if that is this node.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        service: &'static str,
        request: &(impl Serialize + Sync),
        here: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if node == self.agent.node() {
            return here.await;
        }
        self.agent
            .cluster
            .peers
            .call_json(node, service, &(&self.request.id, request), CALL_TIMEOUT)
            .await
    }

    /// Keeps the replication of the database from being suspended.
    pub(crate) async fn keep_active(&self) -> Result<Option<InUse>> {
        let Some(id) = self.agent.cluster.raft.state().databases.find(&self.local.database) else {
            return Ok(None);
        };
        Ok(Some(self.agent.databases.open(id).await?.1))
    }

    /// A login that is exempt from the timeouts of the remote server, which depend on its version.
    pub(crate) async fn remote_login(&self) -> Result<&Config> {
        let probe = || async {
            let client = client::connect(&self.remote).await?;
            let rows = client.query_typed(include_str!("timeouts.sql"), &[]).await?;
            let lifted: Vec<(&str, &str)> =
                rows.iter().map(|row| (row.get(0), row.get(1))).collect();
            Ok(settings::with(&self.remote, &lifted))
        };
        self.remote_login.get_or_try_init(probe).await
    }

    pub(crate) async fn remote(&self) -> Result<Client> {
        Ok(client::connect(self.remote_login().await?).await?)
    }

    pub(crate) async fn local(&self) -> Result<Client> {
        Ok(client::connect(&self.local).await?)
    }

    /// A local session for statements with passwords.
    pub(crate) async fn unlogged(&self) -> Result<Client> {
        Ok(client::connect(&settings::with(&self.local, &UNLOGGED)).await?)
    }

    /// Fails if the remote server is a SynapseDB node. A cluster has no single position, so its nodes cannot be
    /// subscribed to like one server.
    pub(crate) async fn refuse_cluster(&self, remote: &Client) -> Result<()> {
        let is_node: bool = remote
            .query_one(
                "select to_regnamespace('synapsedb') is not null and exists (
            select from pg_publication where pubname = 'synapsedb')",
                &[],
            )
            .await?
            .get(0);
        ensure!(
            !is_node,
            "{} belongs to a SynapseDB cluster; copy the database with pg_dump",
            self.remote.address()
        );
        Ok(())
    }

    /// The message of an error, without the connection strings that pglogical quotes.
    pub(crate) fn describe(error: &anyhow::Error) -> String {
        let text = format!("{error:#}").replace("db error: ERROR: ", "");
        text.lines().filter(|line| !line.contains("password=")).collect::<Vec<_>>().join("\n")
    }
}

/// The node of a job's subscription.
pub(crate) fn home(job: &Job) -> Option<NodeId> {
    match job.definition.steps.first()?.placement {
        Placement::Node(node) => Some(node),
        Placement::Any | Placement::NodeIfRunning(_) => None,
    }
}
