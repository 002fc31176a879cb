//! A former primary's loop: it reverts its orphans, and closes each ended term once none of its transactions is left.
//!
//! The stream has no old rows to revert to. The node therefore applies the other nodes' transactions exactly up to a
//! snapshot of the primary, and replaces the affected rows by those of the snapshot in one transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::terms::OwnState;
use synapsedb_replica::terms::marker::{self, Acknowledgment, Marker, REVERT_ORIGIN};
use synapsedb_replica::terms::stranded;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_replica::this_node::origin;
use synapsedb_spool::Spool;
use synapsedb_verification::api::sql_words;
use tokio::time::{sleep, timeout};

use super::affected_rows::AffectedRows;
use super::snapshot::{Snapshot, TableName};
use super::stranded::StrandedTransactions;
use super::table;
use crate::monitoring::{Handle, orphan_periods};

const INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed attempt; each attempt may briefly block writers on the primary.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const POSITION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the apply workers may take to reach a position before the attempt is repeated.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a local session may block the replacement before it is terminated.
const BLOCKED_MAX: Duration = Duration::from_secs(1);
const ORIGIN_TRIES_MAX: u32 = 250;

struct Reverter<'a> {
    recent: &'a RecentWrites,
    replication: &'a Handle,
    here: NodeId,
    spool: Spool,
}

/// Reverts this node's orphans whenever it has any.
///
/// # Errors
/// The server or the spool reports an error; the caller starts the loop again.
pub(crate) async fn run(recent: &RecentWrites, replication: &Handle) -> Result<()> {
    let here = recent.node.identity.node;
    let (_, spool) = recent.spools.get(here).context("the local spool is not open")?;
    let reverter = Reverter { recent, replication, here, spool };
    let (mut states, mut stranded) = (recent.node.raft.watch(), StrandedTransactions::default());
    loop {
        states.mark_unchanged();
        let has_current_state = recent.node.raft.has_current_state();
        let scan = recent.terms.scan(&reverter.spool, Lsn(u64::MAX)).await?;
        let (orphans, unclosed) = (scan.unreverted().collect::<Vec<_>>(), scan.unclosed());
        drop(scan);
        let gids = stranded.check(recent, &unclosed, !orphans.is_empty()).await?;
        if orphans.iter().any(|(_, orphan)| orphan.acknowledgment == Acknowledgment::Unexpected) {
            // The publisher does not release these commits, and apply workers wait until they are visible.
            let client = recent.node.shared_sql().await?;
            client.execute(include_str!("sql/terminate_commits.sql"), &[]).await?;
        }
        if orphans.iter().any(|(_, orphan)| orphan.has_ddl) {
            reverter.report(orphans.len(), "DDL cannot be reverted, so the node needs a reseed");
            sleep(RETRY_PAUSE).await;
        } else if !orphans.is_empty() && !gids.is_empty() {
            // These transactions hold table locks, and one that commits during the revert would count as reverted.
            reverter.report(
                orphans.len(),
                &format!("reverting them waits for {}", stranded::describe(&gids)),
            );
        } else if !orphans.is_empty() {
            reverter.attempt(orphans.len()).await;
        } else if recent.terms.is_checked()
            // The last commits before a restart may not be in the spool yet.
            || has_current_state && (unclosed.is_empty() || reverter.orphans().await?.is_empty())
        {
            if *recent.terms.own.borrow() != OwnState::Clean {
                recent
                    .node
                    .shared_sql()
                    .await?
                    .execute(include_str!("sql/end_revert.sql"), &[])
                    .await?;
                recent.terms.own.send_replace(OwnState::Clean);
            }
            if unclosed.is_empty() {
                states.changed().await.context("the cluster state is no longer available")?;
                continue;
            }
            if stranded.is_complete() && gids.is_empty() {
                reverter.close(&unclosed).await?;
            }
        }
        sleep(INTERVAL).await;
    }
}

