//! The invariants of ARCHITECTURE.md that can be read off the source: `core` is pure, `pg` knows no cluster, every
//! component states where it runs, every SQL file is used.

use std::collections::BTreeSet;

use super::lexer::{self, has_word};
use super::{Finding, Source};

/// Features that `core` must not use: I/O, clocks, randomness, and order that differs from run to run.
const IMPURE: [&str; 12] = [
    "tokio",
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "async",
    "await",
    "rand",
];
/// The crates that are a single component.
const COMPONENT_CRATES: [&str; 3] = ["crates/backup/", "crates/replication/", "crates/router/"];
/// The modules of `core` that `pg` may use.
const PG_MAY_USE: [&str; 3] = ["lsn", "time", "change"];

/// The rules of one file.
pub(super) fn check(file: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    let code = lexer::code(&file.text);
    for (number, line) in code.lines.iter().enumerate() {
        if file.path.starts_with("crates/core/src/")
            && !code.test[number]
            && let Some(word) = IMPURE.iter().find(|word| has_word(line, word))
        {
            let message = format!("core is deterministic: no {word} here, take it as an argument");
            findings.push(file.at(number + 1, message));
        }
        if file.path.starts_with("crates/pg/") {
            findings.extend(foreign_words(line).map(|word| {
                let message = format!(
                    "pg knows no cluster: of core it may use only lsn, time and change, not {word}"
                );
                file.at(number + 1, message)
            }));
        }
    }
    findings
}

/// The modules of `core` that a line of `pg` references although they are not allowed.
fn foreign_words(line: &str) -> impl Iterator<Item = String> {
    let parts = line.split("synapsedb_core::").skip(1);
    parts.flat_map(modules).filter(|word| !PG_MAY_USE.contains(&word.as_str()))
}

/// The first segments of what follows `synapsedb_core::`: one module, or several in braces.
fn modules(path: &str) -> Vec<String> {
    let first = |text: &str| -> String {
        text.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_' || *c == '*').collect()
    };
    let Some(group) = path.strip_prefix('{') else { return vec![first(path)] };
    let (mut depth, mut words, mut start) = (0, Vec::new(), 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                words.push(first(&group[start..at]));
                start = at + 1;
                if c == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// Whether this is the root file of a component: a crate or a top-level module that others use through a handle.
fn is_component(file: &Source) -> bool {
    let Some((_, inside)) = file.path.split_once("/src/") else { return false };
    let module = inside.strip_suffix("/mod.rs");
    let is_root = inside == "lib.rs" || module.is_some_and(|module| !module.contains('/'));
    let names_handle = |line: &str| {
        line.starts_with("pub struct Handle")
            || (line.starts_with("pub use ") && has_word(line, "Handle"))
    };
    // In these crates, the handle that a module defines is the crate's.
    let is_part = module.is_some()
        && COMPONENT_CRATES.iter().any(|directory| file.path.starts_with(directory));
    is_root && !is_part && file.text.lines().any(names_handle)
}

/// Checks that the root file of every component states where the component runs and its invariant.
pub(super) fn components(files: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for face in files.iter().filter(|file| is_component(file)) {
        let docs: Vec<_> = face.text.lines().take_while(|line| line.starts_with("//!")).collect();
        for mark in ["**Runs on:**", "**Invariant:**"] {
            if !docs.iter().any(|line| line.contains(mark)) {
                findings.push(face.at(1, format!("the face of a component says {mark} …")));
            }
        }
    }
    findings
}

/// Checks that every `.sql` file is included by a Rust file.
pub(super) fn sql_is_included(files: &[Source]) -> Vec<Finding> {
    let mut included = BTreeSet::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        for part in file.text.split("include_str!(").skip(1) {
            if let Some(path) =
                part.trim_start().strip_prefix('"').and_then(|p| p.split('"').next())
            {
                included.insert(resolve(file.folder(), path));
            }
        }
    }
    let unused =
        files.iter().filter(|file| file.path.ends_with(".sql") && !included.contains(&file.path));
    unused.map(|file| file.at(0, "no include_str! names this file: use it or delete it")).collect()
}

/// A relative path from a directory, without `.` and `..`.
pub(super) fn resolve(folder: &str, path: &str) -> String {
    let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(path: &str, text: &str) -> Source {
        Source { path: path.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn hash_maps_and_async_functions_in_the_core_crate_are_reported() {
        let file = source(
            "crates/core/src/a.rs",
            "use std::collections::HashMap;\n// HashMap\nasync fn f() {}\n",
        );
        let lines: Vec<_> = check(&file).iter().map(|finding| finding.line).collect();
        assert_eq!(lines, [1, 3]);
        assert!(check(&source("crates/node/src/a.rs", "async fn f() {}")).is_empty());
        let tests = "#[cfg(test)]\nmod tests {\n use std::collections::HashSet;\n}\n";
        assert!(check(&source("crates/core/src/a.rs", tests)).is_empty());
    }

    #[test]
    fn imports_of_cluster_types_in_the_pg_crate_are_reported() {
        let found = |text: &str| check(&source("crates/pg/src/a.rs", text)).len();
        assert_eq!(found("use synapsedb_core::lsn::Lsn;"), 0);
        assert_eq!(found("use synapsedb_core::{change::{A, B}, lsn::Lsn, time};"), 0);
        assert_eq!(found("use synapsedb_core::ids::NodeId;"), 1);
        assert_eq!(found("use synapsedb_core::{lsn::Lsn, ids::NodeId, state};"), 2);
    }

    #[test]
    fn a_component_without_a_documented_invariant_is_reported() {
        let whole =
            "//! What.\n//! **Runs on:** every node. **Invariant:** x.\npub struct Handle;\n";
        let half = "//! What.\n//! **Runs on:** every node.\npub use handle::{Handle, Task};\n";
        let no_component = "//! What.\npub struct Other;\n";
        let found = |path: &str, text: &str| components(&[source(path, text)]).len();
        assert_eq!(found("crates/node/src/a/mod.rs", whole), 0);
        assert_eq!(found("crates/node/src/a/mod.rs", half), 1);
        assert_eq!(found("crates/node/src/a/mod.rs", no_component), 0);
        assert_eq!(found("crates/node/src/a/b/mod.rs", half), 0);
        assert_eq!(found("crates/router/src/lib.rs", half), 1);
        assert_eq!(found("crates/router/src/a/mod.rs", half), 0);
    }

    #[test]
    fn an_unused_query_is_found() {
        let files = [
            source("crates/a/src/b/task.rs", "include_str!(\"sql/used.sql\")"),
            source("crates/a/src/b/sql/used.sql", "select 1"),
            source("crates/a/src/b/sql/unused.sql", "select 1"),
        ];
        let found = sql_is_included(&files);
        assert_eq!(found.len(), 1);
        assert!(found[0].path.ends_with("unused.sql"));
    }
}
