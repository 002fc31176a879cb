//! Gives conflict resolution access to one local table, on behalf of the open transaction. Code that resolves rows
//! receives nothing else of the apply worker, so it can neither read the input nor change plans or the progress.

use std::sync::Arc;

use synapsedb_core::change::Value;
use synapsedb_core::history::{Visibility, Writer};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::queries;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::origin::parse_origin_name;
use synapsedb_spool::Header;

use super::replay::Replay;
use super::streak::ConflictStreak;
use crate::failure::{ApplyResult, ChangeError, ChangeResult};
use crate::input::history_writer;
use crate::pipeline::Pipeline;
use crate::pipeline::wal_flusher::WalFlusher;
use crate::plan::Plan;
use crate::plan::shape::Shape;
use crate::session::{ApplySession, Parameter, StatementResult, text};
use crate::source::Source;

/// The table of a change, and the transaction that the change belongs to.
pub(super) struct Target<'t> {
    pub(super) recent: &'t Arc<RecentWrites>,
    pub(super) source: &'t Source,
    pub(super) plan: &'t Plan,
    pub(super) header: &'t Header,
    pub(super) replay: Replay,
    pub(super) session: &'t mut ApplySession,
    flusher: &'t mut WalFlusher,
    streak: &'t mut ConflictStreak,
}

impl<'t> Target<'t> {
    pub(super) fn new(
        pipeline: &'t mut Pipeline<'_>,
        plan: usize,
        replay: Replay,
        streak: &'t mut ConflictStreak,
    ) -> ChangeResult<Self> {
        let Pipeline { recent, source, input, session, plans, flusher, .. } = pipeline;
        let header = input.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
        Ok(Self { recent, source, plan: &plans[plan], header, replay, session, flusher, streak })
    }

    /// The open transaction, as the conflict history identifies it.
    pub(super) fn writer(&self) -> Writer<'t> {
        history_writer(self.replay.origin(self.source), self.header)
    }

    /// The version of every row that the open transaction writes.
    pub(super) fn incoming(&self) -> RowVersion {
        self.writer().version
    }

    pub(super) fn record_conflict(&mut self) {
        self.streak.record_conflict();
    }

    /// See [`WalFlusher::await_decoded`].
    pub(super) async fn await_decoded(&mut self) -> ChangeResult<()> {
        Ok(self.flusher.await_decoded(self.recent).await?)
    }

    /// See [`WalFlusher::seen`].
    pub(super) async fn seen(
        &mut self,
        writer: NodeId,
        time: Timestamp,
        xid: Option<u32>,
    ) -> ChangeResult<Visibility> {
        Ok(self.flusher.seen(self.recent, &self.header.vector, writer, time, xid).await?)
    }

    /// Runs a statement as the agent.
    pub(super) async fn query(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<StatementResult> {
        self.session.run_for_change(self.header.commit_lsn, sql, parameters).await
    }

    pub(super) async fn delete_row(&mut self, row: &[Value<'_>]) -> ChangeResult<()> {
        let sql = self.plan.unchecked(&Shape::Delete);
        let mut parameters = Vec::new();
        self.plan.push_key(row, &mut parameters);
        self.query_table(&sql, &parameters, 0).await?;
        Ok(())
    }

    pub(super) async fn query_index_metadata(
        &mut self,
        index: &str,
        sql: &str,
    ) -> ChangeResult<StatementResult> {
        let names = [self.plan.schema.as_str(), &self.plan.name, index];
        self.query(sql, &names.map(|name| Parameter::Text(name.as_bytes()))).await
    }

    /// The current progress of every origin. A locked row reflects all of these transactions.
    pub(super) async fn applied_now(&mut self) -> ChangeResult<VersionVector> {
        let result = self.query(queries::DURABLE_PROGRESS, &[]).await?;
        let mut applied = VersionVector::new();
        for row in &result.rows {
            let (Some(name), Some(lsn)) = (&row[0], &row[1]) else { continue };
            let name = std::str::from_utf8(name).unwrap_or_default();
            let lsn: Result<Lsn, _> = std::str::from_utf8(lsn).unwrap_or_default().parse();
            if let (Some((node, _)), Ok(lsn)) = (parse_origin_name(name), lsn) {
                applied.advance(node, lsn);
            }
        }
        Ok(applied)
    }

    /// Runs a statement on the table that returns this many columns, all of type `text`. Without columns, the result
    /// shows only whether any row was affected.
    pub(super) async fn query_table(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> ChangeResult<StatementResult> {
        match self.plan.resolves_as_owner() {
            true => self.query_as_owner(sql, parameters, columns).await,
            false => self.query(sql, parameters).await,
        }
    }

    /// Like [`Self::query_table`], but as the table's owner even if the table has no user code.
    pub(super) async fn query_as_owner(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
        columns: usize,
    ) -> ChangeResult<StatementResult> {
        let statement = self.plan.for_owner(sql, parameters);
        let (statement, large) = statement.map_err(|error| ChangeError::row(error.to_string()))?;
        let statement = self.session.owner_statement(statement);
        let sql = match columns {
            0 => statement.count(),
            _ => statement.rows(&vec!["text"; columns]),
        };
        self.query(&sql, &large).await
    }

    /// Runs a query whose parameters are the table's schema and name.
    pub(super) async fn query_table_metadata(
        &mut self,
        sql: &str,
    ) -> ChangeResult<StatementResult> {
        let Plan { schema, name, .. } = self.plan;
        self.query(sql, &[schema, name].map(|name| Parameter::Text(name.as_bytes()))).await
    }

    /// Fails if a policy was set after the plan was built. A local write that is not decoded yet may have seen it.
    pub(super) async fn ensure_no_policy(&mut self) -> ChangeResult<()> {
        let plan = self.plan;
        if plan.keys.as_ref().is_none_or(|keys| keys.policy().is_some()) {
            return Ok(());
        }
        let result = self.query_table_metadata(include_str!("sql/any_policy.sql")).await?;
        match result.rows.first().map(|row| text(row, 0)).transpose()? {
            Some("true") => Err(ChangeError::unmet("a conflict policy was set concurrently")),
            _ => Ok(()),
        }
    }

    /// Makes the transaction wait if the index is still being dropped in the background. The origin has dropped the
    /// index already, so it must not reject a row.
    pub(super) async fn wait_for_index_drop(&mut self, index: &str) -> ApplyResult<()> {
        let names = [self.plan.schema.as_str(), &self.plan.name, index]
            .map(|name| Parameter::Text(name.as_bytes()));
        let sql = include_str!("sql/wait_for_index_drop.sql");
        self.session.run_required(self.header.commit_lsn, sql, &names).await.map(drop)
    }
}
