//! Writes the row changes of one transaction in batches, and verifies its constraints.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::history::Digest;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::placement::filter::RowFilter;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::user_message;
use synapsedb_replica::writer_settings::WriterSettings;

use super::batch::{Batch, PendingBatches, RowChange, Shape};
use super::check_queue::CheckQueue;
use super::constraints;
use super::refusal::Refusal;
use super::session::{Access, Session, TextRow, text};
use super::statement::{PREPARED_ROWS_MAX, Statement, StoredVersion, Values};
use super::target::{Definition, Target, signatures};

/// The maximum number of batches in one round trip. With this few futures, `join_all` polls them in order.
const PIPELINED_BATCHES_MAX: usize = 24;

/// Replays transactions one after the other. The caller begins and ends each of them in the session, and must run
/// [`as_owner::FINISH`](synapsedb_cluster::postgres::as_owner::FINISH) before the end.
pub struct Replay {
    pub(super) session: Session,
    /// The tables that were described since the catalog had the version below.
    described: HashMap<Relation, Arc<Target>>,
    catalog: u64,
    /// The tables of the open transaction, by their numbers.
    tables: Vec<Arc<Target>>,
    /// By OID at the origin, the relation as it was last given and the number of its table.
    numbers: HashMap<u32, (Arc<Relation>, usize)>,
    pending: PendingBatches,
    /// The settings for the next changes.
    settings: Option<WriterSettings>,
    checks: CheckQueue,
    /// The signatures of the tables, if the last flush has read them after its statements.
    signatures: Option<Vec<String>>,
    /// Whether small batches use [`Session::query_prepared`], whose lock the caller then takes in each transaction.
    pub(super) may_prepare: bool,
}

/// The rows that a batch has written, which are now locked.
pub struct WrittenRows {
    pub(super) target: Arc<Target>,
    /// The versions that were updated or deleted, with the digests of their rows if they have a key.
    pub(super) replaced: Vec<(StoredVersion, Option<Digest>)>,
    /// The digests of the new rows.
    pub(super) created: Vec<Digest>,
    /// The digests of the new rows' unique values, each paired with the digest of its row.
    pub(super) claimed: Vec<(Digest, Digest)>,
}

impl WrittenRows {
    /// The quoted and qualified name of the table.
    pub fn table(&self) -> &str {
        &self.target.table
    }

    /// The replaced versions, unless the table has no key and its equal rows are interchangeable.
    pub fn versions(&self) -> impl Iterator<Item = &StoredVersion> {
        let has_key = self.target.key.is_some() || self.target.row_keys.is_some();
        self.replaced.iter().filter(move |_| has_key).map(|(version, _)| version)
    }
}

impl Replay {
    /// Uses a session from [`connect`](super::connect).
    pub fn new(client: Arc<Client>) -> Self {
        Self {
            session: Session::new(client),
            described: HashMap::new(),
            catalog: 0,
            tables: Vec::new(),
            numbers: HashMap::new(),
            pending: PendingBatches::default(),
            checks: CheckQueue::default(),
            settings: None,
            signatures: None,
            may_prepare: false,
        }
    }

    /// Discards what remains of the previous transaction.
    pub fn reset(&mut self, recent: &RecentWrites) {
        (self.tables, self.numbers, self.pending, self.checks, self.settings) = Default::default();
        self.signatures = None;
        let catalog = recent.catalog();
        if std::mem::replace(&mut self.catalog, catalog) != catalog {
            self.described.clear();
        }
    }

    /// Describes each table again when a later transaction uses it.
    pub(super) fn forget_tables(&mut self) {
        self.described.clear();
    }

    /// Adds an insert, update or delete, which was decoded from `raw`. Returns the rows that were written meanwhile.
    ///
    /// # Errors
    /// As [`Replay::flush`].
    pub async fn write(
        &mut self,
        recent: &RecentWrites,
        relation: &Arc<Relation>,
        change: &Change<'_>,
        raw: &Bytes,
    ) -> Result<Vec<WrittenRows>> {
        let table = self.table(recent, relation).await?;
        let (target, row) = (&self.tables[table], RowChange::of(change));
        ensure!(
            row.old.iter().chain(&row.new).all(|values| values.len() == relation.columns.len()),
            "a change of table {} has the wrong number of columns",
            target.table
        );
        match self.pending.push((table, target), row, raw, self.settings.as_ref()) {
            true => self.flush(recent).await,
            false => Ok(Vec::new()),
        }
    }

