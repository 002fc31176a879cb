//! Computes the effects of every object of a database, including those of the objects that it uses.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::analysis::{Access, Analysis, DEFERRED_TRIGGERS, EVENT_TRIGGERS};
use super::set::{Effect, Effects, Item};
use super::template::COMPUTED;
use crate::sql::keyword;
use crate::sql::reads::Names;
use crate::sql::tokens::Tokens;

/// Returns the [`Definition`]s of a database. The search path must start with `pg_catalog`.
pub const DEFINITIONS_SQL: &str = include_str!("definitions.sql");
/// Returns a value that changes whenever the definitions do, and is much cheaper to query.
pub const FINGERPRINT_SQL: &str = include_str!("fingerprint.sql");

/// Stands for the casts and operators that a statement can use without naming them.
pub(super) const IMPLICIT: &str = "";
/// Stands for any name that depends on the client encoding.
pub(super) const NON_ASCII: &str = "\u{fffd}";
const ACCESSES: [Access; 4] = [Access::Call, Access::Read, Access::Write, Access::Insert];

/// The kind, the name and the code of an object, as `definitions.sql` describes them.
pub type Definition = (String, String, String);

/// The effects of a database's objects. The default catalog contains only the built-in functions.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The position of each name in `effects`, which has one element per [`Access`].
    positions: HashMap<Box<str>, usize>,
    effects: Vec<Effects>,
    /// The relations that each view reads. A table lists itself.
    sources: HashMap<String, Vec<String>>,
    /// The operators that have effects.
    pub(super) operators: Vec<Box<str>>,
    /// A query can have effects although it neither writes nor visibly calls a function.
    pub(super) affects_reads: bool,
    pub(super) has_node_local: bool,
    /// A function with effects can be called as `row.function`.
    pub(super) has_row_functions: bool,
    has_short_sequences: bool,
    total: Effects,
    stateful_code: u64,
    names: Names,
}

/// Builds catalogs, and parses only the routines that the previous catalog did not have.
#[derive(Debug, Default)]
pub struct Analyzer {
    routines: HashMap<String, Analysis>,
}

/// A catalog under construction.
#[derive(Default)]
struct Graph {
    catalog: Catalog,
    /// For each element of the catalog's effects, the elements that include it.
    users: Vec<Vec<usize>>,
    /// The reads of tables. A policy whose function is merely declared volatile does not make them volatile.
    table_reads: BTreeSet<usize>,
}

impl Analyzer {
    /// Builds a catalog. This can take seconds for thousands of new routines.
    pub fn analyze(&mut self, definitions: &[Definition]) -> Catalog {
        let (mut graph, mut previous) = (Graph::default(), std::mem::take(&mut self.routines));
        definitions.iter().for_each(|definition| graph.declare(definition));
        for (kind, name, code) in definitions {
            match kind.as_str() {
                "routine" => {
                    let analyze =
                        || previous.remove(code).unwrap_or_else(|| Analysis::of_routine(code));
                    graph.define(
                        Access::Call,
                        name,
                        self.routines.entry(code.clone()).or_insert_with(analyze),
                    );
                }
                "call" => graph.define(Access::Call, name, &dependency(code)),
                "view" | "read" => graph.define(Access::Read, name, &dependency(code)),
                "write" => graph.define(Access::Write, name, &dependency(code)),
                "insert" => graph.define(Access::Insert, name, &dependency(code)),
                // The server replans automatically when the search path changes.
                "setting" if code != "search_path" => {
                    let mut analysis = Analysis::default();
                    analysis.effects.insert(&[Effect::SetsLocally]);
                    if code.contains('.') {
                        analysis
                            .effects
                            .insert_item(Item::LocalSetting(code.to_ascii_lowercase().into()));
                    }
                    graph.define(Access::Call, name, &analysis);
                }
                _ => {}
            }
        }
        self.find_ambiguous_types(definitions, &mut graph);
        graph.propagate();
        graph.finish()
    }

