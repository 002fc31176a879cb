//! Determines from the tokens of a query string where its transactions commit.

use super::lexer::{Kind, Lexer};

/// How the changes of a query string commit when it starts outside a transaction block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Commits {
    /// It commits no changes to tables or their definitions: maintenance, session state, a single transaction control
    /// statement, or a block that stays open.
    #[default]
    Nothing,
    /// Once, at its end. It behaves identically inside a transaction block.
    AtEnd,
    /// It is a single statement that may commit internally, or that behaves differently inside a transaction block.
    Internally,
    /// It has several statements, of which at least one ends a transaction.
    Explicitly,
}

/// The transactional structure of a query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// Where it commits.
    pub commits: Commits,
    /// It contains `COPY FROM STDIN`.
    pub copies_in: bool,
    /// Before its first commit, it has a statement that may have to precede the transaction's first snapshot.
    pub precedes_snapshot: bool,
}

/// The words of one statement that decide its shape.
#[derive(Default)]
struct Words<'a> {
    first: [&'a [u8]; 3],
    count: usize,
    previous: &'a [u8],
    concurrently: bool,
    from_client: bool,
    body_may_commit: bool,
}

impl Shape {
    /// Classifies a query string. A string that PostgreSQL rejects may get any shape.
    pub fn of(text: &[u8]) -> Self {
        let (mut shape, mut words) = (Self::default(), Words::default());
        let (mut statements, mut ends, mut controls) = (0, false, false);
        for token in Lexer::new(text).map(Some).chain([None]) {
            match token.filter(|token| token.kind != Kind::Symbol(b';')) {
                Some(token) => words.push(token.kind, &text[token.start..token.end]),
                None if words.count == 0 => {}
                None => {
                    let words = std::mem::take(&mut words);
                    statements += 1;
                    shape.commits = words.commits();
                    shape.copies_in |= words.is(0, &["copy"]) && words.from_client;
                    shape.precedes_snapshot |= !ends && words.precedes_snapshot();
                    ends |= words.ends();
                    controls |=
                        words.is(0, &["begin", "start", "savepoint", "release", "rollback"]);
                }
            }
        }
        if statements > 1 {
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
        if kind == Kind::Word {
            self.concurrently |= is_any(piece, &["concurrently"]);
            self.from_client |=
                is_any(self.previous, &["from"]) && is_any(piece, &["stdin", "stdout"]);
        } else if self.is(0, &["do"]) {
            let mentions = |word: &str| piece.windows(word.len()).any(|part| is_any(part, &[word]));
            self.body_may_commit |= ["commit", "rollback", "call"].into_iter().any(mentions);
        }
        self.previous = piece;
    }

    fn is(&self, position: usize, any: &[&str]) -> bool {
        is_any(self.first[position], any)
    }

    fn ends(&self) -> bool {
        let to_savepoint = self.is(1, &["to"]) || self.is(2, &["to"]);
        self.is(0, &["commit", "end", "abort", "rollback"]) && !to_savepoint
            || self.is(0, &["prepare"]) && self.is(1, &["transaction"])
    }

    fn precedes_snapshot(&self) -> bool {
        let names_transaction = |word: &&[u8]| {
            word.get(.."transaction".len()).is_some_and(|start| is_any(start, &["transaction"]))
        };
        self.is(0, &["begin", "start", "lock"])
            || self.is(0, &["set"]) && self.first.iter().any(names_transaction)
    }

    fn commits(&self) -> Commits {
        const QUERIES: &[&str] = &["select", "with", "values", "table", "execute", "explain"];
        const CHANGES: &[&str] = &["insert", "update", "delete", "merge", "copy", "truncate"];
        const DEFINITIONS: &[&str] = &[
            "create", "alter", "drop", "grant", "revoke", "comment", "security", "refresh",
            "import", "reassign",
        ];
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

fn is_any(word: &[u8], any: &[&str]) -> bool {
    any.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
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
}
