//! Tracks a client's named prepared statements as they will be once all its messages have been processed. Changes that
//! the server skips are reverted. Performs no I/O.

use std::collections::{HashMap, VecDeque};
use std::ops::Deref;
use std::rc::Rc;

use super::shared::{NAME_PREFIX, Statement};

type Name = Box<[u8]>;

/// A client's prepared statements, by the client's names.
#[derive(Debug, Default)]
pub(crate) struct ClientStatements {
    known: HashMap<Name, Rc<Statement>>,
    /// The changes since the last ReadyForQuery, in order; the first `done` of them have completed.
    changes: VecDeque<Change>,
    done: usize,
    /// For the names in `changes`, the request with the latest change.
    changed_in: HashMap<Name, u64>,
    /// The names of the DEALLOCATE statements that have not completed, in order.
    deallocating: VecDeque<Name>,
    /// The duplicate names that the client has tried to prepare. The next name error refers to the first.
    taken: VecDeque<(Name, Rc<Statement>)>,
    /// Reverted statements, kept while an error may still mention them.
    gone: Vec<(Name, Rc<Statement>)>,
    /// The statements that were used since the last ReadyForQuery.
    used: Vec<Rc<Statement>>,
}

/// The previous statement of a name that was redefined or removed.
#[derive(Debug)]
struct Change {
    name: Name,
    before: Option<Rc<Statement>>,
    /// The request that contains the change.
    request: u64,
}

impl Deref for ClientStatements {
    type Target = HashMap<Name, Rc<Statement>>;

    fn deref(&self) -> &Self::Target {
        &self.known
    }
}

impl ClientStatements {
    /// Records a sent message that redefines or removes a name. Its response is reported to [`done`](Self::done) or
    /// [`skipped`](Self::skipped), in the same order.
    pub(crate) fn change(&mut self, name: &[u8], to: Option<Rc<Statement>>, request: u64) {
        let before = match to {
            Some(statement) => self.known.insert(name.into(), statement),
            None => self.known.remove(name),
        };
        self.changed_in.insert(name.into(), request);
        self.changes.push_back(Change { name: name.into(), before, request });
    }

    /// Points a name to another statement with the same text.
    pub(crate) fn stands_for(&mut self, name: &[u8], statement: Rc<Statement>) {
        if let Some(known) = self.known.get_mut(name) {
            *known = statement;
        }
    }

    /// Whether it is still unknown if an earlier request has redefined the name.
    pub(super) fn is_open(&self, name: &[u8], request: u64) -> bool {
        let oldest = self.changes.get(self.done).map(|change| change.request);
        let latest = self.changed_in.get(name).filter(|latest| **latest != request);
        oldest.zip(latest).is_some_and(|(oldest, latest)| oldest <= *latest)
    }

    /// The next change has completed.
    pub(crate) fn done(&mut self) {
        self.done = self.changes.len().min(self.done + 1);
    }

    /// Records that the server is made to raise the error for a duplicate name.
    pub(crate) fn refuse(&mut self, name: &[u8], stands_for: Rc<Statement>) {
        self.taken.push_back((name.into(), stands_for));
    }

    /// Records that the error for a duplicate name has arrived, or that an earlier message has failed.
    pub(crate) fn refused(&mut self) {
        self.taken.pop_front();
    }

    /// A DEALLOCATE was sent. Nothing else is sent until its response arrives.
    pub(crate) fn deallocate(&mut self, name: &[u8]) {
        self.deallocating.push_back(name.into());
    }

    /// The DEALLOCATE has completed.
    pub(crate) fn deallocated(&mut self) {
        if let Some(name) = self.deallocating.pop_front() {
            self.known.remove(&name);
        }
    }

    /// Removes a statement without involving a server.
    pub(crate) fn remove(&mut self, name: &[u8]) {
        self.known.remove(name);
    }

    /// A ReadyForQuery has arrived, which makes the completed changes final.
    pub(crate) fn settle(&mut self) {
        self.deallocating.clear();
        for Change { name, request, .. } in self.changes.drain(..self.done) {
            if self.changed_in.get(&name) == Some(&request) {
                self.changed_in.remove(&name);
            }
        }
        if self.changes.is_empty() && !self.changed_in.is_empty() {
            self.changed_in = HashMap::new();
        }
        self.done = 0;
    }

    /// Reverts this many of the next changes, which were skipped.
    pub(crate) fn skipped(&mut self, count: usize) {
        let end = self.changes.len().min(self.done + count);
        let skipped: Vec<Change> = self.changes.drain(self.done..end).collect();
        for Change { name, before, .. } in skipped.into_iter().rev() {
            let mut later = self.changes.range_mut(self.done..);
            if let Some(later) = later.find(|later| later.name == name) {
                later.before = before;
                continue;
            }
            self.changed_in.remove(&name);
            let was = match before {
                Some(before) => self.known.insert(name.clone(), before),
                None => self.known.remove(&name),
            };
            self.gone.extend(was.map(|was| (name, was)));
        }
    }

