//! The fast path, which translates the messages of a transaction into pipelined statements. A possible conflict fails
//! the transaction, which is then applied row by row.

mod batch;
mod keyless;
pub(crate) mod streaming;
mod truncate;

use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::{Digest, WriteScope};
use synapsedb_ddl::{Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::relation_id;
use synapsedb_spool::{Frame, Header, LARGE_BYTES};

use crate::catalog::Catalog;
use crate::failure::{ApplyError, ApplyResult, Cause};
use crate::input::delivery::sql_bound;
use crate::other_shards::{OtherShards, disposition};
use crate::pipeline::Pipeline;
use crate::plan::shape::{BATCH_ROWS_MIN, RowChange, Shape};
use crate::session::{Parameter, Purpose};
use batch::Batch;
use keyless::PendingChanges;
use streaming::StreamedInserts;

/// The state of the open transaction, with the changes that have not been sent yet.
#[derive(Default)]
pub(crate) struct FastPath {
    batch: Batch,
    keyless: PendingChanges,
    other_shards: OtherShards,
    arrival: Arrival,
    /// Whether the first statement has checked the commit order. Otherwise, the last statement does.
    has_checked_order: bool,
}

/// How much of the open transaction is in the spool.
#[derive(Default)]
enum Arrival {
    /// No transaction has started, or its end is being awaited.
    #[default]
    Pending,
    Streaming(StreamedInserts),
    /// The transaction is complete. The fields are commit times, as SQL, up to which the transaction has seen the
    /// writers of rows or wins against those writers.
    Complete {
        /// For writes that replace a whole row.
        whole: Bytes,
        /// For writes that replace part of a row. Computed for the first such write.
        partial: Option<Bytes>,
    },
}

impl FastPath {
    /// Starts the open transaction. If others are in flight, its first statement checks that they have committed.
    pub(crate) fn begin(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        header: &Header,
    ) -> ApplyResult<()> {
        if pipeline.input.feed().is_open()? || !pipeline.input.is_admitted(header.commit_lsn) {
            self.arrival = Arrival::Streaming(StreamedInserts::default());
        } else {
            self.record_commit(pipeline, header);
        }
        self.has_checked_order = pipeline.session.busy();
        if self.has_checked_order {
            let previous = pipeline.input.sent().0.to_be_bytes();
            pipeline.session.execute("begin", &[Parameter::Binary(&previous)], Purpose::Other)?;
        }
        if pipeline.needs_definition_lock(header.commit_lsn) {
            pipeline.session.execute("share_definitions", &[], Purpose::Other)?;
        }
        pipeline.record_copy(header)
    }

    /// Records the commit in the conflict history, and computes which writers the transaction has seen.
    pub(crate) fn record_commit(&mut self, pipeline: &Pipeline<'_>, header: &Header) {
        let mut history = pipeline.recent.history();
        let whole = sql_bound(pipeline.input.seen_until(&history, header, WriteScope::Row)).into();
        self.arrival = Arrival::Complete { whole, partial: None };
        pipeline.input.record_commit(&mut history, header, true);
    }

    pub(crate) async fn end(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        self.flush_all(pipeline)?;
        if matches!(self.arrival, Arrival::Streaming(_)) {
            Box::pin(self.await_complete(pipeline)).await?;
        }
        if let Some(&Header { commit_lsn, commit_time, .. }) = pipeline.input.header() {
            pipeline.input.close();
            let ran_owner_code = pipeline.session.finish_owner_code()?;
            if ran_owner_code {
                // An error during the commit would end the session instead of leading to the slow path.
                pipeline.session.queue("set constraints all immediate", &[])?;
            }
            let which = [commit_lsn.0.to_be_bytes(), commit_time.0.to_be_bytes()];
            let [lsn, time] = which.each_ref().map(|binary| Parameter::Binary(binary));
            if !self.has_checked_order {
                let previous = pipeline.input.sent().0.to_be_bytes();
                let guarded = [lsn, time, Parameter::Binary(&previous)];
                pipeline.session.execute("end_first", &guarded, Purpose::Other)?;
            } else {
                pipeline.session.execute("end", &[lsn, time], Purpose::Other)?;
            }
            pipeline.session.sync(commit_lsn);
            pipeline.input.advance(commit_lsn);
            if ran_owner_code {
                // If user code fails, it may have replaced prepared statements that the next transaction would use.
                pipeline.drain().await?;
            }
        }
        Ok(())
    }

    /// Records the changes of the open transaction in the conflict history, without applying them.
    pub(crate) async fn record_prepared(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        mut frame: Frame,
    ) -> ApplyResult<()> {
        loop {
            for raw in frame.messages() {
                match raw.first() {
                    Some(b'R') => pipeline.plans.name(raw),
                    Some(b'I' | b'U' | b'D') => {
                        let plan = catalog.plan(pipeline, relation_id(&raw)).await?;
                        if raw[0] == b'U' && pipeline.plans[plan].may_be_recomputed_by_vote() {
                            return Err(pipeline.input.refuse("it may renumber a row"));
                        }
                        if disposition(pipeline, plan, &raw)? == Disposition::Apply {
                            self.record(pipeline, plan, &[pipeline.input.decode_change(&raw)?])?;
                        }
                    }
                    Some(b'T') => return Err(pipeline.input.refuse("it contains TRUNCATE")),
                    _ => {}
                }
            }
            if frame.is_last() {
                return Ok(());
            }
            tokio::task::yield_now().await;
            frame = pipeline.input.feed().next().await?;
        }
    }

    pub(crate) async fn message(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: Bytes,
    ) -> ApplyResult<()> {
        // Only inserts are applied before the transaction is complete.
        if matches!(self.arrival, Arrival::Streaming(_))
            && !matches!(raw.first(), Some(b'I' | b'R'))
        {
            Box::pin(self.await_complete(pipeline)).await?;
        }
        match raw.first() {
            Some(b'I') => {
                let plan = self.plan_in_order(pipeline, catalog, relation_id(&raw)).await?;
                if let Arrival::Streaming(inserts) = &self.arrival
                    && !inserts.takes(&pipeline.plans[plan])
                {
                    Box::pin(self.await_complete(pipeline)).await?;
                }
                if self.other_shards.take(pipeline, plan, &raw)? {
                    return Ok(());
                }
                self.flush_keyless_before(pipeline, plan)?;
                if raw.len() < LARGE_BYTES {
                    return self.add_to_batch(pipeline, plan, Shape::InsertMany, None, raw);
                }
                self.send_unbatched(pipeline, plan, &raw, &pipeline.input.decode_change(&raw)?)
            }
            Some(b'U' | b'D') => {
                let plan = self.plan_in_order(pipeline, catalog, relation_id(&raw)).await?;
                if self.other_shards.take(pipeline, plan, &raw)? {
                    return Ok(());
                }
                if pipeline.plans[plan].has_keyless_gap(&pipeline.recent.node) {
                    let cause = Cause::Refused("the table has a gap".to_owned());
                    return Err(ApplyError::failed(pipeline.input.current(), cause));
                }
                let (change, is_small) =
                    (pipeline.input.decode_change(&raw)?, raw.len() < LARGE_BYTES);
                if is_small && pipeline.plans[plan].takes_sets(&change) {
                    self.record(pipeline, plan, std::slice::from_ref(&change))?;
                    return self.collect_keyless(pipeline, plan, &raw);
                }
                self.flush_keyless_before(pipeline, plan)?;
                if let Some(of_row) = RowChange::of(&change)
                    && is_small
                    && pipeline.plans[plan].takes_many(&of_row)
                {
                    let (shape, row) =
                        (of_row.shape().many(), pipeline.plans[plan].row_of(&of_row));
                    return self.add_to_batch(pipeline, plan, shape, row, raw);
                }
                self.send_unbatched(pipeline, plan, &raw, &change)
            }
            Some(b'R') => {
                pipeline.plans.name(raw);
                Ok(())
            }
            _ => {
                self.flush_all(pipeline)?;
                self.other_message(pipeline, catalog, &raw).await
            }
        }
    }

    /// Sends all buffered changes of the open transaction.
    fn flush_all(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        self.other_shards.flush(pipeline)?;
        while let Some(plan) = self.keyless.first_plan() {
            self.flush_keyless(pipeline, plan)?;
        }
        self.flush_batch(pipeline)
    }

    /// Like [`Catalog::plan`], but earlier changes are sent before a missing table is created.
    async fn plan_in_order(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        relation: u32,
    ) -> ApplyResult<usize> {
        if let Some(plan) = catalog.find_plan(pipeline, relation).await? {
            return Ok(plan);
        }
        Box::pin(self.await_complete(pipeline)).await?;
        let creation = catalog.find_creation(pipeline, relation)?;
        // The batch may create the role that runs the statement.
        self.flush_batch(pipeline)?;
        Box::pin(catalog.create_ahead(pipeline, relation, &creation)).await
    }

    /// Sends a change as a statement of its own, without copying its large values.
    fn send_unbatched(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        raw: &Bytes,
        change: &Change<'_>,
    ) -> ApplyResult<()> {
        self.flush_batch(pipeline)?;
        check_width(pipeline, plan, change)?;
        self.record(pipeline, plan, std::slice::from_ref(change))?;
        pipeline.session.share(raw);
        let sent = self.send_one(pipeline, plan, change);
        pipeline.session.unshare();
        sent
    }

    /// Adds a change to the batch. The batch is sent first if the change needs a different statement.
    fn add_to_batch(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        shape: Shape,
        row: Option<Digest>,
        raw: Bytes,
    ) -> ApplyResult<()> {
        if !self.batch.accepts(plan, &shape, row, pipeline.recent.node.config.apply_batch_rows) {
            self.flush_batch(pipeline)?;
        }
        self.batch.push(plan, shape, row, raw);
        Ok(())
    }

    async fn other_message(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        raw: &Bytes,
    ) -> ApplyResult<()> {
        match pipeline.input.decode(raw)? {
            Message::Change(Change::Truncate { relations, .. }) => {
                self.truncate(pipeline, catalog, &relations).await
            }
            Message::LogicalMessage { prefix, content, .. } if prefix == DDL_PREFIX => {
                let ddl = Ddl::parse(content).map_err(|error| pipeline.input.unreadable(&error))?;
                catalog.apply_ddl(pipeline, &ddl).await
            }
            Message::LogicalMessage { .. } => Ok(pipeline.logical_message(raw)?),
            // The caller handles row changes. The other messages do not occur in a spooled transaction.
            Message::Change(
                Change::Insert { .. } | Change::Update { .. } | Change::Delete { .. },
            )
            | Message::Begin { .. }
            | Message::Commit { .. }
            | Message::Origin { .. }
            | Message::Relation(_)
            | Message::Type { .. } => Ok(()),
        }
    }

    /// Records changes in the conflict history. Fails if the transaction must be applied row by row.
    fn record(
        &mut self,
        pipeline: &Pipeline<'_>,
        plan: usize,
        changes: &[Change<'_>],
    ) -> ApplyResult<()> {
        if let Some(reason) = pipeline.plans[plan].slow_path_reason(pipeline.source, changes) {
            return Err(pipeline.input.refuse(reason));
        }
        if changes.iter().any(|change| pipeline.plans[plan].changes_unassigned(change)) {
            return Err(pipeline
                .input
                .refuse("a trigger has changed the input of a generated column"));
        }
        if let Arrival::Streaming(inserts) = &mut self.arrival {
            inserts.insert(&pipeline.plans[plan], changes);
            return Ok(());
        }
        let Some(writer) = pipeline.input.writer() else { return Ok(()) };
        let may_conflict = pipeline.plans[plan].record(pipeline.recent, &writer, changes);
        if may_conflict { Err(pipeline.input.refuse_conflict()) } else { Ok(()) }
    }

    /// Sends the statement for one change.
    fn send_one(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        change: &Change<'_>,
    ) -> ApplyResult<()> {
        let Some(change) = RowChange::of(change) else { return Ok(()) };
        let shape = change.shape();
        let bound = self.bound_for(pipeline, &shape);
        let parameters = pipeline.plans[plan].parameters(&change, Some(&bound));
        execute(pipeline, plan, &shape, &parameters, Purpose::Row)
    }

    /// The latest commit time of a local row that a statement of this shape may overwrite.
    fn bound_for(&mut self, pipeline: &Pipeline<'_>, shape: &Shape) -> Bytes {
        let (Arrival::Complete { whole, partial }, Some(header)) =
            (&mut self.arrival, pipeline.input.header())
        else {
            // Only inserts are sent earlier, and they need no bound.
            return Bytes::new();
        };
        let compute = || {
            let history = pipeline.recent.history();
            sql_bound(pipeline.input.seen_until(&history, header, WriteScope::Part)).into()
        };
        if shape.omits_values() {
            partial.get_or_insert_with(compute).clone()
        } else {
            whole.clone()
        }
    }

    fn flush_batch(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        let (plan, shape, messages) = self.batch.take();
        let changes = messages.iter().map(|raw| pipeline.input.decode_change(raw));
        let changes = changes.collect::<ApplyResult<Vec<_>>>()?;
        if changes.is_empty() {
            return Ok(());
        }
        self.record(pipeline, plan, &changes)?;
        changes.iter().try_for_each(|change| check_width(pipeline, plan, change))?;
        if changes.len() >= BATCH_ROWS_MIN && self.send_many(pipeline, plan, &shape, &changes)? {
            return Ok(());
        }
        changes.iter().try_for_each(|change| self.send_one(pipeline, plan, change))
    }

    /// Sends one statement for many changes. Returns false if their values cannot be sent as arrays.
    fn send_many(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        plan: usize,
        shape: &Shape,
        changes: &[Change<'_>],
    ) -> ApplyResult<bool> {
        let as_text = pipeline.plans[plan].has_user_code();
        let arrays = match as_text {
            true => pipeline.plans[plan].text_arrays(shape, changes),
            false => pipeline.plans[plan].arrays(shape, changes)?,
        };
        let Some(arrays) = arrays else { return Ok(false) };
        let form = if as_text { Parameter::Text } else { Parameter::Binary };
        let mut parameters: Vec<_> = arrays.iter().map(|array| form(array)).collect();
        let (bound, count) = (self.bound_for(pipeline, shape), changes.len().to_string());
        if *shape != Shape::InsertMany {
            parameters.extend([&bound[..], count.as_bytes()].map(Parameter::Text));
        }
        execute(pipeline, plan, shape, &parameters, Purpose::Other)?;
        Ok(true)
    }
}

fn check_width(pipeline: &Pipeline<'_>, plan: usize, change: &Change<'_>) -> ApplyResult<()> {
    let (Change::Insert { new: row, .. } | Change::Update { new: row, .. }) = change else {
        return Ok(());
    };
    let width = pipeline.plans[plan].width();
    if row.len() == width {
        return Ok(());
    }
    let table = pipeline.plans[plan].table();
    Err(pipeline
        .input
        .refuse(format!("a row of {table} has {} columns, expected {width}", row.len())))
}

fn execute(
    pipeline: &mut Pipeline<'_>,
    plan: usize,
    shape: &Shape,
    parameters: &[Parameter<'_>],
    purpose: Purpose,
) -> ApplyResult<()> {
    if pipeline.plans[plan].has_user_code() {
        return execute_as_owner(
            pipeline,
            plan,
            &pipeline.plans[plan].sql(shape),
            parameters,
            purpose,
        );
    }
    let (name, sql) = pipeline.plans[plan].statement(shape);
    if let Some(sql) = sql {
        pipeline.session.prepare(&name, &sql)?;
    }
    pipeline.session.execute(&name, parameters, purpose)?;
    Ok(())
}

/// Sends a statement on a table that has user code.
fn execute_as_owner(
    pipeline: &mut Pipeline<'_>,
    plan: usize,
    sql: &str,
    parameters: &[Parameter<'_>],
    purpose: Purpose,
) -> ApplyResult<()> {
    let statement = pipeline.plans[plan].for_owner(sql, parameters);
    let (statement, large) = statement.map_err(|error| pipeline.input.refuse(error.to_string()))?;
    let sql = pipeline.session.owner_statement(statement).count();
    pipeline.session.prepare("", &sql)?;
    Ok(pipeline.session.execute("", &large, purpose)?)
}
