//! From the messages of a transaction to the statements that repeat them.

use std::collections::HashSet;

use anyhow::anyhow;
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::{Digest, Replaces, Writer};
use synapsedb_pg::pgoutput::Message;

use super::gate::sql_bound;
use super::lane::{Lane, Step, Stop};
use super::plan::{Plan, RowChange, Shape};
use super::session::{Parameter, Purpose};
use crate::ddl::{Ddl, PREFIX as DDL_PREFIX};
use crate::recent::{self, Side, relation_id};
use crate::spool::LARGE_BYTES;

/// Rows from which on a run of changes goes as arrays: below, the single statements cost less.
const BATCH_ROWS_MIN: usize = 4;

/// Bytes of rows that one batch holds at most.
const BATCH_BYTES: usize = 1 << 20;

/// Up to which commit time the open transaction has seen the writers of rows, or wins, as SQL.
#[derive(Default)]
pub(super) struct Bounds {
    of_rows: Bytes,
    /// For writes that replace a part of the row, once one came.
    of_parts: Option<Bytes>,
}

impl Bounds {
    pub(super) fn new(of_rows: String) -> Self {
        Self { of_rows: of_rows.into(), of_parts: None }
    }
}

/// A run of changes of one shape of different rows of one table.
pub(super) struct Batch {
    plan: usize,
    /// For many rows.
    shape: Shape,
    changes: Vec<Bytes>,
    bytes: usize,
    /// The rows that are updated or deleted.
    rows: HashSet<Digest>,
}

impl Batch {
    /// Nothing yet.
    pub(super) fn new() -> Self {
        let (changes, rows) = (Vec::new(), HashSet::new());
        Self { plan: 0, shape: Shape::InsertMany, changes, bytes: 0, rows }
    }
}

