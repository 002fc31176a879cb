//! The wiring of the agent: every component, in order, on one page. A component holds no handle of a later one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_backup as backup;
use synapsedb_cluster::component::Components;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::runtime::data_runtime::DataRuntime;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::watchdog;
use synapsedb_cluster::{
    duplicate_agent, gossip, http, members, peers, planned, postgres, raft, tls,
};
use synapsedb_core::durability::Class;
use synapsedb_core::state::Addresses;
use synapsedb_ha::{abandoned, failover, lease, switchover};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::remote_seed;
use synapsedb_replication as replication;
use synapsedb_router as router;

/// Runs the agent of this configuration, which is in `file`, until `stop` is cancelled or a component fails.
/// Answers its clients if they are to go on at the next agent.
///
/// # Errors
/// What kept a component from starting, or the error of the first one that failed. The data is untouched by either:
/// the next start is the recovery.
pub async fn run(
    mut config: AgentConfig,
    file: &Path,
    stop: Shutdown,
) -> Result<Option<router::Clients>> {
    if config.router.without_majority == router::WithoutMajority::Write {
        // Commits that wait for a quorum would defeat that setting.
        config.replication.durability.endpoint_class = Class::Local;
    }
    let grace = Duration::from_millis(config.node.stop_timeout_ms);
    let (dir, end) = (config.node.data_dir.clone(), Shutdown::new());
    let _end = end.clone().drop_guard();
    let mut agent = Components::new(end.clone());
    let data = DataRuntime::start()?;
    let (postgres, router) = start(config, file, &mut agent, &data).await?;
    let ending = async {
        stop.cancelled().await;
        // Open transactions need the rest of the agent, so the router ends first.
        let mut clients = None;
        if watchdog::is_exchanged(&dir) {
            clients = Some(router.hand_over().await);
            postgres.leave_running();
        }
        end.cancel();
        Ok(clients)
    };
    Ok(tokio::try_join!(agent.run(grace), ending)?.1)
}

/// What goes on when the agent is exchanged.
type Lasting = (postgres::Handle, router::Handle);

async fn start(
    config: AgentConfig,
    file: &Path,
    agent: &mut Components,
    data: &DataRuntime,
) -> Result<Lasting> {
    let identity = config.identity()?;
    let own = config.own_member().cloned().context("node.id has no [[member]] table")?;
    let (development, read_again) = (config.node.development, config.read_again(file.to_owned()));

    // The server beside this agent. It needs nobody, and starting it takes longest.
    let postgres = agent.add(postgres::new(config.postgres.clone())?);

    // What is known and decided with the others.
    let Agreement { tls, peers, gossip, raft } =
        Agreement::start(&config, &identity, Heard::Always, agent).await?;

    // The rows.
    let spools = config.replication.spool_dir.clone();
    let admin = postgres.with_admin(&config.node.data_dir, &config.tls.gossip_key);
    let (rows, agreed) = (config.replication, (peers.clone(), gossip.clone(), raft.clone()));
    let create = || replication::new(rows, identity.clone(), agreed.0, agreed.1, agreed.2, admin);
    let replication = data.within(|| create().map(|replication| agent.add(replication)))?;
    // A node that joins begins as a copy of another.
    data.within(|| remote_seed::offer(&peers, raft.watch(), postgres.local(), spools));

    // This node's entry among the members, and which node takes the writes.
    let addresses = Addresses { peers: own.peers, postgres: own.postgres, http: own.http };
    let failover = agent.add(failover::new(
        config.failover.clone(),
        identity.clone(),
        (addresses, &config.node.data_dir),
        &postgres,
        &replication,
        (&raft, &gossip),
    ));

    // Where applications connect.
    let (seen, settings) = (
        (&gossip, &peers, std::sync::Arc::new(replication.clone()) as _),
        (read_again, development),
    );
    let world =
        router::World::new(&config.router, &identity, &raft, seen, &postgres, &tls, settings);
    let router = agent.add(router::new(config.router, world)?);
    // Until when writes pass to the primary; and another one, when somebody wants it.
    let (agreed, served) = ((&peers, &gossip, &raft), (&replication, &failover, &router));
    agent.add(lease::new(config.failover.clone(), identity.node, agreed, served));
    agent.add(switchover::new(identity.node, agreed, served));
    // What the routers of other nodes leave behind on this server.
    agent.add(abandoned::new(config.failover, identity.node, agreed, served));

    // What a cluster can be made of again.
    let (dir, others) = (&config.node.data_dir, (&peers, &raft));
    let backup =
        || backup::new(config.backup, identity.clone(), dir, others, &postgres, &replication);
    data.within(|| agent.add(backup()));

    // What is still to come.
    agent.add(planned::deadlock());

    // Where people and programs look: at all that was added before.
    let shown = agent.shown();
    agent.add(http::new(config.http, identity.clone(), development, shown)?);
    router.take_over(identity.uuid);
    Ok((postgres, router))
}

/// Whether a node counts as alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// The others hear from it.
    Always,
    /// It votes and is silent otherwise, since it serves nobody.
    InRaft,
}

/// The node's part in what the cluster knows and decides, which needs no server.
pub(crate) struct Agreement {
    tls: tls::Handle,
    peers: peers::Handle,
    gossip: gossip::Handle,
    raft: raft::Handle,
}

impl Agreement {
    pub(crate) async fn start(
        config: &AgentConfig,
        identity: &Identity,
        heard: Heard,
        agent: &mut Components,
    ) -> Result<Self> {
        let addresses = config.peer_addresses();
        let own = || (identity.clone(), addresses.clone());

        // Who we are, and whom we believe.
        let tls = tls::load(&config.tls, identity)?;
        let authority = config.node.data_dir.with_file_name("ca");
        agent.add(tls::keep(&tls, config.tls.clone(), identity.clone(), authority));

        // The only way to other agents.
        let (me, all) = own();
        let peers = agent.add(peers::new(config.peers.clone(), me, all, &tls)?);
        agent.add(duplicate_agent::new(&peers, identity.node).await?);

        // Who is alive: evidence, never a decision.
        let (me, all) = own();
        let gossip = gossip::new(config.gossip.clone(), me, all, &tls)?;
        let gossip = match heard {
            Heard::Always => agent.add(gossip),
            Heard::InRaft => gossip.handle,
        };

        // What the cluster intends: the only decisions.
        let (me, all) = own();
        let raft = agent.add(raft::new(config.raft.clone(), me, all, peers.clone()).await?);

        // Where the others are, as that changes.
        agent.add(members::new(identity.node, addresses, &peers, &gossip, &raft));

        Ok(Self { tls, peers, gossip, raft })
    }
}