    /// The filter of a relation's table, if that is partially stored.
    pub async fn filter(
        &mut self,
        recent: &RecentWrites,
        relation: &Arc<Relation>,
    ) -> Result<Option<Arc<RowFilter>>> {
        let table = self.table(recent, relation).await?;
        Ok(self.tables[table].filter.clone())
    }

    /// Whether the open transaction has written a partially stored table with this name.
    pub(super) fn is_partially_stored(&self, name: &str) -> bool {
        self.tables.iter().any(|target| target.filter.is_some() && target.relation.name == name)
    }

    /// Returns whether a logical message has the writer's settings, which then apply to the following changes.
    pub fn adopt_settings(&mut self, raw: &[u8]) -> bool {
        let Some(settings) = WriterSettings::decode(raw) else { return false };
        self.settings = Some(settings);
        true
    }

    /// Emits a logical message again if it is a user's.
    ///
    /// # Errors
    /// The server reports an error.
    pub async fn repeat_user_message(&mut self, raw: &[u8]) -> Result<()> {
        let Some((prefix, content)) = user_message::decode(raw) else { return Ok(()) };
        self.session.query_prepared(user_message::EMIT, &[Some(prefix), Some(&content)]).await?;
        Ok(())
    }

    /// Writes the changes that were added.
    ///
    /// # Errors
    /// A row no longer exists, a table has changed, or the server reports an error.
    pub async fn flush(&mut self, recent: &RecentWrites) -> Result<Vec<WrittenRows>> {
        let mut written = Vec::new();
        let batches = self.pending.take();
        let mut responses = self.run_pipelined(&batches).await?.into_iter();
        for batch in batches {
            let target = self.tables[batch.table].clone();
            let mut rows = WrittenRows {
                target,
                replaced: Vec::new(),
                created: Vec::new(),
                claimed: Vec::new(),
            };
            let (session, checks) = (&mut self.session, &mut self.checks);
            let (table, settings) = (batch.table, batch.settings.as_ref());
            let may_prepare = self.may_prepare && settings.is_none();
            let writer = BatchWriter {
                recent,
                session,
                checks,
                table,
                may_prepare,
                settings,
                response: responses.next().transpose()?,
                written: &mut rows,
            };
            writer.write(&batch).await?;
            written.push(rows);
        }
        Ok(written)
    }

    /// Runs the statements of all batches in one round trip, and returns their results. Runs none unless each batch is
    /// one prepared statement. After an error, the transaction has failed, and so do the following statements.
    async fn run_pipelined(&mut self, batches: &[Batch]) -> Result<Vec<Result<Vec<TextRow>>>> {
        self.signatures = None;
        let is_simple = |batch: &Batch| {
            let target = &self.tables[batch.table];
            let may_reinsert = matches!(batch.shape, Shape::Update(_))
                && target.columns().any(|(_, column)| column.is_always_identity);
            target.guard.is_some()
                && batch.settings.is_none()
                && batch.messages.len() <= PREPARED_ROWS_MAX
                && !may_reinsert
        };
        if !self.may_prepare
            || batches.len() > PIPELINED_BATCHES_MAX
            || !batches.iter().all(is_simple)
        {
            return Ok(Vec::new());
        }
        let changes: Vec<_> = batches.iter().map(decode).collect::<Result<_>>()?;
        let mut statements = Vec::new();
        for (batch, changes) in batches.iter().zip(&changes) {
            let rows: Vec<_> = changes.iter().map(RowChange::of).collect();
            let statement =
                Statement::new(&self.tables[batch.table], &batch.shape, &rows, &[], true)?;
            let Some(Statement { sql, values: Values::Parameters(parameters), .. }) = statement
            else {
                return Ok(Vec::new());
            };
            statements.push((self.session.prepare(&sql).await?, parameters));
        }
        let writes: Vec<_> = statements
            .iter()
            .map(|(statement, values)| self.session.execute(statement, values))
            .collect();
        let (responses, signatures) = join(join_all(writes), self.read_signatures()).await;
        if responses.iter().all(Result::is_ok) {
            self.signatures = Some(signatures?);
        }
        Ok(responses)
    }

