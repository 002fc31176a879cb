//! Reads and moves the sequences of the local server.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::sequence::{
    Allocation, Definition, Layout, LocalState, Plan, Reservation, ReservationKind, Run,
};
use synapsedb_pg::client::Client;
use synapsedb_replica::server_errors::unless_refused;
use synapsedb_replica::this_node::ThisNode;

/// In `synapsedb.sequence_taken`, the index of a kind times [`KIND_STEP`] is added to the node ID.
const KINDS: [ReservationKind; 3] =
    [ReservationKind::Run, ReservationKind::Set, ReservationKind::Suspended];
const KIND_STEP: i32 = 100_000;

const SETTINGS: [(&str, &str); 3] = [
    ("statement_timeout", "60s"),
    // A fraction of `deadlock_timeout`, so that no user's transaction is the victim of a deadlock with this session.
    ("lock_timeout", "10ms"),
    // Commits are flushed once per check, because a migration can create thousands of sequences.
    ("synchronous_commit", "off"),
];

/// The schema and the name of a sequence.
pub(super) type Name = (String, String);

/// The definition and state of a sequence.
#[derive(Clone, Deserialize)]
pub(super) struct Sequence {
    pub(super) oid: u32,
    pub(super) name: Name,
    start: i64,
    increment: i64,
    min: i64,
    max: i64,
    pub(super) cache: u64,
    cycle: bool,
    creator: Option<NodeId>,
    run: Option<Run>,
    pub(super) value: i64,
    pub(super) is_called: bool,
    is_distributed: bool,
    /// The start or the increment has changed since the run was recorded.
    is_altered: bool,
}

impl Sequence {
    /// `None` if the sequence is not divided among the nodes.
    pub(super) fn layout(&self, node: &ThisNode) -> Option<Layout> {
        let Self { start, increment, min, max, cycle, .. } = *self;
        // The creator is recorded for every sequence of another node.
        let creator = self.creator.unwrap_or(node.identity.node);
        Layout::new(
            Definition { start, increment, min, max, cycle },
            node.config.sequence_stride,
            creator,
        )
    }

    pub(super) fn local(&self) -> LocalState {
        let Self { run, value, is_called, is_distributed, .. } = *self;
        LocalState { run, value, is_called, is_distributed }
    }

    /// The run within which the sequence can take any value without an announcement.
    pub(super) fn free_run(&self, node: &ThisNode) -> Option<Run> {
        self.run.filter(|_| self.is_called && !self.is_distributed && self.layout(node).is_some())
    }

    /// The value before the next one.
    pub(super) fn used(&self) -> i64 {
        if self.is_called { self.value } else { self.value.saturating_sub(self.increment) }
    }

    pub(super) fn is_changed_by(&self, plan: &Plan) -> bool {
        plan.set.is_some()
            || !plan.reservations.is_empty()
            || self.run != Some(plan.run)
            || self.is_altered
    }

    /// How many values lie between `value` and the current one.
    pub(super) fn steps_from(&self, value: i64) -> u64 {
        self.value.abs_diff(value) / self.increment.unsigned_abs()
    }
}

/// The result of reading the sequences.
#[derive(Deserialize)]
pub(super) struct Scan {
    pub(super) sequences: Vec<Sequence>,
    /// The sequences that a transaction has locked.
    pub(super) locked: Vec<u32>,
}

/// The columns `upto` and `claimed` of `synapsedb.sequence_taken`.
pub(super) type Mark = (i64, bool);

/// The key of `synapsedb.sequence_taken`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MarkKey {
    pub(super) name: Name,
    node: i32,
}

impl MarkKey {
    /// The key of the end of a node's run.
    pub(super) fn of_run(name: Name, node: NodeId) -> Self {
        Self { name, node: node.get().into() }
    }

    pub(super) fn reservation(&self, (upto, claimed): Mark) -> Option<Reservation> {
        let kind = *KINDS.get(usize::try_from(self.node / KIND_STEP).ok()?)?;
        Some(Reservation {
            node: NodeId::new(u16::try_from(self.node % KIND_STEP).ok()?)?,
            kind,
            upto,
            claimed,
        })
    }
}

/// A primary's last complete check: when it had written the WAL up to `wal`, all sequences were within their runs.
#[derive(Clone, Copy)]
pub(super) struct CheckRecord {
    pub(super) epoch: Epoch,
    pub(super) node: NodeId,
    pub(super) wal: Lsn,
}

impl CheckRecord {
    /// The record that a row of `synapsedb.sequence_taken` contains, if any.
    pub(super) fn of((key, mark): (&MarkKey, &Mark)) -> Option<Self> {
        let epoch = Epoch(key.name.1.parse().ok().filter(|_| key.name.0 == "synapsedb")?);
        let wal = Lsn(mark.0.try_into().ok()?);
        Some(Self { epoch, node: key.reservation(*mark)?.node, wal })
    }
}

