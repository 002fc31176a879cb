//! Finds the names through which a query string can advance a sequence, and its calls of `currval` and `lastval`.

use std::ops::Range;

use super::lexer::{Kind, Lexer, Token};

/// How many levels of strings in a DO block are searched.
const DEPTH_MAX: u32 = 1;

/// Something in a query string that concerns sequences. Names are as written, with their quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Use<'a> {
    /// A word that may be the name of a relation or a routine.
    Name(&'a [u8]),
    /// The name of a sequence, or of a relation whose defaults are evaluated.
    Target(&'a [u8]),
    /// CREATE or ALTER, which may fill a column.
    Definition,
    /// Any sequence may be advanced.
    DynamicDraw,
    /// Any sequence may be set.
    DynamicSet,
    /// A call of `currval` that is not stored in a definition, from its name through its opening parenthesis.
    Currval(Range<usize>),
    /// The same for `lastval`.
    Lastval(Range<usize>),
}

/// Reports the uses in a query string, in order.
pub fn scan<'a>(text: &'a [u8], report: &mut dyn FnMut(Use<'a>)) {
    Scanner::new(text, 0, 0).run(report);
}

struct Scanner<'a> {
    text: &'a [u8],
    lexer: Lexer<'a>,
    /// The position of `text` in the query string.
    offset: usize,
    depth: u32,
    /// The two preceding tokens of the statement, the latest first.
    previous: [Option<Token>; 2],
    is_block: bool,
    /// The next name belongs to the target of an INSERT, MERGE or COPY.
    in_target: bool,
    has_target: bool,
}

impl<'a> Scanner<'a> {
    fn new(text: &'a [u8], offset: usize, depth: u32) -> Self {
        let (previous, is_block, in_target, has_target) = Default::default();
        let lexer = Lexer::new(text);
        Self { text, lexer, offset, depth, previous, is_block, in_target, has_target }
    }

