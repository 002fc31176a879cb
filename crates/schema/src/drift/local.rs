//! Serves the requests of a coordinator from this node's catalogs.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::{Value, to_value};
use synapsedb_cluster::postgres::settings;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::drift::{self, Definition, Fingerprint, Inventory};
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::{self, Client};
use synapsedb_replication::SchemaComparison;
use tokio::time::Instant;

use super::agent::{Agent, Scan};
use super::protocol::{NodeState, PAGE_OBJECTS_MAX, Report, Request, SERVICE};

/// How long a node may take to determine its position, or to reach that of the others.
const POSITION_TIMEOUT: Duration = Duration::from_secs(10);

/// Printing an expression locks its table briefly. The scan fails instead of waiting for a user's exclusive lock.
const SESSION: [(&str, &str); 3] = [
    ("lock_timeout", "20ms"),
    ("statement_timeout", "10min"),
    ("max_parallel_workers_per_gather", "0"),
];

/// The pause after a scan of all objects, as a multiple of its duration, and the limits of that pause.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A scan of at least this many objects is followed by a longer pause, which other coordinators respect too.
const LARGE_SCAN_OBJECTS: usize = 4_000;
const LARGE_SCAN_PAUSE: Duration = Duration::from_secs(600);

/// The length at which the value of a property is truncated.
const VALUE_CHARS_MAX: i32 = 1_000;

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.cluster.peers.serve_json(SERVICE, agent, async |agent, coordinator, request: Request| {
        Ok(respond(&agent, coordinator, request).await)
    });
}

/// Returns the response, or the reason why this node cannot be compared now.
pub(super) async fn respond(
    agent: &Agent,
    coordinator: NodeId,
    request: Request,
) -> Result<Value, String> {
    let response = async {
        anyhow::Ok(match request {
            Request::State => to_value(state(agent).await?)?,
            Request::Scan { position, objects } => {
                to_value(scan(agent, coordinator, position, objects).await?)?
            }
            Request::List { after } => to_value(list(agent, coordinator, after)?)?,
            Request::Define { object } => to_value(define(agent, coordinator, &object).await?)?,
            Request::Finish(report) => {
                agent.scans.lock().remove(&coordinator);
                if let Some(report) = report {
                    finish(agent, report).await;
                }
                Value::Null
            }
        })
    };
    response.await.map_err(|error| format!("{error:#}"))
}

async fn state(agent: &Agent) -> Result<NodeState> {
    if let Some(reason) = agent.replication.not_ready() {
        bail!("it is not ready: {reason}");
    }
    let last_ddl = || agent.replication.last_ddl().borrow().clone();
    let ddl_before = last_ddl();
    // This check comes first, because a change that is published during its query must count as DDL afterwards.
    let version = check_idle(&*agent.replication.shared_sql().await?).await?;
    let position = agent.replication.position_of(agent.node, POSITION_TIMEOUT).await?;
    let (published, applied) = (position.published, position.applied);
    let is_pausing = agent.scanning.try_lock().is_ok_and(|next| *next > Instant::now() + PAUSE_MAX);
    Ok(NodeState { version, ddl_before, ddl_after: last_ddl(), published, applied, is_pausing })
}

/// Fails while this node has schema changes that its position does not account for. Returns the major version.
async fn check_idle(client: &Client) -> Result<i32> {
    let state = client.query_one(include_str!("sql/state.sql"), &[]).await.map_err(server_error)?;
    if state.get(3) {
        bail!("a change of an owner or of a role's name is being replicated");
    }
    for (column, sql, reason) in [
        (1, include_str!("sql/pending_ddl.sql"), "it is running replicated DDL in the background"),
        (2, include_str!("sql/uncaptured.sql"), "it has a table that is about to be replicated"),
    ] {
        if state.get(column) && client.query_one(sql, &[]).await.map_err(server_error)?.get(0) {
            bail!(reason);
        }
    }
    Ok(state.get(0))
}

async fn scan(
    agent: &Agent,
    coordinator: NodeId,
    position: VersionVector,
    objects: Option<Vec<String>>,
) -> Result<i64> {
    let mut next_comparison = agent.scanning.lock().await;
    *next_comparison = (*next_comparison).max(Instant::now() + PAUSE_MIN);
    agent.replication.wait_for_position(agent.node, position, POSITION_TIMEOUT).await?;
    let client = connect(agent).await?;
    check_idle(&client).await?;
    let started = Instant::now();
    agent.scan_count.inc();
    let rows = client.query(include_str!("sql/inventory.sql"), &[&objects]).await;
    let pause = (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    *next_comparison = (*next_comparison).max(Instant::now() + pause);
    let mut scan = Scan::default();
    for row in rows.map_err(server_error)? {
        let fingerprint = Fingerprint { hash: row.try_get(3)?, is_unstable: row.get(4) };
        scan.inventory.insert(row.get(0), fingerprint);
        scan.addresses.insert(row.get(0), (row.get(1), row.get(2)));
    }
    if scan.inventory.len() >= LARGE_SCAN_OBJECTS {
        *next_comparison = Instant::now() + LARGE_SCAN_PAUSE;
    }
    let digest = drift::digest(&scan.inventory);
    agent.scans.lock().insert(coordinator, scan);
    Ok(digest)
}

fn list(agent: &Agent, coordinator: NodeId, after: Option<String>) -> Result<Inventory> {
    let scans = agent.scans.lock();
    let scan = scans.get(&coordinator).context("its agent was restarted")?;
    let rest = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    let page = scan.inventory.range::<String, _>(rest).take(PAGE_OBJECTS_MAX);
    Ok(page.map(|(object, fingerprint)| (object.clone(), *fingerprint)).collect())
}

async fn define(agent: &Agent, coordinator: NodeId, object: &str) -> Result<Option<Definition>> {
    let address = {
        let scans = agent.scans.lock();
        scans.get(&coordinator).context("its agent was restarted")?.addresses.get(object).copied()
    };
    let Some((class, oid)) = address else { return Ok(None) };
    let (client, sql) = (connect(agent).await?, include_str!("sql/definition.sql"));
    let rows = client.query(sql, &[&class, &oid, &VALUE_CHARS_MAX]).await.map_err(server_error)?;
    Ok(Some(rows.iter().map(|row| (row.get(0), row.get(1))).collect()))
}

async fn finish(agent: &Agent, report: Report) {
    let comparison =
        SchemaComparison { position: report.position.clone(), is_identical: report.is_identical };
    let discarded = agent.replication.discard_obsolete(&comparison).await;
    if let Err(error) = &discarded {
        tracing::warn!("could not check the quarantine for obsolete changes, retrying: {error:#}");
    }
    agent.record(Report { is_partial: report.is_partial || discarded.is_err(), ..report });
}

/// Opens a dedicated session, because a scan loads every table into the backend's caches.
async fn connect(agent: &Agent) -> Result<Client> {
    let config = agent.postgres.local().named("synapsedb schema comparison");
    Ok(client::connect(&settings::with(&config, &SESSION)).await?)
}

fn server_error(error: impl Into<synapsedb_pg::Error>) -> anyhow::Error {
    let error = error.into();
    match error.sqlstate() {
        Some("55P03") => anyhow!("another session holds an exclusive lock on a table"),
        _ => anyhow!("could not read the catalogs: {error}"),
    }
}
