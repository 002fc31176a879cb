//! Which functions of a database change settings of their session, and what calls them: the words of a statement do not
//! tell. Each worker asks for itself; until it knows, any statement may do so.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use synapsedb_pg::sql::reads::Names;
use synapsedb_pg::sql::traits::Flags;

use super::Session;
use super::worker::Worker;
use crate::servers::connection::Connection;

/// What is to be asked.
const SQL: &str = synapsedb_pg::sql::SETTERS_SQL;
/// A function that was made by another node may be unknown for so long. One that was made through this agent is not.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long is waited until a server is asked again that has refused to answer.
const AGAIN: Duration = Duration::from_secs(5);

/// What is known of a database.
#[derive(Default)]
pub(super) struct Setters {
    known: RefCell<Option<Rc<Known>>>,
    /// When a server was asked last, if it has not answered since.
    asked: Cell<Option<Instant>>,
}

/// As it was at one moment.
struct Known {
    /// The count of changes that had passed before the server was asked.
    definitions: u64,
    since: Instant,
    /// What changes settings; nothing in most databases.
    names: Option<Names>,
    /// The settings with a class that it changes.
    settings: Vec<String>,
    /// It may change others, too.
    is_any: bool,
}

impl Known {
    fn read(rows: Vec<Vec<Option<String>>>, definitions: u64) -> Self {
        let (mut names, mut settings, mut is_any) = (None::<Names>, Vec::new(), false);
        for row in rows {
            match &row[..] {
                [Some(kind), Some(name)] if kind == "name" => {
                    names.get_or_insert_default().add_function("", name, true);
                }
                [Some(kind), Some(name)] if kind == "setting" => settings.push(name.clone()),
                [Some(kind), _] if kind == "any" => is_any = true,
                _ => {}
            }
        }
        Self { definitions, since: Instant::now(), names, settings, is_any }
    }
}

impl Setters {
    /// What is known and still holds.
    fn fresh(&self, worker: &Worker) -> Option<Rc<Known>> {
        let known = self.known.borrow();
        let known = known.as_ref()?;
        (known.definitions == worker.definitions.load(Ordering::Acquire)).then(|| Rc::clone(known))
    }

    fn must_ask(&self, worker: &Worker, now: Instant) -> bool {
        let is_old = |known: Rc<Known>| now.saturating_duration_since(known.since) >= AGE_MAX;
        let is_asked =
            self.asked.get().is_some_and(|asked| now.saturating_duration_since(asked) < AGAIN);
        !is_asked && self.fresh(worker).is_none_or(is_old)
    }
}

impl Session {
    /// Whether this session is to ask what changes settings.
    pub(super) fn must_learn_setters(&self, now: Instant) -> bool {
        self.setters.must_ask(&self.worker, now)
    }

    /// Asks the server at hand, whose transaction has ended.
    pub(super) async fn learn_setters(&mut self, server: &mut Connection) {
        self.setters.asked.set(Some(Instant::now()));
        let definitions = self.worker.definitions.load(Ordering::Acquire);
        match server.ask(SQL).await {
            Ok(rows) => {
                let known = Rc::new(Known::read(rows, definitions));
                *self.setters.known.borrow_mut() = Some(known);
                self.setters.asked.set(None);
            }
            Err(why) => {
                let database = &self.account.database;
                tracing::debug!(database, "which functions change settings is not known: {why}");
            }
        }
    }

    /// What a text does beside what its words say: it may call what changes settings.
    pub(super) fn sets_by_calls(&mut self, text: &[u8]) -> Flags {
        let unnamed = Flags::MAY_SET.with(Flags::SETS_UNNAMED);
        let Some(known) = self.setters.fresh(&self.worker) else { return unnamed };
        let Some(names) = &known.names else { return Flags::default() };
        if names.writing_in(&String::from_utf8_lossy(text)).is_none() {
            return Flags::default();
        }
        self.custom.extend(known.settings.iter().cloned());
        self.has_set_any |= known.is_any;
        unnamed
    }

    /// The unnamed statement is used, of which the words may do this.
    pub(super) fn note_use_of_unnamed(&mut self, traits: Flags) {
        self.traits = self.traits.with(traits);
        // In most databases nothing sets anything but what says so.
        let sets = traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        if sets || self.setters.fresh(&self.worker).is_none_or(|known| known.names.is_some()) {
            let text = self.unnamed.text().to_vec();
            let seen = self.note_use(&text, traits);
            self.note_change(&text, seen);
        }
    }

    /// A text is used that was prepared before, of which the words may do this. Answers all that it may do.
    pub(super) fn note_use(&mut self, text: &[u8], traits: Flags) -> Flags {
        let seen = traits.with(self.sets_by_calls(text));
        self.traits = self.traits.with(seen);
        seen
    }
}
