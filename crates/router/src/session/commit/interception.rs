//! Intercepts every commit of a session whose commit scope may be global.
//!
//! Every write transaction is made to end with a COMMIT of its own: the wrapper resubmits one after an autocommit
//! request, or the one that was cut off the end of a query string. That COMMIT waits for a probe. It then continues as
//! usual if the scope is `local` or nothing was written, and is passed to `global` otherwise. A request that
//! commits at any other point is refused unless the scope is `local`.

use synapsedb_pg::sql::commits::{CommitPoint, Shape};
use synapsedb_pg::sql::traits::{Flags, contains, mentions_commit_scope};

use super::endpoint_marker::{MarkerPlan, ends_with_changes};
use super::marker_sql::PROBE;
use super::outcome::Markers;
use super::scope::{Commit, Probe, USE_LOCAL_SESSION};
use super::wrapper::Resubmission;
use crate::session::routing::router_settings::raise;
use crate::session::statements;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Plan, Planner};
use crate::wire::messages::{put_message, second_text};

/// A Query up to this size is buffered and examined even if it exceeds `router.query_bytes_max`.
pub(crate) const QUERY_BYTES_MAX: usize = 16 << 20;

impl Planner<'_, '_> {
    /// Whether a Query that exceeds `router.query_bytes_max` is examined nevertheless.
    pub(crate) fn examines_long_query(&mut self) -> bool {
        if !self.commit.may_be_global(self.context, self.settings)
            && mentions_commit_scope(self.message.received())
        {
            self.settings.add_traits(Flags::SETS_SCOPE);
        }
        self.intercepts() && self.message.length <= QUERY_BYTES_MAX
    }

    /// Handles a Query, or a FunctionCall as the equivalent query. Returns `None` if the message continues as usual.
    /// `text` is `None` if it is too long, or if the server reads it differently.
    pub(crate) fn intercept_query(&mut self, text: Option<&[u8]>, seen: Flags) -> Option<Plan> {
        if self.commit.marking.is_hidden_block() && self.server.expected.is_skipping() {
            // The server would ignore the message, so the block must last until the Sync.
            return Some(Plan::Skip);
        }
        if let Some(plan) = self.inspect_query(text, seen) {
            return Some(plan);
        }
        if !self.intercepts() {
            return None;
        }
        let Some(in_block) = self.is_in_block() else { return Some(Plan::Wait) };
        let in_batch = self.client.inbox.is_batch_open();
        let is_implicit = in_batch && self.commit.marking.batch.executed && !in_block;
        let is_hidden = self.commit.marking.is_hidden_block();
        self.commit.marking.wrote |= text.is_none() || self.may_write(seen);
        let point = match text {
            Some(text) if !is_implicit && !is_hidden => CommitPoint::of(text, in_block),
            Some(_) | None => CommitPoint::Elsewhere,
        };
        let is_explicit = matches!(point, CommitPoint::Only | CommitPoint::Last { .. });
        if point == CommitPoint::None || !is_explicit && !self.commit.marking.wrote {
            return None;
        }
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        let sets_scope = text.is_some_and(|text| self.sets_scope(text, seen));
        let text = text.unwrap_or_default();
        match point {
            CommitPoint::None => None,
            // If its writes need votes, the server rejects the commit.
            CommitPoint::Elsewhere
                if !self.commit.may_be_global(self.context, self.settings) && !is_hidden =>
            {
                self.refuse_row_locks()
            }
            CommitPoint::Elsewhere => {
                let is_open = in_block || is_implicit;
                // The probe shows the scope of the current transaction only.
                let may_change =
                    sets_scope || is_open && self.commit.may_stay_global(self.settings);
                self.refuse_unless_local(may_change || is_hidden)
            }
            _ if in_batch => self.close_batch(point),
            CommitPoint::Only => (!self.intercept_commit(seen)).then_some(Plan::Wait),
            CommitPoint::Last { start, in_block } => {
                let statement = Some(text[start..].to_vec());
                let resubmission = Resubmission { statement, is_hidden_block: !in_block };
                Some(self.wrap_query(&text[..start], seen, resubmission))
            }
            CommitPoint::AtEnd | CommitPoint::Routine => {
                if point == CommitPoint::Routine && !sets_scope && !self.shards.wraps_routine() {
                    match self.probe() {
                        None => return Some(Plan::Wait),
                        Some(Probe::Local) => return None,
                        Some(Probe::Failed) => return self.refuse_unless_local(true),
                        Some(Probe::Global { .. }) => {}
                    }
                }
                let resubmission = Resubmission { statement: None, is_hidden_block: true };
                Some(self.wrap_query(text, seen, resubmission))
            }
        }
    }

