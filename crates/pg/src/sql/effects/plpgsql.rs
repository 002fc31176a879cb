//! Extracts the SQL from the body of a PL/pgSQL or SQL routine.
//!
//! Like PL/pgSQL itself, this module finds the end of each expression by its terminating keyword and leaves the rest to
//! the SQL parser. Anything that it does not recognize is passed on as a statement, which that parser then rejects.

use crate::sql::tokens::Tokens;

/// A part of a routine, as a complete SQL statement.
#[derive(Debug)]
pub(super) enum Fragment {
    Static(String),
    /// A SELECT of the command string of an EXECUTE.
    Dynamic(String),
    /// Not a statement: the first identifier of a variable's type, and whether that names a relation.
    Type(String, bool),
}

/// The SQL of a routine's body.
pub(super) fn fragments(body: &str) -> Vec<Fragment> {
    let tokens = Tokens::of(body.as_bytes());
    let (mut body, mut at) = (Body { tokens, fragments: Vec::new(), declares: false }, 0);
    while at < body.tokens.len() {
        at = body.control_structure(at).max(at + 1);
    }
    body.fragments
}

struct Body<'a> {
    tokens: Tokens<'a>,
    fragments: Vec<Fragment>,
    /// The position is between DECLARE and BEGIN.
    declares: bool,
}

