//! Determines the effects that a client's statements have in addition to their lexical traits.
//!
//! Parsing every statement would be too slow, so the names among its tokens are looked up in the catalog. A property
//! test checks that this never finds less than the parser. DO, LOCK, LOAD and computed parameter names are parsed.

use std::borrow::Cow;

use super::analysis::{Access, Analysis, EVENT_TRIGGERS, TRUNCATE_TRIGGERS};
use super::catalog::{Catalog, IMPLICIT, NON_ASCII};
use super::set::{Effect as E, Effects, Item};
use crate::sql::commits;
use crate::sql::keyword::{self, Keyword as K};
use crate::sql::lexer::{Kind, Lexer, Token};
use crate::sql::tokens::{Tokens, has_verb};
use crate::sql::traits::{Flags, contains, mentions_commit_scope};

/// No more than this is parsed of one query string, because the caller's thread serves other clients too.
const PARSED_BYTES_MAX: usize = 32 << 10;
/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;
const DDL_VERBS: &[&str] = &[
    "create", "alter", "drop", "grant", "revoke", "comment", "refresh", "reindex", "security",
    "import",
];

impl Catalog {
    /// Whether a query string with these traits may have effects other than reading unlogged tables.
    pub fn concerns(&self, traits: Flags) -> bool {
        self.affects_reads || traits.has(Flags::WRITES.with(Flags::CALLS).with(Flags::MAY_HOLD))
    }

    /// Whether a plain query may read an unlogged table.
    pub fn has_unlogged(&self) -> bool {
        self.has_node_local
    }

    /// The effects of a query string with these traits, apart from its own locking clauses.
    pub fn effects_of(&self, text: &[u8], traits: Flags) -> Effects {
        let (mut effects, mut budget) = (Effects::default(), PARSED_BYTES_MAX);
        if traits.has(Flags::UTILITY) {
            for statement in commits::texts(text) {
                effects.add(&self.of_statement(statement, traits, &mut budget));
            }
        } else {
            effects = self.of_names(text, traits, Access::Read, &mut budget);
        }
        if effects.has(&[E::Unknown]) {
            // An argument may become part of a command.
            effects.insert_if(contains(text, b"_advisory_"), E::AdvisoryLock);
            effects.insert_if(mentions_commit_scope(text), E::MaySetScope);
        }
        // Code that only computes the name of a table does not run its arguments.
        if effects.has(&[E::Unknown]) && effects.has(&[E::LocksAny]) {
            let mut mentioned = Analysis::default();
            mentioned.strings(&String::from_utf8_lossy(&text[..text.len().min(PARSED_BYTES_MAX)]));
            for (access, name) in mentioned.uses.iter().filter(|it| it.0 != Access::Read) {
                self.add_known(*access, name, &mut effects);
            }
            if mentioned.effects.has(&[E::SetsSequence]) {
                effects.insert(&[E::SetsSequence]);
            }
            if effects.has(&[E::ComputesCommand]) {
                for effect in [E::ChangesGlobals, E::CreatesTable] {
                    effects.insert_if(mentioned.effects.has(&[effect]), effect);
                }
            }
        }
        effects
    }

    fn of_statement(&self, statement: &[u8], traits: Flags, budget: &mut usize) -> Effects {
        let mut effects = Effects::default();
        // Only EXECUTE supplies the parameters of PREPARE.
        let defers_name = traits.has(Flags::SETS_UNNAMED) && has_verb(statement, &["prepare"]);
        if defers_name || has_verb(statement, &["do", "lock", "load"]) {
            return self.of_parsed(statement, budget);
        } else if runs_code(statement) {
            let writes_all = has_verb(statement, &["truncate", "refresh"]);
            effects = self.of_names(
                statement,
                traits,
                if writes_all { Access::Write } else { Access::Read },
                budget,
            );
        } else if has_verb(statement, &["create", "alter"]) {
            // A new column, constraint or index evaluates its expression for the existing rows.
            let named = self.of_names(statement, Flags::default(), Access::Read, budget);
            let settings = named.items().iter().filter(|it| matches!(it, Item::Setting(_)));
            settings.for_each(|item| effects.insert_item(item.clone()));
            effects.insert_if(named.has(&[E::Sets, E::Holds, E::Unknown]), E::Sets);
            effects.insert(&[E::Draws]);
        }
        let mentions = |word: &str| contains(statement, word.as_bytes());
        effects.insert_if(has_verb(statement, &["declare"]) && mentions("hold"), E::DefersCode);
        // No catalog contains a new deferred trigger, or the new code of an existing one.
        if has_verb(statement, &["create"])
            && (mentions("defer") && mentions("trigger")
                || self.deferred().is_some() && mentions("client_min_messages"))
        {
            effects.insert(&[E::DefersCode, E::SuppressesWarnings]);
        }
        if has_verb(statement, &["execute"]) {
            effects.insert(&[E::DrawsAny, E::MayHideChanges]);
            effects.insert_if(self.total().has(&[E::SetsScope]), E::MaySetScope);
        } else if has_verb(statement, &["truncate"]) && contains(statement, b"cascade") {
            self.add_known(Access::Write, TRUNCATE_TRIGGERS, &mut effects);
        } else if has_verb(statement, DDL_VERBS) {
            self.add_known(Access::Write, EVENT_TRIGGERS, &mut effects);
        }
        effects
    }

