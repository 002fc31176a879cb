//! The cluster under test: switchovers, and the comparison of its nodes.
//!
//! The comparison reads each server directly, and uses neither `verify` nor drift detection.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::failure::{Failure, Symptom, row_difference};
use super::member::Member;
use super::reference;
use super::sandbox::{self, Sandbox};
use crate::client::{Server, Session};
use crate::eventually::try_eventually;
use crate::parallel_apply::Usage;

/// The time allowed for a node to catch up, or to become eligible for a switchover.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const UNINSTALL: &str = include_str!("sql/uninstall.sql");

/// A running cluster on this host.
pub(super) struct Target {
    pub(super) members: Vec<Member>,
    pub(super) application: Server,
    /// The session that writes the barrier of [`Target::catch_up`].
    control: Session,
    sandboxes: Cell<u64>,
    switchover_lock: RwLock<()>,
}

impl Target {
    /// Connects to the cluster in the directory `data`, and installs the role and the extensions.
    pub(super) async fn connect(data: &Path, major_version: u32) -> Result<Self> {
        let members = Member::connect_all(data, major_version).await?;
        for member in &members {
            let is_empty = member.query("execute quarantine_ids").await?.is_empty();
            ensure!(is_empty, "{} has quarantined changes; retry or skip them first", member.name);
        }
        let superuser = &members[0].write_endpoint;
        superuser.try_rows(UNINSTALL).await?;
        let application = reference::install(superuser).await?;
        let control = superuser.try_session().await?;
        let (sandboxes, switchover_lock) = (Cell::new(0), RwLock::new(()));
        let target = Self { members, application, control, sandboxes, switchover_lock };
        target.catch_up().await?;
        let login = try_eventually(TIMEOUT, async || target.application.shows("", &[]).await).await;
        login.map_err(|reason| anyhow!(reason))?;
        Ok(target)
    }

    /// Drops everything that the test has created.
    pub(super) async fn uninstall(&self) -> Result<()> {
        sandbox::query(&self.control, UNINSTALL).await.map(drop)
    }

    pub(super) fn nodes(&self) -> usize {
        self.members.len()
    }

    pub(super) async fn sandbox(&self) -> Result<Sandbox> {
        let number = self.sandboxes.replace(self.sandboxes.get() + 1);
        // The conflict log outlives a run, so schema names must not repeat.
        let schema = format!("differential_{}_{number}", std::process::id());
        Sandbox::create(&self.application, &schema).await
    }

    /// Makes the next node the primary, without waiting for replication or for other scenarios.
    pub(super) async fn switch_over(&self) -> Result<()> {
        let _exclusive = self.switchover_lock.write().await;
        // A switchover is refused while the candidate lags.
        let result = try_eventually(TIMEOUT, async || {
            let roles = join_all(self.members.iter().map(Member::is_primary)).await;
            let primary = roles.iter().position(|is_primary| *is_primary).ok_or("no primary")?;
            let candidate = &self.members[(primary + 1) % self.members.len()];
            let response = candidate.post("/switchover", json!({"candidate": candidate.id})).await;
            response.map_err(|error| format!("{error:#}"))
        });
        result.await.map_err(|reason| anyhow!("could not switch over: {reason}"))
    }

