//! The local node: its identity, its server, the other members, and the activity of its replication tasks.

pub mod activity;
pub mod background_ddl;
pub mod clock;
pub mod disk_space;
pub mod extra_sessions;
pub mod gaps;
mod last_ddl;
pub mod metrics;
pub mod origin;
pub mod progress;
pub mod scope;
pub mod tablespace;
pub mod temporary_files;
pub mod timing;
pub mod user_writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::{gossip, peers, postgres, raft};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client;
use tokio::sync::watch;

use super::config::Config;
use super::installation::InternalSchema;
use activity::ActivityTracker;
use background_ddl::BackgroundDdl;
use clock::OwnClock;
use disk_space::DiskSpace;
use metrics::Metrics;
use origin::origin_name;
use progress::AppliedPositions;

/// The setting that limits the waits of a polling session.
pub const POLL_TIMEOUT: (&str, &str) = ("statement_timeout", "10s");

/// The state of the local node that all replication tasks share.
pub struct ThisNode {
    /// The section `[replication]` of the configuration.
    pub config: Config,
    /// The SQL that is installed in the database.
    pub schema: &'static InternalSchema,
    /// The cluster, node and incarnation of the local data.
    pub identity: Identity,
    /// The database that this instance replicates.
    pub scope: scope::Scope,
    /// Calls and streams to other agents.
    pub peers: peers::Handle,
    /// Failure detection and heartbeats.
    pub gossip: gossip::Handle,
    /// The cluster state.
    pub raft: raft::Handle,
    /// The local server.
    pub postgres: postgres::Handle,
    /// The applied position of every origin.
    pub applied: AppliedPositions,
    /// The parts of endpoint and global transactions that this node lacks.
    pub gaps: gaps::GapTracker,
    /// Wakes the polling loops after users have written.
    pub writes: user_writes::UserWrites,
    /// Detects that the clock was set back.
    pub clock: OwnClock,
    /// The free disk space.
    pub space: DiskSpace,
    /// The activity of the replication tasks.
    pub activity: ActivityTracker,
    /// The concurrent DDL of other nodes that has not completed here.
    pub background_ddl: BackgroundDdl,
    /// The metrics of replication.
    pub metrics: Metrics,
    /// Changes at every start of the agent, and is written into the probe row.
    pub boot: uuid::Uuid,
    /// The nodes that may still send late transactions, and the epoch in which this node took over.
    pub stragglers: watch::Sender<BTreeMap<NodeId, Epoch>>,
    /// The tables that have received rows written for an earlier definition, and have not been verified since.
    pub late_rows: watch::Sender<BTreeSet<gaps::Table>>,
    /// The latest epoch for which this member has had a valid permit.
    pub taken_over: AtomicU64,
    /// See [`ThisNode::shared_sql`].
    pub shared_session: scope::SharedSession,
}

impl ThisNode {
    /// The database that this instance replicates.
    pub fn database(&self) -> DatabaseId {
        self.scope.database
    }

    /// Whether this node is the primary, and `origin` may still send transactions that started before the takeover.
    pub fn expects_stragglers_of(&self, origin: NodeId) -> bool {
        self.stragglers.borrow().get(&origin) == Some(&self.raft.state().epoch)
    }

    /// Whether this node is the primary and has completed its takeover.
    pub fn is_serving_primary(&self) -> bool {
        let state = self.raft.state();
        state.primary == Some(self.identity.node)
            && self.taken_over.load(Ordering::Acquire) == state.epoch.0
    }

    /// Whether a gap keeps this node from serving the database.
    pub fn is_blocked(&self) -> bool {
        self.raft.state().gaps.blocking(self.identity.node, self.database()).is_some()
    }

    /// Whether several nodes own shards. Their transactions wait for rows, which must then be sent immediately.
    pub fn has_shard_owners(&self) -> bool {
        self.raft.state().shards.has_owners()
    }

    /// Whether this node has learned the state of its cluster. Until then, the other members are unknown.
    pub(crate) fn knows_members(&self) -> bool {
        self.raft.state().present().any(|(node, _)| node == self.identity.node)
    }