    async fn read_signatures(&self) -> Result<Vec<String>> {
        let names: Vec<_> = self.tables.iter().map(|target| target.table.as_str()).collect();
        signatures(&self.session, &names).await
    }

    /// Verifies the constraints that the server has not checked. All changes must have been flushed.
    ///
    /// # Errors
    /// A constraint is violated, a table has changed, or the server reports an error.
    pub async fn verify(&mut self, recent: &RecentWrites) -> Result<()> {
        // The version of the catalog rises only when DDL is decoded. By now, the locks on the tables exclude more DDL.
        let signatures = match self.signatures.take() {
            Some(signatures) => signatures,
            None => self.read_signatures().await?,
        };
        for (target, signature) in self.tables.iter().zip(signatures) {
            if recent.catalog() != self.catalog || signature != target.signature {
                self.described.remove(&target.relation);
                let definition = Definition::load(&self.session, &target.relation).await?;
                ensure!(definition == target.definition, Refusal::redefined(&target.table));
            }
        }
        constraints::verify(&mut self.session, &self.tables, std::mem::take(&mut self.checks)).await
    }

    /// The number of a relation's table.
    async fn table(&mut self, recent: &RecentWrites, relation: &Arc<Relation>) -> Result<usize> {
        if let Some((known, number)) = self.numbers.get_mut(&relation.id) {
            if !Arc::ptr_eq(known, relation) {
                ensure!(known == relation, Refusal::redefined(&self.tables[*number].table));
                *known = relation.clone();
            }
            return Ok(*number);
        }
        let target = match self.described.get(&**relation) {
            Some(target) => target.clone(),
            None => {
                let target = Arc::new(Target::load(recent, &self.session, relation).await?);
                self.described.insert(Relation::clone(relation), target.clone());
                target
            }
        };
        self.numbers.insert(relation.id, (relation.clone(), self.tables.len()));
        self.tables.push(target);
        self.signatures = None;
        Ok(self.tables.len() - 1)
    }
}

/// The state that the statements of one batch share.
struct BatchWriter<'a> {
    recent: &'a RecentWrites,
    session: &'a mut Session,
    checks: &'a mut CheckQueue,
    table: usize,
    may_prepare: bool,
    settings: Option<&'a WriterSettings>,
    /// The result of the batch's statement, if that has run already.
    response: Option<Vec<TextRow>>,
    written: &'a mut WrittenRows,
}