    pub(super) async fn defer_switchovers(&self) -> RwLockReadGuard<'_, ()> {
        self.switchover_lock.read().await
    }

    /// Waits until every node has applied all acknowledged transactions and built their indexes.
    pub(super) async fn catch_up(&self) -> Result<()> {
        let advance = "update differential_support.barrier set turn = turn + 1 returning turn";
        let turn = sandbox::query(&self.control, advance).await?.concat();
        self.await_condition(
            "select to_regclass('differential_support.barrier') is not null",
            "catch up",
        )
        .await?;
        self.await_condition(&include_str!("sql/caught_up.sql").replace(":turn", &turn), "catch up")
            .await
    }

    /// Waits until no shard moves. Before that, a node could still return a correct result from its own rows.
    pub(super) async fn await_placement(&self) -> Result<()> {
        self.catch_up().await?;
        let condition = include_str!("sql/placed.sql").replace(":nodes", &self.nodes().to_string());
        self.await_condition(&condition, "finish moving its shards").await
    }

    /// Compares a scenario's schemas on all nodes.
    pub(super) async fn compare(&self, schema: &str) -> Result<(), Failure> {
        self.catch_up().await?;
        for member in &self.members {
            let incidents = member.inspect("incidents", schema).await?;
            if !incidents.is_empty() {
                let detail = format!("{}: {}", member.name, incidents.join("\n"));
                return Err(Failure { symptom: Symptom::Incident, detail });
            }
        }
        let definitions = self.members.iter().map(|member| member.inspect("definitions", schema));
        self.require_equal(&try_join_all(definitions).await?, Symptom::Definitions)?;
        let queries = self.members[0].inspect("row_queries", schema).await?.join(";");
        // Planning resolves the names in the functions that indexes call.
        let queries = format!("set local search_path = {schema}, {schema}_library; {queries}");
        let rows = self.members.iter().map(|member| member.query(&queries));
        self.require_equal(&try_join_all(rows).await?, Symptom::Rows)?;
        self.compare_replicas(schema).await
    }

    /// Returns the incident counters of all nodes, which cannot be attributed to a schema.
    pub(super) async fn incident_counters(&self) -> Result<Vec<String>> {
        Ok(try_join_all(self.members.iter().map(Member::incident_counters)).await?.concat())
    }

    /// Returns the parallel apply counts, omitting the agents that do not respond.
    pub(super) async fn parallel_apply_usage(&self) -> Usage {
        let mut usage = Usage::default();
        for member in &self.members {
            usage.sample(member.id, &member.metrics().await.unwrap_or_default());
        }
        usage
    }

    /// Discards the quarantined changes of failed scenarios, and returns the first causes.
    pub(super) async fn clear_quarantine(&self) -> Result<Vec<String>> {
        let mut causes = Vec::new();
        for member in &self.members {
            causes.extend(member.query("execute quarantine_causes").await?);
            for id in member.query("execute quarantine_ids").await? {
                let path = format!("/replication/quarantine/{id}/skip");
                // The agent may have removed the entry in the meantime.
                if let Err(error) = member.post(&path, json!({})).await
                    && member.query("execute quarantine_ids").await?.contains(&id)
                {
                    return Err(error);
                }
            }
        }
        causes.sort();
        causes.dedup();
        Ok(causes)
    }

    async fn await_condition(&self, condition: &str, goal: &str) -> Result<()> {
        let start = Instant::now();
        for member in &self.members {
            while member.query(condition).await? != ["t"] {
                ensure!(start.elapsed() < TIMEOUT, "{} did not {goal}", member.name);
                tokio::time::sleep(POLL_INTERVAL.max(start.elapsed() / 8)).await;
            }
        }
        Ok(())
    }

    /// Checks that each row of a partially stored table is on exactly the nodes that store its shard.
    async fn compare_replicas(&self, schema: &str) -> Result<(), Failure> {
        for query in self.members[0].inspect("replica_queries", schema).await? {
            let mut holders = BTreeMap::<String, Vec<i64>>::new();
            for member in &self.members {
                for row in member.query(&query).await? {
                    holders.entry(row).or_default().push(member.id);
                }
            }
            if let Some((row, nodes)) =
                holders.iter().find(|(row, nodes)| !row.starts_with(&format!("{nodes:?}")))
            {
                let detail = format!("nodes {nodes:?} have a row that belongs on nodes {row:.400}");
                return Err(Failure { symptom: Symptom::Rows, detail });
            }
        }
        Ok(())
    }

    fn require_equal(&self, contents: &[Vec<String>], symptom: Symptom) -> Result<(), Failure> {
        let side = |index: usize| (self.members[index].name.as_str(), contents[index].as_slice());
        match (1..contents.len()).find_map(|index| row_difference(side(0), side(index))) {
            Some(detail) => Err(Failure { symptom, detail }),
            None => Ok(()),
        }
    }
}