impl Reverter<'_> {
    fn report(&self, count: usize, detail: &str) {
        let state = OwnState::Orphaned(format!(
            "it contains {count} transaction(s) from its time as primary that the cluster did not accept: {detail}"
        ));
        if self.recent.terms.own.send_replace(state.clone()) != state {
            tracing::warn!(count, "this node contains orphans and serves no clients: {detail}");
        }
    }

    async fn attempt(&self, count: usize) {
        if self.recent.terms.own_orphans().is_none() {
            self.report(count, "they are being reverted");
        }
        let mut states = self.recent.node.raft.watch();
        let epoch = states.borrow().epoch;
        let reverted = tokio::select! {
            reverted = self.revert() => reverted,
            _ = async { states.wait_for(|state| state.epoch != epoch).await.is_ok() } => return,
        };
        match reverted {
            Ok(rows) => tracing::info!(rows, "reverted this node's orphans from the primary"),
            Err(error) => {
                self.report(
                    count,
                    &format!("reverting them will be retried: {}", sql_words(&error)),
                );
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn revert(&self) -> Result<usize> {
        let Self { recent, here, .. } = *self;
        let primary = recent.node.raft.state().primary.filter(|primary| *primary != here);
        let primary = primary.context("no other node is the primary")?;
        // Most of the catching up happens before the primary holds a snapshot.
        let published = self.published(primary).await?;
        self.reach([(primary, published)].into_iter().collect()).await?;
        let client = self.connect().await?;
        let tables =
            AffectedRows::of_orphans(&client, &self.spool, &self.orphans().await?).await?.tables();

        let pause = recent.terms.limit.pause().context("another revert is in progress")?;
        let mut contains = pause.allow(&VersionVector::new());
        contains.advance(here, self.published(here).await?);
        let mut snapshot = Snapshot::open(recent, primary, tables.clone(), contains).await?;
        let position = snapshot.position.clone();
        // The origin of a removed node may be gone on the primary, and it has no worker here.
        let members = recent.node.other_members();
        self.reach(
            pause.allow(&position).iter().filter(|(node, _)| members.contains_key(node)).collect(),
        )
        .await?;

        self.lock(&client, &tables).await?;
        let orphans = self.orphans().await?;
        let mut affected = AffectedRows::of_orphans(&client, &self.spool, &orphans).await?;
        ensure!(affected.tables() == tables, "the set of affected tables has changed");
        let spools = recent.spools.all().into_iter().filter(|(origin, _)| *origin != here);
        let others: BTreeMap<_, _> = spools.map(|(origin, (_, spool))| (origin, spool)).collect();
        let mut conflicting = others.clone();
        conflicting.extend(
            recent
                .spools
                .ended()
                .into_iter()
                .map(|((origin, _), spool)| (origin, spool))
                .filter(|(origin, _)| *origin != here && !others.contains_key(origin)),
        );
        affected.add_conflicting(&conflicting, &position).await?;
        affected.check_untouched(&self.spool, position.get(here), &orphans).await?;
        for (origin, spool) in others.iter().filter(|(origin, _)| **origin != primary) {
            affected.check_untouched(spool, position.get(*origin), &[]).await?;
        }
        let rows = affected.replace(&client, &mut snapshot).await?;
        let first = *orphans.first().context("there are no orphans left")?;
        self.record(&client, first, &position, &tables).await?;
        let lsns: Vec<_> = orphans.iter().map(Lsn::to_string).collect();
        client
            .execute(include_str!("sql/forget_conflicts.sql"), &[&i32::from(here.get()), &lsns])
            .await?;
        // Retract before the commit, which may succeed even if this attempt is interrupted. If the commit fails, the
        // next attempt also replaces the rows whose conflicts were resolved in between.
        orphans.iter().for_each(|lsn| recent.history().retract(here, *lsn));
        recent.catalog_changed();
        self.commit(&client, Marker::Reverted).await?;
        Ok(rows)
    }

    /// Records in the open transaction that the orphans from `first` on are reverted from a snapshot at `position`.
    async fn record(
        &self,
        client: &Client,
        first: Lsn,
        position: &VersionVector,
        tables: &[TableName],
    ) -> Result<()> {
        let (lsn, time) = orphan_periods::commit_of(&self.spool, first).await?;
        let node = i32::from(self.here.get());
        let incarnation = i64::from(self.spool.id().incarnation.0);
        let tables: Vec<_> =
            tables.iter().map(|table| quote::qualified(&table.0, &table.1)).collect();
        let (snapshot, lsn, time) =
            (serde_json::to_string(position)?, lsn.to_string(), sql_time(time));
        let sql = include_str!("sql/record_revert.sql");
        client.execute(sql, &[&node, &incarnation, &snapshot, &lsn, &time, &tables]).await?;
        Ok(())
    }

    /// The orphans that this node contains, including any that committed just now.
    async fn orphans(&self) -> Result<Vec<Lsn>> {
        let published = self.published(self.here).await?;
        let scan = self.recent.terms.scan(&self.spool, published).await?;
        ensure!(scan.unreverted().all(|(_, orphan)| !orphan.has_ddl), "one of them contains DDL");
        Ok(scan.unreverted().map(|(lsn, _)| lsn).collect())
    }

    async fn published(&self, node: NodeId) -> Result<Lsn> {
        let position = self.replication.position_of(node, POSITION_TIMEOUT).await;
        Ok(position
            .map_err(|why| anyhow!("could not get the position of node {node}: {why}"))?
            .published)
    }

    /// Waits until the apply workers have reached `target` and conflicts that were found late are resolved.
    async fn reach(&self, target: VersionVector) -> Result<()> {
        let reached = self.replication.wait_for_position(self.here, target, APPLY_TIMEOUT).await;
        reached.map_err(|why| anyhow!("this node is still catching up: {why}"))?;
        let resolved = async {
            while !self.recent.rechecks.are_done() {
                sleep(INTERVAL).await;
            }
        };
        timeout(POSITION_TIMEOUT, resolved).await.context("conflicts are still being resolved")
    }

    /// Begins a transaction that excludes writers of `tables`, terminating those that do not finish.
    async fn lock(&self, client: &Client, tables: &[TableName]) -> Result<()> {
        client.batch_execute("begin").await?;
        for (schema, name) in tables {
            let lock =
                format!("lock table only {} in exclusive mode", quote::qualified(schema, name));
            let mut locked = std::pin::pin!(client.batch_execute(&lock));
            loop {
                match timeout(BLOCKED_MAX, &mut locked).await {
                    Ok(locked) => break locked?,
                    Err(_) => self.replication.end_blockers_of("synapsedb revert").await,
                }
            }
        }
        Ok(())
    }

    /// Declares that no transaction of these terms can still commit.
    async fn close(&self, terms: &[Epoch]) -> Result<()> {
        for term in terms {
            let client = self.connect().await?;
            client.batch_execute("begin").await?;
            self.commit(&client, Marker::Closed(*term)).await?;
        }
        Ok(())
    }

    /// A session whose rows are not published.
    async fn connect(&self) -> Result<Client> {
        let client = table::connect(&self.recent.node, "revert").await?;
        origin::create_and_take(
            &client,
            &self.recent.node.database().qualify(REVERT_ORIGIN),
            ORIGIN_TRIES_MAX,
        )
        .await?;
        Ok(client)
    }

    /// Commits with a marker, and waits until the marker is in the spool.
    async fn commit(&self, client: &Client, marker: Marker) -> Result<()> {
        table::commit(client, include_str!("sql/mark.sql"), &[&marker::PREFIX, &marker.content()])
            .await?;
        self.published(self.here).await.map(drop)
    }
}