impl Lane<'_> {
    pub(super) async fn message(&mut self, raw: Bytes) -> Step<()> {
        // Only rows are inserted before the transaction is whole.
        if self.early.is_some() && !matches!(raw.first(), Some(b'I' | b'R')) {
            Box::pin(self.await_whole()).await?;
        }
        match raw.first() {
            Some(b'I') => {
                let plan = self.plan(relation_id(&raw)).await?;
                if self.early.as_ref().is_some_and(|early| !early.takes(&self.plans[plan])) {
                    Box::pin(self.await_whole()).await?;
                }
                self.flush_keyless_before(plan)?;
                match raw.len() < LARGE_BYTES {
                    true => self.gather(plan, Shape::InsertMany, None, raw),
                    false => self.alone(plan, &raw, &self.decode_change(&raw)?),
                }
            }
            Some(b'U' | b'D') => {
                let plan = self.plan(relation_id(&raw)).await?;
                let (change, is_small) = (self.decode_change(&raw)?, raw.len() < LARGE_BYTES);
                if is_small && self.plans[plan].takes_sets(&change) {
                    self.note(plan, std::slice::from_ref(&change))?;
                    return self.collect_keyless(plan, &raw);
                }
                self.flush_keyless_before(plan)?;
                if let Some(of_row) = RowChange::of(&change)
                    && is_small
                    && self.plans[plan].takes_many(&of_row)
                {
                    let (shape, row) = (of_row.shape().many(), self.plans[plan].row_of(&of_row));
                    return self.gather(plan, shape, row, raw);
                }
                self.alone(plan, &raw, &change)
            }
            Some(b'R') => {
                self.plans.name(raw);
                Ok(())
            }
            _ => {
                self.flush_all()?;
                self.other_message(&raw).await
            }
        }
    }

    /// Decodes a message that changes a row.
    pub(super) fn decode_change<'m>(&self, raw: &'m [u8]) -> Step<Change<'m>> {
        match self.decode(raw)? {
            Message::Change(change) => Ok(change),
            _ => Err(anyhow!("a spooled message is not the change that its tag announces").into()),
        }
    }

    /// Sends a change as a statement of its own, without copying its large values.
    fn alone(&mut self, plan: usize, raw: &Bytes, change: &Change<'_>) -> Step<()> {
        self.flush_batch()?;
        self.fits(plan, change)?;
        self.note(plan, std::slice::from_ref(change))?;
        self.session.share(raw);
        let sent = self.one(plan, change);
        self.session.unshare();
        sent
    }

    /// Adds a change to the batch; what is in it is sent first if both cannot be in one statement.
    fn gather(&mut self, plan: usize, shape: Shape, row: Option<Digest>, raw: Bytes) -> Step<()> {
        let Batch { changes, bytes, rows, .. } = &self.batch;
        let full =
            changes.len() >= self.recent.node.config.apply_batch_rows || *bytes >= BATCH_BYTES;
        let again = row.is_some_and(|row| rows.contains(&row));
        if full || again || self.batch.plan != plan || self.batch.shape != shape {
            self.flush_batch()?;
            (self.batch.plan, self.batch.shape) = (plan, shape);
        }
        self.batch.bytes += raw.len();
        self.batch.rows.extend(row);
        self.batch.changes.push(raw);
        Ok(())
    }

    async fn other_message(&mut self, raw: &Bytes) -> Step<()> {
        match self.decode(raw)? {
            Message::Change(Change::Truncate { relations, .. }) => self.truncate(&relations).await,
            Message::LogicalMessage { prefix, content, .. } if prefix == DDL_PREFIX => {
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                self.ddl(&ddl).await
            }
            // Changes of rows do not come here; the rest is no part of a spooled transaction.
            Message::Change(
                Change::Insert { .. } | Change::Update { .. } | Change::Delete { .. },
            )
            | Message::LogicalMessage { .. }
            | Message::Begin { .. }
            | Message::Commit { .. }
            | Message::Origin { .. }
            | Message::Relation(_)
            | Message::Type { .. } => Ok(()),
        }
    }

    /// Notes what changes delete and claim. A transaction that must be looked at closely ends here.
    pub(super) fn note(&mut self, plan: usize, changes: &[Change<'_>]) -> Step<()> {
        let Plan { keys, foreign, is_policy, .. } = &self.plans[plan];
        if *is_policy {
            return Err(
                self.refuse("a change of a policy is noted before others see it".to_owned())
            );
        }
        if self.plans[plan].exact.is_some() {
            return Err(self.refuse("two rows may have the same key for a while".to_owned()));
        }
        if changes.iter().any(|change| self.plans[plan].renumbers(change)) {
            return Err(self.refuse("an identity column has got another value".to_owned()));
        }
        if let Some(early) = &mut self.early {
            early.insert(&self.plans[plan], changes);
            return Ok(());
        }
        let Some(header) = self.header.as_ref().filter(|_| keys.is_some() || !foreign.is_empty())
        else {
            return Ok(());
        };
        let version = recent::version(self.source.origin, header);
        let writer = Writer { version, vector: &header.vector };
        let mut history = self.recent.history();
        let mut closely = false;
        let mut orphans = Vec::new();
        for change in changes {
            // Every change is noted, also after one that decides.
            closely |= keys.as_ref().is_some_and(|keys| {
                recent::note(&mut history, keys, change, &writer, Side::Remote)
            });
            foreign.note(&mut history, change, &writer, &mut orphans);
        }
        drop(history);
        self.recent.look_for_orphans(orphans);
        if closely { Err(self.refuse_unseen()) } else { Ok(()) }
    }

    /// The open transaction must be looked at closely.
    pub(super) fn refuse_unseen(&self) -> Stop {
        self.refuse("it meets a write that it had not seen".to_owned())
    }

    fn fits(&self, plan: usize, change: &Change<'_>) -> Step<()> {
        let (Change::Insert { new: row, .. } | Change::Update { new: row, .. }) = change else {
            return Ok(());
        };
        let width = self.plans[plan].width();
        if row.len() == width {
            return Ok(());
        }
        let table = self.plans[plan].table();
        Err(self.refuse(format!("a row of {table} has {} columns, not {width}", row.len())))
    }

    /// Sends the statement for one change.
    pub(super) fn one(&mut self, plan: usize, change: &Change<'_>) -> Step<()> {
        let Some(change) = RowChange::of(change) else { return Ok(()) };
        let shape = change.shape();
        let bound = self.bound_for(&shape);
        let parameters = self.plans[plan].parameters(&change, Some(&bound));
        self.execute(plan, &shape, &parameters, Purpose::Row)
    }

    /// Up to which commit time the writer of a row may have been for a statement of this shape.
    fn bound_for(&mut self, shape: &Shape) -> Bytes {
        if !shape.leaves_out() {
            return self.bounds.of_rows.clone();
        }
        if let Some(known) = &self.bounds.of_parts {
            return known.clone();
        }
        let made = self.header.as_ref().map_or_else(Bytes::new, |header| {
            let history = self.recent.history();
            sql_bound(self.seen_until(&history, header, Replaces::Part)).into()
        });
        self.bounds.of_parts.insert(made).clone()
    }

    fn execute(
        &mut self,
        plan: usize,
        shape: &Shape,
        parameters: &[Parameter<'_>],
        purpose: Purpose,
    ) -> Step<()> {
        if self.plans[plan].has_user_code() {
            return self.execute_as_owner(plan, &self.plans[plan].sql(shape), parameters, purpose);
        }
        let (name, sql) = self.plans[plan].statement(shape);
        if let Some(sql) = sql {
            self.session.prepare(&name, &sql)?;
        }
        self.session.execute(&name, parameters, purpose)?;
        Ok(())
    }

    /// Sends a statement on a table that has user code.
    pub(super) fn execute_as_owner(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
        purpose: Purpose,
    ) -> Step<()> {
        let statement = self.plans[plan].for_owner(sql, parameters);
        let (statement, large) = statement.map_err(|error| self.refuse(error.to_string()))?;
        let sql = self.session.owner_statement(statement).count();
        self.session.prepare("", &sql)?;
        Ok(self.session.execute("", &large, purpose)?)
    }

    pub(super) fn flush_batch(&mut self) -> Step<()> {
        let batch = std::mem::replace(&mut self.batch, Batch::new());
        let changes = batch.changes.iter().map(|raw| self.decode_change(raw));
        let changes = changes.collect::<Step<Vec<_>>>()?;
        if changes.is_empty() {
            return Ok(());
        }
        self.note(batch.plan, &changes)?;
        changes.iter().try_for_each(|change| self.fits(batch.plan, change))?;
        if changes.len() >= BATCH_ROWS_MIN && self.many(batch.plan, &batch.shape, &changes)? {
            return Ok(());
        }
        changes.iter().try_for_each(|change| self.one(batch.plan, change))
    }

    /// Sends one statement for many changes; answers whether their values can go so.
    fn many(&mut self, plan: usize, shape: &Shape, changes: &[Change<'_>]) -> Step<bool> {
        let as_text = self.plans[plan].has_user_code();
        let arrays = match as_text {
            true => self.plans[plan].text_arrays(shape, changes),
            false => self.plans[plan].arrays(shape, changes)?,
        };
        let Some(arrays) = arrays else { return Ok(false) };
        let form = if as_text { Parameter::Text } else { Parameter::Binary };
        let mut parameters: Vec<_> = arrays.iter().map(|array| form(array)).collect();
        let (bound, count) = (self.bound_for(shape), changes.len().to_string());
        if *shape != Shape::InsertMany {
            parameters.extend([&bound[..], count.as_bytes()].map(Parameter::Text));
        }
        self.execute(plan, shape, &parameters, Purpose::Other)?;
        Ok(true)
    }
}
