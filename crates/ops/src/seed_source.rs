//! Connects a joining or reseeded node to its source, which is a node on any host or that node's backup.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use synapsedb_backup::record::{self, Record};
use synapsedb_backup::store::Store;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::copy::SourceServer;
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_cluster::runtime::wait::{Timeout, Wait};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::stall::Work;
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_replication::seed::SourceNode;
use tokio::runtime::Runtime;

use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::client::{api, health};
use crate::config::AgentConfig;
use crate::layout::{Cluster, Node};
use crate::omitted_shards;
use crate::remote_seed::{self, SourceDetails};
use crate::restore::{Plan, Target};
use crate::seed::{self, EarlierIncarnations};
use crate::supervisor::ExitWatch;
use crate::workspace::Workspace;

const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The copy of a node that the cluster has admitted. The caller holds the lock of the node's agent.
pub struct Seeding<'a> {
    /// The cluster, including the node.
    pub cluster: &'a Cluster,
    /// The node's new identity.
    pub identity: &'a Identity,
    /// The node that is copied.
    pub source: NodeId,
    /// The backup that is read instead of the source's server.
    pub backup: Option<Backup>,
    /// The node's earlier incarnations; absent for a new node.
    pub earlier: Option<EarlierIncarnations>,
    /// The timeout of each wait for other nodes.
    pub timeout: Timeout,
}

/// A backup whose node still archives its WAL.
pub struct Backup {
    store: Store,
    /// The backup's description.
    pub record: Record,
}

impl Seeding<'_> {
    /// Copies the source once all members retain what the node will miss. Returns the sequences that might repeat
    /// values of an earlier incarnation.
    pub fn run(&self, progress: &mut dyn Progress) -> Result<Vec<String>> {
        let Self { cluster, identity, source, timeout, .. } = *self;
        let (agents, id) = (Agents::new(cluster), identity.node);
        agents.wait(progress, "Notifying all members", timeout, |agents| {
            agents.all_know(id, MemberStatus::Joining, id)
        })?;
        let (config, state) = (AgentConfig::of_node(&cluster.node_dir(id))?, agents.state()?);
        let member = state.active(source).context("the source node is no longer active")?;
        let (link, workspace) = (Link::open(self, &config)?, Workspace::of(&config));
        let mut shared;
        let progress: &mut dyn Progress = match &link {
            Link::Local(_) => progress,
            Link::Remote(source) => {
                shared = source.share_progress(progress);
                &mut shared
            }
        };
        let details =
            link.details(self).with_context(|| format!("could not query node {source}"))?;
        let stored = self
            .backup
            .as_ref()
            .map(|backup| backup.until_now(cluster, timeout, progress))
            .transpose()?;
        let (role, major) =
            (postgres::target(&config.postgres)?.user, member.postgres_version / 10_000);
        let server =
            SourceServer { port: link.port(), role, password: details.password.clone(), major };
        let departed =
            state.members.iter().filter(|(_, member)| member.status == MemberStatus::Removed);
        let plan = seed::Plan {
            config: &config,
            workspace: &workspace,
            identity,
            server,
            backup: stored.as_ref(),
            copied: SourceNode { node: source, incarnation: member.incarnation },
            spools: &|| link.spools(&workspace),
            used_wal: self.earlier.map_or(Lsn::ZERO, |earlier| earlier.through),
            keeps_data: self.earlier.is_some_and(|earlier| earlier.keeps_data),
            last_commit: details.last_commit(),
            departed: departed.map(|(node, _)| *node).collect(),
            await_spooled: &|lsn, progress| agents.await_spooled(source, lsn, timeout, progress),
        };
        let seeded = Runtime::new()?.block_on(seed::run(&plan, progress));
        let removed = workspace.remove();
        seeded.and_then(|short| removed.map(|()| short))
    }
}

/// The access to the source's server and spools.
enum Link {
    Local(Box<AgentConfig>),
    Remote(remote_seed::Source),
}

impl Link {
    fn open(seeding: &Seeding<'_>, config: &AgentConfig) -> Result<Self> {
        if !seeding.cluster.is_spread() {
            let source = AgentConfig::of_node(&seeding.cluster.node_dir(seeding.source))?;
            // Only the source's agent can omit its shards.
            let has_shards = || {
                let server = postgres::target(&source.postgres)?;
                anyhow::Ok(
                    !Runtime::new()?.block_on(omitted_shards::relations(&server))?.is_empty(),
                )
            };
            if source.postgres.mode == Mode::Managed && !has_shards().unwrap_or(false) {
                return Ok(Self::Local(Box::new(source)));
            }
        }
        // The source may have joined after the node's configuration was written.
        let mut config = config.clone();
        if let Ok(source) = seeding.cluster.node(seeding.source.get()) {
            let (id, peers) = (source.id.get(), source.addresses().peers);
            config.member.retain(|member| member.id != id);
            config.member.push(crate::config::Member { id, peers, ..Default::default() });
        }
        remote_seed::Source::open(&config, seeding.identity, seeding.source).map(Self::Remote)
    }

