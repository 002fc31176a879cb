//! Tracks the custom settings that a session may have changed, including through functions that change settings, which
//! the statement text does not reveal. Each worker loads these functions and their callers itself; until then, any
//! statement is assumed to change settings.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::reads::Names;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{session_scope, statement};
use tokio::sync::Mutex;

use super::scope_setters::ScopeSetterCache;
use super::worker::Worker;
use crate::servers::connection::{Connection, QueryError};

/// What is to be asked.
const SQL: &str = synapsedb_pg::sql::SETTERS_SQL;
/// How long a change can stay unknown if it was not announced, as in a database that is not replicated.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long is waited until a server is asked again that has refused to answer.
const AGAIN: Duration = Duration::from_secs(5);
/// The maximum number of custom settings that are tracked for one client.
const NAMES_MAX: usize = 1_000;
/// A transaction with more text than this is assumed to change settings while the functions are unknown.
const UNVERIFIED_BYTES_MAX: usize = 64 << 10;

/// The custom settings (those with two-part names) that a session may have changed.
pub(super) struct CustomSettings {
    names: BTreeSet<String>,
    /// The session has called a function that may change settings of any name.
    has_unknown: bool,
    /// Words of the transaction that may have been passed to `set_config` as names.
    pub(super) guessed: BTreeSet<String>,
    /// The transaction may have changed settings other than those in `names`.
    has_general: bool,
    /// The transaction has run while the functions were unknown.
    is_unverified: bool,
    /// The statements that it has run meanwhile.
    unverified_text: Vec<u8>,
    /// Such statements of a transaction whose connection was lost before its settings were read.
    lost_text: Vec<u8>,
    /// A statement of the transaction changes settings or names something that may do so.
    has_setter: bool,
    setters: Rc<SetterCache>,
    /// The functions on the node of the current transaction.
    node: Rc<NodeSetters>,
}

/// The functions of a database that change settings.
#[derive(Default)]
pub(super) struct SetterCache {
    /// Nodes apply DDL at different times.
    nodes: RefCell<BTreeMap<NodeId, Rc<NodeSetters>>>,
    /// The snapshot that was loaded last, from any node.
    latest: RefCell<Option<Rc<SetterSnapshot>>>,
    scope: ScopeSetterCache,
}

#[derive(Default)]
struct NodeSetters {
    known: RefCell<Option<Rc<SetterSnapshot>>>,
    /// When the server last rejected the query.
    refused: Cell<Option<Instant>>,
    /// Held while the server is queried.
    loading: Mutex<()>,
}

/// The functions that change settings, as of one point in time.
struct SetterSnapshot {
    /// The count of changes that had passed before the server was asked.
    definitions: u64,
    since: Instant,
    /// What changes settings; nothing in most databases.
    names: Option<Names>,
    /// The settings with a class that it changes.
    settings: Vec<String>,
    /// It may change others, too.
    is_any: bool,
    /// It may change the commit scope.
    sets_scope: bool,
    /// Those of `names` that may change more than `settings`.
    general: Names,
    /// All routines that were examined.
    routines: HashSet<String>,
    /// Stored code calls `currval` or `lastval`.
    reads_values: bool,
    /// A view uses a sequence.
    views_draw: bool,
}

impl SetterSnapshot {
    /// Whether a statement names something that changes settings.
    fn is_named_in(&self, text: &[u8]) -> bool {
        self.names
            .as_ref()
            .is_some_and(|names| names.writing_in(&String::from_utf8_lossy(text)).is_some())
    }

    fn read(rows: &[Vec<Option<String>>], definitions: u64) -> Self {
        let of = |wanted: &'static str| {
            rows.iter().filter_map(move |row| match &row[..] {
                [Some(kind), Some(name)] if kind == wanted => Some(name.clone()),
                _ => None,
            })
        };
        let has = |kind| of(kind).next().is_some();
        let names = |kind| {
            let mut names = Names::default();
            of(kind).for_each(|name| names.add_function("", &name, true));
            names
        };
        Self {
            definitions,
            since: Instant::now(),
            names: has("name").then(|| names("name")),
            settings: of("setting").collect(),
            is_any: has("any"),
            sets_scope: has("scope"),
            general: names("general"),
            routines: of("routine").collect(),
            reads_values: has("reads_values"),
            views_draw: has("views_draw"),
        }
    }
}

impl NodeSetters {
    /// What is known and still holds.
    fn fresh(&self, worker: &Worker) -> Option<Rc<SetterSnapshot>> {
        self.known.borrow().clone().filter(|known| known.definitions == worker.schema.routines())
    }

