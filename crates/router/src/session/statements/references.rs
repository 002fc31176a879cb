//! Finds the SQL commands that refer to statements which the client has prepared by Parse.

use synapsedb_pg::sql::prepared_names::{self, Command, Reference};
use synapsedb_pg::sql::traits::{Flags, contains};

use crate::session::upstream::Planner;

impl Planner<'_, '_> {
    /// Whether the message must wait until it is known which statement a name refers to.
    pub(crate) fn must_wait_for(&self, name: &[u8]) -> bool {
        self.is_busy() && self.statements.named.is_open(name, self.server.expected.request())
    }

    /// The references of a query string to prepared statements, unless none of them can concern a Parse.
    pub(crate) fn references(&self, text: &[u8], seen: Flags) -> Vec<Reference> {
        // EXPLAIN EXECUTE does not write, and can follow a comment.
        let explains =
            || matches!(text.trim_ascii_start().first(), Some(b'e' | b'E' | b'/' | b'-'));
        let may_refer = seen.has(Flags::MAY_HOLD.with(Flags::MAY_RELEASE))
            || !self.statements.named.is_empty()
                && (seen.has(Flags::WRITES) || explains())
                && contains(text, b"execute");
        if !may_refer {
            return Vec::new();
        }
        let found = prepared_names::references(text);
        let mut names = found.iter().map(|reference| reference.name.as_bytes());
        let is_relevant =
            names.any(|name| self.statements.named.contains_key(name) || self.must_wait_for(name));
        if is_relevant { found } else { Vec::new() }
    }

    /// Whether a Query with this reference must wait for the responses to earlier requests.
    pub(crate) fn is_premature(&self, reference: &Reference) -> bool {
        self.must_wait_for(reference.name.as_bytes())
            || reference.command != Command::Execute && self.is_busy()
    }
}