    fn port(&self) -> u16 {
        match self {
            Self::Local(source) => source.postgres.port,
            Self::Remote(source) => source.port(),
        }
    }

    fn details(&self, seeding: &Seeding<'_>) -> Result<SourceDetails> {
        let earlier = seeding.earlier.map(|earlier| (seeding.identity.node, earlier.last));
        match (self, earlier) {
            (Self::Local(source), _) => SourceDetails::read(source, earlier),
            (Self::Remote(source), Some((_, incarnation))) => source.details(incarnation),
            (Self::Remote(source), None) => source.details(seeding.identity.incarnation),
        }
    }

    fn spools(&self, workspace: &Workspace) -> Result<std::path::PathBuf> {
        match self {
            Self::Local(source) => Ok(source.replication.spool_dir.clone()),
            Self::Remote(source) => {
                source.fetch_spools(&workspace.spools).map(|()| workspace.spools.clone())
            }
        }
    }
}

impl Backup {
    /// The latest backup of the cluster in a store.
    pub fn latest(
        config: &synapsedb_backup::Config,
        cluster: &Cluster,
        state: &ClusterState,
    ) -> Result<Self> {
        let store = Store::open(config)?.below(&cluster.cluster_id.to_string());
        let record =
            Runtime::new()?.block_on(record::pick(&store, None)).context("nothing was changed")?;
        let copy = &record.copy;
        ensure!(
            state.active(copy.node).is_some_and(|node| node.incarnation == copy.incarnation),
            "cannot use the newest backup: node {} is no longer active with the data that was backed up; nothing was \
             changed. `synapsedb backup now` takes a new backup",
            copy.node
        );
        Ok(Self { store, record })
    }

    /// The backup with the WAL up to the present.
    fn until_now(
        &self,
        cluster: &Cluster,
        timeout: Timeout,
        progress: &mut dyn Progress,
    ) -> Result<Plan> {
        let (agents, node) = (Agents::new(cluster), cluster.node(self.record.copy.node.get())?);
        let now = agents.published(node.id).unwrap_or(Lsn::ZERO);
        let (mut wait, mut archived) = (Wait::new(timeout), None);
        loop {
            let problem = request_archiving(node, &mut archived).err();
            if archived >= Some(now) {
                break;
            }
            let (mut work, position) = (Work::default(), archived.unwrap_or(Lsn::ZERO));
            let reason = problem.map(|error| format!(" ({error:#})")).unwrap_or_default();
            work.add(
                "archived",
                position.0,
                format!("Archiving the WAL: at {position} of {now}{reason}"),
            );
            wait.check(&work, |text| progress.report(text))
                .with_context(|| format!("node {} has not archived its WAL{reason}", node.id))?;
            std::thread::sleep(ARCHIVE_POLL_INTERVAL);
        }
        Runtime::new()?.block_on(Plan::new(self.store.clone(), self.record.clone(), Target::Latest))
    }
}

/// Has a node archive its WAL, and records the position that it reports. Fails with the archiver's problem, if any.
fn request_archiving(node: &Node, archived: &mut Option<Lsn>) -> Result<()> {
    let archive = api::post(node, "/backup/archive", &json!({}))?;
    *archived = archive["archived_lsn"].as_str().and_then(|lsn| lsn.parse().ok());
    if let Some(problem) = archive["problem"].as_str().or(archive["gap"].as_str()) {
        bail!("{problem}");
    }
    ensure!(archived.is_some(), "the archiver is not running");
    Ok(())
}

/// Waits until a seeded node has caught up, if its agent will start, and describes the result.
pub fn await_active(
    cluster: &Cluster,
    node: &Node,
    has_agent: bool,
    timeout: Timeout,
    progress: &mut dyn Progress,
) -> Result<String> {
    let id = node.id;
    if !has_agent {
        return Ok(format!(
            "Node {id} has been seeded. Start its agent so that the node catches up: synapsedb agent --config {}",
            cluster.node_dir(id).join("agent.toml").display()
        ));
    }
    let check = |agents: &Agents<'_>| {
        if agents.state_now().context("no agent has a Raft leader")?.active(id).is_some() {
            // The node becomes a Raft voter after its activation. Lag under load must not extend the wait.
            return match health::ready(node) {
                Err(reason) if reason.to_string().starts_with("membership:") => Err(reason),
                _ => Ok(()),
            };
        }
        health::ready(node)?;
        bail!("the node is ready, but the cluster has not activated it yet")
    };
    let (mut exits, mut keeps_exiting) = (ExitWatch::new(cluster, node), false);
    Agents::new(cluster).wait(progress, "Catching up", timeout, |agents| {
        let Err(reason) = check(agents) else { return Ok(()) };
        keeps_exiting = exits.keeps_exiting();
        if keeps_exiting { Ok(()) } else { Err(reason) }
    })?;
    ensure!(
        !keeps_exiting,
        "the agent of node {id} keeps exiting. The copied data is kept. Correct the cause that the agent's log reports \
         (`synapsedb logs {id}`)"
    );
    Ok(format!(
        "Node {id} is active: PostgreSQL on port {}, HTTP on {}.",
        node.ports.postgres, node.ports.raft
    ))
}
