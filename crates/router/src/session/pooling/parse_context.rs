//! Tracks the settings that affect how a session's statements are parsed, including those changed by the current
//! transaction.

use std::rc::Rc;

use synapsedb_pg::sql::parse_settings::{self, Change};
use synapsedb_pg::sql::traits::Flags;

use crate::servers::account::Account;
use crate::servers::baseline::Baseline;
use crate::servers::connection::Connection;
use crate::servers::settings::Settings;
use crate::session::statements::named::ClientStatements;
use crate::session::statements::shared::{ParseContext, Statement, StatementInfo, Statements};

/// Longer statements that change settings are not kept.
const TEXT_BYTES_MAX: usize = 256;
/// The pseudo-setting that holds the statements that changed settings for a transaction. No real setting has this name.
const BY_TEXT: &str = "";

/// The parse context of a session.
pub(crate) struct ParseState {
    /// The context that results from the session's settings.
    session: Rc<ParseContext>,
    /// The changes of the current transaction.
    local: Option<LocalChange>,
    /// The transaction's changes may affect how literals are read.
    changes_literals: bool,
    /// The values of the parameters that a context omits.
    initial: Rc<Settings>,
    /// The settings of the role and the database, which can differ between the sessions of a pool.
    defaults: Rc<Settings>,
}

/// A transaction's change to the parse context.
#[derive(Debug)]
enum LocalChange {
    /// The settings and statements describe the change fully, so sessions that sent the same share the context.
    Known(Rc<ParseContext>),
    /// The effect of the change is unknown.
    Unknown,
}

/// The settings that affect parsing.
fn decisive(defaults: &Settings, settings: &Settings) -> Settings {
    let decisive =
        defaults.iter().chain(settings).filter(|(name, _)| parse_settings::is_decisive(name));
    decisive.map(|(name, value)| (name.clone(), value.clone())).collect()
}

impl ParseState {
    pub(crate) fn new(statements: &Statements, baseline: &Baseline) -> Self {
        let defaults = baseline.defaults.clone().unwrap_or_default();
        let session = statements.meaning(decisive(&defaults, &baseline.settings));
        Self {
            session,
            local: None,
            changes_literals: false,
            initial: Rc::clone(&baseline.initial),
            defaults,
        }
    }

    /// Adopts the session's new settings.
    pub(crate) fn set_settings(&mut self, statements: &Statements, settings: &Settings) {
        self.session = statements.meaning(decisive(&self.defaults, settings));
    }

    /// Discards the changes of the transaction that has ended.
    pub(crate) fn end_transaction(&mut self) {
        (self.local, self.changes_literals) = (None, false);
    }

    /// Stored code may have changed the context.
    pub(crate) fn note_unknown_change(&mut self) {
        self.local = Some(LocalChange::Unknown);
    }

    /// Stored code or a bound parameter name may have changed how literals are read.
    pub(crate) fn note_literal_change(&mut self) {
        self.changes_literals = true;
    }

