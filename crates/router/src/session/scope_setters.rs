//! The routines that may set the commit scope, as a server has reported them for one version of its catalog.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::traits::{Flags, contains, mentions_commit_scope};

/// The result of `scope_setters.sql`.
#[derive(Clone, Debug, Default)]
pub(super) struct ScopeSetters(Rc<str>);

impl ScopeSetters {
    /// Whether a request may call one of the routines. `text` is empty if it is unknown.
    pub(super) fn are_reached_by(&self, text: &[u8]) -> bool {
        let is_reached = |name: &str| match name.strip_prefix('?') {
            Some(name) => spells_scope(text) && contains(text, name.as_bytes()),
            None => name == "*" || text.is_empty() || contains(text, name.as_bytes()),
        };
        self.0.split_whitespace().any(is_reached)
            || spells_scope(text) && contains(text, b"set_config")
    }
}

/// The setters of one database by node, each with the result of `routines_version.sql` that preceded them.
#[derive(Default)]
pub(super) struct ScopeSetterCache(RefCell<BTreeMap<NodeId, (String, ScopeSetters)>>);

impl ScopeSetterCache {
    pub(super) fn get(&self, node: NodeId, version: &str) -> Option<ScopeSetters> {
        let nodes = self.0.borrow();
        nodes.get(&node).filter(|(known, _)| known == version).map(|(_, setters)| setters.clone())
    }

    pub(super) fn insert(&self, node: NodeId, version: String, names: &str) -> ScopeSetters {
        let setters = ScopeSetters(names.into());
        self.0.borrow_mut().insert(node, (version, setters.clone()));
        setters
    }
}

/// Whether a text has a string constant from which the name of the scope's parameter can be computed.
pub(super) fn spells_scope(text: &[u8]) -> bool {
    contains(text, b"'synapsedb.'") || contains(text, b"'synapsedb.commit")
}

/// Whether a query string may set the scope by a computed name, or through a routine that it creates.
pub(super) fn hides_setter(text: &[u8], seen: Flags) -> bool {
    seen.has(Flags::SETS_UNNAMED) && contains(text, b"set_config")
        || seen.has(Flags::DEFINES) && mentions_commit_scope(text)
}

#[cfg(test)]
mod tests {
    use synapsedb_pg::sql::traits::Traits;

    use super::*;
    use crate::testing::node;

    #[test]
    fn computed_names_and_new_routines_may_hide_a_setter() {
        for (text, hides) in [
            ("select set_config(name, value, true) from t", true),
            ("create function f() returns void as 'set local synapsedb.commit_scope = 1'", true),
            ("select set_config('search_path', 'a', true)", false),
            ("do 'begin null; end'", false),
        ] {
            let text = text.as_bytes();
            assert_eq!(hides_setter(text, Traits::of(text).flags), hides);
        }
    }

    #[test]
    fn a_request_reaches_the_setters_that_it_names() {
        for (names, text, is_reached) in [
            ("", "call transfer()", false),
            ("", "", false),
            ("audit transfer", "CALL Bank.TRANSFER()", true),
            ("audit transfer", "call archive()", false),
            ("audit", "", true),
            ("*", "call archive()", true),
        ] {
            let setters = ScopeSetters(names.into());
            assert_eq!(setters.are_reached_by(text.as_bytes()), is_reached, "{names}: {text}");
        }
    }

    #[test]
    fn setters_are_valid_for_one_node_and_version() {
        let cache = ScopeSetterCache::default();
        cache.insert(node(1), "7:1".to_owned(), "transfer");
        assert!(cache.get(node(1), "7:1").is_some());
        assert!(cache.get(node(1), "7:2").is_none());
        assert!(cache.get(node(2), "7:1").is_none());
    }
}
