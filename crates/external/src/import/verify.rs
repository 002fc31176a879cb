//! Compares the tables with the source while it is being written.
//!
//! For each table, writers wait until the subscription has caught up and both servers have taken a snapshot. They
//! continue while the rows are read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use tokio::time::{sleep, timeout};

use super::fence::{BLOCKED_MAX, lock};
use super::subscription::{apply_errors, catch_up};
use crate::agent::{Agent, Context};
use crate::tables::{self, enumerate};

const ATTEMPTS: u32 = 20;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
const SNAPSHOT: &str = "begin isolation level repeatable read; select";

/// Returns whether the called node has quarantined changes.
const QUARANTINE: &str = "import.quarantine";

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(QUARANTINE, async |context, ()| has_quarantine(&context).await);
}

async fn has_quarantine(context: &Context) -> Result<bool> {
    Ok(context
        .local()
        .await?
        .query_opt("select from synapsedb.quarantine limit 1", &[])
        .await?
        .is_some())
}

pub(super) struct Sessions<'a> {
    context: &'a Context,
    pub(super) remote: Client,
    pub(super) local: Client,
}

impl<'a> Sessions<'a> {
    pub(super) async fn open(context: &'a Context) -> Result<Self> {
        Ok(Self { context, remote: context.remote().await?, local: context.local().await? })
    }

    pub(super) async fn verify(&self, step: &Assignment) -> Result<String> {
        self.check_published().await?;
        self.check_quarantine().await?;
        let (tables, locker) = (tables::list(&self.remote).await?, self.context.remote().await?);
        let (mut rows, mut different, mut longest) = (0, Vec::new(), Duration::ZERO);
        for (done, table) in (0..).zip(&tables) {
            step.report(
                done,
                tables.len() as u64,
                format!("waiting for the writers of {}", table.name),
            );
            longest = longest.max(self.take_snapshots(&locker, &table.name).await?);
            step.report(done, tables.len() as u64, format!("verifying {}", table.name));
            match table.compare(&self.remote, &self.local).await? {
                Ok(count) => rows += count,
                Err(description) => different.push(description),
            }
            tokio::try_join!(
                self.remote.batch_execute("commit"),
                self.local.batch_execute("commit")
            )?;
        }
        ensure!(
            different.is_empty(),
            "these tables differ from the source: {}. Undo the writes to the cluster, or import again",
            enumerate(&different)
        );
        Ok(format!(
            "Verified {rows} rows in {} tables; writers waited up to {longest:.0?}.",
            tables.len()
        ))
    }

    /// Fails if a running node has quarantined changes. Only this node's rows are compared, and the other nodes have
    /// the same rows unless they could not apply a change.
    pub(super) async fn check_quarantine(&self) -> Result<()> {
        for node in self.context.agent.running() {
            let is_incomplete =
                self.context.call(node, QUARANTINE, &(), has_quarantine(self.context)).await?;
            ensure!(
                !is_incomplete,
                "node {node} has quarantined changes; see `synapsedb repl quarantine`"
            );
        }
        Ok(())
    }

    pub(super) async fn check_published(&self) -> Result<()> {
        let names: Vec<_> =
            tables::list(&self.remote).await?.into_iter().map(|table| table.name).collect();
        let sql = "select array(select unnest($2::text[]) except select prrelid::regclass::text
            from pg_publication_rel join pg_publication p on p.oid = prpubid where pubname = $1)";
        let new: Vec<String> =
            self.remote.query_one(sql, &[&self.context.name, &names]).await?.get(0);
        ensure!(
            new.is_empty(),
            "the source has new tables: {}. Drop them, or import again",
            enumerate(&new)
        );
        Ok(())
    }

    /// Waits until the lag is short enough for writers to wait for it.
    pub(super) async fn approach(&self) -> Result<()> {
        let approach = async {
            loop {
                let started = Instant::now();
                catch_up(self.context, &self.remote, &self.local).await?;
                self.context.agent.await_nodes().await;
                if started.elapsed() < BLOCKED_MAX {
                    return Ok(());
                }
            }
        };
        let is_stuck = async {
            let (started, before) =
                (Instant::now(), apply_errors(self.context, &self.local).await?);
            while started.elapsed() < CATCH_UP_TIMEOUT
                && apply_errors(self.context, &self.local).await? < before + 2
            {
                sleep(BLOCKED_MAX).await;
            }
            bail!("the cluster does not catch up with the source; see `synapsedb import status`")
        };
        tokio::select! { result = approach => result, result = is_stuck => result }
    }

    /// Takes a snapshot on both servers. Returns the longest time for which writers have waited.
    async fn take_snapshots(&self, locker: &Client, table: &str) -> Result<Duration> {
        let mut longest = Duration::ZERO;
        for _ in 0..ATTEMPTS {
            self.approach().await?;
            let (waited, started) = (lock(locker, table, "share").await?, Instant::now());
            let caught_up =
                timeout(BLOCKED_MAX, catch_up(self.context, &self.remote, &self.local)).await;
            let is_current = caught_up.ok().transpose()?.is_some();
            if is_current {
                // TRUNCATE does not respect snapshots.
                let sql = format!("{SNAPSHOT} from only {table} limit 0");
                timeout(4 * BLOCKED_MAX, async {
                    tokio::try_join!(
                        self.remote.batch_execute(&sql),
                        self.local.batch_execute(&sql)
                    )
                })
                .await??;
            }
            locker.batch_execute("rollback").await?;
            longest = longest.max(waited + started.elapsed());
            if is_current {
                return Ok(longest);
            }
            sleep(BLOCKED_MAX).await;
        }
        bail!(
            "could not verify table {table}, because the changes arrive too late; try again under less load"
        )
    }
}
