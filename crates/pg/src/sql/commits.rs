//! Determines from the tokens of a query string where its transactions commit.

use super::lexer::{Kind, Lexer, is_any};
use super::traits::contains;

/// The verbs of the statements that define objects or privileges.
const DEFINITIONS: &[&str] = &[
    "create", "alter", "drop", "grant", "revoke", "comment", "security", "refresh", "import",
    "reassign",
];

/// How the changes of a query string commit when it starts outside a transaction block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Commits {
    /// The string commits no changes to tables or their definitions: maintenance, session state, a single transaction
    /// control statement, or a block that stays open.
    #[default]
    Nothing,
    /// The string commits once, at its end, and behaves identically inside a transaction block.
    AtEnd,
    /// The string is a single statement that may commit internally or behaves differently inside a transaction block.
    Internally,
    /// The string has several statements, of which at least one ends a transaction.
    Explicitly,
}

/// The transactional structure of a query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// Where the string commits.
    pub commits: Commits,
    /// The string contains `COPY FROM STDIN`.
    pub copies_in: bool,
    /// Before its first commit, the string has a statement that may have to precede the transaction's first snapshot.
    pub precedes_snapshot: bool,
    /// The string is a single CALL or DO that may commit internally.
    pub runs_routine: bool,
}

/// Where a query string commits or prepares a transaction that may have written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitPoint {
    /// Nowhere, or only in a statement that cannot run in a transaction block.
    None,
    /// In its only statement, which is COMMIT, END or PREPARE TRANSACTION.
    Only,
    /// In the last of several statements, which is COMMIT, END or PREPARE TRANSACTION.
    Last {
        /// The offset of that statement.
        start: usize,
        /// Whether that statement is inside a transaction block.
        in_block: bool,
    },
    /// Implicitly at the end of the string, which behaves identically inside a transaction block.
    AtEnd,
    /// At its end, and possibly inside its only statement, which is CALL or DO.
    Routine,
    /// At any other position.
    Elsewhere,
}

/// The words of one statement that decide its shape.
#[derive(Default)]
struct Words<'a> {
    first: [&'a [u8]; 5],
    /// The offset of its first token.
    start: usize,
    /// The offset after its last token.
    end: usize,
    /// Like `start`, including the opening parentheses before the verb.
    outer_start: Option<usize>,
    count: usize,
    previous: &'a [u8],
    concurrently: bool,
    from_client: bool,
    with_hold: bool,
    body_may_commit: bool,
    /// The tokens are inside BEGIN ATOMIC, where a semicolon does not end the statement.
    in_body: bool,
    /// The number of open parentheses.
    depth: u32,
}

/// The statements of a query string, without empty ones.
fn statements(text: &[u8]) -> impl Iterator<Item = Words<'_>> {
    let mut lexer = Lexer::new(text);
    std::iter::from_fn(move || {
        let mut words = Words::default();
        for token in lexer.by_ref() {
            if token.kind != Kind::Symbol(b';') || words.in_body {
                if words.count == 0 {
                    words.start = token.start;
                }
                words.outer_start.get_or_insert(token.start);
                words.end = token.end;
                words.push(token.kind, &text[token.start..token.end]);
            } else if words.count > 0 {
                break;
            }
        }
        (words.count > 0).then_some(words)
    })
}

/// The texts of the statements of a query string, without opening parentheses before their verbs.
pub fn texts(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    statements(text).map(|words| &text[words.start..words.end])
}

/// Like [`texts`], with those parentheses.
pub fn full_texts(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    statements(text).map(|words| &text[words.outer_start.unwrap_or(words.start)..words.end])
}

/// Whether the last transaction control statement of a query string leaves a block open; `None` if it has none.
pub fn leaves_block_open(text: &[u8]) -> Option<bool> {
    let effect = |words: Words<'_>| match words.ends() && !words.is(1, &["prepared"]) {
        true => Some(words.chains()),
        false => words.is(0, &["begin", "start"]).then_some(true),
    };
    statements(text).filter_map(effect).last()
}

/// Whether a query string has a statement that defines objects or privileges.
pub fn has_definition(text: &[u8]) -> bool {
    statements(text).any(|words| words.is(0, DEFINITIONS))
}

impl CommitPoint {
    /// Classifies a query string that starts inside or outside a transaction block.
    pub fn of(text: &[u8], mut in_block: bool) -> Self {
        let (mut may_have_written, mut has_ended) = (in_block, false);
        let mut statements = statements(text).enumerate().peekable();
        while let Some((index, words)) = statements.next() {
            let is_last = statements.peek().is_none();
            let commits = words.commits_block() && may_have_written;
            match (commits, is_last) {
                (true, true) if index == 0 => return Self::Only,
                (true, true) if in_block || !has_ended => {
                    return Self::Last { start: words.start, in_block };
                }
                (true, _) => return Self::Elsewhere,
                (false, true) if index == 0 && !in_block => return words.commit_point(),
                (false, _) => {}
            }
            if words.ends() && !words.is(1, &["prepared"]) {
                (in_block, may_have_written, has_ended) = (words.chains(), false, true);
            } else if words.is(0, &["begin", "start"]) {
                in_block = true;
            } else {
                may_have_written |= !words.is(0, &["set", "reset", "show", "close", "deallocate"]);
            }
        }
        match (may_have_written && !in_block, has_ended) {
            (false, _) => Self::None,
            (true, false) => Self::AtEnd,
            (true, true) => Self::Elsewhere,
        }
    }
}

