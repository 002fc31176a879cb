//! Creates and connects the agent's components in dependency order. No component holds a handle to a later one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_backup as backup;
use synapsedb_cluster::component::Components;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::runtime::data_runtime::DataRuntime;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::watchdog;
use synapsedb_cluster::{duplicate_agent, gossip, http, members, peers, postgres, raft, tls};
use synapsedb_core::durability::Class;
use synapsedb_core::state::Addresses;
use synapsedb_deadlock as deadlock;
use synapsedb_ha::{Dependencies, abandoned, failover, lease, switchover};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::remote_seed;
use synapsedb_replication as replication;
use synapsedb_router as router;
use synapsedb_schema::{drift, lock as ddl_lock, maintenance, migration};
use synapsedb_sharding as sharding;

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
    let HandoverComponents { postgres, router } = start(config, file, &mut agent, &data).await?;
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

/// The components whose clients and server outlive the agent when another agent replaces it.
struct HandoverComponents {
    postgres: postgres::Handle,
    router: router::Handle,
}

async fn start(
    config: AgentConfig,
    file: &Path,
    agent: &mut Components,
    data: &DataRuntime,
) -> Result<HandoverComponents> {
    let identity = config.identity()?;
    let own = config.own_member().cloned().context("node.id has no [[member]] table")?;
    let (development, read_again) = (config.node.development, config.read_again(file.to_owned()));
    let dir = &config.node.data_dir;
    // The local server depends on nothing and takes longest to start.
    let postgres = agent.add(postgres::new(config.postgres.clone())?);
    let cluster = &join_cluster(&config, &identity, Participation::Full, agent).await?;

    let spools = config.replication.spool_dir.clone();
    let admin = postgres.with_admin(dir, &config.tls.gossip_key);
    let create = || replication::new(config.replication, cluster, admin);
    let replication = data.within(|| create().map(|replication| agent.add(replication)))?;
    // A joining node starts as a copy of another node.
    let state = cluster.raft.watch();
    data.within(|| remote_seed::offer(&cluster.peers, state, postgres.local(), spools));

    let jobs = data.within(|| agent.add(synapsedb_jobs::new(cluster)));

    // Registers this node as a member, and replaces a failed primary.
    let addresses = Addresses { peers: own.peers, postgres: own.postgres, http: own.http };
    let failover =
        failover::new(config.failover.clone(), addresses, dir, cluster, &postgres, &replication);
    let failover = agent.add(failover);

    let service = || Arc::new(replication.clone());
    let world = router::Environment::new(
        &config.router,
        cluster,
        &postgres,
        service(),
        replication.transactions(),
        read_again,
        development,
    );
    let maintenance =
        data.within(|| agent.add(maintenance::new(cluster, &postgres, service(), &jobs)));
    let sharding = data.within(|| agent.add(sharding::new(cluster, &postgres, &replication)));
    let shards = Some(Arc::new(sharding.clone()) as _);
    let world = router::Environment { maintenance: Some(maintenance.clone()), shards, ..world };
    let router = agent.add(router::new(config.router, world)?);

    let dependencies =
        Dependencies { cluster, replication: &replication, failover: &failover, router: &router };
    agent.add(lease::new(config.failover.clone(), dependencies));
    let pause = agent.add(switchover::new(dependencies));
    agent.add(sharding::balancer(&sharding, pause, &jobs));
    agent.add(abandoned::new(config.failover, dependencies));

    data.within(|| {
        agent.add(backup::new(config.backup, dir, cluster, &postgres, &replication));
        let transactions = replication.transactions();
        agent.add(synapsedb_transactions::new(cluster, &postgres, transactions, service()));
        agent.add(drift::new(cluster, &postgres, &replication));
        agent.add(migration::new(dir, cluster, &postgres, service(), maintenance, &jobs));
    });
    let ddl_lock = agent.add(ddl_lock::new(config.schema, cluster, &postgres, &replication));
    agent.add(deadlock::new(deadlock_dependencies(cluster, &replication, &router, ddl_lock)));

    // Serves the routes, metrics and status of every component added before.
    let surface = agent.take_api_surface();
    agent.add(http::new(config.http, identity.clone(), development, surface)?);
    router.take_over(identity.uuid);
    Ok(HandoverComponents { postgres, router })
}

fn deadlock_dependencies(
    cluster: &ClusterHandles,
    replication: &replication::Handle,
    router: &router::Handle,
    ddl_lock: ddl_lock::Handle,
) -> deadlock::Dependencies {
    let router = router.clone();
    deadlock::Dependencies {
        cluster: cluster.clone(),
        replication: replication.clone(),
        ddl_waits: Box::new(move || ddl_lock.waits()),
        transactions: replication.transactions(),
        expect_deadlock: Box::new(move |node, pid, detail| match detail {
            Some(detail) => router.expect_deadlock(node, pid, detail),
            None => router.withdraw_deadlock(node, pid),
        }),
    }
}

/// How a node takes part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Participation {
    /// It votes and sends heartbeats.
    Full,
    /// It votes but sends no heartbeats, because it serves no clients.
    VoteOnly,
}

/// Starts the components that connect this node to the other members.
pub(crate) async fn join_cluster(
    config: &AgentConfig,
    identity: &Identity,
    participation: Participation,
    agent: &mut Components,
) -> Result<ClusterHandles> {
    let addresses = config.peer_addresses();
    let own = || (identity.clone(), addresses.clone());

    let tls = tls::load(&config.tls, identity)?;
    let authority = config.node.data_dir.with_file_name("ca");
    agent.add(tls::renewal(&tls, config.tls.clone(), identity.clone(), authority));

    let (me, all) = own();
    let peers = agent.add(peers::new(config.peers.clone(), me, all, &tls)?);
    agent.add(duplicate_agent::new(&peers, identity.node).await?);

    // Gossip provides evidence; only Raft decides.
    let (me, all) = own();
    let gossip = gossip::new(config.gossip.clone(), me, all, &tls)?;
    let gossip = match participation {
        Participation::Full => agent.add(gossip),
        Participation::VoteOnly => gossip.handle,
    };
    let (me, all) = own();
    let raft = agent.add(raft::new(config.raft.clone(), me, all, peers.clone()).await?);

    // Follows changes of the members' addresses.
    agent.add(members::new(identity.node, addresses, &peers, &gossip, &raft));

    Ok(ClusterHandles { identity: identity.clone(), tls, peers, gossip, raft })
}
