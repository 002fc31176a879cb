//! The prepared statements of all clients of a worker. Statements with the same text and parameter types are shared
//! under one name on the servers.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::Hash;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use synapsedb_pg::sql::has_clock_literal;
use synapsedb_pg::sql::statement::OwnStatement;
use synapsedb_pg::sql::traits::Flags;

use super::signature::Signature;
use crate::route::schema_version::SchemaVersion;
use crate::servers::account::Account;
use crate::servers::pending_responses::StatementId;
use crate::servers::settings::Settings;
use crate::session::pooling::literals::Literals;
use crate::session::split::classify::Classification;

/// The names of the router's prepared statements begin with this.
pub(crate) const NAME_PREFIX: &str = "__synapsedb_";

/// A statement that clients have prepared.
#[derive(Debug)]
pub(crate) struct Statement {
    pub(crate) id: StatementId,
    /// The statement's name on the servers.
    pub(crate) name: Box<[u8]>,
    /// The client's Parse body after the name: the text, its terminator and the parameter types.
    pub(crate) said: Rc<[u8]>,
    /// The body that is sent to servers.
    pub(crate) body: Rc<[u8]>,
    /// The settings with which it is parsed; `None` if it must not be shared.
    pub(crate) meaning: Option<Rc<ParseContext>>,
    pub(crate) literals: Literals,
    /// Present if the statement concerns one of the router's own settings.
    pub(crate) own: Option<OwnStatement>,
    /// The possible effects of the text ([`synapsedb_pg::sql::Traits`]).
    pub(crate) traits: Flags,
    /// The statement's classification by the split endpoint, and the stamp of the catalog that was used.
    pub(crate) classification: RefCell<Option<(u64, Rc<Classification>)>>,
    /// The statement's plan no longer matches the schema, so preparing the text again creates a new statement.
    pub(crate) stale: Cell<bool>,
    /// The session's current backend has a substitute, because the statement failed there or had another result type.
    pub(crate) is_lost: Cell<bool>,
    /// Only clients that prepare the text in this version of the schema share it, because its result type is fixed.
    schema_version: u64,
    /// The statement's types when it was first prepared, which depend on the database and the role.
    signatures: RefCell<Vec<(Weak<Account>, Rc<Signature>)>>,
}

/// The properties of a new statement.
#[derive(Default)]
pub(crate) struct StatementInfo {
    pub(crate) traits: Flags,
    pub(crate) own: Option<OwnStatement>,
    /// The body that is sent to servers instead of the client's.
    pub(crate) sent: Option<Vec<u8>>,
}

/// The settings that affect parsing, and the statements that were prepared with them.
#[derive(Debug, Default)]
pub(crate) struct ParseContext {
    pub(crate) settings: Settings,
    /// The statements, keyed by the body of the client's Parse message.
    known: RefCell<HashMap<Rc<[u8]>, Weak<Statement>>>,
    sweep_at: Cell<usize>,
}

/// The statements that are known.
#[derive(Debug, Default)]
pub(crate) struct Statements {
    meanings: RefCell<HashMap<Settings, Weak<ParseContext>>>,
    next: Cell<StatementId>,
    schema: Arc<SchemaVersion>,
    sweep_at: Cell<usize>,
}

/// Below this number of statements or parse contexts, unreferenced ones are kept.
const SWEEP_MIN: usize = 256;

impl Statement {
    pub(crate) fn signature(&self, account: &Rc<Account>) -> Option<Rc<Signature>> {
        let signatures = self.signatures.borrow();
        let found = signatures.iter().find(|(it, _)| it.as_ptr() == Rc::as_ptr(account));
        found.map(|(_, signature)| Rc::clone(signature))
    }

    /// The statement's Parse body with the parameter types that the server inferred the first time.
    pub(crate) fn typed_body(&self, account: &Rc<Account>) -> Option<Vec<u8>> {
        self.signature(account)?.with_parameter_types(&self.body)
    }

    /// Records a signature, unless one is known.
    pub(crate) fn note_signature(&self, account: &Rc<Account>, signature: &Rc<Signature>) {
        if self.signature(account).is_none() {
            let mut signatures = self.signatures.borrow_mut();
            signatures.retain(|(account, _)| account.strong_count() > 0);
            signatures.push((Rc::downgrade(account), Rc::clone(signature)));
        }
    }
}

impl Statements {
    pub(crate) fn new(schema: Arc<SchemaVersion>) -> Self {
        Self { schema, ..Self::default() }
    }

    /// The parse context for these settings, all of which are significant.
    pub(crate) fn meaning(&self, settings: Settings) -> Rc<ParseContext> {
        let mut meanings = self.meanings.borrow_mut();
        if let Some(same) = meanings.get(&settings).and_then(Weak::upgrade) {
            return same;
        }
        sweep(&mut meanings, &self.sweep_at);
        let meaning =
            Rc::new(ParseContext { settings: settings.clone(), ..ParseContext::default() });
        meanings.insert(settings, Rc::downgrade(&meaning));
        meaning
    }