    /// Handles a Bind before it is sent. Returns false if it must wait.
    pub(super) fn intercept_bind(&mut self, traits: Flags, shape: &mut Shape) -> bool {
        // The name of the setting can be a parameter of `set_config`.
        let mut sets_scope =
            traits.has(Flags::SETS_UNNAMED) && mentions_commit_scope(self.message.head());
        if shape.runs_routine {
            let name = second_text(self.message.head()).unwrap_or_default();
            let named = self.statements.named.get(name);
            let text =
                named.map_or(self.statements.unnamed.text(), |one| statements::text(&one.body));
            let text = text.to_vec();
            if !self.inspect_routine(&text) {
                return false;
            }
            sets_scope |= self.sets_scope(&text, traits);
        }
        if sets_scope {
            self.settings.add_traits(Flags::SETS_SCOPE);
        }
        if !shape.runs_routine || !self.intercepts() {
            return true;
        }
        let Some(in_block) = self.is_in_block() else { return false };
        if in_block {
            return true;
        }
        let Some(probe) = self.probe() else { return false };
        if probe != Probe::Failed
            && (sets_scope || probe != Probe::Local || self.shards.wraps_routine())
        {
            // Inside a block, the routine cannot commit.
            self.begin_hidden_block();
            *shape = Shape::default();
        }
        true
    }

    /// Handles a statement that may end the transaction, by Query or Execute. Returns false if it must wait.
    pub(super) fn intercept_commit(&mut self, traits: Flags) -> bool {
        if !ends_with_changes(traits) || !self.must_probe() {
            return true;
        }
        if self.shards.has_checks() && !self.has_failed() && !self.server.expected.is_skipping() {
            if !self.is_busy() {
                let checks = self.shards.take_checks();
                self.send_probe_between(
                    &checks.iter().map(String::as_str).collect::<Vec<_>>(),
                    &[],
                );
            }
            return false;
        }
        match self.probe() {
            None => false,
            Some(Probe::Failed) => true,
            Some(Probe::Local | Probe::Global { has_written: false, holds_cursor: false, .. })
                if !self.shards.row_locks.precedes_commit() =>
            {
                true
            }
            Some(Probe::Global { .. } | Probe::Local) => {
                let in_block = self.is_in_block() == Some(true);
                self.stop = Some(StopReason::GlobalCommit(Commit { traits, in_block }));
                false
            }
        }
    }

    /// Whether a commit may need votes. In an open batch, the server may not have reported that yet.
    pub(super) fn must_probe(&self) -> bool {
        let (shards, batch) = (&*self.shards, &self.commit.marking.batch);
        self.commit.may_be_global(self.context, self.settings)
            || shards.is_distributed()
                && (batch.executed || shards.has_checks() || shards.row_locks.precedes_commit())
    }

    /// Keeps a Sync from committing. Returns whether it did; `None` if the Sync must wait for earlier responses.
    pub(super) fn intercept_sync(&mut self) -> Option<bool> {
        let marking = &self.commit.marking;
        let is_hidden_block = marking.is_hidden_block();
        let is_copying = marking.batch.copies_in || self.server.expected.is_copying();
        if !is_hidden_block && !self.intercepts() || is_copying {
            return Some(false);
        }
        let commits = marking.wrote && marking.batch.executed && !self.is_in_block()?;
        if !commits && !is_hidden_block {
            return Some(false);
        }
        if self.is_busy() {
            return None;
        }
        if !is_hidden_block {
            // BEGIN adopts the implicit transaction. After an error the server skips it.
            self.run_once("begin");
        }
        self.commit.marking.end_hidden_block();
        let resubmission = Resubmission { statement: None, is_hidden_block };
        self.commit.wrapper.start_resubmitting(resubmission, false);
        self.commit.wrapper.is_only_commit =
            is_hidden_block && !self.commit.requests.sent.may_commit();
        Some(true)
    }

    /// The scope at the current message; `None` if the message must wait for the probe or for earlier responses.
    pub(super) fn probe(&mut self) -> Option<Probe> {
        if self.commit.scope.probe.is_some() || self.is_busy() {
            return self.commit.scope.probe.clone();
        }
        if !self.can_probe() {
            return Some(Probe::Failed);
        }
        self.send_probe();
        None
    }

    /// Whether the server would run a statement that precedes the current message.
    pub(super) fn can_probe(&self) -> bool {
        let expected = &self.server.expected;
        !self.has_failed() && !expected.is_skipping() && !expected.is_copying()
    }

    /// Whether the current message is in a failed transaction block.
    pub(crate) fn has_failed(&self) -> bool {
        let batch = &self.commit.marking.batch;
        self.server.status == b'E' && !batch.executed && batch.in_block.is_none()
    }

