//! Obtains the tickets for a request that needs the shards of other nodes, rewrites its first statement, and
//! generates the statement that borrows its rows.

use std::rc::Rc;

use synapsedb_core::shard::ShardSet;
use synapsedb_cross_shard::{Agreement, Analysis, Circumstances, Execution, Needs};

use super::has_lock_sessions;
use super::remote::{Stop, Wait};
use crate::session::upstream::Planner;

/// From this attempt on, outdated borrowed rows cause a refusal. Locks taken in advance do not prevent new rows.
const ATTEMPTS_MAX: u32 = 10;

/// A statement that needs a permit.
pub(super) struct Statement {
    /// The statement's position in the query string.
    pub(super) number: usize,
    /// The analysis with the router's catalog.
    pub(super) outline: Rc<Analysis>,
    pub(super) analysis: Rc<Analysis>,
    /// The needed shards that this node does not store.
    pub(super) needs: Needs,
    /// All needed shards, including those that this node stores.
    pub(super) shards: ShardSet,
}

/// An expression that passes information about the request to `shard_writes.sql`.
fn setting(name: &str, value: &str) -> String {
    format!("pg_catalog.set_config('synapsedb.{name}', '{value}', true)")
}

/// Encloses expressions, each preceded by a comma, in a setting.
fn with_setting(name: &str, value: &str, expressions: &str) -> String {
    format!(", {}{expressions}, {}", setting(name, value), setting(name, ""))
}

impl Planner<'_, '_> {
    /// Rewrites the first statement, which `execution` describes. Returns the statement that borrows rows, and the
    /// numbers of its parameters.
    pub(super) fn rewrite(
        &mut self,
        all: &[&[u8]],
        statements: &[Statement],
        execution: Execution<'_>,
    ) -> Result<Option<(String, Vec<usize>)>, Stop> {
        let Some(first) = statements.first() else { return Ok(None) };
        let writes = statements.iter().any(|it| !it.needs.written.is_empty());
        let (reads, first_writes) = (!first.needs.read.is_empty(), !first.needs.written.is_empty());
        let has_portal_name =
            self.message.tag == b'B' && self.message.received().first() != Some(&0);
        let (mut used, mut sql) = (Vec::new(), String::new());
        let agreement = self.agreement(first, execution, has_portal_name, &mut used);
        let borrows_at_cut = matches!(agreement, Agreement::Held | Agreement::Restricted { .. });
        self.require_tickets(first, writes, borrows_at_cut)?;
        let (remote, snapshots) =
            (&mut self.shards.transaction.remote, self.shards.message.remote.snapshots.take());
        let had_borrowed = std::mem::replace(&mut remote.has_borrowed, execution.has_borrowed);
        let ticket = remote.ticket.as_ref().map_or("", |ticket| ticket.id()).to_owned();
        let cut = snapshots.as_ref().map_or(&*ticket, |ticket| ticket.id()).to_owned();
        remote
            .statements
            .extend(snapshots.map(|it| (it, first.analysis.is_cursor || has_portal_name)));
        let text = if reads || first_writes && execution.takes_jobs() {
            Some(execution.reading(&cut)?)
        } else if let Agreement::Restricted { text, selection } = &agreement {
            sql = format!(", synapsedb.release_commits('{cut}'){selection}");
            Some(text.clone())
        } else {
            None
        };
        if let Some(text) = text {
            let (sql, number) = (self.encoding().encode(text)?, first.number);
            self.shards.message.remote.rewritten =
                Some([&all[..number], &[&sql], &all[number + 1..]].concat().join(&b';'));
        }
        if !writes {
            return Ok(None);
        }
        if had_borrowed && has_lock_sessions(self.context) {
            sql += ", synapsedb.return_unused_copies()";
        }
        sql += &self.borrowing(statements, execution, &agreement, [&ticket, &cut], &mut used);
        let is_upsert = statements.iter().any(|it| !it.needs.upserts.is_empty());
        let is_last_attempt = self.shards.row_locks.failures() + 1 >= ATTEMPTS_MAX;
        // Deferred constraints must see the borrowed rows.
        self.shards.transaction.has_deferred_triggers = true;
        self.commit.marking.note_write();
        let settings = [
            setting("ticket", &ticket),
            setting("is_upsert", &is_upsert.to_string()),
            setting("is_last_attempt", &is_last_attempt.to_string()),
        ];
        Ok(Some((format!("select {}{sql}", settings.join(", ")), used)))
    }