    pub(super) fn of_parsed(&self, statement: &[u8], budget: &mut usize) -> Effects {
        let (sql, mut analysis) = (String::from_utf8_lossy(statement), Analysis::default());
        if let Some(remaining) = budget.checked_sub(statement.len()) {
            *budget = remaining;
            analysis = Analysis::of_statement(&sql);
        } else {
            analysis.opaque(&sql);
            analysis.effects.insert(&[E::Volatile]);
        }
        self.resolve(&analysis)
    }

    fn resolve(&self, analysis: &Analysis) -> Effects {
        let mut effects = self.resolve_locks(&analysis.effects);
        self.look_up(Access::Read, IMPLICIT, &mut effects);
        for (access, name) in &analysis.uses {
            self.look_up(
                *access,
                if name.contains(NON_ASCII) { NON_ASCII } else { name },
                &mut effects,
            );
        }
        effects
    }

    /// Looks up the names of statements. Those that are not the target of a write have the `usual` access.
    fn of_names(&self, text: &[u8], traits: Flags, usual: Access, budget: &mut usize) -> Effects {
        let (mut effects, mut tokens) = (Effects::default(), Lexer::new(text));
        let (mut access, mut updated, mut needs_parser) = (usual, Vec::new(), false);
        let (mut previous, mut next) = ([Kind::Number; 2], tokens.next());
        while let Some(token) = next {
            next = tokens.next();
            let precedes = |symbol| next.is_some_and(|next| next.kind == Kind::Symbol(symbol));
            let is_field =
                matches!(previous, [Kind::Symbol(b')' | b']') | Kind::Number, Kind::Symbol(b'.')]);
            previous = [previous[1], token.kind];
            if token.kind == Kind::Escaped {
                effects.insert(&[E::Unknown, E::LocksAny]);
            }
            if !matches!(token.kind, Kind::Word | Kind::Quoted) || precedes(b'.') && !is_field {
                continue;
            }
            let piece = &text[token.start..token.end];
            let word = if token.kind == Kind::Word { keyword::of(piece) } else { None };
            if word == Some(K::From) || piece.eq_ignore_ascii_case(b"only") {
                continue;
            }
            let is_call = is_field || precedes(b'(') && access != Access::Insert && word.is_none();
            if is_call || access != Access::Read || self.affects_reads || self.has_node_local {
                let name = identifier(piece);
                self.look_up(access, &name, &mut effects);
                if self.has_row_functions && previous[0] == Kind::Symbol(b'.') {
                    self.look_up(Access::Read, &format!(".{name}"), &mut effects);
                }
                if is_call {
                    needs_parser |= self.call(&name, text, tokens.clone(), &mut effects);
                } else if word.is_some() && precedes(b'(') {
                    self.add_known(Access::Call, &name, &mut effects);
                }
                updated.extend(Some(name).filter(|_| access == Access::Write));
            }
            if piece.eq_ignore_ascii_case(b"default") {
                updated
                    .drain(..)
                    .for_each(|name| self.look_up(Access::Insert, &name, &mut effects));
            }
            access = match word {
                Some(K::Into) => Access::Insert,
                Some(K::Copy) if traits.has(Flags::WRITES) => Access::Insert,
                Some(K::Update | K::Delete) => Access::Write,
                _ => usual,
            };
        }
        if self.affects_reads {
            let operators = self.operators.iter().filter(|it| contains(text, it.as_bytes()));
            operators.for_each(|name| self.look_up(Access::Read, name, &mut effects));
            self.look_up(Access::Read, IMPLICIT, &mut effects);
        }
        match needs_parser && traits.has(Flags::MAY_SET.with(Flags::COMMITS)) {
            true => _ = effects.add(&self.of_parsed(text, budget)),
            false if needs_parser => {
                effects.insert(&[E::MaySetScope, E::SuppressesWarnings, E::ComputesName]);
            }
            false => {}
        }
        effects
    }

