//! Tracks the custom settings that a session may have changed, including through functions that change settings, which
//! the statement text does not reveal. Each worker loads these functions and their callers itself; until then, any
//! statement is assumed to change settings.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use synapsedb_pg::sql::reads::Names;
use synapsedb_pg::sql::statement;
use synapsedb_pg::sql::traits::Flags;

use super::scope_setters::ScopeSetterCache;
use super::worker::Worker;
use crate::servers::connection::Connection;

/// What is to be asked.
const SQL: &str = synapsedb_pg::sql::SETTERS_SQL;
/// A function that was made by another node may be unknown for so long. One that was made through this agent is not.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long is waited until a server is asked again that has refused to answer.
const AGAIN: Duration = Duration::from_secs(5);
/// The maximum number of custom settings that are tracked for one client.
const NAMES_MAX: usize = 1_000;

/// The custom settings (those with two-part names) that a session may have changed.
pub(super) struct CustomSettings {
    names: BTreeSet<String>,
    /// The session has called a function that may change settings of any name.
    has_unknown: bool,
    setters: Rc<SetterCache>,
}

/// The functions of a database that change settings.
#[derive(Default)]
pub(super) struct SetterCache {
    known: RefCell<Option<Rc<SetterSnapshot>>>,
    /// When a server was asked last, if it has not answered since.
    asked: Cell<Option<Instant>>,
    scope: ScopeSetterCache,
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
}

impl SetterSnapshot {
    fn read(rows: Vec<Vec<Option<String>>>, definitions: u64) -> Self {
        let (mut names, mut settings, mut is_any) = (None::<Names>, Vec::new(), false);
        let mut sets_scope = false;
        for row in rows {
            match &row[..] {
                [Some(kind), Some(name)] if kind == "name" => {
                    names.get_or_insert_default().add_function("", name, true);
                }
                [Some(kind), Some(name)] if kind == "setting" => settings.push(name.clone()),
                [Some(kind), _] if kind == "any" => is_any = true,
                [Some(kind), _] if kind == "scope" => sets_scope = true,
                _ => {}
            }
        }
        Self { definitions, since: Instant::now(), names, settings, is_any, sets_scope }
    }
}

impl SetterCache {
    /// What is known and still holds.
    fn fresh(&self, worker: &Worker) -> Option<Rc<SetterSnapshot>> {
        let known = self.known.borrow();
        let known = known.as_ref()?;
        (known.definitions == worker.definitions.load(Ordering::Acquire)).then(|| Rc::clone(known))
    }

    fn must_ask(&self, worker: &Worker, now: Instant) -> bool {
        let is_old =
            |known: Rc<SetterSnapshot>| now.saturating_duration_since(known.since) >= AGE_MAX;
        let is_asked =
            self.asked.get().is_some_and(|asked| now.saturating_duration_since(asked) < AGAIN);
        !is_asked && self.fresh(worker).is_none_or(is_old)
    }
}

impl CustomSettings {
    pub(super) fn new(setters: Rc<SetterCache>) -> Self {
        Self { names: BTreeSet::new(), has_unknown: false, setters }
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

    /// Records the settings that a statement may change by calling functions, and returns the resulting traits.
    pub(super) fn note_calls(&mut self, worker: &Worker, text: &[u8]) -> Flags {
        let unnamed = Flags::MAY_SET.with(Flags::SETS_UNNAMED);
        let Some(known) = self.setters.fresh(worker) else {
            return unnamed.with(self.scope_calls(text));
        };
        let Some(names) = &known.names else { return Flags::default() };
        if names.writing_in(&String::from_utf8_lossy(text)).is_none() {
            return Flags::default();
        }
        self.names.extend(known.settings.iter().cloned());
        self.has_unknown |= known.is_any;
        if known.sets_scope { unnamed.with(Flags::SETS_SCOPE) } else { unnamed }
    }

    /// Returns `SETS_SCOPE` if a statement may call a function that changes the commit scope, as last loaded.
    pub(super) fn scope_calls(&self, text: &[u8]) -> Flags {
        let known = self.setters.known.borrow();
        let names = known.as_ref().filter(|known| known.sets_scope);
        let names = names.and_then(|known| known.names.as_ref());
        let calls =
            names.is_some_and(|names| names.writing_in(&String::from_utf8_lossy(text)).is_some());
        if calls { Flags::SETS_SCOPE } else { Flags::default() }
    }

    /// The routines that set the commit scope. Unlike the other setters, they are validated before each use.
    pub(super) fn scope_setters(&self) -> &ScopeSetterCache {
        &self.setters.scope
    }

    /// Whether the database may have functions that change settings.
    pub(super) fn may_have_setters(&self, worker: &Worker) -> bool {
        self.setters.fresh(worker).is_none_or(|known| known.names.is_some())
    }

    /// Whether this session must load the functions that change settings.
    pub(super) fn must_load_setters(&self, worker: &Worker, now: Instant) -> bool {
        self.setters.must_ask(worker, now)
    }

    /// Loads the functions that change settings from a server whose transaction has ended.
    pub(super) async fn load_setters(
        &self,
        worker: &Worker,
        database: &str,
        server: &mut Connection,
    ) {
        self.setters.asked.set(Some(Instant::now()));
        let definitions = worker.definitions.load(Ordering::Acquire);
        match server.ask(SQL).await {
            Ok(rows) => {
                let known = Rc::new(SetterSnapshot::read(rows, definitions));
                *self.setters.known.borrow_mut() = Some(known);
                self.setters.asked.set(None);
            }
            Err(why) => {
                tracing::debug!(
                    database,
                    "could not load the functions that change settings: {why}"
                );
            }
        }
    }
}