    /// Reverts all changes that have not completed.
    pub(crate) fn skip_all(&mut self) {
        self.skipped(self.changes.len() - self.done);
        self.settle();
    }

    /// Reverts all changes since the last ReadyForQuery, because their messages will be sent again.
    pub(crate) fn take_back(&mut self) {
        self.done = 0;
        self.skip_all();
    }

    /// The server has dropped all statements, except those that it has yet to prepare.
    pub(crate) fn clear(&mut self) {
        let open = self.changes.range(self.done..);
        let open: Vec<&Name> = open.map(|change| &change.name).collect();
        self.known.retain(|name, _| open.contains(&name));
        self.changes.iter_mut().for_each(|change| change.before = None);
    }

    /// No request is in progress, so no error can mention a removed statement.
    pub(crate) fn forget_gone(&mut self) {
        self.gone.clear();
    }

    /// Records that a statement is used by the current request.
    pub(crate) fn note_used(&mut self, statement: Rc<Statement>) {
        self.used.push(statement);
    }

    /// No request is in progress any more.
    pub(crate) fn clear_used(&mut self) {
        self.used.clear();
    }

    /// The plans of the statements in use no longer match the schema.
    pub(crate) fn invalidate_used_plans(&self) {
        self.used.iter().for_each(|statement| statement.stale.set(true));
    }

    /// The statements in use must be classified again.
    pub(crate) fn invalidate_used_classifications(&self) {
        self.used.iter().for_each(|statement| *statement.classification.borrow_mut() = None);
    }

    /// An error body with the router's statement names replaced by the client's; `None` if it contains none.
    pub(crate) fn with_client_names(&self, body: &[u8]) -> Option<Vec<u8>> {
        let text = std::str::from_utf8(body).ok().filter(|text| text.contains(NAME_PREFIX))?;
        let mut text = text.to_owned();
        for (name, statement) in self.in_errors() {
            let ours = format!("\"{}\"", String::from_utf8_lossy(&statement.name));
            let theirs = format!("\"{}\"", String::from_utf8_lossy(name));
            text = text.replace(&ours, &theirs);
        }
        Some(text.into_bytes())
    }

    /// The names that an error may mention, with their statements, the most likely first.
    fn in_errors(&self) -> impl Iterator<Item = (&Name, &Rc<Statement>)> {
        let before = self.changes.iter().filter_map(|one| Some((&one.name, one.before.as_ref()?)));
        let gone = self.gone.iter().map(|(name, statement)| (name, statement));
        let taken = self.taken.front().map(|(name, statement)| (name, statement));
        taken.into_iter().chain(&self.known).chain(before).chain(gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::settings::Settings;
    use crate::session::statements::shared::{StatementInfo, Statements};

    /// The names, each with the number in its statement's text.
    fn shown(names: &ClientStatements) -> Vec<(String, u64)> {
        let text = |name: &Name| String::from_utf8_lossy(name).into_owned();
        let mut shown: Vec<_> = names.iter().map(|(name, one)| (text(name), one.id)).collect();
        shown.sort();
        shown
    }

    #[test]
    fn skipped_parse_and_close_messages_are_undone() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let one = |text: &[u8]| Some(statements.intern(&meaning, text, StatementInfo::default));
        let mut names = ClientStatements::default();
        names.change(b"a", one(b"1"), 0);
        names.done();
        names.settle();
        // A skipped Close and Parse, followed by another Close and Parse in the next cycle.
        names.change(b"a", None, 0);
        names.change(b"a", one(b"2"), 0);
        names.change(b"b", one(b"3"), 0);
        names.change(b"a", None, 0);
        names.change(b"a", one(b"4"), 0);
        assert_eq!(shown(&names), [("a".to_owned(), 4), ("b".to_owned(), 3)]);
        names.skipped(3);
        assert_eq!(shown(&names), [("a".to_owned(), 4)]);
        assert!(names.is_open(b"a", 1) && !names.is_open(b"a", 0) && !names.is_open(b"b", 1));
        assert!(names.in_errors().any(|(name, _)| **name == *b"b"));
        names.skipped(2);
        assert_eq!(shown(&names), [("a".to_owned(), 1)]);
        names.settle();
        // A request that is sent again is reverted even if it was partly completed.
        names.change(b"a", None, 0);
        names.done();
        names.change(b"c", one(b"5"), 0);
        names.take_back();
        assert_eq!(shown(&names), [("a".to_owned(), 1)]);
    }

    #[test]
    fn a_statement_prepared_after_discard_is_kept() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let one = |text: &[u8]| Some(statements.intern(&meaning, text, StatementInfo::default));
        let mut names = ClientStatements::default();
        names.change(b"a", one(b"1"), 0);
        names.done();
        names.change(b"b", one(b"2"), 0);
        names.clear();
        assert_eq!(shown(&names), [("b".to_owned(), 2)]);
        names.skipped(1);
        assert!(names.is_empty());
    }
}
