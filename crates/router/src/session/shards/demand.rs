//! Determines from its statements where a request should run, and which rows it locks. Performs no I/O.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::Shard;
use synapsedb_core::shard::key::KeyType;
use synapsedb_pg::sql::effects::{Effect, Item};
use synapsedb_pg::sql::targets::{self, Target, Value};
use synapsedb_pg::sql::traits::{Flags, Traits, contains};
use synapsedb_pg::sql::{commits, effects};

use super::bind::{Datum, Parameters};
use super::row_versions;

/// The statements that can run on any owner, apart from those that only set up a transaction.
const PORTABLE: [&str; 18] = [
    "select",
    "insert",
    "update",
    "delete",
    "merge",
    "with",
    "values",
    "table",
    "copy",
    "explain",
    "declare",
    "fetch",
    "move",
    "close",
    "call",
    "notify",
    "deallocate",
    "truncate",
];

/// The functions that return the start of the transaction, which a move would change.
const START_TIME: [&str; 7] = [
    "now",
    "transaction_timestamp",
    "current_timestamp",
    "current_date",
    "current_time",
    "localtimestamp",
    "localtime",
];

/// What some statements require.
#[derive(Default)]
pub(crate) struct Demand {
    /// One of them takes a snapshot.
    pub(crate) reads: bool,
    /// One of them writes, and the first has decided on `shard`.
    writes: bool,
    /// The shard of the first key, and a digest of its statement's names.
    pub(crate) shard: Option<(Shard, u64)>,
    /// That digest for the first statement.
    pub(crate) digest: Option<u64>,
    /// They are correct only on the primary.
    pub(crate) needs_primary: bool,
    pub(crate) may_take_advisory_lock: bool,
    /// They use the time at which the transaction started.
    pub(crate) uses_start_time: bool,
    /// The rows that they lock, as elements of the argument of `synapsedb.claim_row_locks()`.
    pub(crate) row_locks: BTreeSet<String>,
    /// A distributed table that they lock.
    pub(crate) table_lock: Option<String>,
    /// They call a routine that ends transactions.
    pub(crate) commits: bool,
    /// The value of `synapsedb.shard_key` after them.
    pub(crate) key: Option<Vec<u8>>,
}

impl Demand {
    /// A demand for which no key is searched.
    pub(crate) fn without_routing() -> Self {
        Self { writes: true, ..Self::default() }
    }

    /// Adds a query string.
    pub(crate) fn add(&mut self, catalog: &Catalog, text: &[u8], parameters: &Parameters<'_>) {
        for statement in commits::texts(text) {
            let names = effects::names(statement);
            let verb = names.first().map_or("", String::as_str);
            if effects::is_transaction_setup(statement) {
                self.needs_primary |= contains(statement, b"serializable");
                self.key = targets::shard_key(statement).or(self.key.take());
            } else if !matches!(verb, "commit" | "end" | "rollback" | "abort") {
                let traits = Traits::of(statement).flags;
                self.needs_primary |= !PORTABLE.contains(&verb)
                    || row_versions::need_primary(catalog, &names)
                    || verb != "call" && traits.has(Flags::MAY_HOLD.with(Flags::CREATES));
                self.uses_start_time |=
                    names.iter().any(|name| START_TIME.contains(&name.as_str()));
                let shard = self.add_statement(catalog, statement, traits, parameters);
                if !self.writes && self.shard.is_none() {
                    let mut digest = DefaultHasher::new();
                    names.hash(&mut digest);
                    self.digest.get_or_insert(digest.finish());
                    self.shard = shard.map(|shard| (shard, digest.finish()));
                }
                (self.reads, self.writes) = (true, self.writes || traits.has(Flags::WRITES));
            }
        }
    }

    /// Returns the shard of the statement's key.
    fn add_statement(
        &mut self,
        catalog: &Catalog,
        statement: &[u8],
        traits: Flags,
        parameters: &Parameters<'_>,
    ) -> Option<Shard> {
        let (effects, locked) =
            (catalog.objects.effects_of(statement, traits), targets::locked(statement));
        let is_node_local = effects.has(&[Effect::NodeLocal, Effect::Unknown]);
        self.needs_primary |= is_node_local;
        self.may_take_advisory_lock |= is_node_local;
        self.commits |= effects.has(&[Effect::Commits]);
        if effects.has(&[Effect::LocksAny]) {
            self.row_locks.insert(claim(None, &[], parameters));
        }
        for item in effects.items() {
            match item {
                Item::RowLock(table) => {
                    _ = self.row_locks.insert(claim(Some(table), &[], parameters))
                }
                Item::TableLock(table) if catalog.keys.contains_key(&**table) => {
                    self.table_lock = Some(table.to_string())
                }
                Item::TableLock(_) | Item::Setting(_) | Item::Sequence(_) | Item::Missing(_) => {}
            }
        }
        for target in &locked {
            for table in catalog.objects.tables_of(&target.table) {
                let columns = if table == target.table { &target.columns[..] } else { &[] };
                self.row_locks.insert(claim(Some(table), columns, parameters));
            }
        }
        if self.writes {
            return None;
        }
        let written = targets::written(statement);
        let mut targets = written.iter().chain(&locked);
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
            .flat_map(|schema| schema.key_types_of(&effects::names(statement)));
        known.into_iter().chain(local).chain(used).find_map(|one| one.shard_of_text(key))
    }
}

fn shard_of(catalog: &Catalog, target: &Target, parameters: &Parameters<'_>) -> Option<Shard> {
    let key = catalog.keys.get(&target.table)?;
    let named = target
        .columns
        .iter()
        .find(|(name, _)| *name == key.column)
        .and_then(|(_, values)| values.first());
    match parameters.get(named.or_else(|| target.row.get(key.position)?.as_ref())?)? {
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
