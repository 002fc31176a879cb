//! Creates and connects the agent's components in dependency order. No component holds a handle to a later one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_backup as backup;
use synapsedb_cluster::component::{Component, Components};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::runtime::data_runtime::DataRuntime;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::watchdog;
use synapsedb_cluster::{http, postgres};
use synapsedb_core::state::Addresses;
use synapsedb_deadlock as deadlock;
use synapsedb_ha::{Dependencies, abandoned, failover, lease, schedulers, slot_node, switchover};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::membership::{Participation, join_cluster};
use synapsedb_ops::{activity, cluster_config, doctor, installed, operations, remote_seed};
use synapsedb_replication as replication;
use synapsedb_router as router;
use synapsedb_router::Environment;
use synapsedb_schema::{drift, lock as ddl_lock, maintenance, migration};
use synapsedb_sharding as sharding;

/// Runs the agent of this configuration, which is in `file`, until `stop` is cancelled or a component fails. Returns
/// its clients if they are to be handed over to the next agent.
///
/// # Errors
/// The reason why a component could not start, or the error of the first component that failed. Neither affects the
/// data: the next start performs the recovery.
pub async fn run(
    config: AgentConfig,
    file: &Path,
    stop: Shutdown,
) -> Result<Option<router::Clients>> {
    let grace = Duration::from_millis(config.node.stop_timeout_ms);
    let (dir, end) = (config.node.data_dir.clone(), Shutdown::new());
    let mut server = postgres::progress::ServerMonitor::new(&config.postgres.data_dir);
    let _end = end.clone().drop_guard();
    let mut agent = Components::new(end.clone());
    agent.add(synapsedb_ops::log_rotation::new(&config));
    agent.add(Component::new(()).with_status("build", crate::build_info::status));
    let data = DataRuntime::start()?;
    let HandoverComponents { postgres, router } = start(config, file, &mut agent, &data).await?;
    let ending = async {
        stop.cancelled().await;
        // Open transactions need the rest of the agent, so the router ends first.
        let mut clients = None;
        if watchdog::is_exchanged(&dir) {
            clients = Some(router.hand_over().await);
            postgres.leave_running();
        } else if operations::is_restart_requested(&dir) {
            // No agent takes over the clients, but their transactions can finish.
            drop(router.hand_over().await);
        }
        end.cancel();
        Ok(clients)
    };
    Ok(tokio::try_join!(agent.run_observing(grace, || server.observe()), ending)?.1)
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
    let (identity, loaded) = (config.identity()?, config.clone());
    let (development, read_again) = (config.node.development, config.read_again(file.to_owned()));
    let dir = &config.node.data_dir;
    // The local server depends on nothing and takes longest to start.
    let postgres = &agent.add(postgres::new(config.postgres.clone())?);
    let for_jobs = &postgres.for_operations();
    let cluster = &join_cluster(&config, &identity, Participation::Full, agent).await?;
    data.within(|| cluster.peers.set_data_runtime());
    agent.add(synapsedb_ops::certificates::new(&config, cluster));
    // A joining node starts as a copy of another node.
    data.within(|| remote_seed::offer(cluster, for_jobs.local(), &config));
    let admin = postgres.with_admin(dir, &config.tls.gossip_key);
    let create = || replication::new(config.replication, &installed::SCHEMA, cluster, admin);
    let replication = &data.within(|| create().map(|replication| agent.add(replication)))?;
    let databases = &data.within(|| agent.add(replication::databases::new(cluster, replication)));
    let jobs = data.within(|| agent.add(synapsedb_jobs::new(cluster)));
    let failover = &agent.add(new_failover(&loaded, cluster, postgres, replication, databases)?);
    agent.add(synapsedb_ops::work::new(&loaded, cluster, replication, databases));
    let service = || Arc::new(replication.clone());
    let (routing, txns) = (&config.router, replication.transactions());
    let mut world =
        Environment::new(routing, cluster, postgres, service(), txns, read_again, development);
    let maintenance =
        data.within(|| agent.add(maintenance::new(cluster, for_jobs, service(), databases, &jobs)));
    let sharding = data.within(|| agent.add(sharding::new(cluster, config.operations.data_dir)));
    world.maintenance = Some(maintenance.clone());
    world.shards = Some(Arc::new(sharding.clone()));
    world.databases = Some(Arc::new(databases.clone()));
    let router = &agent.add(router::new(config.router, world)?);
    let settings = agent.add(cluster_config::new(loaded, file, cluster, postgres, router)?);

    let dependencies = Dependencies { cluster, replication, databases, failover, router };
    agent.add(lease::new(config.failover.clone(), dir, dependencies));
    let pause = agent.add(switchover::new(dependencies));
    agent.add(abandoned::new(config.failover, dependencies));
    agent.add(schedulers::new(dependencies, postgres));
    agent.add(slot_node::new(dependencies));

    let migrations = data.within(|| {
        let sources = (settings.for_backups(), Arc::new(sharding.exporter()) as _);
        agent.add(backup::new(config.backup, cluster, for_jobs, replication, databases, sources));
        agent.add(activity::new(cluster, postgres, replication, router));
        agent.add(synapsedb_large_objects::new(postgres));
        agent.add(external_component(dependencies, for_jobs, &jobs, dir, &config.tls.gossip_key));
        agent.add(operations::new(dir, cluster, for_jobs, databases, &jobs));
        migration::Dispatcher::register(dir, maintenance, databases, &jobs)
    });
    let add_components =
        database_components(config.schema, migrations, router.clone(), sharding, pause, jobs, data);
    add_components(agent, cluster, postgres, replication);
    databases.set_components(add_components);
    agent.add(synapsedb_console::new(cluster));
    agent.add(doctor::new(&settings, agent.warning_sources()));

    // Serves the routes, metrics and status of every component added before.
    let (surface, tls) = (agent.take_api_surface(), Some(cluster.tls.clone()));
    agent.add(http::new(config.http, identity.clone(), development, tls, surface)?);
    settings.agent_started();
    router.take_over(identity.uuid);
    Ok(HandoverComponents { postgres: postgres.clone(), router: router.clone() })
}

