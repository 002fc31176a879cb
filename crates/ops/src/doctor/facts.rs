//! Observes the agent, the server, the host and the backup store of each member.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use rustix::process::{Resource, getrlimit};
use synapsedb_backup::store::Store;
use synapsedb_backup::{record, restore_test};
use synapsedb_cluster::component::WarningSource;
use synapsedb_cluster::os::memory::LIMIT_FILES;
use synapsedb_cluster::postgres::{self, DEFAULT_PASSWORD};
use synapsedb_core::doctor::{BackupFacts, ClusterFacts, NodeFacts, ServerFacts};
use synapsedb_core::durability::Class;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Member, MemberStatus};
use synapsedb_pg::client::{Client, connect};
use synapsedb_pg::scram::Verifier;
use synapsedb_router::WithoutMajority;
use time::OffsetDateTime;
use tokio::time::timeout;

use super::expressions;
use crate::cluster_config::{self, Agent, key_fingerprint};
use crate::config::{AgentConfig, flat};

const FACTS: &str = "doctor.facts";
const CLOCK: &str = "doctor.clock";
/// The time allowed for the server, the backup store or a peer's clock.
const TIMEOUT: Duration = Duration::from_secs(6);

/// The warnings of the agent's components, by name.
pub(super) type Warnings = Arc<[(&'static str, WarningSource)]>;

pub(super) fn serve(agent: &Arc<Agent>, warnings: Warnings) {
    agent.serve(FACTS, move |agent, (): ()| of_node(agent, warnings.clone()));
    agent.serve(CLOCK, |_, (): ()| async { Ok(SystemTime::now()) });
}

pub(super) async fn of_cluster(agent: &Arc<Agent>, warnings: Warnings) -> ClusterFacts {
    let state = agent.cluster.raft.state();
    let rollback = state.configuration.rollback.clone();
    let mut facts = ClusterFacts { paused: state.paused, rollback, ..ClusterFacts::default() };
    facts.rotates_ca = state.ca_rotation.is_some();
    let votes =
        |member: &Member| !member.is_unfinished_join() && member.status != MemberStatus::Leaving;
    for (node, _) in state.present().filter(|(_, member)| votes(member)) {
        facts.zones.insert(node, state.zone(node).cloned());
    }
    for (node, response) in agent.call_all(FACTS, (), |agent, ()| of_node(agent, warnings)).await {
        match response {
            Ok(observed) => drop(facts.nodes.insert(node, observed)),
            Err(error) => drop(facts.unreachable.insert(node, format!("{error:#}"))),
        }
    }
    let mut others = agent.others();
    others.retain(|node| facts.nodes.contains_key(node));
    let offsets = join_all(others.into_iter().map(|node| clock_offset_ms(agent, node))).await;
    facts.clock_offsets_ms.extend(offsets.into_iter().flatten());
    facts
}

/// How far the peer's time lies outside the interval of the call, so that latency is never mistaken for an offset.
async fn clock_offset_ms(agent: &Agent, node: NodeId) -> Option<(NodeId, u64)> {
    let before = SystemTime::now();
    let remote: SystemTime = agent.cluster.peers.call_json(node, CLOCK, &(), TIMEOUT).await.ok()?;
    let offset = before
        .duration_since(remote)
        .or(remote.duration_since(SystemTime::now()))
        .unwrap_or_default();
    Some((node, offset.as_millis().try_into().ok()?))
}

async fn of_node(agent: Arc<Agent>, warnings: Warnings) -> Result<NodeFacts> {
    let config = agent.running();
    let (status, server, unstable_expressions, backup) = tokio::join!(
        cluster_config::status(agent.clone(), ()),
        timeout(TIMEOUT, of_server(&agent.postgres)),
        expressions::unstable(&agent.postgres, TIMEOUT),
        of_backups(&agent, &config)
    );
    let (status, durability) = (status?, &config.replication.durability);
    let disk =
        agent.blocking(|agent| Ok(rustix::fs::statvfs(&agent.running().node.data_dir)?)).await.ok();
    let retained = agent.blocking(|agent| Ok(crate::retained::existing(&agent.running()))).await;
    let (directory, files, cluster_id) = (config.ca_dir(), config.tls.clone(), config.cluster.id);
    let certificates = agent.blocking(move |_| directory.status(&files, cluster_id)).await.ok();
    Ok(NodeFacts {
        certificates,
        development: config.node.development,
        tls_required: config.tls.required,
        synchronous: durability.class_at_endpoints() > Class::Local,
        writes_without_majority: config.router.without_majority == WithoutMajority::Write,
        pool_size: config.router.pool_size as u64,
        clients_max: config.router.clients_max as u64,
        clock_skew_max_ms: config.replication.clock_skew_max_ms,
        open_files_max: getrlimit(Resource::Nofile).current,
        open_files_needed: Some(config.router.open_files_needed() as u64),
        disk_free_percent: disk
            .and_then(|disk| disk.f_bavail.saturating_mul(100).checked_div(disk.f_blocks)),
        retained_directories: retained.unwrap_or_default(),
        pending_restart: status
            .pending_restart
            .iter()
            .map(|key| flat::short_key(key).to_owned())
            .collect(),
        warnings: warnings
            .iter()
            .flat_map(|(_, source)| source())
            .filter(|text| !status.problems.contains(text))
            .collect(),
        configuration_problems: status.problems,
        host_rule_warnings: status.host_rule_warnings,
        unstable_expressions,
        server: server.ok().and_then(Result::ok),
        backup,
    })
}

async fn of_server(server: &postgres::Handle) -> Result<ServerFacts> {
    let client = connect(&server.local().named("synapsedb doctor")).await?;
    let row = client.query_one(include_str!("server.sql"), &[&server.role()]).await?;
    let number = |column: usize| row.get::<_, i64>(column).unsigned_abs();
    let verifier = row.get::<_, Option<&str>>(6).and_then(Verifier::parse);
    let has_default_password = verifier.is_some_and(|verifier| verifier.is_of(DEFAULT_PASSWORD));
    let first_number =
        |text: String| text.split_whitespace().find_map(|word| word.parse::<u64>().ok());
    let mut limit_bytes = None;
    for file in LIMIT_FILES {
        limit_bytes = limit_bytes.or(read_file(&client, file).await.and_then(first_number));
    }
    Ok(ServerFacts {
        host: read_file(&client, "/proc/sys/kernel/random/boot_id").await,
        host_memory_mb: read_file(&client, "/proc/meminfo")
            .await
            .and_then(first_number)
            .map(|total_kb| total_kb >> 10),
        memory_limit_mb: limit_bytes.map(|bytes| bytes >> 20),
        shared_buffers_mb: number(0) >> 20,
        effective_cache_mb: number(1) >> 20,
        work_mem_mb: number(2) >> 20,
        max_connections: number(3),
        disabled_safeguards: row.get(4),
        trusts_network: row.get(5),
        xid_ages: postgres::xid_age::read(&client).await?,
        default_password_role: has_default_password.then(|| server.role().to_owned()),
    })
}

/// Reads through the server, which can be in another container or on another host.
async fn read_file(client: &Client, path: &str) -> Option<String> {
    client
        .query_one("select pg_catalog.pg_read_file($1, 0, 256, true)", &[&path])
        .await
        .ok()?
        .get(0)
}

async fn of_backups(agent: &Arc<Agent>, config: &AgentConfig) -> BackupFacts {
    let (store, every_hours) = (config.backup.store.trim().to_owned(), config.backup.every_hours);
    let mut facts = BackupFacts { store, every_hours, ..BackupFacts::default() };
    let read =
        timeout(TIMEOUT, read_store(agent, &mut facts)).await.context("the store does not respond");
    facts.error = read.and_then(|read| read).err().map(|error| format!("{error:#}"));
    facts
}

async fn read_store(agent: &Arc<Agent>, facts: &mut BackupFacts) -> Result<()> {
    let mut config = agent.running();
    if let Ok(current) = agent.blocking(Agent::load_for_backups).await {
        config.backup.key_file = current.backup.key_file;
    }
    let keyed = config.clone();
    facts.key = agent.blocking(move |_| key_fingerprint(&keyed)).await?;
    let (store, on_data_disk) = agent.blocking(move |_| open_store(&config)).await?;
    facts.on_data_disk = on_data_disk;
    let Some(store) = store else { return Ok(()) };
    let newest = record::all(&store).await?.into_iter().map(|record| record.point_at).max();
    facts.age_hours =
        newest.map(|at| (OffsetDateTime::now_utc() - at).whole_hours().max(0).unsigned_abs());
    facts.restore_tested = restore_test::last(&store).await?.map(|test| test.failure.is_none());
    Ok(())
}

/// The cluster's store unless its directory does not exist yet, and whether it shares the node's file system.
fn open_store(config: &AgentConfig) -> Result<(Option<Store>, bool)> {
    let name = config.backup.store.trim().trim_start_matches("file://");
    let directory = Some(Path::new(name)).filter(|_| !name.contains("://"));
    let device = |path: &Path| path.ancestors().find_map(|path| Some(path.metadata().ok()?.dev()));
    let on_data_disk =
        directory.is_some_and(|directory| device(directory) == device(&config.node.data_dir));
    let store = directory.is_none_or(Path::exists).then(|| config.backup_store()).transpose()?;
    Ok((store, on_data_disk))
}
