//! Makes `currval` and `lastval` follow the client.
//!
//! After a transaction that may have advanced a sequence, the router reads the values and discards them on the server.
//! A backend's values cannot be set, so later calls are rewritten to functions that fall back on the saved values. A
//! value that the router could not read is undefined; it is never an older value or that of another client.

use std::collections::BTreeSet;
use std::rc::Rc;

use synapsedb_pg::quote;
use synapsedb_pg::sql::effects::{Effect, Effects, Item};
use synapsedb_pg::sql::sequence_use::{self, Use};
use synapsedb_pg::sql::traits::Flags;

use crate::servers::connection::{Connection, put_call};
use crate::servers::pool::Pool;
use crate::servers::sequence_state::{LAST, Residue, Values};
use crate::servers::trailing_call::TrailingCall;
use crate::session::client::ClientStream;
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;

/// How many values a session keeps.
const SAVED_MAX: usize = 10_000;

/// A session's sequence values.
#[derive(Default)]
pub(crate) struct SequenceValues {
    pub(crate) saved: Values,
    /// The version of the schema in which the sequence of `lastval` is known to exist.
    last_version: Option<u64>,
    draws: Option<Box<Draws>>,
    /// Shared with the connection on which the session's latest values remain, if any.
    owner: Rc<()>,
}

/// The sequences that may have been advanced since the values were last read from the server.
#[derive(Default)]
struct Draws {
    sequences: BTreeSet<u32>,
    /// `sequences` may be incomplete.
    is_dynamic: bool,
    /// The server's statistics and `lastval` may not reveal every sequence that was used.
    needs_full_search: bool,
    /// A transaction has ended.
    has_ended: bool,
}

impl SequenceValues {
    /// Whether the server connection may have values that are not saved.
    pub(crate) fn is_pending(&self) -> bool {
        self.draws.is_some()
    }

    /// Records the sequences that a statement may advance.
    pub(crate) fn note_effects(&mut self, effects: &Effects) {
        for item in effects.items() {
            if let Item::Sequence(oid) = item {
                self.draws.get_or_insert_default().sequences.insert(*oid);
            }
        }
        let is_dynamic = effects.has(&[Effect::DrawsAny, Effect::Unknown]);
        if is_dynamic || effects.has(&[Effect::Draws]) {
            let draws = self.draws.get_or_insert_default();
            draws.is_dynamic |= is_dynamic;
            draws.needs_full_search |= effects.has(&[Effect::SetsAnySequence]);
        }
    }

    pub(crate) fn transaction_ended(&mut self) {
        if let Some(draws) = &mut self.draws {
            draws.needs_full_search |= std::mem::replace(&mut draws.has_ended, true);
        }
    }

    /// The recorded statements were not executed.
    pub(crate) fn cancel(&mut self) {
        self.draws = None;
    }

    /// The server connection was closed, possibly with newer values than the saved ones.
    pub(crate) fn lose(&mut self) {
        if self.draws.take().is_some() {
            (self.saved, self.owner) = Default::default();
        }
    }

    /// Makes a pool prefer the connection that still holds the sequence values.
    pub(crate) fn prefer_own(&self, pool: &Pool) {
        if Rc::strong_count(&self.owner) > 1 {
            pool.prefer(&self.owner);
        }
    }

