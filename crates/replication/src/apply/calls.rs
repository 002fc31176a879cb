//! Runs of transactions of one shape, each run applied by one CALL of a procedure that commits per transaction.
//!
//! A *shape* is the sequence of a transaction's tables, operations and present columns. What an application commits is
//! mostly a few shapes over and over; a shape that came often gets a procedure. Inside the server a transaction costs
//! neither a round trip nor a message, and its plans are kept. An error ends the call with everything before it
//! committed and nothing after it begun, so the order needs no other guard.
//!
//! A procedure decides nothing: a row that is not exactly as the writer had seen it ends its transaction with
//! `SY001`, a key that is taken with a unique violation, and the lane applies that transaction by itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_core::change::{Change, Value};
use synapsedb_core::delivery::Delivery;
use synapsedb_core::history::{Replaces, Writer};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::{self, Message};

use super::lane::{Lane, Step, is_passing};
use super::plan::Plan;
use super::procedure::{Procedure, STATEMENTS_MAX, TransactionShape};
use super::run::{Run, Statement};
use super::session::{Parameter, Purpose, SqlFailure};
use crate::recent::{self, Side, outcome};
use crate::spool::{Frame, Header};
use crate::terms::marker::Marker;

/// How often a shape must have come before it gets a procedure.
const SEEN_MIN: u32 = 20;
/// Procedures of a lane; then all are dropped and made anew for the shapes that still come.
const PROCEDURES_MAX: usize = 64;
/// They are kept at least this long, since a workload with more shapes would otherwise create procedures all the time.
const PROCEDURES_KEPT: Duration = Duration::from_secs(60);
/// How many shapes are tracked; then those without a procedure are counted from zero.
const SHAPES_MAX: usize = 4096;
/// Tables that it changes, at most.
const TABLES_MAX: usize = 8;
/// Calls in flight: one works, one waits, one is being filled.
const CALLS_IN_FLIGHT_MAX: usize = 3;

/// What is known of a shape.
enum KnownShape {
    /// How often it came.
    Seen(u32),
    /// Its procedure.
    Procedure(Arc<Procedure>),
    /// It cannot have a procedure, so its transactions are sent as statements.
    Unsuitable,
}

/// The procedures of a lane, and the run that is being gathered.
#[derive(Default)]
pub(super) struct Calls {
    shapes: HashMap<TransactionShape, KnownShape>,
    procedures: usize,
    /// When the first procedure was created.
    since: Option<Instant>,
    run: Option<Run>,
}

