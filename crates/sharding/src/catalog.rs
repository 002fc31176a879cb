//! Reads from the local server what the routers must know about the schema.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::shard_service::{Catalog, Key};
use synapsedb_core::shard::placement::Placements;
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::sql::effects::{Analyzer, DEFINITIONS_SQL, Definition};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::agent::{ATTEMPT, Agent, CatalogText};
use crate::routing::Routing;

/// Keeps [`Agent::is_sharded`] current. It never returns.
pub(crate) async fn run(agent: &Agent) {
    let (mut ddl, mut states) = (agent.replication.last_ddl(), agent.cluster.raft.watch());
    loop {
        states.mark_unchanged();
        ddl.mark_unchanged();
        if let Ok(Ok(text)) = timeout(10 * ATTEMPT, load(agent)).await
            && adopt(&agent.routing, text.clone()).await.is_ok()
        {
            let is_sharded = text.json.is_some() || agent.state().shards.has_owners();
            agent.routing.is_sharded.store(is_sharded, Ordering::Release);
            agent.replication.set_sharded(is_sharded);
            tokio::select! { _ = ddl.changed() => {} _ = states.changed() => {} }
        }
        // A migration changes the catalog many times.
        sleep(ATTEMPT / 10).await;
    }
}

/// The catalog with all DDL that this node has published or applied.
pub(crate) async fn load(agent: &Agent) -> Result<Arc<CatalogText>> {
    let mut cached = agent.catalog.lock().await;
    let ddl = agent.replication.last_ddl().borrow().clone();
    if let Some((_, text)) = cached.as_ref().filter(|(known, _)| *known == ddl) {
        return Ok(text.clone());
    }
    // A local commit is published before its quorum makes it visible.
    let own = [(agent.node, ddl.get(agent.node))].into_iter().collect();
    agent.replication.wait_for_position(agent.node, own, ATTEMPT).await?;
    let sql = format!(include_str!("sql/catalog.sql"), definitions = DEFINITIONS_SQL);
    let client = agent.replication.shared_sql().await?;
    // Planning the query is expensive even if it returns no row.
    let mut rows = client.query_again("select from synapsedb.distribution limit 1", &[]).await?;
    if !rows.is_empty() {
        rows = client.query(&sql, &[]).await?;
    }
    let (json, mut digest) =
        (rows.first().map(|row| row.get::<_, String>(0)), DefaultHasher::new());
    json.hash(&mut digest);
    Ok(cached.insert((ddl, Arc::new(CatalogText { digest: digest.finish(), json }))).1.clone())
}

/// The placements in the local catalog.
pub(crate) async fn placements(agent: &Agent) -> Result<Placements> {
    let catalog = adopt(&agent.routing, load(agent).await?).await?;
    Ok(catalog.partial.as_ref().map(|schema| schema.placements.clone()).unwrap_or_default())
}

/// Analyzes a catalog, and installs it as the router's catalog.
pub(crate) async fn adopt(routing: &Routing, text: Arc<CatalogText>) -> Result<Arc<Catalog>> {
    let (mut analyzer, digest) = (routing.analyzer.clone().lock_owned().await, text.digest);
    let (known_digest, known) = routing.analyzed.lock().clone();
    if known_digest == digest {
        return Ok(known);
    }
    let (catalog, _analyzer) =
        spawn_blocking(move || (parse(&text, &mut analyzer), analyzer)).await?;
    let catalog = Arc::new(catalog?);
    *routing.analyzed.lock() = (digest, catalog.clone());
    Ok(catalog)
}

fn parse(text: &CatalogText, analyzer: &mut Analyzer) -> Result<Catalog> {
    let Some(json) = &text.json else { return Ok(Catalog::default()) };
    let (keys, definitions, has_deferred_triggers, partial): (
        HashMap<String, Key>,
        Vec<Definition>,
        bool,
        Option<Schema>,
    ) = serde_json::from_str(json)?;
    let routines = definitions.iter().filter(|(kind, ..)| kind == "routine");
    Ok(Catalog {
        keys,
        routines: routines.map(|(_, name, _)| name.clone()).collect(),
        objects: analyzer.analyze(&definitions),
        has_deferred_triggers,
        partial: partial.map(Arc::new),
    })
}