    /// Marks the routines whose variables have types that depend on the caller's search path or temporary tables.
    fn find_ambiguous_types(&self, definitions: &[Definition], graph: &mut Graph) {
        let of = |kind| definitions.iter().filter(move |it| it.0 == kind).map(|it| (&it.1, &it.2));
        let ambiguous = BTreeSet::from_iter(of("ambiguous").map(|(name, _)| name));
        let fixed =
            BTreeSet::from_iter(of("setting").filter(|it| it.1 == "search_path").map(|it| it.0));
        let mut copies = HashMap::new();
        of("routine").for_each(|routine| *copies.entry(routine).or_insert(0) += 1);
        for ((name, code), count) in copies {
            // If each schema has its own copy of a routine, the search path selects the routine too.
            let follows_path = count == 1 && !fixed.contains(name);
            let depends = |(used, is_relation): &(String, bool)| {
                follows_path && ambiguous.contains(used)
                    || *is_relation
                        && !used.starts_with("pg_")
                        && !graph.catalog.sources.contains_key(used)
            };
            if self.routines[code].types.iter().any(depends) {
                graph.add(name, Effect::CachesTypes);
            }
        }
    }
}

impl Catalog {
    /// The combined effects of all stored code.
    pub fn total(&self) -> &Effects {
        &self.total
    }

    /// A digest of the objects that can leave state in a session, and of that state. If two catalogs have the same
    /// digest, a statement that is stateless according to one is stateless according to the other.
    pub fn stateful_code(&self) -> u64 {
        self.stateful_code
    }

    /// The combined effects of the triggers that can fire during a commit, if there are any.
    pub fn deferred(&self) -> Option<&Effects> {
        self.get(Access::Write, DEFERRED_TRIGGERS)
    }

    /// Whether the position of any sequence must be durable before its values are acknowledged.
    pub fn has_short_sequences(&self) -> bool {
        self.has_short_sequences
    }

    /// The functions and views, classified for read/write splitting.
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// The tables whose rows a lock on this table or view may lock.
    pub fn tables_of<'a>(&'a self, name: &'a str) -> Vec<&'a str> {
        let (mut tables, mut seen, mut pending) = (Vec::new(), BTreeSet::from([name]), vec![name]);
        while let Some(name) = pending.pop() {
            for source in self.sources.get(name).into_iter().flatten() {
                if source == name {
                    tables.push(name);
                } else if seen.insert(source) {
                    pending.push(source);
                }
            }
        }
        tables
    }

    pub(super) fn get(&self, access: Access, name: &str) -> Option<&Effects> {
        self.positions.get(name).map(|position| &self.effects[position + access as usize])
    }

    /// Replaces the locks on views with locks on their tables. Unknown code can lock any table.
    pub(super) fn resolve_locks(&self, effects: &Effects) -> Effects {
        let mut resolved = effects.without_items();
        resolved.insert_if(effects.has(&[Effect::Unknown]), Effect::LocksAny);
        for item in effects.items() {
            let (name, lock): (_, fn(_) -> _) = match item {
                Item::RowLock(name) => (name, Item::RowLock),
                Item::ConflictLock(name) if !name.is_empty() => (name, Item::ConflictLock),
                Item::TableLock(name) => (name, Item::TableLock),
                Item::ConflictLock(_)
                | Item::WriterLock(_)
                | Item::Setting(_)
                | Item::LocalSetting(_)
                | Item::Sequence(_)
                | Item::Missing(_) => {
                    resolved.insert_item(item.clone());
                    continue;
                }
            };
            self.tables_of(name).into_iter().for_each(|it| resolved.insert_item(lock(it.into())));
        }
        resolved
    }
}