    /// Returns a snapshot that `is_sufficient`, and loads one unless another session has just done so.
    async fn load(
        &self,
        worker: &Worker,
        server: &mut Connection,
        is_sufficient: impl Fn(&SetterSnapshot) -> bool,
    ) -> Option<Rc<SetterSnapshot>> {
        let _loading = self.loading.lock().await;
        let known = self.known.borrow().clone().filter(|known| is_sufficient(known));
        if known.is_some() || self.refused.get().is_some_and(|since| since.elapsed() < AGAIN) {
            return known;
        }
        let definitions = worker.schema.routines();
        let rows = server.ask(SQL).await.inspect_err(|why| {
            tracing::debug!("could not load the functions that change settings: {why}");
            self.refused.set(matches!(why, QueryError::Refused(_)).then(Instant::now));
        });
        let known = rows.ok().map(|rows| Rc::new(SetterSnapshot::read(&rows, definitions)));
        self.known.borrow_mut().clone_from(&known);
        known
    }
}

impl CustomSettings {
    pub(super) fn new(setters: Rc<SetterCache>) -> Self {
        let (names, guessed, has_unknown, has_general, is_unverified, node) = Default::default();
        Self {
            names,
            guessed,
            has_unknown,
            has_general,
            is_unverified,
            unverified_text: Vec::new(),
            lost_text: Vec::new(),
            has_setter: false,
            setters,
            node,
        }
    }

    /// The session has been assigned a connection to `node`.
    pub(super) fn assign(&mut self, node: NodeId) {
        self.node = Rc::clone(self.setters.nodes.borrow_mut().entry(node).or_default());
        (self.has_general, self.has_setter) = (false, false);
        self.guessed.clear();
        self.unverified_text = Vec::new();
    }

    /// The connection was lost after the transaction. The next one must show whether settings were lost with it.
    pub(super) fn defer_verification(&mut self) {
        self.lost_text.append(&mut self.unverified_text);
    }

    pub(super) fn is_verification_deferred(&self) -> bool {
        !self.lost_text.is_empty()
    }

    /// Whether the transaction on the lost connection named something that changes settings.
    pub(super) async fn has_lost_settings(
        &mut self,
        worker: &Worker,
        server: &mut Connection,
    ) -> bool {
        let version = worker.schema.routines();
        let known = self.node.load(worker, server, |known| known.definitions >= version).await;
        known.is_some_and(|known| {
            self.setters.latest.replace(Some(Rc::clone(&known)));
            known.is_named_in(&std::mem::take(&mut self.lost_text))
        })
    }

    /// Whether the transaction's statements suggest a changed setting. Otherwise an inspection is only a precaution.
    pub(super) fn has_setter(&self) -> bool {
        self.has_setter
    }

    /// Whether settings other than [`names`](Self::names) may have been changed on the current connection.
    pub(super) fn has_general(&self) -> bool {
        self.has_general
    }

    /// Whether a routine, view or default calls `currval` or `lastval`.
    pub(super) fn has_value_readers(&self) -> bool {
        self.setters.latest.borrow().as_ref().is_some_and(|known| known.reads_values)
    }

    /// Whether a query may advance a sequence through a view.
    pub(super) fn may_views_draw(&self) -> bool {
        self.is_unverified
            || self.node.known.borrow().as_ref().is_some_and(|known| known.views_draw)
    }

    pub(super) fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    pub(super) fn into_names(self) -> BTreeSet<String> {
        self.names
    }

    /// Restores the names after a handover.
    pub(super) fn set_names(&mut self, names: BTreeSet<String>) {
        self.names = names;
    }

    /// Whether settings of unknown names may have been changed since the last call.
    pub(super) fn take_has_unknown(&mut self) -> bool {
        std::mem::take(&mut self.has_unknown)
    }

    /// Records the custom settings that a statement names.
    pub(super) fn note_names(&mut self, text: &[u8]) {
        if self.names.len() < NAMES_MAX {
            self.names.extend(statement::custom_names(text));
        }
    }

    /// Records the two-part names in the text or the parameters of a statement that sets a parameter without naming it.
    pub(super) fn guess_names(&mut self, bytes: &[u8], traits: Flags) {
        if !traits.has(Flags::MAY_SET) || !traits.has(Flags::SETS_UNNAMED) {
            return;
        }
        let words = bytes.split(|byte| !byte.is_ascii_alphanumeric() && !b"_.".contains(byte));
        let names = words.filter(|word| word.contains(&b'.') && word[0].is_ascii_alphabetic());
        let room = NAMES_MAX.saturating_sub(self.guessed.len());
        self.guessed
            .extend(names.take(room).map(|name| String::from_utf8_lossy(name).to_lowercase()));
    }

