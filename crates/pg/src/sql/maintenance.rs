//! Recognizes ANALYZE, VACUUM, CLUSTER and REINDEX, and splits them into one command per table.

use std::collections::BTreeSet;

use super::commits::texts;
use super::tokens::{Tokens, has_verb, is_temporary_schema};
use crate::quote;

/// A maintenance statement of a query string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Maintenance {
    /// The command tag that reports its completion.
    pub tag: &'static str,
    /// The statement's parts. A VACUUM that neither rewrites nor analyzes has none, and neither have temporary tables
    /// as far as the query string shows them.
    pub commands: Vec<Command>,
    /// The changes that earlier statements of the query string have made.
    pub settings: Overrides,
}

/// A maintenance command on one table or index, or on a whole schema or database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The statement, in the client's encoding.
    pub sql: Vec<u8>,
    /// The name of the relation if it is unqualified, and may thus be temporary.
    pub unqualified: Option<String>,
    /// Whether the command is REINDEX CONCURRENTLY.
    pub is_concurrent: bool,
}

/// The values of SET statements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// `role`.
    pub role: Option<String>,
    /// `search_path`.
    pub search_path: Option<String>,
}

/// The maintenance statements of a query string, in order.
pub fn statements(text: &[u8]) -> Vec<Maintenance> {
    const VERBS: &[&str] =
        &["analyze", "analyse", "vacuum", "cluster", "reindex", "set", "reset", "create"];
    let (mut session, mut current) = (Overrides::default(), Overrides::default());
    let (mut found, mut temporary) = (Vec::new(), BTreeSet::new());
    for statement in texts(text) {
        if has_verb(statement, &["commit", "end"]) {
            current = session.clone();
        }
        if !has_verb(statement, VERBS) {
            continue;
        }
        let tokens = Tokens::of(statement);
        if tokens.is(0, &["create"]) {
            temporary.extend(tokens.created_temporary(0));
        } else if tokens.is(0, &["set", "reset"]) {
            current.apply(&tokens);
            if !tokens.is(1, &["local"]) {
                session.apply(&tokens);
            }
        } else {
            let (tag, mut commands) = split(&tokens);
            commands.retain(|one| {
                one.unqualified.as_ref().is_none_or(|name| !temporary.contains(name))
            });
            found.push(Maintenance { tag, commands, settings: current.clone() });
        }
    }
    found
}

impl Overrides {
    fn apply(&mut self, tokens: &Tokens<'_>) {
        let Some((name, start)) = tokens.setting() else { return };
        let value = |at| {
            let string = tokens.string(at).map(|text| String::from_utf8_lossy(&text).into_owned());
            string.or_else(|| tokens.name(at)).filter(|_| !tokens.is(at, &["default"]))
        };
        match name.as_str() {
            "role" => self.role = Some(value(start).unwrap_or_else(|| "none".to_owned())),
            "search_path" | "schema" => {
                let schemas = (start..tokens.len()).filter_map(value);
                let schemas: Vec<_> = schemas.map(|schema| quote::ident(&schema)).collect();
                self.search_path = (!schemas.is_empty()).then(|| schemas.join(", "));
            }
            "all" => self.search_path = None,
            _ => {}
        }
    }
}

fn split(tokens: &Tokens<'_>) -> (&'static str, Vec<Command>) {
    let start = match tokens.is(1, &["("]) {
        true => tokens.top_level(1).next().unwrap_or(tokens.len()),
        false => tokens.skip(1, &["full", "freeze", "verbose", "analyze", "analyse"]),
    };
    let has_option = |any: &[&str]| {
        (1..start).any(|at| tokens.is(at, any) && !tokens.is(at + 1, &["false", "off", "0"]))
    };
    let whole = |relation, is_concurrent| {
        let sql = tokens.span(0, tokens.len()).to_vec();
        command(tokens, sql, relation, is_concurrent).into_iter().collect()
    };
    if tokens.is(0, &["cluster"]) {
        let table = if tokens.is(start + 1, &["on"]) { start + 2 } else { start };
        return ("CLUSTER", whole(Some(table), false));
    }
    if tokens.is(0, &["reindex"]) {
        let name = tokens.skip(start + 1, &["concurrently"]);
        let is_concurrent = name > start + 1 || has_option(&["concurrently"]);
        let relation = tokens.is(start, &["table", "index"]).then_some(name);
        return ("REINDEX", whole(relation, is_concurrent));
    }
    let tag = if tokens.is(0, &["vacuum"]) { "VACUUM" } else { "ANALYZE" };
    if tag == "VACUUM" && !has_option(&["full", "analyze", "analyse"]) {
        return (tag, Vec::new());
    }
    if start >= tokens.len() {
        return (tag, whole(None, false));
    }
    let commas = tokens.top_level(start).filter(|at| tokens.is(*at, &[","]));
    let mut next = start;
    let commands = commas.chain([tokens.len()]).filter_map(|end| {
        let from = std::mem::replace(&mut next, end + 1);
        let sql = [tokens.span(0, start), b" ", tokens.span(from, end)].concat();
        command(tokens, sql, Some(tokens.skip(from, &["only", "("])), false)
    });
    (tag, commands.collect())
}

/// Builds the command for the relation whose name starts at position `relation`; `None` if the relation is in the
/// temporary schema.
fn command(
    tokens: &Tokens<'_>,
    sql: Vec<u8>,
    relation: Option<usize>,
    is_concurrent: bool,
) -> Option<Command> {
    let unqualified = match relation.and_then(|at| tokens.qualified(at)) {
        Some((Some(schema), _)) if is_temporary_schema(&schema) => return None,
        Some((None, name)) => Some(name),
        Some((Some(_), _)) | None => None,
    };
    Some(Command { sql, unqualified, is_concurrent })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(text: &str) -> Vec<String> {
        let commands = statements(text.as_bytes()).into_iter().flat_map(|found| found.commands);
        commands.map(|command| String::from_utf8_lossy(&command.sql).into_owned()).collect()
    }

    #[test]
    fn splits_statements_by_table() {
        for (text, expected) in [
            ("ANALYZE;", &["ANALYZE"][..]),
            (
                "analyse verbose a (x, y), s.\"B\"",
                &["analyse verbose a (x, y)", "analyse verbose s.\"B\""],
            ),
            ("vacuum (full, verbose) a, pg_temp.b", &["vacuum (full, verbose) a"]),
            ("vacuum freeze analyze", &["vacuum freeze analyze"]),
            ("vacuum a; vacuum (full false) a", &[]),
            ("cluster a using i; cluster i on pg_temp.a", &["cluster a using i"]),
            ("create temp table a (x int); analyze a, s.a; reindex table a", &["analyze s.a"]),
            ("select 1; reindex schema s -- comment", &["reindex schema s"]),
            ("explain analyze select 1", &[]),
        ] {
            assert_eq!(commands(text), expected, "{text}");
        }
        for text in ["reindex index concurrently I", "reindex (concurrently) index i"] {
            let command = &statements(text.as_bytes())[0].commands[0];
            assert!(command.is_concurrent && command.unqualified.as_deref() == Some("i"), "{text}");
        }
    }

    #[test]
    fn follows_set_statements() {
        let text =
            "set role R; begin; set local search_path to \"A\", 'b'; analyze t; commit; analyze t";
        let found = statements(text.as_bytes());
        assert_eq!(found[0].settings.search_path.as_deref(), Some("\"A\", \"b\""));
        assert_eq!(found[1].settings, Overrides { role: Some("r".to_owned()), search_path: None });
    }
}