impl Graph {
    /// Records the properties of an object that do not depend on other objects.
    fn declare(&mut self, (kind, name, code): &Definition) {
        if matches!(kind.as_str(), "stable" | "volatile") {
            return self.catalog.names.add_function(code, name, kind == "volatile");
        }
        let [call, read, write, insert] = self.nodes(name);
        if kind == "sequence" {
            self.catalog.names.add_sequence(name);
        }
        self.catalog.has_short_sequences |= kind == "short sequence";
        let Catalog { effects, sources, .. } = &mut self.catalog;
        if matches!(kind.as_str(), "unlogged" | "node specific") {
            let node = if code == "call" { call } else { read };
            effects[node].insert(&[Effect::NodeLocal, Effect::Unreplicated]);
        }
        match (kind.as_str(), code.parse()) {
            ("table" | "unlogged", _) => {
                self.table_reads.insert(read);
                sources.entry(name.clone()).or_default().push(name.clone())
            }
            ("view", _) => {
                let used = dependency(code).uses.pop_first().map(|(_, used)| used);
                sources.entry(name.clone()).or_default().extend(used.filter(|used| used != name));
            }
            // The other server commits first, and without a marker.
            ("foreign", _) => effects[write].insert(&[Effect::DefersCode]),
            ("sequence", Ok(oid)) => effects[insert].insert_item(Item::Sequence(oid)),
            // A failover cannot skip enough of its values, so its position must be as durable as after `setval()`.
            ("short sequence", _) => effects[insert].insert(&[Effect::SetsSequence]),
            _ => {}
        }
    }

    /// The nodes of a name, one per [`Access`].
    fn nodes(&mut self, name: &str) -> [usize; 4] {
        let known = self.catalog.positions.get(name).copied();
        let nodes = ACCESSES.map(|access| known.unwrap_or(self.users.len()) + access as usize);
        if known.is_none() {
            let [call, _, write, insert] = nodes;
            self.catalog.positions.insert(name.into(), call);
            self.catalog.effects.resize_with(insert + 1, Effects::default);
            self.users.extend([Vec::new(), vec![write], vec![insert], Vec::new()]);
            let mut include_in = |group, skipped| {
                for (node, user) in nodes.into_iter().zip(self.nodes(group)).skip(skipped) {
                    self.users[node].push(user);
                }
            };
            if name != EVENT_TRIGGERS {
                include_in(COMPUTED, 1);
            }
            if !name.is_ascii() {
                include_in(NON_ASCII, 0);
            }
        }
        nodes
    }

    fn add(&mut self, routine: &str, effect: Effect) {
        let [call, ..] = self.nodes(routine);
        self.catalog.effects[call].insert(&[effect]);
        self.catalog.total.insert(&[effect]);
    }

    fn define(&mut self, access: Access, name: &str, analysis: &Analysis) {
        let user = self.nodes(name)[access as usize];
        let mut effects = self.catalog.resolve_locks(&analysis.effects);
        effects.insert_if(analysis.is_node_specific, Effect::Unreplicated);
        for (access, name) in &analysis.uses {
            let reads_sequence = *access == Access::Read && self.catalog.names.is_sequence(name);
            effects.insert_if(reads_sequence, Effect::Unreplicated);
            let is_volatile = *access == Access::Call && self.catalog.names.may_write(name);
            effects.insert_if(is_volatile && !self.table_reads.contains(&user), Effect::Volatile);
            if let Some(position) = self.catalog.positions.get(name.as_str()) {
                self.users[position + *access as usize].push(user);
            } else {
                // A temporary table can have defaults.
                effects.insert_if(*access == Access::Insert, Effect::DrawsAny);
            }
        }
        self.catalog.total.add(&effects);
        self.catalog.effects[user].add(&effects);
    }

    /// Computes the transitive closure. A node is revisited only if its set has grown, and sets have a bounded size.
    fn propagate(&mut self) {
        let (any_relation, effects) = (self.nodes(COMPUTED), &mut self.catalog.effects);
        let mut is_pending = Vec::from_iter(effects.iter().map(|it| *it != Effects::default()));
        let mut pending: VecDeque<_> =
            (0..effects.len()).filter(|node| is_pending[*node]).collect();
        while let Some(node) = pending.pop_front() {
            is_pending[node] = false;
            let (exact, general) = (effects[node].clone(), generalized(&effects[node]));
            for &user in &self.users[node] {
                if exact.is_trivial() && self.table_reads.contains(&user) {
                    continue;
                }
                let added = if any_relation.contains(&user) { &general } else { &exact };
                if effects[user].add(added) && !std::mem::replace(&mut is_pending[user], true) {
                    pending.push_back(user);
                }
            }
        }
    }

