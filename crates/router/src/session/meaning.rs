//! By which settings the texts of a session are understood: those that it has, and those that the transaction at hand
//! has set.

use std::rc::Rc;

use synapsedb_pg::sql::meaning::{self, Change};
use synapsedb_pg::sql::traits::Flags;

use super::Session;
use super::statements::{Facts, Meaning, Statement};
use crate::servers::connection::Connection;
use crate::servers::settings::Settings;

/// Longer texts that set something are not kept.
const TEXT_BYTES_MAX: usize = 256;
/// What was set by text for a transaction has this name, which no setting has.
const BY_TEXT: &str = "";

/// What a transaction has changed of the meaning of texts.
#[derive(Debug)]
pub(super) enum Changed {
    /// These settings and texts tell all of it: whoever has said the same means the same.
    Told(Rc<Meaning>),
    /// Nobody can say what it is.
    Somehow,
}

/// Those of the settings that decide what a text means.
pub(super) fn decisive(settings: &Settings) -> Settings {
    let decisive = settings.iter().filter(|(name, _)| meaning::is_decisive(name));
    decisive.map(|(name, value)| (name.clone(), value.clone())).collect()
}

impl Session {
    /// A text passes that may change how those behind it are understood.
    pub(super) fn note_change(&mut self, text: &[u8], seen: Flags) {
        let sets = seen.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        // To a savepoint: what was set since is not any more.
        let returns = self.changed.is_some()
            && !seen.has(Flags::END)
            && text
                .trim_ascii_start()
                .get(..8)
                .is_some_and(|verb| verb.eq_ignore_ascii_case(b"rollback"));
        if !sets && !returns {
            return;
        }
        let change = match seen.has(Flags::SETS_UNNAMED) || returns {
            true => Change::Literals,
            false => meaning::change(text),
        };
        let is_told = !returns
            && !seen.has(Flags::SETS_UNNAMED.with(Flags::CALLS))
            && text.len() <= TEXT_BYTES_MAX;
        self.changed = match (change, self.changed.take()) {
            (Change::Nothing, before) => before,
            (_, Some(Changed::Somehow)) => Some(Changed::Somehow),
            (_, before) if is_told => {
                let before = match &before {
                    Some(Changed::Told(told)) => told,
                    _ => &self.meaning,
                };
                let mut settings = before.settings.clone();
                let texts = settings.entry(BY_TEXT.to_owned()).or_default();
                texts.push_str(&String::from_utf8_lossy(text));
                texts.push(';');
                Some(Changed::Told(self.worker.statements.meaning(settings)))
            }
            // PostgreSQL looks again what a name means.
            (Change::Names, before) => before,
            (Change::Literals, _) => Some(Changed::Somehow),
        };
    }

    /// How a text is understood now; `None` if nobody can say.
    pub(super) fn meaning_now(&self) -> Option<&Rc<Meaning>> {
        match &self.changed {
            None => Some(&self.meaning),
            Some(Changed::Told(told)) => Some(told),
            Some(Changed::Somehow) => None,
        }
    }

    /// The statement of a named Parse.
    pub(super) fn statement_of(&self, body: &[u8], facts: impl FnOnce() -> Facts) -> Rc<Statement> {
        match self.meaning_now() {
            Some(meaning) => self.worker.statements.intern(meaning, body, facts),
            None => self.worker.statements.of_one(body, facts()),
        }
    }

    /// What `name` stands for, as its text is understood now: one that was prepared by other settings is another
    /// statement to the server.
    pub(super) fn as_meant(
        &mut self,
        name: &[u8],
        statement: Rc<Statement>,
        server: &Connection,
    ) -> Rc<Statement> {
        let now = self.meaning_now();
        let is_same = match (now, &statement.meaning) {
            (Some(now), Some(then)) => Rc::ptr_eq(now, then),
            // On the server where it is there it means what it did.
            (None, _) => server.prepared.is_known(statement.id),
            (Some(_), None) => false,
        };
        if is_same || statement.own.is_some() {
            return statement;
        }
        let meant = self.worker.statements.again(&statement, now);
        self.prepared.stands_for(name, Rc::clone(&meant));
        meant
    }
}