    fn send_probe(&mut self) {
        self.send_probe_between(&[], &[]);
    }

    /// Sends a probe together with other hidden statements.
    pub(super) fn send_probe_between(&mut self, before: &[&str], after: &[&str]) {
        if before.is_empty() && after.is_empty() && self.may_prepare_hidden() {
            self.run_hidden(PROBE, Markers::probe_statement);
            self.close_hidden(b'P');
        } else {
            before.iter().chain(&[PROBE]).chain(after).for_each(|sql| self.run_once(sql));
        }
        if self.client.inbox.is_batch_open() {
            put_message(&mut self.inserted, b'H', &[]);
        } else {
            put_message(&mut self.inserted, b'S', &[]);
            self.server.expected.hidden_sync();
        }
        self.client.retry.forbid();
        self.commit.scope.start_probe();
    }

    /// Sends the Sync that the client has omitted before a Query, unless the server is going to skip the Query.
    fn close_batch(&mut self, point: CommitPoint) -> Option<Plan> {
        match self.probe() {
            None => {}
            Some(Probe::Failed) if point == CommitPoint::Only => return None,
            Some(Probe::Failed) => return self.refuse_unless_local(true),
            Some(Probe::Local | Probe::Global { .. }) => {
                self.client.inbox.set_batch_open(false);
                self.end_batch();
                self.send_probe();
            }
        }
        Some(Plan::Wait)
    }

    /// Plans a Query or FunctionCall whose commit is resubmitted.
    pub(super) fn wrap_query(&mut self, text: &[u8], seen: Flags, commit: Resubmission) -> Plan {
        let references = self.references(text, seen);
        let renamed = self.mode.resolve_names(self, text, &references);
        Plan::Wrap(renamed.unwrap_or_else(|| text.to_vec()), commit)
    }

    /// Inserts what precedes such a request.
    pub(crate) fn begin_resubmitted(&mut self, resubmission: Resubmission) {
        if resubmission.is_hidden_block {
            self.prelude("begin");
        }
        self.commit.wrapper.start_resubmitting(resubmission, true);
        self.precede_query(MarkerPlan::Nothing, true);
    }

    /// Replaces a request that cannot be intercepted with an error, unless its scope is certainly `local`.
    pub(super) fn refuse_unless_local(&mut self, may_change: bool) -> Option<Plan> {
        // In an open batch, the probe also shows whether the server is going to skip the request.
        if !may_change || self.client.inbox.is_batch_open() {
            match self.probe() {
                None => return Some(Plan::Wait),
                Some(Probe::Local) if !may_change => return None,
                Some(Probe::Failed) if self.server.expected.is_skipping() => return None,
                Some(Probe::Local | Probe::Global { .. } | Probe::Failed) => {}
            }
        }
        if self.commit.marking.is_hidden_block() {
            let resubmission = Resubmission { statement: None, is_hidden_block: true };
            self.commit.wrapper.start_resubmitting(resubmission, true);
        }
        let sql = raise(
            "0A000",
            "cannot run this query string unless synapsedb.commit_scope is \"local\"",
            "The string may commit before its end, or the router cannot analyze it. It was not executed.",
            &format!("Send each transaction as a separate query string. {USE_LOCAL_SESSION}"),
        );
        self.commit.hides_next_tag = false;
        Some(Plan::Refuse(sql))
    }

    /// Refuses a query string that can commit before its end if its locks would have to be claimed first.
    fn refuse_row_locks(&mut self) -> Option<Plan> {
        if !self.shards.has_row_locks() {
            return None;
        }
        let (message, hint) = if self.message.length > QUERY_BYTES_MAX {
            ("cannot run a query string of more than 16 MB", "Split it, or use COPY.")
        } else {
            (
                "cannot lock rows or tables in a query string that commits before its end",
                "Send each transaction as a separate query string.",
            )
        };
        let detail = "The database has distributed tables. The string was not executed.";
        let sql = raise("0A000", message, detail, hint);
        Some(Plan::Refuse(sql))
    }

    /// Whether a text may itself select a global scope.
    fn sets_scope(&self, text: &[u8], seen: Flags) -> bool {
        let resets = || contains(text, b"reset");
        seen.with(self.settings.effects.current().indirect_traits()).has(Flags::SETS_SCOPE)
            || self.commit.scope.has_setter
            || self.commit.scope.resets_to_global && seen.has(Flags::MAY_SET) && resets()
    }

    /// Whether every write must end with a COMMIT of its own, which can be intercepted.
    pub(crate) fn intercepts(&self) -> bool {
        self.shards.is_distributed() || self.commit.may_be_global(self.context, self.settings)
    }
}
