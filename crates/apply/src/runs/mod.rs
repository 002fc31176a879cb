//! Applies runs of transactions of one shape, each run with one `CALL` of a procedure that commits per transaction or
//! group.
//!
//! A *shape* is the sequence of a transaction's tables, operations and transmitted columns. Applications mostly repeat
//! a few shapes, and a frequent shape gets a procedure. Inside the server, a transaction costs neither a round trip
//! nor a protocol message, and its query plans are cached. An error ends the call with all earlier transactions
//! committed and no later transaction started, so the order needs no other check.
//!
//! A procedure does not resolve conflicts. It aborts a transaction with `SY001` if a row is not exactly as the writer
//! had seen it, and with a unique violation if a key is in use. The apply worker then applies that transaction
//! individually.

mod mode;
mod procedure;
mod procedure_cache;
mod run;
mod skipped;

use std::sync::Arc;

use synapsedb_core::change::{Change, Value};
use synapsedb_core::history::WriteScope;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::{self, WriteSource, outcome};
use synapsedb_replica::server_errors::is_transient;
use synapsedb_replica::terms::marker::Marker;
use synapsedb_replica::writer_settings::{self, WriterSettings};
use synapsedb_spool::{Frame, Header};

use crate::failure::{ApplyError, ApplyResult};
use crate::input::history_writer;
use crate::pipeline::Pipeline;
use crate::plan::Plan;
use crate::session::{Parameter, Purpose, SqlFailure};
use mode::RunMode;
use procedure::{Procedure, ProcedureForm, STATEMENTS_MAX, TransactionShape};
use procedure_cache::{ProcedureCache, ProcedureLookup};
use run::{Run, Statement};
use skipped::SkippedTransactions;

/// The most tables that a transaction in a run can change.
const TABLES_MAX: usize = 8;
/// The maximum number of calls in flight: one is running, one is queued, and one is being sent.
const CALLS_IN_FLIGHT_MAX: usize = 3;

/// Collects and sends runs, and owns their procedures.
#[derive(Default)]
pub(crate) struct RunWriter {
    procedures: ProcedureCache,
    /// The run that is being collected.
    run: Option<Run>,
    skipped: SkippedTransactions,
    mode: RunMode,
}

/// The result of offering a transaction to a run.
pub(crate) enum Offer {
    Taken,
    Declined,
    /// Declined, and all procedures must be dropped to make room for new ones.
    CacheFull,
}

impl RunWriter {
    pub(crate) fn mode(&mut self) -> &mut RunMode {
        &mut self.mode
    }

    /// Whether no run is being collected.
    pub(crate) fn is_empty(&self) -> bool {
        self.run.is_none() && self.skipped.is_empty()
    }

    /// The last transaction that was skipped without a commit of its own.
    pub(crate) fn last_skipped(&self) -> Lsn {
        self.skipped.last
    }

    /// Evicts all procedures.
    pub(crate) fn clear(&mut self) {
        (self.procedures, self.run) = Default::default();
    }

    /// Discards the collected run, and the procedures whose calls were not prepared.
    pub(crate) fn abort(&mut self, unprepared: &[String]) {
        (self.run, self.skipped) = Default::default();
        self.procedures.evict_calls(unprepared);
    }

    /// Adds a complete small transaction to a run, if its shape has a procedure and it can be applied immediately.
    pub(crate) async fn offer(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        frame: &Frame,
    ) -> ApplyResult<Offer> {
        let whole = self.mode.may_run()
            && frame.is_first()
            && frame.is_last()
            && pipeline.input.is_between_transactions();
        let Some(mut header) = frame.header().filter(|_| whole) else {
            return Ok(Offer::Declined);
        };
        if !pipeline.input.try_deliver(&header) {
            self.send(pipeline).await?;
            pipeline.await_delivery(&mut header.clone()).await?;
        }
        // A dependency of the transaction may have just changed a table.
        if pipeline.catalog_has_changed() {
            return Ok(Offer::Declined);
        }
        pipeline.recent.duplicates.complete(pipeline.source.origin, &mut header);
        let Some((statements, settings)) = statements(pipeline, frame) else {
            return Ok(Offer::Declined);
        };
        if statements.is_empty() {
            return self.skip(pipeline, &header).await;
        }
        self.skipped.merge(pipeline);
        let continues =
            |run: &Run| run.procedure.shape.has(&statements) && run.settings == settings;
        if !self.run.as_ref().is_some_and(continues) {
            self.send(pipeline).await?;
            let procedure = match self.procedure(pipeline, &statements).await? {
                Ok(procedure) => procedure,
                Err(declined) => return Ok(declined),
            };
            let is_likely_alone = match procedure.shape.form {
                // User code is slow enough that the worker may never see two transactions at the same time.
                ProcedureForm::AsOwner => self.mode.skips_owner_run(),
                ProcedureForm::Each | ProcedureForm::Together => is_idle(pipeline)?,
            };
            if is_likely_alone {
                // For a single transaction, individual statements are cheaper.
                return Ok(Offer::Declined);
            }
            self.run.insert(Run::new(procedure)).settings = settings;
        }
        let Some(bound) = record_in_run(pipeline, &header, &statements) else {
            return Ok(Offer::Declined);
        };
        let Some(run) = &mut self.run else { return Ok(Offer::Declined) };
        let group_max = match self.mode.is_ungrouped(header.commit_lsn) {
            true => 1,
            false => pipeline.recent.node.config.apply_group_max,
        };
        if !run.push(&header, bound, (&statements, &pipeline.plans), group_max)? {
            return Ok(Offer::Declined);
        }
        if run.is_full() {
            self.send(pipeline).await?;
        }
        Ok(Offer::Taken)
    }

