//! Determines from its statements where a request should run, and which rows it locks. Performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use synapsedb_cluster::shard_service::{Catalog, Key};
use synapsedb_core::shard::Shard;
use synapsedb_core::shard::key::KeyType;
use synapsedb_pg::sql::effects::{self, Effect, Item};
use synapsedb_pg::sql::targets::{ConditionalUpsert, Target, Value};

use super::bind::{Datum, Parameters};
use super::cache::StatementCache;
use super::row_locks::{Events, FOR_UPDATE};
use super::statement::{Command, Kind, Statement};

/// The requirements of a group of statements.
#[derive(Default)]
pub(crate) struct Demand {
    /// One of the statements takes a snapshot.
    pub(crate) reads: bool,
    /// One of the statements writes. Statements after the first write do not affect `shard`.
    writes: bool,
    /// The shard of the first key, and a digest of its statement's names.
    pub(crate) shard: Option<(Shard, u64)>,
    /// The digest of the first statement's names.
    pub(crate) digest: Option<u64>,
    /// The statements are correct only on the primary.
    pub(crate) needs_primary: bool,
    /// The statements use the time at which the transaction started.
    pub(crate) uses_start_time: bool,
    /// The rows that the statements lock, as elements of the argument of `synapsedb.locked_tables()`.
    pub(crate) row_locks: BTreeSet<String>,
    /// The rows that upserts lock without changing them, in the format of `row_locks`.
    pub(crate) conflict_locks: Vec<String>,
    /// If present, collects the rows that the statements can change or lock, in the same format, with their lock modes.
    pub(crate) ranges: Option<Vec<(String, u8)>>,
    /// The statements can lock any row or table.
    pub(crate) locks_any: bool,
    /// The statements lock an undistributed table against writes.
    pub(crate) locks_table: bool,
    pub(super) events: Events,
    /// Whether the transaction is certain to keep its first snapshot; `None` if the statements do not determine that.
    pub(crate) keeps_snapshot: Option<bool>,
    /// A distributed table that the statements lock.
    pub(crate) table_lock: Option<String>,
    /// The statements can make deferred constraints immediate.
    pub(crate) sets_constraints: bool,
    /// The statements call a routine that ends transactions.
    pub(crate) commits: bool,
    /// The value of `synapsedb.shard_key` after the statements.
    pub(crate) key: Option<Vec<u8>>,
}

impl Demand {
    /// A demand for which no key is searched.
    pub(crate) fn without_routing() -> Self {
        Self { writes: true, ..Self::default() }
    }

    /// Adds a query string.
    pub(crate) fn add(
        &mut self,
        cache: &StatementCache,
        catalog: &Arc<Catalog>,
        text: &[u8],
        parameters: &Parameters<'_>,
    ) {
        for statement in cache.statements(catalog, text) {
            self.add_statement(catalog, &statement, parameters);
        }
    }

    /// Adds the prepared statement that an EXECUTE runs. One whose text is unknown can lock any row.
    pub(super) fn add_executed(
        &mut self,
        cache: &StatementCache,
        catalog: &Arc<Catalog>,
        text: Option<&[u8]>,
    ) {
        let (commands, parameters) = (self.events.commands, Parameters::default());
        if let Some(text) = text {
            self.add(cache, catalog, text, &parameters);
            self.events.commands = commands;
        } else {
            self.lock_any_row();
        }
    }

    /// Adds a statement that is too long to be examined.
    pub(super) fn add_unknown(&mut self) {
        self.lock_any_row();
        (self.reads, self.locks_any) = (true, true);
        let events = &mut self.events;
        (events.commands, events.is_ending) = (events.commands + 1, false);
        (events.runs_code, events.has_cursor) = (true, true);
    }

    fn lock_any_row(&mut self) {
        self.row_locks.insert(claim(None, &[], &Parameters::default()));
        self.conflict_locks.push(conflict_claim("", &[], &Parameters::default()));
    }

