//! Determines which sequences a transaction may have advanced, from the names in its statements. The server resolves
//! each name once per version of the schema.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::sequence_use::Use;

use crate::servers::connection::{Connection, QueryError};

/// How many names a worker caches per database and node.
const CACHED_MAX: usize = 50_000;
/// How many unresolved names a transaction can have.
const UNRESOLVED_MAX: usize = 2_000;
/// PostgreSQL truncates names far below this length.
const NAME_BYTES_MAX: usize = 256;
const SEPARATOR: u8 = 1;

/// The sequences that statements may have advanced.
#[derive(Default)]
pub(super) struct Reach {
    pub(super) sequences: BTreeSet<u32>,
    /// False if no sequence was advanced.
    pub(super) may_draw: bool,
    /// `sequences` may be incomplete.
    pub(super) is_dynamic: bool,
}

/// The resolved names of one server. A key is an element of the argument of `synapsedb.reachable_sequences()`.
type Resolved = HashMap<Vec<u8>, Reach>;

/// One worker's resolved names of one database, by node, with their version of the schema.
#[derive(Default)]
pub(super) struct ReachCache(RefCell<BTreeMap<NodeId, (u64, Resolved)>>);

/// The statements since a session's values were last read from the server.
#[derive(Default)]
pub(super) struct Draws {
    pub(super) reach: Reach,
    pub(super) unresolved: BTreeSet<Vec<u8>>,
    /// The server's statistics and `lastval` may not reveal every sequence that was used.
    pub(super) needs_full_search: bool,
    /// A transaction has ended.
    pub(super) has_ended: bool,
    /// An object did not exist. It may be about to arrive from another node, so its name is not cached.
    pub(super) lacks_object: bool,
    key: Vec<u8>,
}

impl Reach {
    fn parse(line: &str) -> Self {
        let words = || line.split_whitespace();
        Self {
            sequences: words().filter_map(|word| word.parse().ok()).collect(),
            may_draw: words().any(|word| word != "f"),
            is_dynamic: words().any(|word| word == "d"),
        }
    }

    fn add(&mut self, other: &Self) {
        if other.may_draw {
            self.sequences.extend(&other.sequences);
            (self.may_draw, self.is_dynamic) = (true, self.is_dynamic || other.is_dynamic);
        }
    }

    /// Any sequence may have been advanced.
    pub(super) fn add_all(&mut self) {
        (self.may_draw, self.is_dynamic) = (true, true);
    }
}

impl ReachCache {
    /// Calls `access` with the names of a node that were resolved in `version` of the schema.
    pub(super) fn with(&self, node: NodeId, version: u64, access: impl FnOnce(&mut Resolved)) {
        let mut nodes = self.0.borrow_mut();
        let (known, names) = nodes.entry(node).or_default();
        if std::mem::replace(known, version) != version || names.len() > CACHED_MAX {
            names.clear();
        }
        access(names);
    }
}

impl Draws {
    /// Records a part of a statement, which `writes` or not.
    pub(super) fn note(&mut self, found: &Use<'_>, writes: bool, resolved: &Resolved) {
        match found {
            Use::Name(name) => self.note_name(if writes { b'w' } else { b'r' }, name, resolved),
            Use::Target(name) => self.note_name(b'i', name, resolved),
            Use::Definition => self.reach.may_draw = true,
            Use::DynamicDraw => self.reach.add_all(),
            Use::DynamicSet => {
                self.reach.add_all();
                self.needs_full_search = true;
            }
            Use::Currval(_) | Use::Lastval(_) => {}
        }
    }

    fn note_name(&mut self, access: u8, name: &[u8], resolved: &Resolved) {
        self.key.clear();
        self.key.push(access);
        match name {
            [b'"', quoted @ .., b'"'] => self.key.extend_from_slice(quoted),
            _ => self.key.extend(name.iter().map(u8::to_ascii_lowercase)),
        }
        if let Some(reach) = resolved.get(&self.key) {
            self.reach.add(reach);
        } else if self.unresolved.len() >= UNRESOLVED_MAX
            || self.key.len() > NAME_BYTES_MAX
            || self.key.iter().any(|byte| matches!(*byte, SEPARATOR | b'"'))
        {
            self.reach.add_all();
        } else if !self.unresolved.contains(&self.key) {
            self.unresolved.insert(self.key.clone());
        }
    }

    /// Resolves the remaining names with `function`, and returns those that belong to routines.
    ///
    /// # Errors
    /// The connection was lost, or the server's error.
    pub(super) async fn resolve(
        &mut self,
        server: &mut Connection,
        function: u32,
        cache: &ReachCache,
        version: u64,
    ) -> Result<Vec<String>, QueryError> {
        let keys = Vec::from_iter(std::mem::take(&mut self.unresolved));
        let lines = server.call(function, &[Some(&keys.join(&SEPARATOR))]).await?;
        let mut routines = Vec::new();
        cache.with(server.node(), version, |resolved| {
            for (key, line) in keys.into_iter().zip(lines.split('\n')) {
                if line.contains('f') {
                    routines.push(String::from_utf8_lossy(&key[1..]).into_owned());
                }
                let reach = Reach::parse(line);
                self.reach.add(&reach);
                if !self.lacks_object {
                    resolved.insert(key, reach);
                }
            }
        });
        Ok(routines)
    }
}
