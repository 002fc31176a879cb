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

use std::sync::Arc;

use synapsedb_core::change::{Change, Value};
use synapsedb_core::delivery::Delivery;
use synapsedb_core::history::{WriteScope, Writer};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::{self, WriteSource, outcome};
use synapsedb_replica::server_errors::is_transient;
use synapsedb_replica::terms::marker::Marker;
use synapsedb_replica::writer_settings::{self, WriterSettings};
use synapsedb_spool::{Frame, Header};

use super::plan::Plan;
use super::plan_cache::PlanCache;
use super::procedure::{Procedure, ProcedureForm, STATEMENTS_MAX, TransactionShape};
use super::procedure_cache::ProcedureLookup;
use super::run::{Run, Statement};
use super::session::{Parameter, Purpose, SqlFailure};
use super::worker::{ApplyError, ApplyResult, ApplyWorker};

/// Tables that it changes, at most.
const TABLES_MAX: usize = 8;
/// Calls in flight: one works, one waits, one is being filled.
const CALLS_IN_FLIGHT_MAX: usize = 3;

impl ApplyWorker<'_> {
    /// Takes a whole small transaction into a run if its shape has a procedure and nothing keeps it from being applied
    /// now; answers whether it was taken.
    pub(super) async fn take_into_run(&mut self, frame: &Frame) -> ApplyResult<bool> {
        let whole = self.mode.may_run()
            && frame.is_first()
            && frame.is_last()
            && self.cursor.is_between_transactions();
        let Some(mut header) = frame.header().filter(|_| whole) else {
            return Ok(false);
        };
        // What it had seen may have changed a table just now.
        if !matches!(self.delivery(&header), Delivery::Deliver) || self.catalog_has_changed() {
            return Ok(false);
        }
        self.recent.duplicates.complete(self.source.origin, &mut header);
        let Some((statements, settings)) = statements(&self.plans, frame) else {
            return Ok(false);
        };
        let continues =
            |run: &Run| run.procedure.shape.has(&statements) && run.settings == settings;
        if !self.run.as_ref().is_some_and(continues) {
            self.send_run().await?;
            let Some(procedure) = self.procedure(&statements).await? else {
                return Ok(false);
            };
            let is_likely_alone = match procedure.shape.form {
                // User code is slow enough that the worker may never see two transactions at once.
                ProcedureForm::AsOwner => self.mode.skips_owner_run(),
                ProcedureForm::Each | ProcedureForm::Together => self.is_idle()?,
            };
            if is_likely_alone {
                // One by itself costs the server less by its own statements.
                return Ok(false);
            }
            self.run.insert(Run::new(procedure)).settings = settings;
        }
        let Some(bound) = self.note_run(&header, &statements) else {
            return Ok(false);
        };
        let Some(run) = &mut self.run else { return Ok(false) };
        let group_max = match self.mode.is_alone(header.commit_lsn) {
            true => 1,
            false => self.recent.node.config.apply_group_max,
        };
        if !run.push(&header, bound, (&statements, &self.plans), group_max)? {
            return Ok(false);
        }
        if run.is_full() {
            self.send_run().await?;
        }
        Ok(true)
    }

    /// Whether nothing but the frame at hand is there or under way.
    fn is_idle(&mut self) -> ApplyResult<bool> {
        Ok(!self.session.busy() && !self.feed.has_next()?)
    }

    /// Notes what the statements delete and claim. Answers the transaction's bound; nothing when one of them must be
    /// looked at closely.
    fn note_run(&self, header: &Header, statements: &[Statement<'_>]) -> Option<Timestamp> {
        let version = recent::version(self.source.origin, header);
        let writer = Writer { version, vector: &header.vector };
        let mut history = self.recent.history();
        for Statement { plan, change } in statements {
            let Plan { keys, foreign, is_policy, exact, .. } = &self.plans[*plan];
            if *is_policy
                || self.lacks_history(*plan)
                || exact.is_some()
                || self.plans[*plan].renumbers(change)
            {
                return None;
            }
            if let Some(keys) = keys
                && recent::note(&mut history, keys, change, &writer, WriteSource::Remote)
            {
                return None;
            }
            let mut orphans = Vec::new();
            foreign.note(&mut history, change, &writer, &mut orphans);
            self.recent.look_for_orphans(orphans);
        }
        let leaves_out = |statement: &Statement<'_>| match &statement.change {
            Change::Update { new, .. } => new.contains(&Value::Unchanged),
            Change::Insert { .. } | Change::Delete { .. } | Change::Truncate { .. } => false,
        };
        let replaces = match statements.iter().any(leaves_out) {
            true => WriteScope::Part,
            false => WriteScope::Row,
        };
        let bound = self.seen_until(&history, header, replaces);
        recent::note_commit(&mut history, self.source.origin, header, false);
        Some(bound)
    }

    /// Sends the run that is being gathered, if any.
    pub(super) async fn send_run(&mut self) -> ApplyResult<()> {
        let Some(run) = self.run.take().filter(|run| run.transactions > 0) else {
            return Ok(());
        };
        while self.session.in_flight() >= CALLS_IN_FLIGHT_MAX {
            let outcome = self.session.outcome().await?;
            self.handle_outcome(outcome)?;
        }
        self.renew_plans().await?;
        let previous = self.cursor.sent().0.to_be_bytes();
        let config = &self.recent.node.config;
        let patience = config.apply_group_lock_timeout_ms.min(config.lock_timeout_ms).to_string();
        let mut parameters =
            vec![Parameter::Binary(&previous), Parameter::Text(patience.as_bytes())];
        let (procedure, last, transactions) = (run.procedure.clone(), run.last, run.transactions);
        self.recent.node.activity.sent(self.source.origin, last, run.last_time);
        let arrays = run.finish();
        parameters.extend(arrays.iter().map(|array| Parameter::Binary(array)));
        self.session.execute(&procedure.call, &parameters, Purpose::Call)?;
        self.session.sync_run(last, transactions);
        self.cursor.advance(last);
        match procedure.shape.form {
            ProcedureForm::AsOwner => {
                self.mode.sent_owner_run(transactions);
                self.await_owner_run(&procedure.shape).await
            }
            ProcedureForm::Each | ProcedureForm::Together => Ok(()),
        }
    }

    /// Nothing may follow user code in the pipeline: if it fails, it may have replaced prepared statements.
    async fn await_owner_run(&mut self, shape: &TransactionShape) -> ApplyResult<()> {
        self.session.expect_owner_code();
        let result = self.drain_pipeline().await;
        if let Err(ApplyError::Failed(failure)) = &result
            && failure.commit_lsn == self.cursor.sent()
            && !failure.is_transient()
            && !failure.is_conflict()
        {
            // A missing privilege, for example, would fail every run of this shape.
            self.procedures.mark_unsuitable(shape.clone());
        }
        result
    }

    /// The procedure for a shape, made when the shape has come often enough. Nothing may be gathered.
    async fn procedure(
        &mut self,
        statements: &[Statement<'_>],
    ) -> ApplyResult<Option<Arc<Procedure>>> {
        let Some(shape) = TransactionShape::of(statements, &self.plans) else { return Ok(None) };
        let number = match self.procedures.look_up(&shape) {
            ProcedureLookup::Hit(procedure) => return Ok(Some(procedure)),
            ProcedureLookup::Miss => return Ok(None),
            ProcedureLookup::Clear => {
                self.forget_plans().await?;
                return Ok(None);
            }
            ProcedureLookup::Create(number) => number,
        };
        let name = format!("apply_{}_{number}", self.source.origin);
        let procedure = Arc::new(Procedure::new(&name, shape.clone(), &self.plans));
        if !procedure.is_possible() || !self.create(&procedure).await? {
            self.procedures.mark_unsuitable(shape);
            return Ok(None);
        }
        self.session.prepare(&name, &procedure.call_sql())?;
        self.procedures.insert(shape, procedure.clone());
        Ok(Some(procedure))
    }

    /// Creates a procedure, and returns whether the server accepted it.
    async fn create(&mut self, procedure: &Procedure) -> ApplyResult<bool> {
        self.drain_pipeline().await?;
        let Err(error) = self.session.query(&procedure.create_sql(&self.plans)).await else {
            return Ok(true);
        };
        match error.downcast_ref() {
            Some(SqlFailure(refusal))
                if !is_transient(&refusal.sqlstate) && !refusal.is_fatal() =>
            {
                tracing::warn!(origin = %self.source.origin,
                    "could not create an apply procedure; such transactions are applied individually: {refusal}");
                Ok(false)
            }
            _ => Err(error.into()),
        }
    }
}

/// The statements of a transaction and the settings that they need, if all its tables have plans and it does nothing
/// unusual.
fn statements<'f>(
    cache: &PlanCache,
    frame: &'f Frame,
) -> Option<(Vec<Statement<'f>>, Option<WriterSettings>)> {
    let (mut last_settings, mut used_settings) = (None, None);
    let mut statements = Vec::with_capacity(TABLES_MAX);
    let mut plans: [(u32, usize); TABLES_MAX] = [(0, 0); TABLES_MAX];
    let mut named = 0;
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
            // It was noted when it came, and changes nothing: with it the transaction is of the same shape.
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
            Some(Disposition::Skip) => continue,
            Some(Disposition::Apply) | None => {}
        }
        let fits = width.is_none_or(|width| width == cache[plan].width());
        let is_other = cache[plan].uses_settings()
            && *used_settings.get_or_insert(last_settings) != last_settings;
        if !fits || is_other || statements.len() == STATEMENTS_MAX {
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
    (!statements.is_empty()).then_some((statements, settings))
}