    pub(super) fn add_statement(
        &mut self,
        catalog: &Catalog,
        statement: &Statement,
        parameters: &Parameters<'_>,
    ) {
        match statement.kind(catalog) {
            Kind::Setup {
                is_serializable,
                key,
                keeps_snapshot,
                is_savepoint,
                is_reset,
                sets_constraints,
            } => {
                self.sets_constraints |= sets_constraints;
                self.keeps_snapshot = keeps_snapshot.or(self.keeps_snapshot);
                self.events.sets_savepoint |= is_savepoint;
                self.events.sets_late_savepoint |= *is_savepoint && self.events.commands > 0;
                self.events.may_reset_settings |= is_reset;
                self.needs_primary |= *is_serializable;
                self.key = key.clone().or(self.key.take());
            }
            Kind::End { is_partial: true } => self.events.rolls_back = true,
            Kind::End { is_partial: false } => {
                (self.events.ends, self.events.is_ending) = (true, true);
                self.keeps_snapshot = Some(false);
            }
            Kind::Command(command) => {
                self.needs_primary |= command.needs_primary;
                self.uses_start_time |= command.uses_start_time;
                self.add_effects(catalog, command, parameters);
                if let Some(ranges) = &mut self.ranges {
                    let range =
                        |it: &Target, mode| (claim(Some(&it.table), &it.columns, parameters), mode);
                    let written = statement.written().zip(command.write_mode);
                    ranges.extend(written.map(|(target, mode)| range(target, mode)));
                    ranges.extend(command.locked.iter().map(|target| range(target, FOR_UPDATE)));
                }
                for upsert in &command.upserts {
                    let columns = conflict_columns(catalog, upsert);
                    for table in catalog.objects.tables_of(&upsert.table) {
                        let columns = if table == upsert.table { &columns[..] } else { &[] };
                        self.conflict_locks.push(conflict_claim(table, columns, parameters));
                    }
                }
                if !self.writes && self.shard.is_none() {
                    let shard = self.key_shard(catalog, statement, &command.locked, parameters);
                    self.digest.get_or_insert(command.digest);
                    self.shard = shard.map(|shard| (shard, command.digest));
                }
                (self.reads, self.writes) = (true, self.writes || command.writes);
            }
        }
    }

    fn add_effects(&mut self, catalog: &Catalog, command: &Command, parameters: &Parameters<'_>) {
        let Command { effects, locked, .. } = command;
        self.needs_primary |= effects.has(&[Effect::NodeLocal, Effect::Unknown]);
        let events = &mut self.events;
        (events.commands, events.is_ending) = (events.commands + 1, false);
        events.runs_code |= command.runs_code;
        events.policy = events.policy.max(command.policy);
        events.has_cursor |=
            command.is_declare || command.runs_code || catalog.has_deferred_triggers;
        events.opens_portal |= command.is_declare;
        events.fetches |= command.is_fetch;
        events.digest.get_or_insert(command.digest);
        events.may_reset_settings |=
            effects.has(&[Effect::Sets, Effect::SetsComputed, Effect::Unknown]);
        self.commits |= effects.has(&[Effect::Commits]);
        if effects.has(&[Effect::LocksAny]) {
            self.locks_any = true;
            self.row_locks.insert(claim(None, &[], parameters));
        }
        for item in effects.items() {
            match item {
                Item::RowLock(table) => {
                    _ = self.row_locks.insert(claim(Some(table), &[], parameters))
                }
                Item::ConflictLock(table) => {
                    self.conflict_locks.push(conflict_claim(table, &[], parameters))
                }
                Item::TableLock(table) if catalog.keys.contains_key(&**table) => {
                    self.table_lock = Some(table.to_string())
                }
                Item::TableLock(_) => self.locks_table = true,
                // Only the primary has the conflicting locks of an undistributed table.
                Item::WriterLock(table) => {
                    self.needs_primary |= !catalog.keys.contains_key(&**table)
                }
                Item::Setting(_) | Item::LocalSetting(_) | Item::Sequence(_) | Item::Missing(_) => {
                }
            }
        }
        for target in locked {
            for table in catalog.objects.tables_of(&target.table) {
                let columns = if table == target.table { &target.columns[..] } else { &[] };
                self.row_locks.insert(claim(Some(table), columns, parameters));
            }
        }
    }

