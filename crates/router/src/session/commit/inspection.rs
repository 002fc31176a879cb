//! Determines the commit scope before a request that can commit where no scope guard fits: a procedure or DO block that
//! may end transactions, a query string that contains a COMMIT, or a Query in an open batch.
//!
//! The inspection reads the current scope and the routines that set it, both from the request's own server connection.
//! If either is relevant, the transaction's commits are intercepted (see `interception`).

use synapsedb_pg::sql::commits::{CommitPoint, Commits, Shape};
use synapsedb_pg::sql::traits::Flags;

use super::scope::{Inspection, Probe};
use crate::session::scope_setters::hides_setter;
use crate::session::upstream::{Forwarder, Step};

const VERSION: &str = include_str!("../routines_version.sql");
const SETTERS: &str = include_str!("../scope_setters.sql");

impl Forwarder<'_, '_> {
    /// Handles a Query or FunctionCall. Returns `None` if the message continues.
    pub(super) fn inspect_query(
        &mut self,
        text: Option<&[u8]>,
        seen: Flags,
        length: usize,
    ) -> Option<Step> {
        let in_batch = self.client.inbox.is_batch_open();
        let is_unguarded = in_batch || text.is_none();
        let is_candidate = (is_unguarded || seen.has(Flags::UTILITY))
            && (self.commit.marking.wrote || text.is_none() || self.may_write(seen))
            && self.commit.guards_scope(self.context, self.settings)
            && self.commit.is_scope_uncertain(self.context, self.settings);
        if !is_candidate {
            return None;
        }
        let shape = Shape::of(text.unwrap_or_else(|| self.received(self.at, length)));
        if !is_unguarded && !matches!(shape.commits, Commits::Internally | Commits::Explicitly) {
            return None;
        }
        let Some(in_block) = self.is_in_block() else { return Some(self.wait()) };
        let batch = &self.commit.marking.batch;
        let point = match text {
            Some(text) if in_block || !batch.executed => CommitPoint::of(text, in_block),
            Some(_) | None => CommitPoint::Elsewhere,
        };
        let can_be_intercepted = !matches!(point, CommitPoint::Routine | CommitPoint::Elsewhere);
        if point == CommitPoint::None
            || can_be_intercepted && self.commit.may_be_global(self.context, self.settings)
        {
            return None;
        }
        // No statement can run in a failed transaction, and the inspection takes the snapshot of an open one.
        let is_impossible =
            self.has_failed() || (in_block || batch.bound) && shape.precedes_snapshot;
        if self.is_busy() {
            return Some(self.wait());
        }
        let is_last = matches!(point, CommitPoint::Last { .. }) && !in_batch;
        if is_last && (is_impossible || text.is_some_and(|text| hides_setter(text, seen))) {
            self.commit.scope.is_suspect = true;
            return None;
        }
        if is_impossible {
            // Applications that never mention the scope keep such query strings.
            let is_mentioned = self.commit.has_spelled_scope
                || self.context.worker.markers.is_scope_mentioned(&self.context.account.database);
            let is_refused = is_mentioned && point == CommitPoint::Elsewhere;
            return is_refused.then(|| self.refuse_unless_local(true, length)).flatten();
        }
        let was_intercepted = self.commit.may_be_global(self.context, self.settings);
        if !self.inspect(text.unwrap_or_default()) {
            return Some(self.wait());
        }
        if self.commit.scope.probe == Some(Probe::Failed) {
            return self.refuse_unless_local(true, length);
        }
        if text.is_none()
            && !was_intercepted
            && self.commit.may_be_global(self.context, self.settings)
        {
            // A long Query is now examined after all.
            self.client.inbox.set_fresh(true);
            return Some(self.wait());
        }
        None
    }

    /// Handles the Bind of a statement that may end transactions. Returns false if it must wait.
    pub(super) fn inspect_routine(&mut self, text: &[u8]) -> bool {
        if !self.commit.guards_scope(self.context, self.settings)
            || !self.commit.is_scope_uncertain(self.context, self.settings)
        {
            return true;
        }
        self.is_in_block().is_some_and(|in_block| in_block || self.inspect(text))
    }

    /// Advances the inspection. Returns false if the current message must wait. `text` is empty if it is unknown.
    fn inspect(&mut self, text: &[u8]) -> bool {
        if self.is_busy() {
            return false;
        }
        if self.server.expected.is_skipping() || self.server.expected.is_copying() {
            return true;
        }
        let (scope, node) = (&mut self.commit.scope, self.server.node());
        if scope.probe == Some(Probe::Failed) {
            return true;
        }
        let (cache, row) = (self.settings.custom.scope_setters(), std::mem::take(&mut scope.row));
        let setters = match std::mem::take(&mut scope.inspection) {
            Inspection::NotStarted => return self.ask(VERSION, Inspection::ReadsVersion),
            Inspection::ReadsVersion => match cache.get(node, &row) {
                Some(setters) => setters,
                None => return self.ask(SETTERS, Inspection::ReadsSetters { version: row }),
            },
            Inspection::ReadsSetters { version } => cache.insert(node, version, &row),
            Inspection::Done(setters) => setters,
        };
        scope.is_suspect |=
            matches!(scope.probe, Some(Probe::Global { .. })) || setters.are_reached_by(text);
        scope.inspection = Inspection::Done(setters);
        true
    }

    /// Sends a query and a probe. Returns false, because the current message must wait for them.
    fn ask(&mut self, sql: &str, next: Inspection) -> bool {
        // A routine can end transactions only as the first statement of its own.
        let is_separate = self.client.inbox.is_batch_open()
            && !self.commit.marking.batch.bound
            && self.is_in_block() == Some(false);
        match is_separate {
            true => self.send_probe_between(&["begin", sql], &["commit"]),
            false => self.send_probe_between(&[sql], &[]),
        }
        self.commit.scope.inspection = next;
        false
    }
}
