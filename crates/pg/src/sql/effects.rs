//! Determines the locks and node-local state that SQL can reach through routines, views and triggers. Objects are
//! matched by their unqualified names, so the result can include too much.

use std::collections::{BTreeSet, HashMap};

use super::dynamic::{self, Computed};
use super::tokens::{Tokens, has_verb};
use super::{commits, targets};

/// How deeply strings inside a routine are searched for SQL.
const DEPTH_MAX: u32 = 2;
/// The prefixes of the built-in functions whose effects stay on one server.
const LOCAL_FUNCTIONS: [&str; 6] =
    ["pg_advisory_", "pg_try_advisory_", "lo_", "loread", "lowrite", "setval"];

/// What running some SQL may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The tables in which it locks rows; `None` stands for row and table locks that are known only at run time.
    pub row_locks: BTreeSet<Option<String>>,
    /// The tables that it locks against writers.
    pub table_locks: BTreeSet<String>,
    /// It uses state that each server has for itself, such as advisory locks or an unlogged table.
    pub is_node_local: bool,
    /// It ends transactions.
    pub commits: bool,
}

/// The named objects of a database.
#[derive(Debug, Default)]
pub struct Objects {
    /// For each table or view, the tables whose rows a lock on it may lock.
    tables: HashMap<String, BTreeSet<String>>,
    /// The effects of using a name, and with `true` the further effects of writing to it.
    effects: HashMap<(String, bool), Effects>,
    /// The effects of a computed name, which can denote any object.
    of_any: Effects,
}

impl Effects {
    fn add(&mut self, other: &Self) {
        self.row_locks.extend(other.row_locks.iter().cloned());
        self.table_locks.extend(other.table_locks.iter().cloned());
        self.is_node_local |= other.is_node_local;
        self.commits |= other.commits;
    }
}

impl Objects {
    /// Analyzes definitions, each a kind, a name and code. The kinds are `table`, `unlogged`, `view`, `routine`, and
    /// `write` for code that a write to the table runs.
    pub fn new(definitions: &[(String, String, String)]) -> Self {
        let mut objects = Self::default();
        // Each round follows the references one step further.
        while definitions
            .iter()
            .filter(|(kind, name, code)| objects.define(kind, name, code.as_bytes()))
            .count()
            > 0
        {}
        objects
    }

    /// The tables whose rows a lock on this table or view may lock.
    pub fn tables_of(&self, name: &str) -> impl Iterator<Item = &String> {
        self.tables.get(name).into_iter().flatten()
    }

    /// The effects of a client's statement, apart from its own locking clauses.
    pub fn of_statement(&self, statement: &[u8]) -> Effects {
        match has_verb(statement, &["do"]) {
            true => self.of_code(statement, DEPTH_MAX + 1),
            false
                if has_verb(
                    statement,
                    &["create", "alter", "drop", "grant", "revoke", "comment"],
                ) =>
            {
                Effects::default()
            }
            false => self.of_names(&Tokens::of(statement)),
        }
    }

    /// Returns whether anything was learned.
    fn define(&mut self, kind: &str, name: &str, code: &[u8]) -> bool {
        let tables: Vec<_> = match kind {
            "table" | "unlogged" => vec![name.to_owned()],
            "view" => names(code).iter().flat_map(|name| self.tables_of(name)).cloned().collect(),
            _ => Vec::new(),
        };
        let is_new =
            |table: &String| self.tables.entry(name.to_owned()).or_default().insert(table.clone());
        let has_new_tables = tables.into_iter().filter(is_new).count() > 0;
        let (key, mut effects) =
            ((name.to_owned(), kind == "write"), self.of_code(code, DEPTH_MAX));
        let known = self.effects.get(&key).cloned().unwrap_or_default();
        effects.is_node_local |= kind == "unlogged";
        effects.add(&known);
        let has_new_effects = effects != known;
        if has_new_effects {
            self.of_any.row_locks.extend(effects.row_locks.iter().cloned());
            self.of_any.row_locks.extend(effects.table_locks.first().map(|_| None));
            self.of_any.is_node_local |= effects.is_node_local;
            self.effects.insert(key, effects);
        }
        has_new_tables || has_new_effects
    }

