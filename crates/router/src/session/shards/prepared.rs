//! Keeps the statements of SQL's PREPARE, because an EXECUTE takes their row locks. Performs no I/O.

use std::collections::BTreeMap;

use synapsedb_pg::sql::prepared_names::{self, Command};
use synapsedb_pg::sql::traits::contains;
use synapsedb_pg::sql::{commits, effects};

/// The maximum number of statement texts per session. A statement whose text is not kept is assumed to lock any row.
const TEXTS_MAX: usize = 1000;

/// The PREPARE statements of a session, by name.
#[derive(Default)]
pub(super) struct PreparedTexts(BTreeMap<String, Box<[u8]>>);

impl PreparedTexts {
    /// Records what a query string prepares, and returns the names of the statements that it executes.
    pub(super) fn follow(&mut self, text: &[u8]) -> Vec<String> {
        let mut executed = Vec::new();
        if !contains(text, b"prepare") && !contains(text, b"execute") {
            return executed;
        }
        for statement in commits::full_texts(text) {
            for found in prepared_names::references(statement) {
                match found.command {
                    Command::Prepare => self.insert(found.name, statement),
                    Command::Execute if runs_query(statement) => executed.push(found.name),
                    Command::Execute | Command::Deallocate => {}
                }
            }
        }
        executed
    }

    pub(super) fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.get(name).map(|text| &**text)
    }

    fn insert(&mut self, name: String, statement: &[u8]) {
        if self.0.len() >= TEXTS_MAX {
            self.0.clear();
        }
        self.0.insert(name, statement.into());
    }
}

/// EXECUTE is also a key word of triggers and privileges.
fn runs_query(statement: &[u8]) -> bool {
    let names = effects::names(statement);
    match names.first().map(String::as_str) {
        Some("execute" | "explain") => true,
        Some("create") => names.windows(2).any(|pair| pair == ["as", "execute"]),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn execute_of_a_prepared_statement_is_distinguished_from_other_uses_of_the_keyword() {
        let mut texts = PreparedTexts::default();
        let sql = "prepare a as select 1; grant execute on function f to r; execute a; \
            create trigger t after insert on t execute function f(); create table c as execute b";
        assert_eq!(texts.follow(sql.as_bytes()), ["a", "b"]);
        assert_eq!((texts.get("a"), texts.get("b")), (Some(&b"prepare a as select 1"[..]), None));
    }
}