impl Shape {
    /// Classifies a query string. A string that PostgreSQL rejects may get any shape.
    pub fn of(text: &[u8]) -> Self {
        let mut shape = Self::default();
        let (mut count, mut ends, mut controls) = (0, false, false);
        for words in statements(text) {
            count += 1;
            shape.commits = words.commits();
            shape.runs_routine = count == 1 && words.commit_point() == CommitPoint::Routine;
            shape.copies_in |= words.is(0, &["copy"]) && words.from_client;
            shape.precedes_snapshot |= !ends && words.precedes_snapshot();
            ends |= words.ends();
            controls |= words.is(0, &["begin", "start", "savepoint", "release", "rollback"]);
        }
        if count > 1 {
            shape.commits = match (ends, controls) {
                (true, _) => Commits::Explicitly,
                (false, true) => Commits::Nothing,
                (false, false) => Commits::AtEnd,
            };
        }
        shape
    }
}

impl<'a> Words<'a> {
    fn push(&mut self, kind: Kind, piece: &'a [u8]) {
        if self.count == 0 && kind == Kind::Symbol(b'(') {
            return;
        }
        if let Some(place) = self.first.get_mut(self.count) {
            *place = piece;
        }
        self.count += 1;
        self.depth += u32::from(kind == Kind::Symbol(b'('));
        self.depth = self.depth.saturating_sub(u32::from(kind == Kind::Symbol(b')')));
        if kind == Kind::Word {
            if is_any(piece, &["atomic"]) && is_any(self.previous, &["begin"]) {
                self.in_body = self.creates_routine() && self.depth == 0;
            } else if self.in_body && is_any(piece, &["end"]) {
                self.in_body = !is_any(self.previous, &[";", "atomic"]);
            }
            self.concurrently |= is_any(piece, &["concurrently"]);
            self.with_hold |= is_any(self.previous, &["with"]) && is_any(piece, &["hold"]);
            self.from_client |=
                is_any(self.previous, &["from"]) && is_any(piece, &["stdin", "stdout"]);
        } else if self.is(0, &["do"]) {
            let mentions = |word: &str| contains(piece, word.as_bytes());
            self.body_may_commit |= ["commit", "rollback", "call"].into_iter().any(mentions);
        }
        self.previous = piece;
    }

    fn is(&self, position: usize, any: &[&str]) -> bool {
        is_any(self.first[position], any)
    }

    fn ends(&self) -> bool {
        let to_savepoint = self.is(1, &["to"]) || self.is(2, &["to"]);
        self.is(0, &["commit", "end", "abort", "rollback"]) && !to_savepoint || self.prepares()
    }

    fn prepares(&self) -> bool {
        self.is(0, &["prepare"]) && self.is(1, &["transaction"]) && !self.is(2, &["as", "("])
    }

    fn chains(&self) -> bool {
        (1..=2).any(|at| self.is(at, &["and"]) && self.is(at + 1, &["chain"]))
    }

    fn creates_routine(&self) -> bool {
        let kind = if self.is(1, &["or"]) { 3 } else { 1 };
        self.is(0, &["create"]) && self.is(kind, &["function", "procedure"])
    }

    /// Whether the statement is PREPARE TRANSACTION, or a syntactically valid COMMIT or END.
    fn commits_block(&self) -> bool {
        let at = 1 + usize::from(self.is(1, &["work", "transaction"]));
        let is_valid = match self.count - at {
            0 => true,
            2 => self.chains(),
            3 => self.is(at, &["and"]) && self.is(at + 1, &["no"]) && self.is(at + 2, &["chain"]),
            _ => false,
        };
        self.is(0, &["commit", "end"]) && is_valid || self.prepares()
    }

    /// Where the statement commits if it is the only statement and runs outside a transaction block.
    fn commit_point(&self) -> CommitPoint {
        match self.commits() {
            Commits::AtEnd => CommitPoint::AtEnd,
            Commits::Internally if self.is(0, &["do", "call"]) => CommitPoint::Routine,
            // The commit runs the cursor's query.
            Commits::Internally if self.is(0, &["declare"]) && self.with_hold => CommitPoint::AtEnd,
            Commits::Nothing | Commits::Internally | Commits::Explicitly => CommitPoint::None,
        }
    }