    fn piece(&self, token: Token) -> &'a [u8] {
        &self.text[token.start..token.end]
    }

    fn is(&self, token: Option<Token>, any: &[&str]) -> bool {
        let piece = token.map_or(&[][..], |token| self.piece(token));
        let bare = piece.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
        any.iter().any(|word| bare.unwrap_or(piece).eq_ignore_ascii_case(word.as_bytes()))
    }

    fn run(mut self, report: &mut dyn FnMut(Use<'a>)) {
        while let Some(token) = self.lexer.next() {
            let may_be_verb = self.previous[0].is_none() || self.depth > 0;
            let defines = may_be_verb
                && token.kind == Kind::Word
                && self.is(Some(token), &["create", "alter"]);
            if defines {
                report(Use::Definition);
                self.skip_definition(token);
            }
            if defines || token.kind == Kind::Symbol(b';') {
                (self.previous, self.is_block, self.in_target, self.has_target) =
                    Default::default();
                continue;
            }
            match token.kind {
                Kind::Word | Kind::Quoted => self.name(token, may_be_verb, report),
                Kind::String | Kind::EscapedString if self.is_block => self.block(token, report),
                Kind::Escaped => report(Use::DynamicDraw),
                Kind::String | Kind::EscapedString | Kind::Number | Kind::Symbol(_) => {}
            }
            self.previous = [Some(token), self.previous[0]];
        }
    }

    /// Skips a statement, including the semicolons of a rule's actions and of BEGIN ATOMIC. The query of
    /// CREATE TABLE AS is not stored, and is not skipped.
    fn skip_definition(&mut self, verb: Token) {
        let modifiers = ["global", "local", "temp", "temporary", "unlogged"];
        let object = self.lexer.clone().find(|token| !self.is(Some(*token), &modifiers));
        let may_have_query = self.is(Some(verb), &["create"]) && self.is(object, &["table"]);
        let mut open = 0_u32;
        while let Some(token) = self.lexer.next() {
            match token.kind {
                Kind::Symbol(b';') if open == 0 => return,
                Kind::Quoted => {}
                _ if may_have_query && open == 0 && self.is(Some(token), &["as"]) => return,
                _ if self.is(Some(token), &["(", "atomic", "case"]) => open += 1,
                _ if self.is(Some(token), &[")", "end"]) => open = open.saturating_sub(1),
                _ => {}
            }
        }
    }

    fn name(&mut self, token: Token, may_be_verb: bool, report: &mut dyn FnMut(Use<'a>)) {
        let (piece, word) = (self.piece(token), Some(token));
        if self.in_target {
            self.in_target = self.is(self.lexer.clone().next(), &["."]);
            return report(Use::Target(piece));
        }
        if self.is(word, &["into"]) || may_be_verb && self.is(word, &["copy"]) {
            (self.in_target, self.has_target) = (true, true);
        } else if may_be_verb && self.is(word, &["execute"])
            || !self.has_target && self.is(word, &["default"])
        {
            report(Use::DynamicDraw);
        } else if self.previous[0].is_none() && self.is(word, &["do"]) {
            self.is_block = true;
        } else if self.is(word, &["nextval", "setval", "currval", "lastval"]) {
            self.call(token, report);
        }
        report(Use::Name(piece));
    }

    fn call(&self, name: Token, report: &mut dyn FnMut(Use<'a>)) {
        let mut rest = self.lexer.clone();
        let Some(open) = rest.next().filter(|open| open.kind == Kind::Symbol(b'(')) else { return };
        let start = match self.previous {
            [dot, Some(schema)]
                if self.is(dot, &["."]) && self.is(Some(schema), &["pg_catalog"]) =>
            {
                schema.start
            }
            [before, _] if self.is(before, &[".", "as", "function", "routine"]) => return,
            _ => name.start,
        };
        let range = self.offset + start..self.offset + open.end;
        if self.is(Some(name), &["currval"]) {
            return report(Use::Currval(range));
        } else if self.is(Some(name), &["lastval"]) {
            return report(Use::Lastval(range));
        }
        let wrappers = ["(", ".", "pg_catalog", "pg_get_serial_sequence"];
        let argument = rest.find(|token| !self.is(Some(*token), &wrappers));
        let constant = argument
            .filter(|_| self.is(rest.next(), &[",", ")", ":"]))
            .and_then(|token| self.piece(token).strip_prefix(b"'")?.strip_suffix(b"'"));
        let last = constant.and_then(|text| Some((text, Lexer::new(text).last()?)));
        report(match last {
            Some((text, last)) => Use::Target(&text[last.start..last.end]),
            None if self.is(Some(name), &["setval"]) => Use::DynamicSet,
            None => Use::DynamicDraw,
        });
    }

    fn block(&self, token: Token, report: &mut dyn FnMut(Use<'a>)) {
        let piece = self.piece(token);
        let tag =
            piece.strip_prefix(b"$").and_then(|rest| rest.iter().position(|byte| *byte == b'$'));
        let body = tag.and_then(|tag| Some((tag + 2, piece.get(tag + 2..piece.len() - tag - 2)?)));
        match body.filter(|_| self.depth < DEPTH_MAX) {
            Some((at, body)) => {
                Scanner::new(body, self.offset + token.start + at, self.depth + 1).run(report);
            }
            None => report(Use::DynamicDraw),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_targets_and_calls() {
        for (text, expected) in [
            ("insert into s.\"T\" (a) values (default)", "s \"T\""),
            (
                "select nextval('s.n'::regclass), setval(pg_get_serial_sequence('t', 'id'), 1)",
                "n t",
            ),
            ("select nextval('a' || b), setval($1, 1)", "DynamicDraw DynamicSet"),
            ("update t set id = default; execute p", "DynamicDraw DynamicDraw"),
            (
                "select pg_catalog.currval ('s'), own.currval(1), 'lastval()'",
                "pg_catalog.currval (",
            ),
            (
                "do $x$ begin create view v as select currval('s'); x := LASTVAL(); end $x$",
                "Definition LASTVAL(",
            ),
            (
                "create function f() begin atomic select 1; select currval('s'); end; select lastval()",
                "Definition lastval(",
            ),
            ("create temp table t (a) as select lastval()", "Definition lastval("),
            (
                "create table t (a int generated always as identity, b int default lastval())",
                "Definition",
            ),
            ("grant execute on function lastval() to public", ""),
        ] {
            let mut found = Vec::new();
            scan(text.as_bytes(), &mut |one| match one {
                Use::Name(_) => {}
                Use::Target(name) => found.push(String::from_utf8_lossy(name).into_owned()),
                Use::Currval(range) | Use::Lastval(range) => found.push(text[range].to_owned()),
                Use::Definition | Use::DynamicDraw | Use::DynamicSet => {
                    found.push(format!("{one:?}"))
                }
            });
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