    /// The other members with their incarnations, including those that are joining or leaving.
    pub fn other_members(&self) -> BTreeMap<NodeId, Incarnation> {
        let state = self.raft.state();
        let others = state.present().filter(|(node, _)| *node != self.identity.node);
        others.map(|(node, member)| (node, member.incarnation)).collect()
    }

    /// Whether gossip reports that the agent and the server of another member are running.
    pub fn is_up(&self, member: NodeId) -> bool {
        self.gossip.view().members.get(&member).is_some_and(|member| {
            member.state == gossip::MemberState::Alive
                && member.facts.as_ref().is_some_and(gossip::Facts::server_is_up)
        })
    }

    /// The durably applied position of one incarnation of an origin.
    ///
    /// # Errors
    /// The server cannot be queried.
    pub async fn durable_of(&self, origin: NodeId, incarnation: Incarnation) -> Result<Lsn> {
        let name = origin_name(self.database(), origin, incarnation);
        let client = self.shared_sql().await?;
        let mut durable = Lsn::ZERO;
        for row in client.query(include_str!("sql/origin_durable.sql"), &[&name]).await? {
            if row.get(1) {
                durable = durable.max(row.get::<_, String>(0).parse()?);
            }
        }
        Ok(durable)
    }

    /// Opens a session with the local server; `purpose` appears in `pg_stat_activity`.
    pub async fn sql(&self, purpose: &str) -> synapsedb_pg::Result<client::Client> {
        self.sql_with(purpose, &[]).await
    }

    /// Like [`ThisNode::sql`], with further settings that survive `RESET ALL`.
    pub async fn sql_with(
        &self,
        purpose: &str,
        settings: &[(&str, &str)],
    ) -> synapsedb_pg::Result<client::Client> {
        let config = self.postgres.local().named(format!("synapsedb {purpose}"));
        client::connect(&postgres::settings::with(&config, settings)).await
    }

    /// The session for short statements that set nothing and wait for no user's lock. A login costs the server as much
    /// as a hundred such statements, and a starting agent runs dozens.
    pub async fn shared_sql(&self) -> synapsedb_pg::Result<Arc<client::Client>> {
        reuse(&self.shared_session, self.sql("shared")).await
    }

    /// A session for a task that polls the server or the internal tables, and neither sets anything nor opens a
    /// transaction. In an additional database, all these tasks share one session, to which `settings` do not apply.
    pub async fn monitor_sql(
        &self,
        purpose: &str,
        settings: &[(&str, &str)],
    ) -> synapsedb_pg::Result<Arc<client::Client>> {
        if self.database().is_main() {
            return Ok(Arc::new(self.sql_with(purpose, settings).await?));
        }
        reuse(&self.scope.monitor_session, self.sql_with("monitor", &[POLL_TIMEOUT])).await
    }

    /// Like [`ThisNode::shared_sql`], but always connected to the main database.
    pub async fn main_sql(&self) -> synapsedb_pg::Result<Arc<client::Client>> {
        if self.database().is_main() { self.shared_sql().await } else { self.snapshot_sql().await }
    }

    /// A session for reading the server's snapshot. The additional databases share one.
    pub(crate) async fn snapshot_sql(&self) -> synapsedb_pg::Result<Arc<client::Client>> {
        let Some(main) = &self.scope.main_config else {
            return Ok(Arc::new(self.sql("visible").await?));
        };
        reuse(
            &self.scope.server.snapshot_session,
            client::connect(&main.named("synapsedb visible")),
        )
        .await
    }
}

async fn reuse(
    session: &scope::SharedSession,
    open: impl Future<Output = synapsedb_pg::Result<client::Client>>,
) -> synapsedb_pg::Result<Arc<client::Client>> {
    let mut session = session.lock().await;
    match session.as_ref().filter(|client| !client.is_closed()) {
        Some(client) => Ok(client.clone()),
        None => Ok(session.insert(Arc::new(Box::pin(open).await?)).clone()),
    }
}