/// A plan in the form that the server executes.
pub(super) fn encode(sequence: &Sequence, allocation: &Allocation<'_>, plan: &Plan) -> Value {
    tracing::debug!(name = ?sequence.name, ?plan, "updating a sequence");
    let reservations: Vec<_> =
        plan.reservations.iter().map(|own| (node_column(own), own.upto, own.claimed)).collect();
    serde_json::json!({
        "oid": sequence.oid, "creator": sequence.creator.unwrap_or(allocation.cluster.me),
        "recorded": sequence.run, "expected": allocation.expected(plan), "set": plan.set, "run": plan.run,
        "watch": allocation.layout.watch(plan.run), "reservations": reservations,
        "voids_before": plan.voids_before,
    })
}

fn node_column(reservation: &Reservation) -> i32 {
    let index =
        (0..).zip(KINDS).find(|(_, kind)| *kind == reservation.kind).map_or(0, |(index, _)| index);
    index * KIND_STEP + i32::from(reservation.node.get())
}

/// The session that maintains the sequences.
pub(super) struct Server(Client);

impl Server {
    /// The session in `slot`, or a new one if that is closed.
    pub(super) async fn reuse(slot: &mut Option<Arc<Self>>, node: &ThisNode) -> Result<Arc<Self>> {
        match slot.as_ref().filter(|server| !server.0.is_closed()) {
            Some(server) => Ok(server.clone()),
            None => Ok(slot
                .insert(Arc::new(Self(node.sql_with("sequences", &SETTINGS).await?)))
                .clone()),
        }
    }

    /// Whether each sequence has last returned a value of its run. False if one is locked or missing.
    pub(super) async fn are_within(&self, oids: &[u32], runs: &[Run]) -> Result<bool> {
        let (lows, highs): (Vec<_>, Vec<_>) = runs.iter().copied().unzip();
        let sql = include_str!("sql/within_runs.sql");
        let row = self.0.query_one_again(sql, &[&oids, &lows, &highs]).await;
        Ok(unless_refused(row)?.is_some_and(|row| row.get(0)))
    }

    /// Reads the `selected` sequences, or all.
    pub(super) async fn scan(&self, selected: Option<&[u32]>) -> Result<Scan> {
        if selected.is_none() {
            unless_refused(self.0.query_again("select synapsedb.track_sequences()", &[]).await)?;
        }
        let call = "call synapsedb.look_at_sequences($1::oid[], null)";
        let row = self.0.query_one_again(call, &[&selected]).await?;
        serde_json::from_str(row.get(0)).context("could not parse the state of the sequences")
    }

    /// The reservations for one sequence, or for all.
    pub(super) async fn marks(&self, only: Option<&Name>) -> Result<BTreeMap<MarkKey, Mark>> {
        const OF_ONE: &str = concat!(
            include_str!("sql/reservations.sql"),
            "where schema_name = $1 and sequence_name = $2"
        );
        let rows = match only {
            Some((schema, name)) => self.0.query_again(OF_ONE, &[schema, name]).await?,
            None => self.0.query_again(include_str!("sql/reservations.sql"), &[]).await?,
        };
        let marks = rows.iter().map(|row| {
            (MarkKey { name: (row.get(0), row.get(1)), node: row.get(2) }, (row.get(3), row.get(4)))
        });
        Ok(marks.collect())
    }

    pub(super) async fn wal_position(&self) -> Result<Lsn> {
        let row = self.0.query_one_again("select pg_current_wal_insert_lsn()::text", &[]).await?;
        Ok(row.get::<_, &str>(0).parse()?)
    }

    /// Executes a plan. Returns false if the sequence is locked or has changed since it was read.
    pub(super) async fn execute(
        &self,
        sequence: &Sequence,
        allocation: &Allocation<'_>,
        plan: &Plan,
    ) -> Result<bool> {
        Ok(!self.execute_all(&[encode(sequence, allocation, plan)]).await?.is_empty())
    }

    /// Executes [encoded](encode) plans in one transaction, and returns the OIDs of those that were executed.
    pub(super) async fn execute_all(&self, plans: &[Value]) -> Result<Vec<u32>> {
        let mut executed = Vec::new();
        if plans.len() > 1
            && let Some(executed) = self.try_execute(plans).await?
        {
            return Ok(executed);
        }
        // A plan that the server rejects must not prevent the others.
        for plan in plans.chunks(1) {
            executed.extend(self.try_execute(plan).await?.unwrap_or_default());
        }
        Ok(executed)
    }