    fn of_code(&self, code: &[u8], depth: u32) -> Effects {
        let mut effects = Effects::default();
        for statement in commits::texts(code) {
            let (tokens, locked) = (Tokens::of(statement), targets::locked(statement));
            effects.add(&self.of_names(&tokens));
            effects
                .row_locks
                .extend(locked.iter().flat_map(|it| self.tables_of(&it.table)).cloned().map(Some));
            let is_lock = |at: usize| {
                tokens.is(at, &["for"]) && tokens.is(at + 1, &["update", "share", "no", "key"])
                    || locks_table(&tokens, at)
            };
            if depth < DEPTH_MAX && (0..tokens.len()).any(is_lock) {
                effects.row_locks.insert(None);
            }
            for at in 0..tokens.len() {
                effects.commits |= depth >= DEPTH_MAX
                    && tokens.is(at, &["commit", "rollback"])
                    && !tokens.is(at + 1, &["drop", "delete"]);
                if depth >= DEPTH_MAX && dynamic::is_execute(&tokens, at) {
                    match dynamic::computed_part(&tokens, at + 1) {
                        Computed::Values => {}
                        Computed::Names => effects.add(&self.of_any),
                        Computed::Functions => {
                            effects.add(&self.of_any);
                            effects.is_node_local = true;
                        }
                        Computed::Statement => {
                            effects.row_locks.insert(None);
                            effects.is_node_local = true;
                        }
                    }
                }
                if let Some(inner) = tokens.string(at).filter(|_| depth > 0) {
                    effects.add(&self.of_code(&inner, depth - 1));
                }
            }
        }
        effects
    }

    fn of_names(&self, tokens: &Tokens<'_>) -> Effects {
        let (mut effects, mut writes, mut locks) = (Effects::default(), false, false);
        for at in 0..tokens.len() {
            let Some(name) = tokens.name(at) else { continue };
            writes |= matches!(
                name.as_str(),
                "insert" | "update" | "delete" | "merge" | "copy" | "truncate"
            );
            locks |= locks_table(tokens, at);
            if locks {
                effects.table_locks.extend(self.tables_of(&name).cloned());
            }
            effects.is_node_local |= locks
                || tokens.is(at + 1, &["("])
                    && LOCAL_FUNCTIONS.iter().any(|prefix| name.starts_with(prefix));
            let mut key = (name, false);
            for is_write in [false, writes] {
                key.1 = is_write;
                self.effects.get(&key).into_iter().for_each(|found| effects.add(found));
            }
        }
        effects
    }
}

/// The identifiers and keywords of a text.
pub fn names(text: &[u8]) -> Vec<String> {
    let tokens = Tokens::of(text);
    (0..tokens.len()).filter_map(|at| tokens.name(at)).collect()
}

/// Whether a LOCK statement that conflicts with writes starts at this token. The keyword TABLE is optional.
fn locks_table(tokens: &Tokens<'_>, at: usize) -> bool {
    tokens.is(at, &["lock"])
        && (at == 0
            || tokens.is(at + 1, &["table"])
            || tokens.is(at - 1, &["begin", "loop", ";"])
            || tokens.is(at - 1, &["then", "else"])
                && tokens.name(at + 1).is_some()
                && !tokens.is(at + 1, &["end", "else", "when"]))
        && blocks_writers(tokens, at)
}

/// Whether the mode of the LOCK statement at `start` conflicts with writes.
fn blocks_writers(tokens: &Tokens<'_>, start: usize) -> bool {
    let mode = (start..tokens.len()).find(|at| tokens.is(*at, &["in"]));
    mode.is_none_or(|at| !tokens.is(at + 1, &["row"]) && !tokens.is(at + 2, &["share", "update"]))
}
