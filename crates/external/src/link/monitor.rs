//! Follows the membership of the cluster, and reports the lag and the problems of each link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use synapsedb_core::job::{Job, LINK};
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::differences::Differences;
use super::node::{self, Action};
use super::{pglogical, setup};
use crate::agent::{Agent, CALL_TIMEOUT, Context, home};
use crate::request::{LinkOptions, Task};
use crate::slots;
use crate::tables::{self, enumerate};

const SERVICE: &str = "link.health";
const INTERVAL: Duration = Duration::from_secs(3);
/// The tables and sequences are listed once in this many intervals.
const TABLES_EVERY: u64 = 20;

/// A pglogical link.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LinkBody {
    /// Its name.
    pub name: String,
    /// The job that maintains it.
    pub job: String,
    /// The database of the cluster.
    pub database: String,
    /// The address and the database of the remote server.
    pub remote: String,
    /// The node that subscribes to the remote server.
    pub node: u16,
    /// Its last measurement.
    #[serde(flatten)]
    pub health: LinkHealth,
}

/// The lag and the problems of a link.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LinkHealth {
    /// The remote server's WAL that the cluster has not applied.
    pub inbound_lag_bytes: Option<u64>,
    /// The most WAL of a running node that the remote server has not applied.
    pub outbound_lag_bytes: Option<u64>,
    /// Empty if the link replicates.
    pub problems: Vec<String>,
}

pub(crate) struct Links {
    pub(crate) agent: Arc<Agent>,
    /// The links of this node, by job.
    health: Mutex<BTreeMap<String, LinkHealth>>,
    pub(super) differences: Differences,
}

impl LinkHealth {
    fn unknown(problem: String) -> Self {
        Self { problems: vec![problem], ..Self::default() }
    }
}

impl Links {
    pub(crate) fn serve(agent: &Arc<Agent>) -> Arc<Self> {
        let links = Arc::new(Self {
            agent: agent.clone(),
            health: Mutex::default(),
            differences: Differences::default(),
        });
        agent.cluster.peers.serve_json(
            SERVICE,
            &links,
            async |links, _, (id, ()): (String, ())| Ok(links.own_health(&id)),
        );
        node::serve(agent);
        links
    }

    pub(crate) async fn list(&self) -> Vec<LinkBody> {
        let (table, mut bodies) = (self.agent.jobs.table(), Vec::new());
        for job in table.unfinished_of(LINK) {
            bodies.push(self.describe(job));
        }
        join_all(bodies).await.into_iter().flatten().collect()
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for job in self.agent.jobs.table().unfinished_of(LINK) {
            let problems = self.own_health(&job.id).problems;
            warnings.extend(
                problems.iter().map(|problem| format!("{}: {problem}", job.definition.title)),
            );
        }
        warnings
    }

    /// Returns only if the link cannot continue.
    pub(super) async fn monitor(
        &self,
        context: &Context,
        options: &LinkOptions,
        step: &Assignment,
    ) -> Result<String> {
        let (local, mut schema_problems, mut round) = (context.local().await?, Vec::new(), 0);
        loop {
            let exists = !pglogical::subscriptions(&local, &context.name).await?.is_empty();
            ensure!(exists, "the subscription was dropped, or its node was reseeded");
            if round % TABLES_EVERY == 0 {
                schema_problems =
                    check_schema(context, options, &local).await.unwrap_or(schema_problems);
            }
            let measured = timeout(CALL_TIMEOUT, measure(context, options))
                .await
                .unwrap_or_else(|late| Err(late.into()));
            let mut health =
                measured.unwrap_or_else(|error| LinkHealth::unknown(Context::describe(&error)));
            health.problems.extend_from_slice(&schema_problems);
            self.health.lock().insert(step.job.id.clone(), health);
            let problems = self.own_health(&step.job.id).problems;
            step.report(0, 0, problems.first().map_or("replicating", String::as_str));
            round += 1;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn describe(&self, job: &Job) -> Option<LinkBody> {
        let (context, node) = (Context::of(&self.agent, &job.id).ok()?, home(job)?);
        let health = timeout(
            INTERVAL / 2,
            context.call(node, SERVICE, &(), async { Ok(self.own_health(&job.id)) }),
        );
        let health = health.await.ok().and_then(Result::ok);
        let Context { request, remote, local, .. } = context;
        let Task::Link(LinkOptions { name, .. }) = request.task else { return None };
        Some(LinkBody {
            name,
            job: request.id,
            database: local.database,
            remote: format!("{}/{}", remote.address(), remote.database),
            node: node.get(),
            health: health
                .unwrap_or_else(|| LinkHealth::unknown(format!("node {node} does not respond"))),
        })
    }

    fn own_health(&self, id: &str) -> LinkHealth {
        let mut health = self.health.lock().get(id).cloned().unwrap_or_default();
        health.problems.extend(self.differences.problem(id));
        health
    }
}

async fn measure(context: &Context, options: &LinkOptions) -> Result<LinkHealth> {
    let remote = setup::remote_session(context).await?;
    setup::subscribe_to_nodes(context, options, &remote).await?;
    let inbound = slots::lag(&remote, &pglogical::slot(&context.name)).await?;
    let mut health =
        LinkHealth { inbound_lag_bytes: inbound.map(|(bytes, _)| bytes), ..LinkHealth::default() };
    if !matches!(inbound, Some((_, true))) {
        let node = context.agent.node();
        health.problems.push(format!(
            "node {node} does not apply the remote server's changes; see its server log"
        ));
    }
    for node in context.agent.running() {
        let outbound = node::call(context, node, &Action::Lag).await?;
        health.outbound_lag_bytes = health.outbound_lag_bytes.max(outbound.map(|(bytes, _)| bytes));
        if !matches!(outbound, Some((_, true))) {
            health.problems.push(format!(
                "the remote server does not apply the changes of node {node}; see its log"
            ));
        }
    }
    Ok(health)
}

async fn check_schema(
    context: &Context,
    options: &LinkOptions,
    local: &Client,
) -> Result<Vec<String>> {
    let remote = context.remote().await?;
    let mut problems = Vec::from_iter(setup::sequence_overlap(options, &remote, local).await?);
    let unlinked = unlinked_tables(context, &remote, local).await?;
    if !unlinked.is_empty() {
        problems.push(format!("new tables are not linked: {}", enumerate(&unlinked)));
    }
    Ok(problems)
}

/// The tables that have been created on both sides since the link was added.
async fn unlinked_tables(
    context: &Context,
    remote: &Client,
    local: &Client,
) -> Result<Vec<String>> {
    let mut names: BTreeSet<_> =
        tables::list(local).await?.into_iter().map(|table| table.name).collect();
    for (linked, _) in pglogical::published(local, &context.name).await? {
        names.remove(&linked);
    }
    let there = tables::list(remote).await?;
    Ok(there.into_iter().map(|table| table.name).filter(|name| names.contains(name)).collect())
}