    /// The values on a connection that are not the session's current ones.
    fn inherited<'a>(&self, server: &'a Connection) -> Option<&'a Residue> {
        server.residue.as_ref().filter(|residue| !Rc::ptr_eq(&residue.owner, &self.owner))
    }

    /// Takes the result of `synapsedb.take_sequence_values()`, and updates `residue` with it.
    fn save(&mut self, words: &str, residue: &mut Residue, is_inherited: bool) {
        if words.contains("incomplete") || self.saved.len() >= SAVED_MAX {
            self.saved.clear();
        }
        residue.has_cache |= words.contains("cached");
        let pairs = || {
            let pairs = words.split(' ').filter_map(|word| word.split_once('='));
            pairs.map(|(key, value)| (key, value.parse::<i64>().ok()))
        };
        let is_new = |key: &str, value| !is_inherited || residue.values.get(key).copied() != value;
        for (key, value) in pairs() {
            // Two sequences can return the same number.
            let is_own = is_new(key, value)
                || key == LAST && pairs().any(|(key, same)| same == value && is_new(key, same));
            match value {
                Some(value) if is_own => _ = self.saved.insert(key.to_owned(), value),
                Some(value) if self.saved.get(key) == Some(&value) => {}
                Some(_) | None => _ = self.saved.remove(key),
            }
        }
        residue.values.extend(pairs().filter_map(|(key, value)| Some((key.to_owned(), value?))));
    }

    /// Returns the string to execute instead of the current statement, if that reads saved values.
    pub(crate) fn rewrite(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
        text: &[u8],
        traits: Flags,
        server: &Connection,
    ) -> Option<Vec<u8>> {
        let mut calls = Vec::new();
        if settings.effects.current().effects.has(&[Effect::ReadsSequence])
            && context.baseline.dedicated.is_none()
        {
            sequence_use::scan(text, &mut |found| {
                calls.push(match found {
                    Use::Currval(range) => (range, false),
                    Use::Lastval(range) => (range, true),
                })
            });
        }
        if calls.is_empty() {
            return None;
        }
        context.account.reads_sequence_values.set(true);
        let inherited = self.inherited(server).map(|residue| &residue.values);
        if self.saved.is_empty() && inherited.is_none()
            || server.sequence_function.is_none()
            || settings.reads_differently(traits)
        {
            return None;
        }
        let (mut rewritten, mut from) = (Vec::new(), 0);
        for (range, is_lastval) in calls {
            rewritten.extend(&text[from..range.start]);
            rewritten.extend(
                self.replacement(
                    context,
                    settings,
                    is_lastval,
                    inherited.unwrap_or(&Values::new()),
                )
                .bytes(),
            );
            from = range.end;
        }
        rewritten.extend(&text[from..]);
        Some(rewritten)
    }

    /// The start of the call that replaces `lastval(` or `currval(`.
    fn replacement(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
        is_lastval: bool,
        inherited: &Values,
    ) -> String {
        let saved = &self.saved;
        if is_lastval {
            // After a write, a value that equals the inherited one may be new.
            let is_ambiguous = !inherited.is_empty() && settings.traits().has(Flags::WRITES);
            let may_be_dropped = settings.traits().has(Flags::UTILITY)
                || self.last_version != Some(context.worker.schema.relations());
            let sources = saved.iter().filter(|(key, value)| {
                may_be_dropped && *key != LAST && saved.get(LAST) == Some(value)
            });
            let sources = quote::literal(
                &serde_json::json!(Vec::from_iter(sources.map(|(key, _)| key))).to_string(),
            );
            let [saved, inherited] =
                [saved.get(LAST).filter(|_| !is_ambiguous), inherited.get(LAST)]
                    .map(|value| value.map_or("null".to_owned(), i64::to_string));
            return format!(" synapsedb.lastval({saved}, {inherited}, {sources}");
        }
        let [saved, inherited] =
            [saved, inherited].map(|values| quote::literal(&serde_json::json!(values).to_string()));
        format!(" synapsedb.currval({saved}, {inherited}, ")
    }

    /// Whether a connection's values must be discarded before the session uses it. Preallocated values are not wasted
    /// as long as nothing reads the values.
    pub(crate) fn must_discard(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
        server: &Connection,
    ) -> bool {
        self.inherited(server).is_some_and(|residue| {
            !residue.has_cache
                || context.account.reads_sequence_values.get()
                || settings.effects.total_on(server.node()).has(&[Effect::ReadsSequence])
        })
    }

    /// Appends the call that reads the values to a request that ends the transaction, if the result cannot depend on
    /// anything that the router learns later. `readies` is the number of outstanding ReadyForQuery messages.
    pub(crate) fn pipeline_read(
        &self,
        context: &SessionContext,
        settings: &ClientSettings,
        server: &mut Connection,
        readies: usize,
        out: &mut Vec<u8>,
    ) {
        let (Some(draws), Some(function)) = (&self.draws, server.sequence_function) else {
            return;
        };
        let is_plain = !draws.has_ended
            && server.residue.is_none()
            && !context.keeps_server()
            && !settings.traits().has(Flags::MAY_HOLD)
            && !settings.effects.exist(&[Effect::ReadsSequence])
            && !settings.effects.is_pending();
        if is_plain {
            let arguments = Arguments::new(draws, None, false);
            put_call(out, function, &arguments.values());
            server.trailing_call = Some(TrailingCall::after(readies));
        }
    }

    /// Takes the result of that call. After a failure, the values are read again before the connection is released.
    pub(crate) fn trailing_call_ended(
        &mut self,
        context: &SessionContext,
        client: &mut ClientStream,
        server: &mut Connection,
        result: Option<&str>,
    ) {
        client.pacing.note_backlog(!client.inbox.is_empty());
        if result.is_some() {
            self.draws = None;
            self.save_result(server, result, false, context.worker.schema.relations());
        }
    }

    /// Saves the values of a connection that is about to be released.
    pub(crate) async fn read_values(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
        server: &mut Connection,
    ) {
        let Some(draws) = self.draws.take() else {
            return;
        };
        let (version, residue) = (context.worker.schema.relations(), server.residue.as_ref());
        // Calls in stored code are not rewritten, and succeed only on this connection.
        let keeps = residue.is_some_and(|it| it.has_cache)
            || settings.effects.exist(&[Effect::ReadsSequence]);
        let arguments = Arguments::new(&draws, residue.and_then(|it| it.values.get(LAST)), keeps);
        let words = take_values(server, &arguments).await;
        self.save_result(server, words.as_deref(), keeps, version);
    }

    /// Saves the result of a call in this version of the schema. The call discards the values unless it `keeps` them.
    fn save_result(
        &mut self,
        server: &mut Connection,
        words: Option<&str>,
        mut keeps: bool,
        version: u64,
    ) {
        let is_inherited = self.inherited(server).is_some();
        let mut residue = server.residue.take().unwrap_or_default();
        if let Some(words) = words {
            self.save(words, &mut residue, is_inherited);
            self.last_version = words.starts_with(LAST).then_some(version);
        } else {
            self.saved.clear();
            (server.sequence_function, residue.has_cache, keeps) = (None, false, true);
        }
        self.owner = Rc::default();
        if keeps || residue.has_cache {
            residue.owner = if is_inherited { Rc::default() } else { Rc::clone(&self.owner) };
            server.residue = Some(residue);
        }
    }
}

/// The arguments of `synapsedb.take_sequence_values()`.
struct Arguments([Option<String>; 5]);

impl Arguments {
    fn new(draws: &Draws, last: Option<&i64>, keeps: bool) -> Self {
        let oids: Vec<_> = draws.sequences.iter().map(u32::to_string).collect();
        let flag = |value| Some(if value { "t" } else { "f" }.to_owned());
        Self([
            Some(format!("{{{}}}", oids.join(","))),
            flag(draws.is_dynamic),
            flag(!draws.needs_full_search),
            last.map(i64::to_string),
            flag(keeps),
        ])
    }

    fn values(&self) -> [Option<&[u8]>; 5] {
        self.0.each_ref().map(|value| value.as_deref().map(str::as_bytes))
    }
}

/// Calls `synapsedb.take_sequence_values()`; `None` if the database lacks the function or the call fails.
async fn take_values(server: &mut Connection, arguments: &Arguments) -> Option<String> {
    let function = server.find_sequence_function().await?;
    let words = server.call(function, &arguments.values()).await;
    words.inspect_err(|error| tracing::debug!("could not read sequence values: {error}")).ok()
}
