//! Finds the calls of `currval` and `lastval` in a query string.

use std::ops::Range;

use super::lexer::{Kind, Lexer, Token, is_any};

/// How many levels of strings in a DO block are searched.
const DEPTH_MAX: u32 = 1;

/// A call that reads a sequence value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Use {
    /// A call of `currval` that is not stored in a definition, from its name through its opening parenthesis.
    Currval(Range<usize>),
    /// A call of `lastval`, under the same conditions and with the same range as [`Self::Currval`].
    Lastval(Range<usize>),
}

/// Reports the uses in a query string, in order.
pub fn scan(text: &[u8], report: &mut dyn FnMut(Use)) {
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
}

impl<'a> Scanner<'a> {
    fn new(text: &'a [u8], offset: usize, depth: u32) -> Self {
        Self { text, lexer: Lexer::new(text), offset, depth, previous: [None; 2], is_block: false }
    }

    fn piece(&self, token: Token) -> &'a [u8] {
        &self.text[token.start..token.end]
    }

    fn is(&self, token: Option<Token>, any: &[&str]) -> bool {
        let piece = token.map_or(&[][..], |token| self.piece(token));
        let bare = piece.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
        is_any(bare.unwrap_or(piece), any)
    }

    fn run(mut self, report: &mut dyn FnMut(Use)) {
        while let Some(token) = self.lexer.next() {
            let may_be_verb = self.previous[0].is_none() || self.depth > 0;
            let defines = may_be_verb
                && token.kind == Kind::Word
                && self.is(Some(token), &["create", "alter"]);
            if defines {
                self.skip_definition(token);
            }
            if defines || token.kind == Kind::Symbol(b';') {
                (self.previous, self.is_block) = Default::default();
                continue;
            }
            match token.kind {
                Kind::Word | Kind::Quoted => self.name(token, report),
                Kind::String | Kind::EscapedString if self.is_block => self.block(token, report),
                Kind::Escaped
                | Kind::String
                | Kind::EscapedString
                | Kind::Number
                | Kind::Symbol(_) => {}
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

    fn name(&mut self, token: Token, report: &mut dyn FnMut(Use)) {
        self.is_block |= self.previous[0].is_none() && self.is(Some(token), &["do"]);
        if self.is(Some(token), &["currval", "lastval"]) {
            self.call(token, report);
        }
    }

    fn call(&self, name: Token, report: &mut dyn FnMut(Use)) {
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
        report(if self.is(Some(name), &["currval"]) {
            Use::Currval(range)
        } else {
            Use::Lastval(range)
        });
    }

    fn block(&self, token: Token, report: &mut dyn FnMut(Use)) {
        let piece = self.piece(token);
        let tag =
            piece.strip_prefix(b"$").and_then(|rest| rest.iter().position(|byte| *byte == b'$'));
        let body = tag.and_then(|tag| Some((tag + 2, piece.get(tag + 2..piece.len() - tag - 2)?)));
        if let Some((at, body)) = body.filter(|_| self.depth < DEPTH_MAX) {
            Scanner::new(body, self.offset + token.start + at, self.depth + 1).run(report);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn currval_and_lastval_calls_are_reported_except_in_stored_definitions() {
        for (text, expected) in [
            (
                "select pg_catalog.currval ('s'), own.currval(1), 'lastval()'",
                "pg_catalog.currval (",
            ),
            (
                "do $x$ begin create view v as select currval('s'); x := LASTVAL(); end $x$",
                "LASTVAL(",
            ),
            (
                "create function f() begin atomic select 1; select currval('s'); end; select lastval()",
                "lastval(",
            ),
            ("create temp table t (a) as select lastval()", "lastval("),
            ("create table t (a int generated always as identity, b int default lastval())", ""),
            ("grant execute on function lastval() to public", ""),
        ] {
            let mut found = Vec::new();
            scan(text.as_bytes(), &mut |(Use::Currval(range) | Use::Lastval(range))| {
                found.push(&text[range])
            });
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
