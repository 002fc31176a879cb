//! Determines the commit scope before a request that can commit where no scope guard fits: a procedure or DO block that
//! may end transactions, a query string that contains a COMMIT, or a Query that is in an open batch or not wrapped.
//!
//! The inspection reads the current scope from the request's own server connection. If that is global, or the request
//! may set it, the transaction's commits are intercepted (see `interception`).

use synapsedb_pg::sql::commits::{CommitPoint, Commits, Shape};
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::traits::{Flags, contains, mentions_commit_scope};

use super::scope::Probe;
use crate::session::effects::SCOPE;
use crate::session::upstream::{Plan, Planner};

/// Whether a query string may set the scope by a computed name, or through a routine that it creates.
pub(super) fn hides_setter(text: &[u8], seen: Flags) -> bool {
    seen.has(Flags::SETS_UNNAMED) && contains(text, b"set_config")
        || seen.has(Flags::DEFINES) && mentions_commit_scope(text)
}

impl Planner<'_, '_> {
    /// Handles a Query or FunctionCall. Returns `None` if the message continues.
    pub(super) fn inspect_query(&mut self, text: Option<&[u8]>, seen: Flags) -> Option<Plan> {
        let in_batch = self.client.inbox.is_batch_open();
        let is_unguarded = in_batch || text.is_none();
        let is_unwrapped = self.reads_query_at_commit();
        let is_candidate = (is_unguarded || is_unwrapped || seen.has(Flags::UTILITY))
            && (self.commit.marking.wrote || text.is_none() || self.may_write(seen))
            && self.commit.guards_scope(self.context, self.settings, self.server)
            && self.commit.is_scope_uncertain(self.context, self.settings);
        if !is_candidate {
            return None;
        }
        let shape = Shape::of(text.unwrap_or_else(|| self.message.received()));
        let commits_inside = matches!(shape.commits, Commits::Internally | Commits::Explicitly);
        if !is_unguarded && !is_unwrapped && !commits_inside {
            return None;
        }
        let Some(in_block) = self.is_in_block() else { return Some(Plan::Wait) };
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
            return Some(Plan::Wait);
        }
        let is_last = matches!(point, CommitPoint::Last { .. }) && !in_batch;
        if is_last && (is_impossible || text.is_some_and(|text| hides_setter(text, seen))) {
            self.commit.scope.is_suspect = true;
            return None;
        }
        if is_impossible {
            // Such query strings remain allowed for applications that never mention the scope.
            let is_mentioned = self.commit.has_spelled_scope
                || self.settings.effects.exist(&[Effect::SetsScope])
                || self.settings.effects.current().effects.has(SCOPE)
                || self.context.worker.markers.is_scope_configured(&self.context.account.database);
            let is_refused = is_mentioned && point == CommitPoint::Elsewhere;
            return is_refused.then(|| self.refuse_unless_local(true)).flatten();
        }
        let was_intercepted = self.commit.may_be_global(self.context, self.settings);
        if !self.inspect(text.unwrap_or_default()) {
            return Some(Plan::Wait);
        }
        if self.commit.scope.probe == Some(Probe::Failed) {
            return self.refuse_unless_local(true);
        }
        if text.is_none()
            && !was_intercepted
            && self.commit.may_be_global(self.context, self.settings)
        {
            // A long Query is now examined after all.
            self.client.inbox.set_fresh(true);
            return Some(Plan::Wait);
        }
        None
    }

    /// Handles the Bind of a statement that may end transactions. Returns false if it must wait.
    pub(super) fn inspect_routine(&mut self, text: &[u8]) -> bool {
        if !self.commit.guards_scope(self.context, self.settings, self.server)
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
        let (effects, commit) = (&self.settings.effects, &mut *self.commit);
        match &commit.scope.probe {
            None => return self.send_inspection(),
            Some(Probe::Failed) => {}
            Some(probe) => {
                commit.scope.has_setter = effects.current().effects.has(SCOPE)
                    || effects.current().is_stale && commit.has_spelled_scope
                    || (text.is_empty() || effects.current().effects.has(&[Effect::Unknown]))
                        && effects.exist(&[Effect::SetsScope]);
                commit.scope.is_suspect |= *probe != Probe::Local || commit.scope.has_setter;
            }
        }
        true
    }

    /// Sends a probe. Returns false, because the current message must wait for it.
    fn send_inspection(&mut self) -> bool {
        // A routine can end transactions only if it is the first statement of its transaction.
        let is_separate = self.client.inbox.is_batch_open()
            && !self.commit.marking.batch.bound
            && self.is_in_block() == Some(false);
        match is_separate {
            true => self.send_probe_between(&["begin"], &["commit"]),
            false => self.send_probe_between(&[], &[]),
        }
        false
    }
}