impl Lane<'_> {
    /// Takes a whole small transaction into a run if its shape has a procedure and nothing keeps it from being applied
    /// now; answers whether it was taken.
    pub(super) async fn take_into_run(&mut self, frame: &Frame) -> Step<bool> {
        let whole =
            self.way.may_run() && frame.is_first() && frame.is_last() && self.open.is_none();
        let Some(header) = frame.header().filter(|_| whole) else {
            return Ok(false);
        };
        // What it had seen may have changed a table just now.
        if !matches!(self.delivery(&header), Delivery::Deliver) || self.catalog_has_changed() {
            return Ok(false);
        }
        let Some(statements) = self.statements(frame)? else {
            return Ok(false);
        };
        if !self.calls.run.as_ref().is_some_and(|run| run.procedure.shape.has(&statements)) {
            self.send_run().await?;
            let Some(procedure) = self.procedure(&statements).await? else {
                return Ok(false);
            };
            if self.is_idle()? {
                // One by itself costs the server less by its own statements.
                return Ok(false);
            }
            self.calls.run = Some(Run::new(procedure));
        }
        let Some(bound) = self.note_run(&header, &statements) else {
            return Ok(false);
        };
        let Some(run) = &mut self.calls.run else { return Ok(false) };
        let group_max = match self.way.is_alone(header.commit_lsn) {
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
    fn is_idle(&mut self) -> Step<bool> {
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
            if *is_policy || exact.is_some() || self.plans[*plan].renumbers(change) {
                return None;
            }
            if let Some(keys) = keys
                && recent::note(&mut history, keys, change, &writer, Side::Remote)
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
            true => Replaces::Part,
            false => Replaces::Row,
        };
        let bound = self.seen_until(&history, header, replaces);
        recent::note_commit(&mut history, self.source.origin, header, false);
        Some(bound)
    }

    /// Sends the run that is being gathered, if any.
    pub(super) async fn send_run(&mut self) -> Step<()> {
        let Some(run) = self.calls.run.take().filter(|run| run.transactions > 0) else {
            return Ok(());
        };
        while self.session.in_flight() >= CALLS_IN_FLIGHT_MAX {
            let outcome = self.session.outcome().await?;
            self.settle(outcome)?;
        }
        self.renew_plans().await?;
        let previous = self.sent.0.to_be_bytes();
        let config = &self.recent.node.config;
        let patience = config.apply_group_lock_timeout_ms.min(config.lock_timeout_ms).to_string();
        let mut parameters =
            vec![Parameter::Binary(&previous), Parameter::Text(patience.as_bytes())];
        let (call, last, transactions) = (run.procedure.call.clone(), run.last, run.transactions);
        self.recent.node.board.sent(self.source.origin, last, run.last_time);
        let arrays = run.finish();
        parameters.extend(arrays.iter().map(|array| Parameter::Binary(array)));
        self.session.execute(&call, &parameters, Purpose::Call)?;
        self.session.sync_run(last, transactions);
        self.sent = last;
        Ok(())
    }

    /// Statements that call procedures were prepared in vain: their shapes are met anew.
    pub(super) fn forget_calls(&mut self, statements: &[String]) {
        self.calls.run = None;
        self.calls.shapes.retain(|_, known| match known {
            KnownShape::Procedure(procedure) => !statements.contains(&procedure.call),
            KnownShape::Seen(_) | KnownShape::Unsuitable => true,
        });
    }

    /// Forgets all procedures; those of the server are dropped when the lane's statements are prepared again.
    pub(super) fn forget_procedures(&mut self) {
        self.calls = Calls::default();
    }

    /// The statements of a transaction, if all its tables have plans and it does nothing unusual.
    fn statements<'f>(&self, frame: &'f Frame) -> Step<Option<Vec<Statement<'f>>>> {
        let mut statements = Vec::with_capacity(TABLES_MAX);
        let mut plans: [(u32, usize); TABLES_MAX] = [(0, 0); TABLES_MAX];
        let mut told = 0;
        for raw in frame.message_slices() {
            if raw.first() == Some(&b'R') {
                let (Some(plan), Some(place)) = (self.plans.known(raw), plans.get_mut(told)) else {
                    return Ok(None);
                };
                *place = (recent::relation_id(raw), plan);
                told += 1;
                continue;
            }
            if Marker::decode(raw).is_some() || outcome::mark(raw).is_some() {
                // It was noted when it came, and changes nothing: with it the transaction is of the same shape.
                continue;
            }
            let Ok(Message::Change(change)) = pgoutput::decode(raw) else { return Ok(None) };
            let (relation, width) = match &change {
                Change::Insert { relation, new } | Change::Update { relation, new, .. } => {
                    (*relation, Some(new.len()))
                }
                Change::Delete { relation, .. } => (*relation, None),
                Change::Truncate { .. } => return Ok(None),
            };
            let plan = plans[..told].iter().rev().find(|(known, _)| *known == relation);
            let Some((_, plan)) = plan.copied() else { return Ok(None) };
            let fits = width.is_none_or(|width| width == self.plans[plan].width());
            if !fits || self.plans[plan].has_user_code() || statements.len() == STATEMENTS_MAX {
                return Ok(None);
            }
            statements.push(Statement { plan, change });
        }
        Ok((!statements.is_empty()).then_some(statements))
    }

    /// The procedure for a shape, made when the shape has come often enough. Nothing may be gathered.
    async fn procedure(&mut self, statements: &[Statement<'_>]) -> Step<Option<Arc<Procedure>>> {
        let Some(shape) = TransactionShape::of(statements, &self.plans) else { return Ok(None) };
        match self.calls.shapes.get_mut(&shape) {
            Some(KnownShape::Procedure(procedure)) => return Ok(Some(procedure.clone())),
            Some(KnownShape::Unsuitable) => return Ok(None),
            Some(KnownShape::Seen(times)) if *times >= SEEN_MIN => {}
            Some(KnownShape::Seen(times)) => {
                *times += 1;
                return Ok(None);
            }
            None => {
                if self.calls.shapes.len() >= SHAPES_MAX {
                    self.calls.shapes.retain(|_, known| matches!(known, KnownShape::Procedure(_)));
                }
                self.calls.shapes.insert(shape, KnownShape::Seen(1));
                return Ok(None);
            }
        }
        if self.calls.procedures >= PROCEDURES_MAX {
            if self.calls.since.is_some_and(|since| since.elapsed() >= PROCEDURES_KEPT) {
                self.forget_plans().await?;
            }
            return Ok(None);
        }
        let name = format!("apply_{}_{}", self.source.origin, self.calls.procedures);
        let procedure = Arc::new(Procedure::new(&name, shape.clone(), &self.plans));
        if !procedure.is_possible() || !self.create(&procedure).await? {
            self.calls.shapes.insert(shape, KnownShape::Unsuitable);
            return Ok(None);
        }
        self.session.prepare(&name, &procedure.call_sql())?;
        self.calls.procedures += 1;
        self.calls.since.get_or_insert_with(Instant::now);
        self.calls.shapes.insert(shape, KnownShape::Procedure(procedure.clone()));
        Ok(Some(procedure))
    }

    /// Creates a procedure, and returns whether the server accepted it.
    async fn create(&mut self, procedure: &Procedure) -> Step<bool> {
        self.settle_all().await?;
        let Err(error) = self.session.query(&procedure.create_sql(&self.plans)).await else {
            return Ok(true);
        };
        match error.downcast_ref() {
            Some(SqlFailure(refusal)) if !is_passing(&refusal.sqlstate) && !refusal.is_fatal() => {
                tracing::warn!(origin = %self.source.origin,
                    "could not create an apply procedure; such transactions are applied individually: {refusal}");
                Ok(false)
            }
            _ => Err(error.into()),
        }
    }
}