    /// Adds the effects of a call. Returns whether it computes the name of a parameter.
    fn call(&self, name: &str, text: &[u8], arguments: Lexer<'_>, effects: &mut Effects) -> bool {
        let argument = |tokens| simple_argument(text, tokens).map(|it| &text[it.start..it.end]);
        match name {
            "set_config" => return argument(arguments).is_none(),
            "nextval" | "setval" => {
                let mut inner = arguments.clone();
                let mut words = inner.by_ref().map(|it| identifier(&text[it.start..it.end]));
                let function = words.find(|it| it != "pg_catalog" && it != ".");
                let is_serial = function.is_some_and(|it| it == "pg_get_serial_sequence")
                    && inner.next().is_some();
                let constant = argument(if is_serial { inner } else { arguments })
                    .and_then(|piece| Tokens::of(piece).string(0));
                let mut analysis = Analysis::default();
                analysis.draw(
                    constant.as_deref().and_then(|it| str::from_utf8(it).ok()),
                    is_serial,
                    name == "setval",
                );
                effects.add(&self.resolve(&analysis));
            }
            _ => {}
        }
        effects.add(&Effects::of_built_in(name));
        self.look_up(Access::Call, name, effects);
        false
    }

    fn add_known(&self, access: Access, name: &str, effects: &mut Effects) {
        effects.add(self.get(access, name).unwrap_or(&Effects::default()));
    }

    fn look_up(&self, access: Access, name: &str, effects: &mut Effects) {
        // A name in another encoding can also be valid UTF-8.
        if access != Access::Read && !name.is_ascii() && self.get(access, name).is_none() {
            self.add_known(access, NON_ASCII, effects);
        }
        effects.insert_if(access == Access::Call && self.names().may_write(name), E::Volatile);
        match (self.get(access, name), access) {
            (Some(found), _) => _ = effects.add(found),
            (None, Access::Read | Access::Write) => {}
            (None, Access::Call) if name == "conflict" || self.names().contains(name) => {}
            (None, Access::Call | Access::Insert) => {
                // The catalog omits temporary tables and sequences.
                effects.insert_if(access == Access::Insert, E::DrawsAny);
                effects.insert_item(Item::Missing(name.into()));
            }
        }
    }
}

/// The identifiers and keywords of a text.
pub fn names(text: &[u8]) -> Vec<String> {
    let tokens = Tokens::of(text);
    (0..tokens.len()).filter_map(|at| tokens.name(at)).collect()
}

/// Whether a command tag shows a change of an object for which no event trigger fires. The tags of privileges and
/// comments do not show their objects.
pub fn is_global_tag(tag: &[u8]) -> bool {
    let objects = [" ROLE", "ALTER DATABASE", " TABLESPACE", " EVENT TRIGGER", " OWNED"];
    objects.iter().any(|object| tag.ends_with(object.as_bytes()))
}

/// Whether a statement only starts or configures a transaction, so that it has the same effect on every server.
pub fn is_transaction_setup(statement: &[u8]) -> bool {
    has_verb(statement, &["begin", "start", "set", "reset", "show", "savepoint", "release"])
}

/// Whether a statement runs the objects that it names, unlike most DDL and transaction control.
pub fn runs_code(statement: &[u8]) -> bool {
    if has_verb(statement, &["create"]) {
        let tokens = Tokens::of(statement);
        let kind = tokens.skip(1, &["global", "local", "temp", "temporary", "unlogged"]);
        return tokens.is(kind, &["table", "materialized"])
            && tokens.top_level(kind).any(|at| tokens.is(at, &["as"]));
    }
    let verbs = [
        "commit", "end", "rollback", "alter", "drop", "grant", "revoke", "comment", "vacuum",
        "analyze",
    ];
    !is_transaction_setup(statement) && !has_verb(statement, &verbs)
}

/// The first argument of a call, if it is a string constant or a parameter, with an optional cast.
fn simple_argument(text: &[u8], mut arguments: Lexer<'_>) -> Option<Token> {
    let first = arguments.next().filter(|it| matches!(it.kind, Kind::String | Kind::Number))?;
    let is_cast = |it: &Token| {
        let words = [":", "text", "varchar", "regclass"];
        words.iter().any(|word| text[it.start..it.end].eq_ignore_ascii_case(word.as_bytes()))
    };
    matches!(arguments.find(|it| !is_cast(it))?.kind, Kind::Symbol(b',' | b')')).then_some(first)
}

/// The name that a word or a quoted identifier denotes.
fn identifier(piece: &[u8]) -> Cow<'_, str> {
    let Ok(piece) = str::from_utf8(piece) else { return NON_ASCII.into() };
    let mut name: Cow<'_, str> = match piece.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
        Some(quoted) if quoted.contains('"') => quoted.replace("\"\"", "\"").into(),
        Some(quoted) => quoted.into(),
        None if piece.bytes().any(|it| it.is_ascii_uppercase()) => {
            piece.to_ascii_lowercase().into()
        }
        None => piece.into(),
    };
    while name.len() > NAME_BYTES_MAX {
        name.to_mut().pop();
    }
    name
}
