//! Translates the messages of a transaction into the statements that apply them.

use anyhow::anyhow;
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::{Digest, WriteScope, Writer};
use synapsedb_ddl::{Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_replica::recent::{self, WriteSource, relation_id};
use synapsedb_replica::user_message;
use synapsedb_replica::writer_settings::WriterSettings;
use synapsedb_spool::LARGE_BYTES;

use super::delivery::sql_bound;
use super::plan::{Plan, RowChange, Shape};
use super::session::{Parameter, Purpose};
use super::worker::{ApplyError, ApplyResult, ApplyWorker};

/// Rows from which on a run of changes goes as arrays: below, the single statements cost less.
const BATCH_ROWS_MIN: usize = 4;

impl ApplyWorker<'_> {
    pub(super) async fn message(&mut self, raw: Bytes) -> ApplyResult<()> {
        // Only rows are inserted before the transaction is whole.
        if self.streamed.is_some() && !matches!(raw.first(), Some(b'I' | b'R')) {
            Box::pin(self.await_complete()).await?;
        }
        match raw.first() {
            Some(b'I') => {
                let plan = self.plan(relation_id(&raw)).await?;
                if self.streamed.as_ref().is_some_and(|early| !early.takes(&self.plans[plan])) {
                    Box::pin(self.await_complete()).await?;
                }
                if self.take_other_shard(plan, &raw)? {
                    return Ok(());
                }
                self.flush_keyless_before(plan)?;
                match raw.len() < LARGE_BYTES {
                    true => self.gather(plan, Shape::InsertMany, None, raw),
                    false => self.alone(plan, &raw, &self.decode_change(&raw)?),
                }
            }
            Some(b'U' | b'D') => {
                let plan = self.plan(relation_id(&raw)).await?;
                if self.take_other_shard(plan, &raw)? {
                    return Ok(());
                }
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
    pub(super) fn decode_change<'m>(&self, raw: &'m [u8]) -> ApplyResult<Change<'m>> {
        match self.decode(raw)? {
            Message::Change(change) => Ok(change),
            _ => {
                Err(anyhow!("invalid spooled message: the content does not match the message type")
                    .into())
            }
        }
    }

    /// Sends a change as a statement of its own, without copying its large values.
    fn alone(&mut self, plan: usize, raw: &Bytes, change: &Change<'_>) -> ApplyResult<()> {
        self.flush_batch()?;
        self.fits(plan, change)?;
        self.note(plan, std::slice::from_ref(change))?;
        self.session.share(raw);
        let sent = self.one(plan, change);
        self.session.unshare();
        sent
    }

    /// Adds a change to the batch; what is in it is sent first if both cannot be in one statement.
    fn gather(
        &mut self,
        plan: usize,
        shape: Shape,
        row: Option<Digest>,
        raw: Bytes,
    ) -> ApplyResult<()> {
        if !self.batch.accepts(plan, &shape, row, self.recent.node.config.apply_batch_rows) {
            self.flush_batch()?;
        }
        self.batch.push(plan, shape, row, raw);
        Ok(())
    }

    async fn other_message(&mut self, raw: &Bytes) -> ApplyResult<()> {
        match self.decode(raw)? {
            Message::Change(Change::Truncate { relations, .. }) => self.truncate(&relations).await,
            Message::LogicalMessage { prefix, content, .. } if prefix == DDL_PREFIX => {
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                self.ddl(&ddl).await
            }
            Message::LogicalMessage { .. } => Ok(self.logical_message(raw)?),
            // Changes of rows do not come here; the rest is no part of a spooled transaction.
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

    /// Adopts a writer's settings, or emits a user's message again. No rows may be waiting to be sent.
    pub(super) fn logical_message(&mut self, raw: &[u8]) -> anyhow::Result<()> {
        if let Some(settings) = WriterSettings::decode(raw) {
            self.plans.adopt(settings);
        }
        let Some((prefix, content)) = user_message::decode(raw) else { return Ok(()) };
        let parameters = [prefix, &content].map(|text| Parameter::Text(text.as_bytes()));
        self.session.queue(user_message::EMIT, &parameters)
    }

    /// Notes what changes delete and claim. A transaction that must be looked at closely ends here.
    pub(super) fn note(&mut self, plan: usize, changes: &[Change<'_>]) -> ApplyResult<()> {
        let Plan { keys, foreign, is_policy, .. } = &self.plans[plan];
        if *is_policy {
            return Err(self.refuse("the transaction changes a conflict policy".to_owned()));
        }
        if self.lacks_history(plan) {
            return Err(self.refuse("the table has a conflict policy, but no history".to_owned()));
        }
        if self.plans[plan].exact.is_some() {
            return Err(self.refuse("the table has a deferrable primary key".to_owned()));
        }
        if changes.iter().any(|change| self.plans[plan].renumbers(change)) {
            return Err(self.refuse("the transaction updates an identity column".to_owned()));
        }
        if changes.iter().any(|change| self.plans[plan].changes_unassigned(change)) {
            return Err(
                self.refuse("a trigger has changed the input of a generated column".to_owned())
            );
        }
        if let Some(early) = &mut self.streamed {
            early.insert(&self.plans[plan], changes);
            return Ok(());
        }
        let Some(header) = self.cursor.header().filter(|_| keys.is_some() || !foreign.is_empty())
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
                recent::note(&mut history, keys, change, &writer, WriteSource::Remote)
            });
            foreign.note(&mut history, change, &writer, &mut orphans);
        }
        drop(history);
        self.recent.look_for_orphans(orphans);
        if closely { Err(self.refuse_unseen()) } else { Ok(()) }
    }

    /// The open transaction must be looked at closely.
    pub(super) fn refuse_unseen(&self) -> ApplyError {
        self.refuse("the transaction conflicts with a concurrent write".to_owned())
    }

    fn fits(&self, plan: usize, change: &Change<'_>) -> ApplyResult<()> {
        let (Change::Insert { new: row, .. } | Change::Update { new: row, .. }) = change else {
            return Ok(());
        };
        let width = self.plans[plan].width();
        if row.len() == width {
            return Ok(());
        }
        let table = self.plans[plan].table();
        Err(self.refuse(format!("a row of {table} has {} columns, expected {width}", row.len())))
    }

    /// Sends the statement for one change.
    pub(super) fn one(&mut self, plan: usize, change: &Change<'_>) -> ApplyResult<()> {
        let Some(change) = RowChange::of(change) else { return Ok(()) };
        let shape = change.shape();
        let bound = self.bound_for(&shape);
        let parameters = self.plans[plan].parameters(&change, Some(&bound));
        self.execute(plan, &shape, &parameters, Purpose::Row)
    }

    /// Up to which commit time the writer of a row may have been for a statement of this shape.
    fn bound_for(&mut self, shape: &Shape) -> Bytes {
        if let Some(known) = self.bounds.get(shape) {
            return known;
        }
        let made = self.cursor.header().map_or_else(Bytes::new, |header| {
            let history = self.recent.history();
            sql_bound(self.seen_until(&history, header, WriteScope::Part)).into()
        });
        self.bounds.set_partial(made.clone());
        made
    }

    fn execute(
        &mut self,
        plan: usize,
        shape: &Shape,
        parameters: &[Parameter<'_>],
        purpose: Purpose,
    ) -> ApplyResult<()> {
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
    ) -> ApplyResult<()> {
        let statement = self.plans[plan].for_owner(sql, parameters);
        let (statement, large) = statement.map_err(|error| self.refuse(error.to_string()))?;
        let sql = self.session.owner_statement(statement).count();
        self.session.prepare("", &sql)?;
        Ok(self.session.execute("", &large, purpose)?)
    }

    pub(super) fn flush_batch(&mut self) -> ApplyResult<()> {
        let (plan, shape, messages) = self.batch.take();
        let changes = messages.iter().map(|raw| self.decode_change(raw));
        let changes = changes.collect::<ApplyResult<Vec<_>>>()?;
        if changes.is_empty() {
            return Ok(());
        }
        self.note(plan, &changes)?;
        changes.iter().try_for_each(|change| self.fits(plan, change))?;
        if changes.len() >= BATCH_ROWS_MIN && self.many(plan, &shape, &changes)? {
            return Ok(());
        }
        changes.iter().try_for_each(|change| self.one(plan, change))
    }

    /// Sends one statement for many changes; answers whether their values can go so.
    fn many(&mut self, plan: usize, shape: &Shape, changes: &[Change<'_>]) -> ApplyResult<bool> {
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