    /// The shard of the statement's key.
    fn key_shard(
        &self,
        catalog: &Catalog,
        statement: &Statement,
        locked: &[Target],
        parameters: &Parameters<'_>,
    ) -> Option<Shard> {
        let mut targets = statement.written().into_iter().chain(locked);
        let Some(key) = self.key.as_ref().filter(|key| !key.is_empty()) else {
            return targets.find_map(|target| shard_of(catalog, target, parameters));
        };
        let known =
            targets.find_map(|target| catalog.keys.get(&target.table)).map(|key| key.r#type);
        let used = [KeyType::Integer, KeyType::Uuid, KeyType::Text]
            .into_iter()
            .filter(|one| catalog.keys.values().any(|key| key.r#type == *one));
        let local = catalog
            .partial
            .iter()
            .flat_map(|schema| schema.key_types_of(&effects::names(&statement.text)));
        known.into_iter().chain(local).chain(used).find_map(|one| one.shard_of_text(key))
    }
}

/// The first value that a statement gives for the shard key.
fn key_value<'a>(key: &Key, target: &'a Target) -> Option<&'a Value> {
    let named = target.columns.iter().find(|(name, _)| *name == key.column);
    named.and_then(|(_, values)| values.first()).or_else(|| target.row.get(key.position)?.as_ref())
}

/// The values that the rows which conflict with an upsert must have.
fn conflict_columns(catalog: &Catalog, upsert: &ConditionalUpsert) -> Vec<(String, Vec<Value>)> {
    let key = catalog.keys.get(&upsert.table);
    // Every unique constraint of such a table includes the shard key.
    let implied = key.filter(|key| key.has_local_writes).map(|key| &key.column);
    let values = |column: &String| {
        let position = match upsert.columns.is_empty() {
            true => key.filter(|key| key.column == *column)?.position,
            false => upsert.columns.iter().position(|name| name.as_ref() == Some(column))?,
        };
        let values = upsert.rows.iter().map(|row| row.get(position)?.clone());
        Some((column.clone(), values.collect::<Option<Vec<_>>>().filter(|it| !it.is_empty())?))
    };
    upsert.arbiter.iter().chain(implied).filter_map(values).collect()
}

/// Like [`claim`], for the rows that an upsert has locked. An empty name stands for every table.
fn conflict_claim(
    table: &str,
    columns: &[(String, Vec<Value>)],
    parameters: &Parameters<'_>,
) -> String {
    let mut json = claim(Some(table).filter(|name| !name.is_empty()), columns, parameters);
    json.insert_str(json.len() - 1, ",\"upsert\"");
    json
}

fn shard_of(catalog: &Catalog, target: &Target, parameters: &Parameters<'_>) -> Option<Shard> {
    let key = catalog.keys.get(&target.table)?;
    match parameters.get(key_value(key, target)?)? {
        Datum { bytes, is_binary: true } => key.r#type.shard_of_binary(bytes),
        Datum { bytes, is_binary: false } => key.r#type.shard_of_text(bytes),
    }
}

/// The JSON for locked rows. It contains only ASCII, which is valid in every client encoding.
fn claim(
    table: Option<&str>,
    columns: &[(String, Vec<Value>)],
    parameters: &Parameters<'_>,
) -> String {
    let encode = |value| {
        let Datum { bytes, is_binary } = parameters.get(value)?;
        Some(format!("{}{}", if is_binary { 'b' } else { 't' }, hex::encode(bytes)))
    };
    let columns = columns.iter().filter_map(|(name, values)| {
        Some((name.clone(), values.iter().map(encode).collect::<Option<Vec<_>>>()?.into()))
    });
    let json = serde_json::json!([table, serde_json::Map::from_iter(columns)]).to_string();
    let escape = |unit: u16| {
        if unit < 128 { char::from(unit as u8).to_string() } else { format!("\\u{unit:04x}") }
    };
    json.encode_utf16().map(escape).collect()
}