    /// Records a statement that may change how later statements are parsed.
    pub(crate) fn note_change(&mut self, statements: &Statements, text: &[u8], seen: Flags) {
        let sets = seen.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY));
        // A rollback to a savepoint reverts the settings changed since.
        let returns = self.local.is_some()
            && !seen.has(Flags::END)
            && text
                .trim_ascii_start()
                .get(..8)
                .is_some_and(|verb| verb.eq_ignore_ascii_case(b"rollback"));
        if !sets && !returns {
            return;
        }
        let named = parse_settings::change(text);
        self.changes_literals |= sets && named == Change::Literals;
        let change =
            if seen.has(Flags::SETS_UNNAMED) || returns { Change::Literals } else { named };
        let is_known = !returns
            && !seen.has(Flags::SETS_UNNAMED.with(Flags::CALLS))
            && text.len() <= TEXT_BYTES_MAX;
        self.local = match (change, self.local.take()) {
            (Change::Nothing, before) => before,
            (_, Some(LocalChange::Unknown)) => Some(LocalChange::Unknown),
            (_, before) if is_known => {
                let before = match &before {
                    Some(LocalChange::Known(known)) => known,
                    _ => &self.session,
                };
                let mut settings = before.settings.clone();
                let texts = settings.entry(BY_TEXT.to_owned()).or_default();
                texts.push_str(&String::from_utf8_lossy(text));
                texts.push(';');
                Some(LocalChange::Known(statements.meaning(settings)))
            }
            (Change::Names | Change::Literals, _) => Some(LocalChange::Unknown),
        };
    }

    /// The context in which statements are parsed now; `None` if it is unknown, or includes temporary objects.
    fn current(&self, server: Option<&Connection>) -> Option<&Rc<ParseContext>> {
        match &self.local {
            _ if server.is_some_and(|server| server.usage.has_temporary_objects) => None,
            None => Some(&self.session),
            Some(LocalChange::Known(known)) => Some(known),
            Some(LocalChange::Unknown) => None,
        }
    }

    /// The statement of a named Parse.
    pub(crate) fn statement(
        &self,
        statements: &Statements,
        server: Option<&Connection>,
        body: &[u8],
        facts: impl FnOnce() -> StatementInfo,
    ) -> Rc<Statement> {
        let statement = match self.current(server) {
            Some(meaning) => statements.intern(meaning, body, facts),
            None => statements.of_one(body, facts()),
        };
        if let Some(server) = server
            && self.changes_literals
            && statement.has_contextual_literals()
        {
            // Only the server knows the current settings.
            let preserved = statements.again(&statement, None, None);
            preserved.literals.preserve_on(server);
            return preserved;
        }
        statement.literals.note_context(&self.session);
        statement
    }

    /// Whether the current settings may give the literals of a statement other values than they had originally.
    fn misreads_literals(&self, statement: &Statement) -> bool {
        let differs = |original: Rc<ParseContext>| {
            !Rc::ptr_eq(&original, &self.session)
                && parse_settings::LITERALS.into_iter().any(|name| {
                    let initial = self.initial.get(name);
                    original.settings.get(name).or(initial)
                        != self.session.settings.get(name).or(initial)
                })
        };
        (self.changes_literals || statement.literals.context().is_none_or(differs))
            && statement.has_contextual_literals()
    }

    /// Whether a statement was prepared in the current context.
    pub(crate) fn is_current(&self, statement: &Statement, server: &Connection) -> bool {
        if statement.literals.are_preserved_on(server) {
            return true;
        } else if self.misreads_literals(statement) {
            return false;
        }
        match (self.current(Some(server)), &statement.meaning) {
            (Some(now), Some(then)) => Rc::ptr_eq(now, then),
            // The statement keeps its meaning on a server where it is already prepared.
            (None, _) => server.prepared.is_known(statement.id),
            (Some(_), None) => false,
        }
    }

    /// Resolves `name` in the current context. A statement that was prepared with other settings is a different
    /// statement on the server.
    pub(crate) fn resolve(
        &self,
        statements: &Statements,
        prepared: &mut ClientStatements,
        name: &[u8],
        statement: Rc<Statement>,
        server: &Connection,
        account: &Rc<Account>,
    ) -> Rc<Statement> {
        if self.is_current(&statement, server) || statement.own.is_some() {
            return statement;
        }
        let typed = statement.typed_body(account);
        let is_preserved = self.misreads_literals(&statement);
        let context = self.current(Some(server)).filter(|_| !is_preserved);
        let meant = statements.again(&statement, typed.as_deref(), context);
        if is_preserved {
            meant.literals.preserve_on(server);
            statement.literals.context().inspect(|original| meant.literals.note_context(original));
        } else {
            meant.literals.note_context(&self.session);
        }
        prepared.stands_for(name, Rc::clone(&meant));
        meant
    }
}