impl Body<'_> {
    /// Reads up to the next position at which a statement can start, and returns that position.
    fn control_structure(&mut self, at: usize) -> usize {
        let is_assignment = self.tokens.is(at + 1, &[":", "=", ".", "["]);
        let verb =
            if is_assignment { "=".to_owned() } else { self.text(at, at + 1).to_lowercase() };
        match verb.as_str() {
            ";" | "else" | "loop" | "exception" => at + 1,
            // A label, and a compiler option.
            "<" => at + 5,
            "#" => at + 3,
            "declare" | "begin" => {
                self.declares = verb == "declare";
                self.tokens.skip(at + 1, &["atomic"])
            }
            _ if self.declares => self.declaration(at),
            "if" | "elsif" | "elseif" | "when" => self.expression(at + 1, &["then"]) + 1,
            "case" => self.expression(at + 1, &["when"]),
            "while" => self.expression(at + 1, &["loop"]),
            "foreach" => self.expression(self.find(at, &["in"]) + 2, &["loop"]),
            "for" => self.query(self.tokens.skip(self.find(at, &["in"]) + 1, &["reverse"]), "loop"),
            _ => self.statement(&verb, at),
        }
    }

    fn statement(&mut self, verb: &str, at: usize) -> usize {
        let after = |words| self.tokens.skip(self.find(at, words), words);
        match verb {
            "end" | "get" | "null" => self.find(at, &[]),
            "fetch" | "move" if self.tokens.is(self.find(at, &["("]), &[";"]) => self.find(at, &[]),
            "exit" | "continue" => self.expression(after(&["when"]), &[]),
            "return" if self.tokens.is(at + 1, &["query"]) => self.query(at + 2, ";"),
            "return" => self.expression(self.tokens.skip(at + 1, &["next"]), &[]),
            "perform" | "assert" => self.expression(at + 1, &[]),
            "open" if self.tokens.is(at + 2, &["("]) => self.expression(at + 1, &[]),
            "open" => self.query(after(&["for"]), ";"),
            "execute" => self.query(at, ";"),
            "=" => {
                let value = after(&[":", "="]);
                if self.find(at, &["["]) < value {
                    self.expression(at, &[":", "="]);
                }
                self.expression(value, &[])
            }
            "raise" => {
                let levels = ["debug", "log", "info", "notice", "warning", "exception"];
                let mut at = self.tokens.skip(at + 1, &levels);
                // The message of RAISE is never executed as a command.
                while self.tokens.string(at).is_some() {
                    at += 1;
                }
                at = self.expression(self.tokens.skip(at, &[","]), &["using"]);
                while self.tokens.is(at, &["using", ","]) {
                    at = self.expression(self.tokens.skip(at + 2, &[":", "="]), &[","]);
                }
                at
            }
            _ => self.sql(at),
        }
    }

    fn declaration(&mut self, at: usize) -> usize {
        let start =
            self.tokens.skip(at + 1, &["constant", "no", "scroll", "binary", "insensitive"]);
        if self.tokens.is(start, &["cursor"]) {
            // Only the SQL command DECLARE has these options; a PL/pgSQL cursor declaration does not.
            self.declares = !self.tokens.is(start + 1, &["with", "without"]);
            return match self.declares {
                true => self.query(self.find(start, &["for", "is"]) + 1, ";"),
                false => self.sql(at - 1),
            };
        }
        let end = self.find(start, &["%", "for", "collate", "not", ":", "=", "default"]);
        let length = if self.tokens.is(end + 1, &["rowtype"]) { 1 } else { 3 };
        let is_relation = self.tokens.is(end, &["%"]) && end == start + length;
        self.fragments
            .extend(self.tokens.name(start).map(|name| Fragment::Type(name, is_relation)));
        if !self.tokens.is(end, &["%", "for"]) {
            // The type can be a domain with constraints.
            self.fragments
                .push(Fragment::Static(format!("select null::{}", self.text(start, end))));
        }
        self.expression(self.tokens.skip(self.find(end, &["=", "default"]), &["=", "default"]), &[])
    }

    /// Reads a source of rows: a command string, a statement, a cursor or a range of integers.
    fn query(&mut self, at: usize, terminator: &str) -> usize {
        let end = self.find(at, &[terminator]);
        let verbs = [
            "select", "with", "values", "table", "insert", "update", "delete", "merge", "explain",
            "show",
        ];
        let is_range = || self.tokens.is(at, &["("]) && self.text(at, end).contains("..");
        if self.tokens.is(at, &["execute"]) {
            let command = self.text(at + 1, self.find(at, &["into", "using", terminator]));
            self.fragments.push(Fragment::Dynamic(format!("select {command}")));
            let using = self.find(at, &["using", terminator]);
            self.expression(end.min(using + 1), &["into", terminator]);
        } else if self.tokens.is(self.tokens.skip(at, &["("]), &verbs) && !is_range() {
            self.fragments.push(Fragment::Static(self.text(at, end)));
        } else {
            let step = self.find(at, &["by", terminator]);
            let bounds = self.text(at, step).replace("..", ",");
            self.fragments.push(Fragment::Static(format!("select {bounds}")));
            self.expression(end.min(step + 1), &[terminator]);
        }
        end
    }

    /// Reads an SQL statement, and removes its INTO clause if that names variables.
    fn sql(&mut self, at: usize) -> usize {
        let (tokens, end) = (&self.tokens, self.find(at, &[]));
        let into = (at + 1..end).find(|at| {
            let creates_table = tokens.is(at + 1, &["temp", "temporary", "pg_temp"])
                && !tokens.is(at + 2, &["from", ",", ";"]);
            tokens.is(*at, &["into"]) && !tokens.is(at - 1, &["insert", "merge"]) && !creates_table
        });
        let mut rest = into.map_or(end, |into| tokens.skip(into + 1, &["strict"]) + 1);
        while tokens.is(rest, &[".", ","]) {
            rest += 2;
        }
        let sql = format!("{} {}", self.text(at, into.unwrap_or(end)), self.text(rest, end));
        self.fragments.push(Fragment::Static(sql));
        end
    }

    /// Reads a list of expressions, and returns the position of its terminator.
    fn expression(&mut self, at: usize, terminators: &[&str]) -> usize {
        let end = self.find(at, terminators);
        // A single token has no effects, but a string may become a command.
        if end > at + 1 || self.tokens.string(at).is_some() {
            self.fragments.push(Fragment::Static(format!("select {}", self.text(at, end))));
        }
        end
    }

    /// The position of the next of these tokens outside parentheses, or else the end of the statement.
    fn find(&self, from: usize, any: &[&str]) -> usize {
        let mut depth = 0_usize;
        for at in from..self.tokens.len() {
            match self.tokens.span(at, at + 1) {
                piece if depth == 0 && (piece == b";" || self.tokens.is(at, any)) => return at,
                b"(" | b"[" => depth += 1,
                b")" | b"]" => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        self.tokens.len()
    }

    fn text(&self, from: usize, to: usize) -> String {
        String::from_utf8_lossy(self.tokens.span(from, to)).into_owned()
    }
}