    async fn try_execute(&self, plans: &[Value]) -> Result<Option<Vec<u32>>> {
        let sql = "select synapsedb.execute_sequence_plans($1::text::jsonb)";
        let row = self.0.query_one_again(sql, &[&serde_json::to_string(plans)?]).await;
        Ok(unless_refused(row)?.map(|row| row.get(0)))
    }

    /// Whether an open transaction may be using a sequence that no scan can find.
    pub(super) async fn has_uncommitted_sequences(&self) -> Result<bool> {
        let row = self.0.query_one_again(include_str!("sql/uncommitted_sequences.sql"), &[]).await;
        Ok(unless_refused(row)?.is_none_or(|row| row.get(0)))
    }

    /// Replicates this node's [`CheckRecord`]. Returns whether it succeeded.
    pub(super) async fn record_check(&self, epoch: Epoch, wal: Lsn) -> Result<bool> {
        let (epoch, wal) = (i64::try_from(epoch.0)?, i64::try_from(wal.0)?);
        let rows = self.0.query_again(include_str!("sql/record_check.sql"), &[&epoch, &wal]).await;
        Ok(unless_refused(rows)?.is_some())
    }

    /// Starts a transaction in which no client can draw from the sequence, and returns its current state. It must be
    /// followed by [`Server::unlock`], even if the lock was not available.
    pub(super) async fn lock(&self, sequence: &Sequence) -> Result<Option<Sequence>> {
        self.0.batch_execute("begin").await?;
        let row =
            self.0.query_one("select * from synapsedb.lock_sequence($1)", &[&sequence.oid]).await;
        Ok(unless_refused(row)?.map(|row| Sequence {
            value: row.get(0),
            is_called: row.get(1),
            ..sequence.clone()
        }))
    }

    pub(super) async fn unlock(&self) -> Result<()> {
        Ok(self.0.batch_execute("commit").await?)
    }

    /// Whether a row is known to have a value of the run.
    pub(super) async fn is_in_use(&self, sequence: &Sequence, (low, high): Run) -> Result<bool> {
        let row = self
            .0
            .query_one(
                "select synapsedb.has_sequence_values($1, $2, $3)",
                &[&sequence.oid, &low, &high],
            )
            .await;
        Ok(unless_refused(row)?.is_none_or(|row| row.get(0)))
    }

    /// The last value in the sequence's columns that continues from `after`, if there is one.
    pub(super) async fn last_value_in_use(
        &self,
        sequence: &Sequence,
        after: i64,
    ) -> Result<Option<i64>> {
        let sql = "select synapsedb.last_value_in_use($1, $2)";
        let row = unless_refused(self.0.query_one_again(sql, &[&sequence.oid, &after]).await)?;
        Ok(row.and_then(|row| row.get(0)))
    }

    pub(super) async fn set(&self, sequence: &Sequence, value: i64, is_called: bool) -> Result<()> {
        let result = self
            .0
            .execute("select setval($1::oid, $2, $3)", &[&sequence.oid, &value, &is_called])
            .await;
        unless_refused(result).map(drop)
    }

    /// Replicates the positions of sequences that are not divided among the nodes. Returns whether it succeeded.
    pub(super) async fn record_undivided(&self, sequences: &[&Sequence]) -> Result<bool> {
        let positions =
            sequences.iter().map(|Sequence { name, start, value, is_called, .. }| {
                (name, (*is_called || value != start).then_some(value), is_called)
            });
        let positions = serde_json::to_string(&positions.collect::<Vec<_>>())?;
        let sql = "select synapsedb.record_undivided_sequences($1::text::jsonb)";
        unless_refused(self.0.query_again(sql, &[&positions]).await).map(|rows| rows.is_some())
    }

    /// Advances undivided sequences to the positions that the primary has replicated.
    pub(super) async fn follow_undivided(&self, sequences: &[&Sequence]) -> Result<()> {
        let oids: Vec<_> = sequences.iter().map(|sequence| sequence.oid).collect();
        let sql = "select synapsedb.follow_undivided_sequences($1)";
        unless_refused(self.0.query_again(sql, &[&oids]).await).map(drop)
    }

    /// Moves an undivided sequence past the values that a failed primary may have used. Returns whether the sequence
    /// may still return duplicates.
    pub(super) async fn continue_undivided(&self, sequence: &Sequence) -> Result<bool> {
        let sql = "select synapsedb.continue_undivided_sequence($1)";
        let rows = unless_refused(self.0.query_again(sql, &[&sequence.oid]).await)?;
        Ok(rows.is_none_or(|rows| rows.iter().any(|row| row.get(0))))
    }

    pub(super) async fn flush(&self) -> Result<()> {
        Ok(self.0.batch_execute(synapsedb_cluster::postgres::FLUSH_WAL).await?)
    }
}