    /// Sends the transactions that have been collected, if any.
    pub(crate) async fn send(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        self.send_run(pipeline).await?;
        self.skipped.send(pipeline)
    }

    /// Takes a transaction that changes only the shards of other nodes.
    async fn skip(&mut self, pipeline: &mut Pipeline<'_>, header: &Header) -> ApplyResult<Offer> {
        if self.mode.is_ungrouped(header.commit_lsn) {
            return Ok(Offer::Declined);
        }
        self.skipped.push(pipeline, header);
        if let Some(run) = &mut self.run {
            run.skip(header, pipeline.recent.node.config.apply_group_max);
        }
        if self.skipped.is_full() {
            self.send(pipeline).await?;
        }
        Ok(Offer::Taken)
    }

    async fn send_run(&mut self, pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
        let Some(run) = self.run.take().filter(|run| run.transactions > 0) else {
            return Ok(());
        };
        while pipeline.session.in_flight() >= CALLS_IN_FLIGHT_MAX {
            let outcome = pipeline.session.outcome().await?;
            pipeline.handle_outcome(outcome)?;
        }
        pipeline.renew_plans().await?;
        let previous = pipeline.input.sent().0.to_be_bytes();
        let config = &pipeline.recent.node.config;
        let lock_timeout =
            config.apply_group_lock_timeout_ms.min(config.lock_timeout_ms).to_string();
        let mut parameters =
            vec![Parameter::Binary(&previous), Parameter::Text(lock_timeout.as_bytes())];
        let (procedure, last, transactions) = (run.procedure.clone(), run.last, run.transactions);
        pipeline.recent.node.activity.sent(pipeline.source.origin, last, run.last_time);
        let arrays = run.finish();
        parameters.extend(arrays.iter().map(|array| Parameter::Binary(array)));
        pipeline.session.execute(&procedure.call, &parameters, Purpose::Call)?;
        pipeline.session.sync_run(last, transactions);
        pipeline.run_timer.sent(last, &procedure.limit);
        pipeline.input.advance(last);
        match procedure.shape.form {
            ProcedureForm::AsOwner => {
                self.mode.sent_owner_run(transactions);
                self.await_owner_run(pipeline, &procedure.shape).await
            }
            ProcedureForm::Each | ProcedureForm::Together => Ok(()),
        }
    }

    /// Waits for a run that executes user code. No statement may follow the run in the pipeline, because user code that
    /// fails may have replaced prepared statements.
    async fn await_owner_run(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        shape: &TransactionShape,
    ) -> ApplyResult<()> {
        pipeline.session.expect_owner_code();
        let result = pipeline.drain().await;
        if let Err(ApplyError::Failed(failure)) = &result
            && failure.commit_lsn == pipeline.input.sent()
            && !failure.is_transient()
            && !failure.is_conflict()
        {
            // A missing privilege, for example, would fail every run of this shape.
            self.procedures.mark_unsuitable(shape.clone());
        }
        result
    }