    /// Whether statements take new snapshots, and the agents can compare these with the borrowed rows.
    fn needs_agreement(&self) -> bool {
        !self.shards.transaction.remote.is_repeatable && has_lock_sessions(self.context)
    }

    fn agreement(
        &self,
        first: &Statement,
        execution: Execution<'_>,
        has_portal_name: bool,
        used: &mut Vec<usize>,
    ) -> Agreement {
        if first.needs.written.is_empty() || !self.needs_agreement() {
            return Agreement::Implied;
        }
        let calls_routine = (self.shards.catalog.as_ref())
            .is_none_or(|it| first.analysis.names().any(|name| it.routines.contains(name)));
        let reads = !first.needs.read.is_empty();
        execution.agreement(Circumstances { reads, calls_routine, has_portal_name }, used)
    }

    fn require_tickets(
        &mut self,
        first: &Statement,
        writes: bool,
        borrows_at_cut: bool,
    ) -> Result<(), Stop> {
        let (remote, Needs { read, written, is_single_read, .. }) =
            (&mut self.shards.transaction.remote, &first.needs);
        let needs_cut = borrows_at_cut
            || !read.is_empty()
                && !remote.is_repeatable
                && (!is_single_read || first.analysis.is_cursor);
        if remote.ticket.is_none() && (writes || !read.is_empty() && !needs_cut) {
            Err(Stop::Wait(Wait::TransactionTicket(None)))
        } else if needs_cut && self.shards.message.remote.snapshots.is_none() {
            if first.analysis.is_resolved() {
                // The plan has followed the earlier statements of the pipeline, each of whose tickets has sessions.
                remote.responded();
            }
            Err(Stop::Wait(Wait::Snapshots(if borrows_at_cut {
                read.with(*written)
            } else {
                *read
            })))
        } else {
            Ok(())
        }
    }

    /// The expressions that borrow for all statements of a query string. `ticket` is that of the transaction, and `cut`
    /// that of the first statement. The rows of the later ones are always checked by the confirmation.
    fn borrowing(
        &mut self,
        statements: &[Statement],
        execution: Execution<'_>,
        agreement: &Agreement,
        [ticket, cut]: [&str; 2],
        used: &mut Vec<usize>,
    ) -> String {
        let (mut sql, mut checked) = (String::new(), String::new());
        for (number, Statement { analysis, needs, .. }) in statements.iter().enumerate() {
            if needs.written.is_empty() {
                continue;
            }
            // Earlier statements can change which rows a LIMIT selects, and a cut cannot replace changed rows.
            let uses_limit = number == 0 && *agreement != Agreement::Held;
            let rows = Execution { analysis, ..execution }.borrowing(used, uses_limit);
            match agreement {
                _ if number > 0 => checked += &rows,
                Agreement::Checked => checked += &rows,
                Agreement::Implied => sql += &rows,
                Agreement::Held | Agreement::Restricted { .. } => {
                    sql += &format!(
                        ", {}{rows}, {}",
                        setting("ticket", cut),
                        setting("ticket", ticket)
                    );
                }
            }
        }
        let holds_commits = cut != ticket && !statements[0].needs.read.is_empty();
        if checked.is_empty() || !self.needs_agreement() {
            sql += &checked;
        } else {
            self.shards.row_locks.note_request();
            sql += &with_setting("borrows_early", "on", &checked);
            if !holds_commits {
                sql += &format!(", synapsedb.await_lenders('{ticket}')");
            }
        }
        if holds_commits { with_setting("held_ticket", cut, &sql) } else { sql }
    }
}