    fn precedes_snapshot(&self) -> bool {
        let names_transaction = |word: &&[u8]| {
            word.get(.."transaction".len()).is_some_and(|start| is_any(start, &["transaction"]))
        };
        self.is(0, &["begin", "start", "lock"])
            || self.is(0, &["set"]) && self.first[..3].iter().any(names_transaction)
    }

    fn commits(&self) -> Commits {
        const QUERIES: &[&str] = &["select", "with", "values", "table", "execute", "explain"];
        const CHANGES: &[&str] = &["insert", "update", "delete", "merge", "copy", "truncate"];
        if self.is(0, QUERIES) || self.is(0, CHANGES) {
            Commits::AtEnd
        } else if self.is(0, DEFINITIONS) {
            let is_local = self.is(1, &["database", "tablespace", "system", "subscription"]);
            match (is_local, self.concurrently) {
                (true, _) => Commits::Nothing,
                (false, true) => Commits::Internally,
                (false, false) => Commits::AtEnd,
            }
        } else if self.is(0, &["do"]) && !self.body_may_commit {
            Commits::AtEnd
        } else if self.is(0, &["do", "call", "reindex", "declare"])
            || self.is(0, &["commit"]) && self.is(1, &["prepared"])
        {
            Commits::Internally
        } else {
            Commits::Nothing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_strings_are_classified_by_where_they_commit() {
        for (text, commits) in [
            ("", Commits::Nothing),
            ("(select f());;", Commits::AtEnd),
            ("insert into t values ('; commit'); vacuum", Commits::AtEnd),
            ("do $$ begin delete from t; end $$", Commits::AtEnd),
            ("do $$ begin COMMIT; end $$", Commits::Internally),
            ("create index concurrently on t (a)", Commits::Internally),
            ("commit prepared 'x'", Commits::Internally),
            ("drop database d", Commits::Nothing),
            ("lock t", Commits::Nothing),
            ("begin; delete from t; rollback work to s", Commits::Nothing),
            ("begin; delete from t; end", Commits::Explicitly),
        ] {
            assert_eq!(Shape::of(text.as_bytes()).commits, commits, "{text}");
        }
        assert!(Shape::of(b"copy t (a) from stdin").copies_in);
        assert!(!Shape::of(b"copy (select a from t) to stdout").copies_in);
        assert!(
            Shape::of(b"set local transaction_isolation = serializable; end").precedes_snapshot
        );
        assert!(!Shape::of(b"commit; begin").precedes_snapshot);
    }

    #[test]
    fn commit_points_depend_on_the_transaction_state() {
        use CommitPoint::{AtEnd, Elsewhere, Last, None, Only, Routine};
        let last = |start, in_block| Last { start, in_block };
        for (text, outside, inside) in [
            ("", None, None),
            ("; END WORK AND NO CHAIN;", None, Only),
            ("commit and chain", None, Only),
            ("commit garbage", None, None),
            ("commit prepared 'x'", None, None),
            ("prepare transaction 'x'", None, Only),
            ("prepare transaction as select", None, None),
            ("vacuum", None, None),
            ("create index concurrently on t (a)", None, None),
            ("delete from t", AtEnd, None),
            ("set a = b; delete from t", AtEnd, None),
            ("create function f() returns int begin atomic select 1; end", AtEnd, None),
            ("create procedure p() begin atomic end; commit", last(39, false), last(39, true)),
            ("declare c cursor with hold for select f()", AtEnd, None),
            ("declare c cursor for select f()", None, None),
            ("call p()", Routine, None),
            ("begin; delete from t", None, None),
            ("begin; delete from t; rollback", None, None),
            ("begin; delete from t; commit;", last(22, true), last(22, true)),
            ("delete from t; commit", last(15, false), last(15, true)),
            ("commit; begin", None, Elsewhere),
            ("rollback; delete from t", Elsewhere, Elsewhere),
            ("rollback to s; delete from t", AtEnd, None),
            ("delete from t; commit; begin", Elsewhere, Elsewhere),
        ] {
            let found = [false, true].map(|in_block| CommitPoint::of(text.as_bytes(), in_block));
            assert_eq!(found, [outside, inside], "{text}");
        }
    }

    #[test]
    fn statements_that_set_the_commit_scope_are_recognized() {
        use crate::sql::traits::{Flags, Traits};
        for (text, sets) in [
            ("SET LOCAL synapsedb.COMMIT_SCOPE = 'all'", true),
            ("select set_config('synapsedb.commit_scope', 'all', true)", true),
            ("do $$ begin set local synapsedb.commit_scope = 'all'; end $$", true),
            ("alter role r set synapsedb.commit_scope = 'all'", false),
            ("set a = b; select commit_scope from t", false),
        ] {
            assert_eq!(Traits::of(text.as_bytes()).flags.has(Flags::SETS_SCOPE), sets, "{text}");
        }
    }
}