    /// Records the settings that a statement with these `traits` may change, and returns the traits of its functions.
    pub(super) fn note_calls(&mut self, worker: &Worker, text: &[u8], traits: Flags) -> Flags {
        self.has_general |= traits.has(Flags::MAY_SET) && !session_scope::sets_only_custom(text);
        self.has_setter |= traits.has(Flags::MAY_SET);
        // ALTER ROLE and its like name parameters of other sessions.
        if traits.has(Flags::SETS_UNNAMED)
            && (traits.has(Flags::MAY_HOLD) || !traits.has(Flags::UTILITY))
        {
            self.guess_names(text, traits);
        }
        let unnamed = Flags::MAY_SET.with(Flags::SETS_UNNAMED);
        let Some(known) = self.node.fresh(worker) else {
            self.is_unverified = true;
            if self.unverified_text.len() + text.len() < UNVERIFIED_BYTES_MAX {
                self.unverified_text.extend(text.iter().chain(b"\n;"));
            } else {
                self.has_setter = true;
            }
            self.has_setter |= traits.has(Flags::CALLS)
                || self
                    .setters
                    .latest
                    .borrow()
                    .as_ref()
                    .is_some_and(|known| known.is_named_in(text));
            return unnamed.with(self.scope_calls(text));
        };
        if !known.is_named_in(text) {
            return Flags::default();
        }
        self.has_setter = true;
        self.names.extend(known.settings.iter().cloned());
        if known.general.writing_in(&String::from_utf8_lossy(text)).is_none() {
            return Flags::MAY_SET;
        }
        self.has_general = true;
        self.has_unknown |= known.is_any;
        if known.sets_scope { unnamed.with(Flags::SETS_SCOPE) } else { unnamed }
    }

    /// Returns `SETS_SCOPE` if a statement may call a function that changes the commit scope, as last loaded.
    pub(super) fn scope_calls(&self, text: &[u8]) -> Flags {
        let known = self.setters.latest.borrow();
        let calls = known.as_ref().is_some_and(|known| known.sets_scope && known.is_named_in(text));
        if calls { Flags::SETS_SCOPE } else { Flags::default() }
    }

    /// The routines that set the commit scope. Unlike the other setters, they are validated before each use.
    pub(super) fn scope_setters(&self) -> &ScopeSetterCache {
        &self.setters.scope
    }

    /// Whether the database may have functions that change settings.
    pub(super) fn may_have_setters(&self, worker: &Worker) -> bool {
        self.node.fresh(worker).is_none_or(|known| known.names.is_some())
    }

    /// Whether this session must load the functions that change settings.
    pub(super) fn must_load_setters(&self, worker: &Worker, now: Instant) -> bool {
        self.node.fresh(worker).is_none_or(|known| {
            now.saturating_duration_since(known.since) >= AGE_MAX
                && self.node.loading.try_lock().is_ok()
        })
    }

    /// Brings the functions up to date after a transaction that has named `routines`. If it may have called
    /// an unknown function, it counts as having called every function; the resulting traits are returned.
    pub(super) async fn verify(
        &mut self,
        worker: &Worker,
        server: &mut Connection,
        routines: &[String],
    ) -> Flags {
        self.has_setter |= !routines.is_empty();
        let version = worker.schema.routines();
        let covers = |known: &SetterSnapshot| {
            known.definitions >= version
                && routines.iter().all(|name| known.routines.contains(name))
        };
        let is_unsafe = std::mem::take(&mut self.is_unverified)
            || !self.node.known.borrow().as_deref().is_some_and(covers);
        // Another session may have loaded the routines since this one named them.
        if !is_unsafe && routines.is_empty() && !self.must_load_setters(worker, Instant::now()) {
            return Flags::default();
        }
        let is_sufficient =
            |known: &SetterSnapshot| covers(known) && known.since.elapsed() < AGE_MAX;
        if let Some(known) = Box::pin(self.node.load(worker, server, is_sufficient)).await {
            self.names.extend(known.settings.iter().cloned());
            self.has_unknown |= known.is_any;
            self.setters.latest.replace(Some(known));
        } else {
            self.has_unknown = true;
        }
        self.has_general = true;
        Flags::MAY_SET.with(Flags::SETS_UNNAMED)
    }
}