impl BatchWriter<'_> {
    async fn write(mut self, batch: &Batch) -> Result<()> {
        let target = self.written.target.clone();
        let changes = decode(batch)?;
        let mut rest: VecDeque<_> = changes.iter().map(RowChange::of).collect();
        if let Some(keys) = &target.row_keys {
            for (new, row) in rest.iter().filter_map(|row| row.new.zip(keys.row(row.new?))) {
                self.written.created.push(row);
                self.written.claimed.extend(keys.claims(new).map(|value| (value, row)));
            }
        }
        let mut size = rest.len();
        while !rest.is_empty() {
            let rows: Vec<_> = rest.drain(..size.min(rest.len())).collect();
            let results = self.run(&batch.shape, &rows).await?;
            let skipped = rows.iter().zip(&results).filter(|(_, result)| result.is_none());
            let mut skipped: Vec<_> = skipped.map(|(row, _)| *row).collect();
            let done = rows.len() - skipped.len();
            if target.key.is_none() {
                // The rows of the skipped changes may be those that this statement has written.
                let later = skipped.split_off(usize::from(done == 0));
                later.into_iter().rev().for_each(|row| rest.push_front(row));
                size = 2 * done.max(1);
            }
            if !skipped.is_empty() {
                self.reinsert(&skipped).await?;
            }
        }
        Ok(())
    }

    /// For an update or a delete, returns each change's result, or `None` if it was skipped.
    async fn run(&mut self, shape: &Shape, rows: &[RowChange<'_>]) -> Result<Vec<Option<TextRow>>> {
        let settings = self.settings.filter(|_| matches!(shape, Shape::Update(_)));
        let unassigned =
            settings.map(|it| self.written.target.unassigned_inputs(it)).unwrap_or_default();
        let mut results = self.run_statement(shape, rows, &unassigned).await?;
        // Any role can forge the settings, so the values of the changes take precedence.
        if !unassigned.is_empty() && results.iter().any(Option::is_none) {
            let skipped =
                rows.iter().copied().zip(&mut results).filter(|(_, result)| result.is_none());
            let (rows, missing): (Vec<_>, Vec<_>) = skipped.unzip();
            let repeated = self.run_statement(shape, &rows, &[]).await?;
            for (missing, result) in missing.into_iter().zip(repeated) {
                *missing = result;
            }
        }
        Ok(results)
    }

    async fn run_statement(
        &mut self,
        shape: &Shape,
        rows: &[RowChange<'_>],
        unassigned: &[usize],
    ) -> Result<Vec<Option<TextRow>>> {
        let target = self.written.target.clone();
        let mut results = Vec::new();
        results.resize_with(if *shape == Shape::Insert { 0 } else { rows.len() }, || None);
        let returned = match self.response.take() {
            Some(returned) => returned,
            None => match Statement::new(&target, shape, rows, unassigned, self.may_prepare)? {
                Some(Statement { sql, values: Values::Literals(large), width }) => {
                    let access = Access {
                        settings: self.settings,
                        writes_domains: target.definition.has_domains,
                        ..target.access()
                    };
                    self.session.query_table(access, &sql, &large, width).await?
                }
                Some(Statement { sql, values: Values::Parameters(parameters), .. }) => {
                    self.session.query_prepared(&sql, &parameters).await?
                }
                None => return Ok(results),
            },
        };
        for result in returned {
            for check in 0..target.checks.len() {
                if let Some(value) = result.try_get(check)? {
                    self.checks.push(self.recent.spools.folder(), (self.table, check), value)?;
                }
            }
            if *shape == Shape::Insert {
                continue;
            }
            let number: usize = text(&result, target.checks.len())?.parse()?;
            let row = rows.get(number).context("the server returned an unknown change")?;
            let version = StoredVersion::parse(&result, target.checks.len() + 1)?;
            let digest = target.row_keys.as_ref().and_then(|keys| keys.row(row.old?));
            self.written.replaced.push((version, digest));
            results[number] = Some(result);
        }
        Ok(results)
    }

    /// Repeats skipped updates as a delete and an insert, in case they change an identity column.
    async fn reinsert(&mut self, rows: &[RowChange<'_>]) -> Result<()> {
        let target = self.written.target.clone();
        let gone = || {
            let table = &target.table;
            Refusal::Conflict(format!("a row of {table} was changed or deleted concurrently"))
        };
        let new: Vec<_> = rows.iter().filter_map(|row| row.new).collect();
        if new.is_empty() || !target.columns().any(|(_, column)| column.is_always_identity) {
            bail!(gone());
        }
        let is_omitted = |place: &usize| new.iter().any(|row| row[*place] == Value::Unchanged);
        let omitted: Vec<_> = (0..target.relation.columns.len()).filter(is_omitted).collect();
        let deleted = self.run(&Shape::Delete(omitted.clone()), rows).await?;
        let mut complete = Vec::new();
        for (new, deleted) in new.iter().zip(&deleted) {
            let (mut new, deleted) = (new.to_vec(), deleted.as_ref().ok_or_else(gone)?);
            for (column, place) in (target.checks.len() + 1 + StoredVersion::WIDTH..).zip(&omitted)
            {
                if new[*place] == Value::Unchanged {
                    let old = deleted.try_get(column)?;
                    new[*place] = old.map_or(Value::Null, |text| Value::Text(text.as_bytes()));
                }
            }
            complete.push(new);
        }
        let inserts: Vec<_> =
            complete.iter().map(|new| RowChange { old: None, new: Some(new) }).collect();
        self.run(&Shape::Insert, &inserts).await.map(drop)
    }
}

fn decode(batch: &Batch) -> Result<Vec<Change<'_>>> {
    let changes = batch.messages.iter().map(|raw| match pgoutput::decode(raw)? {
        Message::Change(change) => Ok(change),
        _ => bail!("a batch contains a message that is not a change"),
    });
    changes.collect()
}
