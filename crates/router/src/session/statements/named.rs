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
    /// What has changed since the last ReadyForQuery, in order; the first `done` of it are done.
    changes: VecDeque<Change>,
    done: usize,
    /// The names of the DEALLOCATE statements that have not completed, in order.
    deallocating: VecDeque<Name>,
    /// Names that it wants to give anew although they are taken: the next error about a name is about the first.
    taken: VecDeque<(Name, Rc<Statement>)>,
    /// What was taken back, while an error may still tell of it.
    gone: Vec<(Name, Rc<Statement>)>,
    /// The statements that were used since the last ReadyForQuery.
    used: Vec<Rc<Statement>>,
}

/// What a name stood for before it got another meaning, or none.
#[derive(Debug)]
struct Change {
    name: Name,
    before: Option<Rc<Statement>>,
    /// The request that it is a part of.
    request: u64,
}

impl Deref for ClientStatements {
    type Target = HashMap<Name, Rc<Statement>>;

    fn deref(&self) -> &Self::Target {
        &self.known
    }
}

impl ClientStatements {
    /// A message that gives a name another meaning, or none, was sent. Its answer is told to [`done`](Self::done) or
    /// [`skipped`](Self::skipped), in the same order.
    pub(crate) fn change(&mut self, name: &[u8], to: Option<Rc<Statement>>, request: u64) {
        let before = match to {
            Some(statement) => self.known.insert(name.into(), statement),
            None => self.known.remove(name),
        };
        self.changes.push_back(Change { name: name.into(), before, request });
    }

    /// What a name stands for is another statement with the same text.
    pub(crate) fn stands_for(&mut self, name: &[u8], statement: Rc<Statement>) {
        if let Some(known) = self.known.get_mut(name) {
            *known = statement;
        }
    }

    /// Whether an earlier request may have given the name another meaning, or may not.
    pub(super) fn is_open(&self, name: &[u8], request: u64) -> bool {
        let mut open = self.changes.range(self.done..);
        open.any(|change| change.request != request && *change.name == *name)
    }

    /// The next change is done.
    pub(crate) fn done(&mut self) {
        self.done = self.changes.len().min(self.done + 1);
    }

    /// The server is asked for the error of a name that is taken.
    pub(crate) fn refuse(&mut self, name: &[u8], stands_for: Rc<Statement>) {
        self.taken.push_back((name.into(), stands_for));
    }

    /// It was, or something in front of it failed.
    pub(crate) fn refused(&mut self) {
        self.taken.pop_front();
    }

    /// A DEALLOCATE was sent. Nothing else is under way until it is answered.
    pub(super) fn deallocate(&mut self, name: &[u8]) {
        self.deallocating.push_back(name.into());
    }

    /// It is done.
    pub(crate) fn deallocated(&mut self) {
        if let Some(name) = self.deallocating.pop_front() {
            self.known.remove(&name);
        }
    }

    /// A statement that no server is asked about is gone.
    pub(crate) fn remove(&mut self, name: &[u8]) {
        self.known.remove(name);
    }

    /// A ReadyForQuery came: what is done stays so.
    pub(crate) fn settle(&mut self) {
        self.deallocating.clear();
        self.changes.drain(..self.done);
        self.done = 0;
    }

    /// The next so many changes were not done.
    pub(crate) fn skipped(&mut self, count: usize) {
        let end = self.changes.len().min(self.done + count);
        let skipped: Vec<Change> = self.changes.drain(self.done..end).collect();
        for Change { name, before, .. } in skipped.into_iter().rev() {
            let mut later = self.changes.range_mut(self.done..);
            if let Some(later) = later.find(|later| later.name == name) {
                later.before = before;
                continue;
            }
            let was = match before {
                Some(before) => self.known.insert(name.clone(), before),
                None => self.known.remove(&name),
            };
            self.gone.extend(was.map(|was| (name, was)));
        }
    }

    /// What is not done will not be.
    pub(crate) fn skip_all(&mut self) {
        self.skipped(self.changes.len() - self.done);
        self.settle();
    }

    /// All that was sent since the last ReadyForQuery is sent again.
    pub(crate) fn take_back(&mut self) {
        self.done = 0;
        self.skip_all();
    }

    /// The server has forgotten all statements, but for those that it is still to prepare.
    pub(crate) fn clear(&mut self) {
        let open = self.changes.range(self.done..);
        let open: Vec<&Name> = open.map(|change| &change.name).collect();
        self.known.retain(|name, _| open.contains(&name));
        self.changes.iter_mut().for_each(|change| change.before = None);
    }

    /// Nothing is under way: no error tells of what is gone.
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

    /// An error's body with the client's names of its statements in place of ours; `None` if there are none in it.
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

    /// The names that an error may tell of, with the statements, the likely one first.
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

    /// What the names stand for, as the texts' numbers.
    fn shown(names: &ClientStatements) -> Vec<(String, u64)> {
        let text = |name: &Name| String::from_utf8_lossy(name).into_owned();
        let mut shown: Vec<_> = names.iter().map(|(name, one)| (text(name), one.id)).collect();
        shown.sort();
        shown
    }

    #[test]
    fn what_was_not_done_is_taken_back() {
        let statements = Statements::default();
        let meaning = statements.meaning(Settings::new());
        let one = |text: &[u8]| Some(statements.intern(&meaning, text, StatementInfo::default));
        let mut names = ClientStatements::default();
        names.change(b"a", one(b"1"), 0);
        names.done();
        names.settle();
        // A Close and a Parse that were skipped, and behind them, in the next cycle, another Close and Parse.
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
        // Sent again, also what was done in part.
        names.change(b"a", None, 0);
        names.done();
        names.change(b"c", one(b"5"), 0);
        names.take_back();
        assert_eq!(shown(&names), [("a".to_owned(), 1)]);
    }

    #[test]
    fn what_is_prepared_behind_a_discard_stays() {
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