    /// Finds or creates the statement for a Parse body (without the name). `facts` is called only for a new statement.
    pub(crate) fn intern(
        &self,
        meaning: &Rc<ParseContext>,
        body: &[u8],
        facts: impl FnOnce() -> StatementInfo,
    ) -> Rc<Statement> {
        let mut known = meaning.known.borrow_mut();
        let same = known.get(body).and_then(Weak::upgrade);
        if let Some(same) =
            same.filter(|same| !same.stale.get() && same.schema_version == self.schema.relations())
        {
            return same;
        }
        sweep(&mut known, &meaning.sweep_at);
        let statement = self.new_statement(Some(meaning), body, facts());
        // A later Parse gives a literal such as 'now' another value.
        if !has_clock_literal(super::text(body)) {
            known.insert(Rc::clone(&statement.said), Rc::downgrade(&statement));
        }
        statement
    }

    /// A statement that is not shared with other clients.
    pub(crate) fn of_one(&self, body: &[u8], facts: StatementInfo) -> Rc<Statement> {
        self.new_statement(None, body, facts)
    }

    /// The same text in another parse context; `None` for a statement that must not be shared.
    pub(crate) fn again(
        &self,
        statement: &Statement,
        typed_body: Option<&[u8]>,
        meaning: Option<&Rc<ParseContext>>,
    ) -> Rc<Statement> {
        let facts = || StatementInfo { traits: statement.traits, ..StatementInfo::default() };
        let body = typed_body.unwrap_or(&statement.said);
        match meaning {
            Some(meaning) => self.intern(meaning, body, facts),
            None => self.of_one(body, facts()),
        }
    }

    fn new_statement(
        &self,
        meaning: Option<&Rc<ParseContext>>,
        body: &[u8],
        facts: StatementInfo,
    ) -> Rc<Statement> {
        let id = self.next.get() + 1;
        self.next.set(id);
        let said: Rc<[u8]> = body.into();
        let StatementInfo { traits, own, sent } = facts;
        Rc::new(Statement {
            id,
            name: super::name(id),
            body: sent.map_or_else(|| Rc::clone(&said), Into::into),
            said,
            meaning: meaning.cloned(),
            literals: Literals::default(),
            own,
            traits,
            classification: RefCell::default(),
            stale: Cell::new(false),
            is_lost: Cell::new(false),
            signatures: RefCell::default(),
            schema_version: self.schema.relations(),
        })
    }

    /// The number of known statements.
    pub(crate) fn len(&self) -> usize {
        let meanings = self.meanings.borrow();
        let known = meanings.values().filter_map(Weak::upgrade);
        known.map(|meaning| meaning.known.borrow().len()).sum()
    }
}

/// Periodically evicts unreferenced entries.
fn sweep<K: Eq + Hash, V>(known: &mut HashMap<K, Weak<V>>, at: &Cell<usize>) {
    if known.len() >= at.get().max(SWEEP_MIN) {
        known.retain(|_, held| held.strong_count() > 0);
        at.set(known.len() * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_queries_share_a_statement_until_it_is_stale() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let writes = || StatementInfo { traits: Flags::WRITES, ..StatementInfo::default() };
        let first = statements.intern(&meaning, b"select 1\0\0\0", writes);
        let again = statements.intern(&meaning, b"select 1\0\0\0", StatementInfo::default);
        assert!(Rc::ptr_eq(&first, &again));
        assert_eq!((again.traits, &*again.name), (Flags::WRITES, b"__synapsedb_1".as_slice()));
        first.stale.set(true);
        let newer = statements.intern(&meaning, b"select 1\0\0\0", StatementInfo::default);
        assert_eq!((newer.id, newer.traits), (2, Flags::default()));
    }

    #[test]
    fn the_query_sent_to_servers_can_differ_from_the_client_query() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let sent = || StatementInfo { sent: Some(b"other".to_vec()), ..StatementInfo::default() };
        let first = statements.intern(&meaning, b"text", sent);
        assert_eq!(&*first.body, b"other");
        assert!(Rc::ptr_eq(&first, &statements.intern(&meaning, b"text", StatementInfo::default)));
        assert_eq!(&*statements.intern(&meaning, b"other", StatementInfo::default).body, b"other");
    }

    #[test]
    fn unreferenced_statements_are_evicted() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let held = statements.intern(&meaning, b"held", StatementInfo::default);
        for n in 0..10_000 {
            statements.intern(&meaning, format!("{n}").as_bytes(), StatementInfo::default);
        }
        assert!(statements.len() <= SWEEP_MIN + 1);
        assert!(Rc::ptr_eq(&held, &statements.intern(&meaning, b"held", StatementInfo::default)));
    }

    #[test]
    fn a_query_has_a_separate_statement_for_each_set_of_parse_settings() {
        let statements = Statements::default();
        let zone = |zone: &str| Settings::from([("TimeZone".to_owned(), zone.to_owned())]);
        let (rome, tokyo) = (statements.meaning(zone("Rome")), statements.meaning(zone("Tokyo")));
        assert!(Rc::ptr_eq(&rome, &statements.meaning(zone("Rome"))));
        let first = statements.intern(&rome, b"now", StatementInfo::default);
        assert_ne!(statements.intern(&tokyo, b"now", StatementInfo::default).id, first.id);
        assert_eq!(statements.again(&first, None, Some(&rome)).id, first.id);
        let own = statements.again(&first, None, None);
        assert!(own.id != first.id && own.meaning.is_none());
        assert_eq!(statements.intern(&rome, b"now", StatementInfo::default).id, first.id);
    }
}
