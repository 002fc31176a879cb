//! Lets SQL refer to the statements that a client has prepared by Parse, which the server knows by other names.

use std::collections::HashSet;
use std::rc::Rc;

use synapsedb_pg::sql::prepared_names::{self, Command, Reference};
use synapsedb_pg::sql::traits::Flags;

use crate::session::statements;
use crate::session::statements::shared::{NAME_PREFIX, Statement};
use crate::session::upstream::Planner;
use crate::wire::messages::put_message;

impl Planner<'_, '_> {
    /// Returns the query string with the server's names, and prepares the statements that the server lacks.
    pub(crate) fn with_server_names(&mut self, text: &[u8], references: &[Reference]) -> Vec<u8> {
        let (mut renamed, mut from, mut deallocated) = (Vec::new(), 0, HashSet::new());
        for Reference { command, place, name } in references {
            let name = name.as_bytes();
            let statement =
                self.statements.named.get(name).filter(|_| !deallocated.contains(name)).cloned();
            let server_name = match command {
                Command::Deallocate => {
                    deallocated.insert(name);
                    if self.message.tag == b'Q' {
                        self.statements.named.deallocate(name);
                    }
                    statement.map(|_| self.placeholder(name, deallocated.len()))
                }
                Command::Execute | Command::Prepare => {
                    statement.map(|statement| self.provide(name, statement))
                }
            };
            renamed.extend(&text[from..place.start]);
            renamed.extend(server_name.as_deref().unwrap_or(&text[place.clone()]));
            from = place.end;
        }
        renamed.extend(&text[from..]);
        renamed
    }

    /// Makes a statement available to the current message, and returns its name on the server.
    fn provide(&mut self, name: &[u8], statement: Rc<Statement>) -> Vec<u8> {
        let seen = self.note_use(statements::text(&statement.body), statement.traits);
        let statement = self.resolve(name, statement);
        match self.client.inbox.is_batch_open() {
            true => self.ensure(&statement),
            false => self.ensure_for_query(&statement),
        }
        self.settings.parse_state.note_change(
            &self.context.worker.statements,
            statements::text(&statement.body),
            seen,
        );
        statement.name.to_vec()
    }

    /// Prepares a statement for DEALLOCATE to remove, because other clients may use the real one. Returns its name.
    fn placeholder(&mut self, name: &[u8], number: usize) -> Vec<u8> {
        let placeholder = format!("{NAME_PREFIX}placeholder_{number}").into_bytes();
        let out = &mut self.inserted;
        put_message(out, b'C', &[b"S", &placeholder, b"\0"]);
        self.server.expected.answer();
        if self.message.tag != b'Q' {
            // This Parse fails or is skipped exactly if the DEALLOCATE would, and takes no snapshot.
            put_message(out, b'P', &[&placeholder, b"\0show port\0\0\0"]);
            self.server.expected.deallocated();
            self.statements.named.change(name, None, self.server.expected.request());
        } else {
            // An empty statement is accepted in a failed transaction, which the query string may end first.
            put_message(out, b'P', &[&placeholder, &[0; 4]]);
            self.server.expected.answer();
            if !self.client.inbox.is_batch_open() {
                self.hidden_sync();
            }
        }
        placeholder
    }

    /// Rewrites a query of `pg_prepared_statements`, so that it returns the client's statements.
    pub(crate) fn with_own_view(&self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        let places = prepared_names::view_references(text);
        if places.is_empty() || self.settings.reads_differently(traits) {
            return None;
        }
        let rows = self.statements.named.iter().map(|(name, statement)| {
            [&statement.name, name, statements::text(&statement.said)].map(hex::encode)
        });
        let rows = serde_json::json!(rows.collect::<Vec<_>>()).to_string();
        let query = include_str!("prepared_statements.sql").replace("$1", &rows);
        let mut rewritten = text.to_vec();
        for (place, has_alias) in places.into_iter().rev() {
            let alias = if has_alias { "" } else { "pg_prepared_statements " };
            rewritten.splice(place, format!("({query}) {alias}").bytes());
        }
        Some(rewritten)
    }
}
