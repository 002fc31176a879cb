//! Resumes suspended databases on the primary, one at a time, for a pass of background verification.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::database::capacity::Demand;
use synapsedb_core::verify::{Budget, next_suspended};
use synapsedb_verification::verify::last_pass;

use super::instances::Manager;

const SERVICE: &str = "databases.recently_queried";
const INTERVAL: Duration = Duration::from_secs(5);
/// The budget cost of starting and stopping an instance. The instance paces its pass itself.
const RESUME_COST_MS: u64 = 2_000;
/// After this time, another database gets its turn. The pass continues later.
const TURN_MAX: Duration = Duration::from_secs(600);
/// A database counts as being read if two samples within this time find a client, so a single query does not count.
const READ_WINDOW: Duration = Duration::from_secs(600);

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(SERVICE, manager, async |manager, _, (): ()| {
        recently_queried(&manager).await.map_err(|error| format!("{error:#}"))
    });
}

/// Never returns.
pub(super) async fn run(manager: &Manager) {
    let percent = manager.node().config.verify.background_percent;
    let (epoch, mut budget, mut turns) = (Instant::now(), Budget::new(percent), BTreeMap::new());
    let mut last_queried = BTreeMap::new();
    let now_ms = || epoch.elapsed().as_millis() as u64;
    loop {
        tick::rest(INTERVAL).await;
        if percent == 0
            || !budget.allows(now_ms())
            || manager.starting() > 0
            || !may_verify(manager, 1)
        {
            continue;
        }
        let Some(id) = choose(manager, &mut turns, &mut last_queried).await else { continue };
        if let Err(error) = verify(manager, id).await {
            tracing::debug!("could not verify database \"{}\": {error:#}", manager.name_of(id));
        }
        turns.insert(id, SystemTime::now());
        budget.spend(now_ms(), RESUME_COST_MS);
    }
}

/// Whether this node coordinates verification, and a client could still resume a database after `additional` more have
/// been resumed.
fn may_verify(manager: &Manager, additional: usize) -> bool {
    let active = manager.state().databases.active().count() + additional;
    manager.node().is_serving_primary()
        && !manager.running_peers().is_empty()
        && manager.shortage(active, Demand::Client).is_none()
}

/// Chooses the next database to verify. `turns` caches when each database last completed a pass or had its turn.
async fn choose(
    manager: &Manager,
    turns: &mut BTreeMap<DatabaseId, SystemTime>,
    last_queried: &mut BTreeMap<String, Instant>,
) -> Option<DatabaseId> {
    let (state, mut queried) = (manager.state(), BTreeSet::<String>::new());
    turns.retain(|id, _| state.databases.existing.contains_key(id));
    if state.databases.existing.values().all(|database| database.suspended.is_none()) {
        return None;
    }
    queried.extend(recently_queried(manager).await.ok()?);
    for peer in manager.running_peers() {
        let names =
            manager.cluster.peers.call_json::<Vec<String>>(peer, SERVICE, &(), INTERVAL).await;
        queried.extend(names.unwrap_or_default());
    }
    last_queried.retain(|_, sampled| sampled.elapsed() < READ_WINDOW);
    queried.retain(|name| last_queried.insert(name.clone(), Instant::now()).is_some());
    let (ended, mut candidates) = (|id| last_pass(&manager.spool_dir(id)), Vec::new());
    for (id, database) in
        state.databases.existing.iter().filter(|(_, database)| database.suspended.is_some())
    {
        let last = turns.entry(*id).or_insert_with(|| ended(*id).unwrap_or_else(SystemTime::now));
        let is_urgent = queried.contains(&database.name)
            || state.active_nodes().any(|node| state.suspects.get(node, *id).is_some());
        candidates.push((*id, last.elapsed().unwrap_or_default().as_millis() as u64, is_urgent));
    }
    let id = next_suspended(&candidates, manager.node().config.verify.background_interval_ms)?;
    // A pass may have completed in the meantime, while a client kept the database active.
    if let Some(later) = ended(id).filter(|ended| Some(ended) > turns.get(&id)) {
        turns.insert(id, later);
        return None;
    }
    Some(id)
}

async fn verify(manager: &Manager, id: DatabaseId) -> Result<()> {
    // Resuming the database would allow connections again.
    let is_open = "select from pg_catalog.pg_database where datname = $1 and datallowconn";
    let rows = manager.node().shared_sql().await?.query(is_open, &[&manager.name_of(id)]).await?;
    ensure!(!rows.is_empty(), "the database does not allow connections");
    let (entry, directory, started) = (manager.entry(id), manager.spool_dir(id), Instant::now());
    let (_in_use, before) = (entry.begin_use(), last_pass(&directory));
    manager.resume(id, Demand::Agent).await?;
    while manager.is_active(id)
        && may_verify(manager, 0)
        && !entry.is_copy_expected()
        && started.elapsed() < TURN_MAX
        && last_pass(&directory) == before
    {
        tick::rest(INTERVAL / 5).await;
    }
    Ok(())
}

async fn recently_queried(manager: &Manager) -> Result<Vec<String>> {
    let client = manager.node().shared_sql().await?;
    let rows = client.query_again(include_str!("sql/recently_queried.sql"), &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