    fn finish(self) -> Catalog {
        let mut catalog = self.catalog;
        for (name, position) in &catalog.positions {
            for access in ACCESSES {
                let state = catalog.effects[position + access as usize].on_session();
                if state != Effects::default() {
                    let hasher = BuildHasherDefault::<DefaultHasher>::default();
                    catalog.stateful_code ^= hasher.hash_one((name, access as u8, state));
                }
            }
            let read = &catalog.effects[position + Access::Read as usize];
            // A view can have the name of its table.
            let is_view = |sources: &Vec<String>| {
                read.has(&[Effect::Writes])
                    || sources.is_empty()
                    || sources.iter().any(|it| **it != **name)
            };
            if read.has(&[Effect::Volatile]) && catalog.sources.get(&**name).is_some_and(is_view) {
                catalog.names.add_function("", name, true);
            }
            if !read.is_trivial() && name.starts_with(|it| "+-*/<>=~!@#%^&|`?".contains(it)) {
                catalog.operators.push(name.clone());
            }
            // The lexical traits treat a function that is named like a keyword as a built-in function.
            catalog.affects_reads |= keyword::of(name.as_bytes()).is_some()
                && !catalog.effects[position + Access::Call as usize].is_trivial();
            catalog.has_row_functions |= name.starts_with('.') && *read != Effects::default();
            catalog.has_node_local |= read.has(&[Effect::NodeLocal]);
            // Only sharding and read/write splitting need to know about unlogged tables, and examine every statement.
            catalog.affects_reads |=
                Effects::of(&[Effect::Volatile, Effect::NodeLocal, Effect::Unreplicated]).add(read);
        }
        catalog
    }
}

/// Parses a dependency, which has the form `[select from | update | insert] [only] name [() | for update]`.
fn dependency(code: &str) -> Analysis {
    let (tokens, mut analysis) = (Tokens::of(code.as_bytes()), Analysis::default());
    let has_verb = tokens.name(1).is_some();
    let at = tokens.skip(usize::from(has_verb), &["from"]);
    let name = tokens.qualified(tokens.skip(at, &["only"])).unwrap_or_default().1;
    // Agents of earlier releases send functions like relations, and never send `only`.
    if !tokens.is(at, &["only"]) {
        analysis.refer(Access::Call, &name);
    }
    if has_verb {
        let access = match code.split(' ').next() {
            Some("select") => Access::Read,
            Some("insert") => Access::Insert,
            _ => Access::Write,
        };
        analysis.effects = Effects::default();
        analysis.effects.insert_if(access != Access::Read, Effect::Writes);
        analysis.refer(access, &name);
    }
    if code.ends_with(" for update") {
        analysis.effects.insert(&[Effect::Volatile, Effect::Writes]);
        analysis.effects.insert_item(Item::RowLock(name.into()));
    }
    analysis
}

/// The effects of an object that a computed name may denote. Its sequences and table locks are found at run time.
fn generalized(effects: &Effects) -> Effects {
    let mut general = effects.without_items();
    // A single table with these effects must not make every generic audit trigger fail.
    general.weaken(&[
        Effect::AdvisoryLock,
        Effect::SetsComputed,
        Effect::HoldsUnlisted,
        Effect::ComputesCommand,
    ]);
    // A single table must not make the commits of all such triggers wait for the agent or raise a warning.
    let hides_changes = general.has(&[Effect::SetsSequence, Effect::ChangesGlobals]);
    general.insert_if(hides_changes, Effect::MayHideChanges);
    general.remove(&[
        Effect::SetsSequence,
        Effect::ChangesGlobals,
        Effect::CreatesTable,
        Effect::WritesLargeObject,
    ]);
    for item in effects.items() {
        match item {
            Item::Sequence(_) | Item::TableLock(_) => general.insert(&[item.generalization()]),
            Item::Setting(_)
            | Item::LocalSetting(_)
            | Item::RowLock(_)
            | Item::WriterLock(_)
            | Item::ConflictLock(_)
            | Item::Missing(_) => general.insert_item(item.clone()),
        }
    }
    general
}
