//! Runs the workload through every router during a rolling update, and checks it during and after the update.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Clients, Outcomes, TAGS, VIOLATIONS, check_outcomes, create, describe, is_transient};
use crate::client::Server;
use crate::update::RollingUpdate;
use crate::{Binary, eventually, transactions};

const TIMEOUT: Duration = Duration::from_secs(120);
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The work that each router must complete with each combination of versions.
const STAGE_COMMITS: u64 = 100;
const STAGE_READS: u64 = 3;
const INCIDENTS: &str =
    "select c::text from synapsedb.conflict c union all select reason from synapsedb.quarantine";

/// The load on one node's write endpoint.
struct Router {
    endpoint: Server,
    clients: Clients,
    reads: Cell<u64>,
}

/// Updates three nodes from the `older` binary, or restarts them if there is none.
///
/// # Errors
/// The update fails, or a read shows an anomaly.
///
/// # Panics
/// If the workload stalls, or the final rows contradict the responses to the clients.
pub async fn run(binary: Binary, older: Option<&Path>, replicas: Option<u16>) -> Result<()> {
    let update = RollingUpdate::lay_out(older.unwrap_or(binary.path()), binary.clone(), 3)?;
    soak(&update, replicas).await.inspect_err(|_| update.cluster.keep())
}

async fn soak(update: &RollingUpdate, replicas: Option<u16>) -> Result<()> {
    let cluster = &update.cluster;
    let endpoints = cluster.separate_write_endpoints();
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.start().await;
    create(cluster, &endpoints[0], replicas).await?;
    let primary = endpoints[0].value("select node from synapsedb.node").await.parse()?;
    let routers = endpoints.iter().zip(0_u64..).map(|(endpoint, number)| Router {
        endpoint: endpoint.clone(),
        clients: Clients::start(endpoint, 2 * number..2 * number + 2, 0.2),
        reads: Cell::new(0),
    });
    let routers: Vec<_> = routers.collect();
    tokio::select! {
        result = update_nodes(update, &routers, primary) => result?,
        result = observe(&routers) => result?,
    }
    let stopping = join_all(routers.into_iter().map(|router| router.clients.stop()));
    let outcomes = timeout(TIMEOUT, stopping).await.context("a transaction did not end")?;
    let outcomes: Outcomes = outcomes.into_iter().flatten().collect();
    let mut counts = BTreeMap::<&str, u64>::new();
    for outcome in outcomes.values() {
        *counts.entry(outcome.as_ref().err().map_or("committed", String::as_str)).or_default() += 1;
    }
    counts.iter().for_each(|(outcome, count)| println!("{count:>6} {outcome}"));
    check_outcomes(&BTreeSet::from_iter(endpoints[0].try_rows(TAGS).await?), &outcomes);
    endpoints[0].shows(VIOLATIONS, &[]).await.map_err(anyhow::Error::msg)?;
    update.command(&["verify"]).await?;
    for node in cluster.nodes() {
        node.shows(INCIDENTS, &[]).await.map_err(anyhow::Error::msg)?;
    }
    println!("no anomalies");
    Ok(())
}

/// Updates the nodes one at a time, so that routers of both versions work with a primary of each version.
async fn update_nodes(update: &RollingUpdate, routers: &[Router], primary: u16) -> Result<()> {
    run_stage(routers).await;
    for number in (1..=3).filter(|number| *number != primary) {
        update.update_node(number).await?;
        run_stage(routers).await;
    }
    // A switchover is refused while the candidate lags.
    eventually("an updated node is the primary", TIMEOUT, async || {
        update.command(&["switchover"]).await.map_err(|error| format!("{error:#}"))
    })
    .await;
    run_stage(routers).await;
    update.update_node(primary).await?;
    update.await_completion().await;
    run_stage(routers).await;
    Ok(())
}

/// Waits until every node owns shards, and then until every router has served writes and reads.
async fn run_stage(routers: &[Router]) {
    super::await_owners(&routers[0].endpoint, routers.len()).await;
    let counts = |router: &Router| (router.clients.commits(), router.reads.get());
    let before: Vec<_> = routers.iter().map(counts).collect();
    eventually("every router serves writes and reads", TIMEOUT, async || {
        routers.iter().for_each(|router| router.clients.burst());
        let now: Vec<_> = routers.iter().map(counts).collect();
        let is_done = now.iter().zip(&before).all(|(now, before)| {
            now.0 >= before.0 + STAGE_COMMITS && now.1 >= before.1 + STAGE_READS
        });
        is_done.then_some(()).ok_or(format!("commits and reads went from {before:?} to {now:?}"))
    })
    .await;
}

/// Reads through each router in turn, and returns only at an anomaly.
async fn observe(routers: &[Router]) -> Result<()> {
    for Router { endpoint, reads, .. } in routers.iter().cycle() {
        sleep(READ_INTERVAL).await;
        let Ok(session) = endpoint.try_session().await else { continue };
        let acknowledged: u64 = routers.iter().map(|router| router.clients.commits()).sum();
        let name = &endpoint.name;
        let (tags, violations) = (session.rows(TAGS).await, session.rows(VIOLATIONS).await);
        for error in tags.as_ref().err().into_iter().chain(violations.as_ref().err()).map(describe)
        {
            ensure!(is_transient(&error), "a read at {name} failed: {error}");
        }
        if let Ok(tags) = &tags {
            let count = tags.len() as u64;
            ensure!(count >= acknowledged, "{name} shows {count} of {acknowledged} commits");
        }
        if let Ok(violations) = violations {
            ensure!(violations.is_empty(), "{name} shows violated conditions: {violations:?}");
            reads.set(reads.get() + u64::from(tags.is_ok()));
        }
    }
    Ok(())
}