/// The components that run for the main database and for each active additional database, after its replication.
fn database_components(
    config: ddl_lock::Config,
    migrations: Arc<migration::Dispatcher>,
    router: router::Handle,
    sharding: sharding::Handle,
    pause: switchover::Handle,
    jobs: synapsedb_jobs::Handle,
    data: &DataRuntime,
) -> replication::databases::ComponentFactory {
    let (control, data) =
        (tokio::runtime::Handle::current(), data.within(tokio::runtime::Handle::current));
    Box::new(move |components, cluster, postgres, replication| {
        let _data = data.enter();
        let (service, transactions) = (Arc::new(replication.clone()), replication.transactions());
        components.add(synapsedb_transactions::new(
            cluster,
            replication.this_node(),
            transactions,
            service.clone(),
        ));
        components.add(drift::new(cluster, postgres, replication));
        components.add(migration::new(&migrations, cluster, &postgres.for_operations(), service));
        let shards = components.add(sharding::database(&sharding, cluster, postgres, replication));
        let _control = control.enter();
        components.add(sharding::balancer(shards, pause.clone(), &jobs));
        let ddl_lock =
            components.add(ddl_lock::new(config.clone(), cluster, postgres, replication));
        components.add(deadlock::new(deadlock_dependencies(
            cluster,
            replication,
            &router,
            ddl_lock,
        )));
    })
}

/// Registers this node as a member, and replaces a failed primary.
fn new_failover(
    config: &AgentConfig,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
    databases: &replication::databases::Handle,
) -> Result<Component<failover::Handle>> {
    let own = config.own_member().cloned().context("node.id has no [[member]] table")?;
    let addresses = Addresses { peers: own.peers, postgres: own.postgres, http: own.http };
    let is_managed = postgres.mode() == postgres::Mode::Managed;
    let directories = failover::Directories {
        node: config.node.data_dir.clone(),
        spool: config.replication.spool_dir.clone(),
        wal: is_managed.then(|| config.postgres.data_dir.join("pg_wal")),
    };
    Ok(failover::new(
        config.failover.clone(),
        addresses,
        directories,
        cluster,
        postgres,
        replication,
        databases.clone(),
    ))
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

fn external_component(
    Dependencies { cluster, replication, databases, .. }: Dependencies<'_>,
    postgres: &postgres::Handle,
    jobs: &synapsedb_jobs::Handle,
    dir: &Path,
    key_file: &Path,
) -> Component<()> {
    synapsedb_external::new(synapsedb_external::Agent {
        cluster: cluster.clone(),
        postgres: postgres.clone(),
        replication: replication.clone(),
        databases: databases.clone(),
        jobs: jobs.clone(),
        dir: dir.to_owned(),
        key_file: key_file.to_owned(),
    })
}