    /// The procedure for a shape, which is created once the shape is frequent. No run may be pending.
    async fn procedure(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        statements: &[Statement<'_>],
    ) -> ApplyResult<Result<Arc<Procedure>, Offer>> {
        let Some(shape) = TransactionShape::of(statements, &pipeline.plans) else {
            return Ok(Err(Offer::Declined));
        };
        let number = match self.procedures.look_up(&shape) {
            ProcedureLookup::Hit(procedure) => return Ok(Ok(procedure)),
            ProcedureLookup::Miss => return Ok(Err(Offer::Declined)),
            ProcedureLookup::Clear => return Ok(Err(Offer::CacheFull)),
            ProcedureLookup::Create(number) => number,
        };
        let name = format!("apply_{}_{number}", pipeline.source.origin);
        let procedure = Arc::new(Procedure::new(&name, shape.clone(), &pipeline.plans));
        if !procedure.is_possible() || !create_procedure(pipeline, &procedure).await? {
            self.procedures.mark_unsuitable(shape);
            return Ok(Err(Offer::Declined));
        }
        pipeline.session.prepare(&name, &procedure.call_sql())?;
        self.procedures.insert(shape, procedure.clone());
        Ok(Ok(procedure))
    }
}

/// Whether no other transaction is in flight or available.
fn is_idle(pipeline: &mut Pipeline<'_>) -> ApplyResult<bool> {
    Ok(!pipeline.session.busy() && !pipeline.input.feed().has_next()?)
}

/// Records a transaction in the conflict history, and returns its bound; `None` if it needs the slow path.
fn record_in_run(
    pipeline: &Pipeline<'_>,
    header: &Header,
    statements: &[Statement<'_>],
) -> Option<Timestamp> {
    let writer = history_writer(pipeline.source.origin, header);
    let mut history = pipeline.recent.history();
    for Statement { plan, change } in statements {
        let plan = &pipeline.plans[*plan];
        let Plan { keys, foreign, .. } = plan;
        if plan.slow_path_reason(pipeline.source, std::slice::from_ref(change)).is_some() {
            return None;
        }
        if let Some(keys) = keys
            && recent::note(&mut history, keys, change, &writer, WriteSource::Remote)
        {
            return None;
        }
        let mut orphans = Vec::new();
        foreign.note(&mut history, change, &writer, &mut orphans);
        pipeline.recent.look_for_orphans(orphans);
    }
    let omits_values = |statement: &Statement<'_>| match &statement.change {
        Change::Update { new, .. } => new.contains(&Value::Unchanged),
        Change::Insert { .. } | Change::Delete { .. } | Change::Truncate { .. } => false,
    };
    let replaces = match statements.iter().any(omits_values) {
        true => WriteScope::Part,
        false => WriteScope::Row,
    };
    let bound = pipeline.input.seen_until(&history, header, replaces);
    pipeline.input.record_commit(&mut history, header, false);
    Some(bound)
}

/// Creates a procedure, and returns whether the server accepted it.
async fn create_procedure(pipeline: &mut Pipeline<'_>, procedure: &Procedure) -> ApplyResult<bool> {
    pipeline.drain().await?;
    let Err(error) = pipeline.session.query(&procedure.create_sql(&pipeline.plans)).await else {
        return Ok(true);
    };
    match error.downcast_ref() {
        Some(SqlFailure(refusal)) if !is_transient(&refusal.sqlstate) && !refusal.is_fatal() => {
            tracing::warn!(origin = %pipeline.source.origin,
                "could not create an apply procedure; such transactions are applied individually: {refusal}");
            Ok(false)
        }
        _ => Err(error.into()),
    }
}

/// The statements of a transaction and the settings that they need, if all its tables have plans and it does nothing
/// unusual. The list of statements is empty if all rows of the transaction are skipped.
fn statements<'f>(
    pipeline: &Pipeline<'_>,
    frame: &'f Frame,
) -> Option<(Vec<Statement<'f>>, Option<WriterSettings>)> {
    let cache = &pipeline.plans;
    let (mut last_settings, mut used_settings) = (None, None);
    let mut statements = Vec::with_capacity(TABLES_MAX);
    let mut plans: [(u32, usize); TABLES_MAX] = [(0, 0); TABLES_MAX];
    let (mut named, mut has_skipped) = (0, false);
    for raw in frame.message_slices() {
        if raw.first() == Some(&b'R') {
            let (Some(plan), Some(place)) = (cache.known(raw), plans.get_mut(named)) else {
                return None;
            };
            *place = (recent::relation_id(raw), plan);
            named += 1;
            continue;
        }
        if Marker::decode(raw).is_some() || outcome::mark(raw).is_some() {
            // The message was recorded on receipt, and affects neither rows nor the shape.
            continue;
        }
        if pgoutput::logical_content(raw, writer_settings::PREFIX).is_some() {
            last_settings = Some(raw);
            continue;
        }
        let Ok(Message::Change(change)) = pgoutput::decode(raw) else { return None };
        let (relation, width) = match &change {
            Change::Insert { relation, new } | Change::Update { relation, new, .. } => {
                (*relation, Some(new.len()))
            }
            Change::Delete { relation, .. } => (*relation, None),
            Change::Truncate { .. } => return None,
        };
        let plan = plans[..named].iter().rev().find(|(known, _)| *known == relation);
        let (_, plan) = *plan?;
        match cache[plan].filter.as_ref().map(|filter| filter.disposition(&change)) {
            Some(Disposition::Replace { .. } | Disposition::Archive) => return None,
            Some(Disposition::Skip) => {
                has_skipped = true;
                continue;
            }
            Some(Disposition::Apply) | None => {}
        }
        let fits = width.is_none_or(|width| width == cache[plan].width());
        let is_other = cache[plan].uses_settings()
            && *used_settings.get_or_insert(last_settings) != last_settings;
        let may_lack_row =
            raw.first() != Some(&b'I') && cache[plan].has_keyless_gap(&pipeline.recent.node);
        if !fits || is_other || may_lack_row || statements.len() == STATEMENTS_MAX {
            return None;
        }
        statements.push(Statement { plan, change });
    }
    if statements.iter().any(|it| cache[it.plan].has_user_code())
        && !statements.iter().all(|it| cache[it.plan].fits_owner_block(&it.change))
    {
        return None;
    }
    let settings = match used_settings.flatten() {
        Some(raw) => Some(WriterSettings::decode(raw)?),
        None => None,
    };
    (has_skipped || !statements.is_empty()).then_some((statements, settings))
}
