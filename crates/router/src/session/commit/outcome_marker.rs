//! Inserts outcome markers before commits, so that the outcome can be determined if the server connection is lost.
//!
//! A marker is a statement of the router, prepared once per server connection, whose response is hidden from the
//! client. It precedes a COMMIT sent by Query (as a separate cycle), a COMMIT sent by Bind, the Sync that commits
//! writes outside a transaction block, and the end of a wrapper. It also identifies an endpoint transaction; the
//! remaining transactions get only the endpoint marker (see `endpoint_marker`).

use bytes::BufMut as _;
use synapsedb_core::outcome::Id;
use synapsedb_pg::sql::commits::{CommitPoint, Shape};
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::session_scope;
use synapsedb_pg::sql::traits::{Flags, Traits};

use super::endpoint_marker::MarkerPlan;
use super::marker_sql::{OUTCOME_MARKER_TYPES, unprepared_outcome_marker};
use super::outcome::{CommitKind, PendingCommit};
use super::resolution::Doubt;
use super::wrapper::Resubmission;
use crate::servers::account::add;
use crate::session::completion::publication::expects_quorum;
use crate::session::upstream::{NOBODY, Plan, Planner};
use crate::wire::messages::put_message;

/// The traits that can make an autocommit write span several transactions.
const NOT_PLAIN: Flags = Flags::UTILITY.with(Flags::BEGIN).with(Flags::END).with(Flags::SEVERAL);

const FLUSH: &[u8] = b"H\0\0\0\x04";

pub(crate) const WROTE: Flags = Flags::WRITES.with(Flags::CALLS);

impl Planner<'_, '_> {
    /// Whether a Query with these traits, after statements with the traits `before`, is a COMMIT that gets an outcome
    /// marker.
    pub(crate) fn resolves_query(&self, seen: Flags, before: Flags) -> bool {
        let commits = seen.has(Flags::COMMITS) && !seen.has(Flags::SEVERAL);
        let in_block = self.server.status == b'T' && !self.client.inbox.is_batch_open();
        // If an outstanding request has failed, the marker fails too, and its error is hidden. But that request must
        // not end the transaction, because the marker of a later transaction does not show its outcome.
        let expected = &self.server.expected;
        let one = expected.is_settled() || !expected.is_copying() && !before.has(Flags::END);
        commits && in_block && one && self.may_mark()
    }

    /// Sends a query string of one transaction block without its final COMMIT, which follows with an outcome marker.
    /// Returns `None` if the client could notice that, so that the string needs a bracket.
    pub(crate) fn separate_commit(&mut self, text: &[u8], seen: Flags) -> Option<Plan> {
        const NOTICEABLE: Flags =
            Flags::MAY_SET.with(Flags::SETS_LOCALLY).with(Flags::MAY_HOLD).with(Flags::MAY_RELEASE);
        let (effects, current) = (&self.settings.effects, self.settings.effects.current());
        // Unknown code is treated as in a wrapper, where it can also cause additional reports of parameters.
        let is_known = !current.is_stale && !current.effects.has(&[Effect::Unknown]);
        if seen.has(NOTICEABLE) && session_scope::explicit_traits(text).has(NOTICEABLE)
            || is_known && current.indirect_traits().has(NOTICEABLE)
            || current.effects.has(&[Effect::ReadsQuery])
            || effects.are_deferred(&[Effect::ReadsQuery])
            || self.client.inbox.is_batch_open()
            || !self.context.marks_endpoint()
            || !self.may_mark()
        {
            return None;
        }
        let point = CommitPoint::of(text, self.server.status != b'I');
        let CommitPoint::Last { start, in_block: true } = point else { return None };
        let (rest, commit) = text.split_at(start);
        let resubmission =
            Resubmission { statement: Some(commit.to_vec()), is_hidden_block: false };
        let commits = Traits::of(commit).flags.has(Flags::COMMITS);
        commits.then(|| self.wrap_query(rest, seen, resubmission))
    }

    /// Chooses the ID of the outcome marker that ends the wrapper of the current Query, if it gets one.
    pub(super) fn mark_wrapper(&mut self) -> Option<Id> {
        self.may_mark().then(|| self.track(CommitKind::Wrapped))
    }

    /// Sends the markers of a Query: the outcome marker, unless there is a plan for the endpoint marker.
    pub(crate) fn mark_query(&mut self, seen: Flags, plan: Option<MarkerPlan>) {
        let controls = seen.has(Flags::BEGIN.with(Flags::END));
        self.precede_query(plan.unwrap_or(MarkerPlan::Nothing), controls);
        if plan.is_none() {
            self.mark(match self.commit.wrapper.is_ending() {
                true => CommitKind::Wrapped,
                false => CommitKind::CommitByQuery { chains: seen.has(Flags::BEGIN) },
            });
            // A failure here must not make the server skip the Query.
            self.hidden_sync();
        }
    }

    /// Handles a Bind of a statement with these traits. Returns false if it must wait for earlier responses.
    pub(crate) fn mark_bind(&mut self, portal: &[u8], mut traits: Flags, mut shape: Shape) -> bool {
        if traits.has(Flags::SEVERAL) {
            // A prepared statement is one statement: this END closes BEGIN ATOMIC.
            traits.remove(Flags::END.with(Flags::COMMITS));
        }
        // A COMMIT without a marker would wait at its Execute.
        if traits.has(Flags::COMMITS)
            && (self.is_busy() && self.may_mark() || !self.await_hidden_changes())
        {
            return false;
        }
        if !self.intercept_bind(traits, &mut shape) {
            return false;
        }
        self.hide_batch(traits, &mut shape);
        if !self.precede_bind(traits, shape) {
            return false;
        }
        self.note_bound_statement(traits, shape);
        let is_first = self.commit.requests.bind(traits);
        // A named portal would outlive the marker's unnamed one. If the commit scope may be global, no marker may
        // precede the probe, which waits for the Execute.
        let commits = traits.has(Flags::COMMITS) && portal.is_empty() && !self.must_probe();
        let failed = self.server.status == b'E';
        let settled = self.server.expected.is_settled();
        if is_first && commits && settled && !failed && self.may_mark() {
            self.mark(CommitKind::Commit { chains: traits.has(Flags::BEGIN) });
            self.note_commit_point();
            traits.remove(Flags::COMMITS);
        }
        self.note_portal(portal, traits, shape);
        add(&self.context.account.counters.binds, 1);
        true
    }

    /// Handles an Execute. A portal other than the COMMIT's runs after the marker. Returns false if it must wait for
    /// earlier responses.
    pub(crate) fn mark_execute(&mut self, portal: &[u8]) -> bool {
        if !portal.is_empty() {
            self.commit.requests.execute_named();
        }
        self.precede_execute(portal)
    }

    /// Handles a Sync. Returns false if it must wait for earlier responses.
    pub(crate) fn mark_sync(&mut self) -> bool {
        let Some(is_intercepted) = self.intercept_sync() else { return false };
        if is_intercepted {
            self.end_batch();
            self.commit.requests.sync();
            return true;
        }
        let Some(commits) = self.sync_commits() else { return false };
        let settled = self.server.expected.is_settled();
        let plain = self.commit.requests.executes() > 0
            && (commits || self.settings.traits().has(Flags::WRITES))
            && !self.settings.traits().has(NOT_PLAIN);
        if plain && settled && self.server.status == b'I' && self.may_mark() {
            if !self.await_hidden_changes() {
                return false;
            }
            self.mark(CommitKind::Write);
        } else if commits {
            self.endpoint_marker();
        }
        self.end_batch();
        self.commit.requests.sync();
        true
    }

    /// Whether the current transaction may have written, and markers can be inserted.
    pub(super) fn may_mark(&self) -> bool {
        self.may_have_written() && self.may_have_marker()
    }

    /// Whether the current transaction can get an outcome marker if it writes.
    pub(super) fn may_have_marker(&self) -> bool {
        !self.commit.requests.is_marked()
            && !self.client.pacing.is_on_reader()
            && (!self.commit.wrapper.is_ending() || self.commit.wrapper.is_only_commit)
            && !self.context.is_replication()
            && self.context.worker.markers.resolves
            && self.context.worker.markers.may_mark(&self.context.account.database)
    }

    /// Inserts the marker before the current message.
    fn mark(&mut self, kind: CommitKind) {
        self.commit.confirmation.note_marked(&self.settings.effects);
        self.query_hidden_changes();
        let follows_statements = self.commit.requests.executes() > 0;
        let id = self.track(kind);
        if kind == CommitKind::Write {
            // The server then reports the row count before it commits, rather than with the commit.
            self.inserted.put_slice(FLUSH);
        }
        // Two parameters in text format, of 33 bytes and of one.
        let is_endpoint = self.context.marks_endpoint();
        let rest = if is_endpoint { b" \0\0\0\x01t\0\0" } else { b" \0\0\0\x01f\0\0" };
        let (start, digits) = (b"\0\0\0\x02\0\0\0\x21", id.digits());
        if self.may_prepare_hidden() {
            let statement = self.context.worker.markers.statement(&self.context.worker.statements);
            self.ensure(&statement);
            let out = &mut self.inserted;
            // The response to this Close signals that the following messages respond to the marker.
            put_message(out, b'C', &[b"S", NOBODY, b"\0"]);
            put_message(out, b'B', &[b"\0", &statement.name, b"\0", start, &digits, rest]);
            out.put_slice(b"E\0\0\0\x09\0\0\0\0\0");
            self.server.expected.marker();
        } else {
            let values = [&start[..], &digits, rest].concat();
            let sql = unprepared_outcome_marker(self.server);
            self.run_once_with(sql.as_bytes(), OUTCOME_MARKER_TYPES, &values);
        }
        if matches!(kind, CommitKind::Commit { .. }) && follows_statements {
            // The responses to those statements then precede the commit.
            self.inserted.put_slice(FLUSH);
        }
    }

    /// Records that the current request has a marker, and returns its ID.
    fn track(&mut self, kind: CommitKind) -> Id {
        let (context, markers) = (self.context, &self.context.worker.markers);
        let replication = context.cluster().replication.as_ref();
        let sent_in = if self.commit.needs_replay {
            Err(Doubt::Definitions)
        } else if !expects_quorum(context, self.server) {
            Err(Doubt::WeakClass)
        } else {
            replication.and_then(|it| it.majority_epoch()).ok_or(Doubt::NotEnforced)
        };
        let is_proof = !self.commit.confirmation.has_deferred_code();
        let ahead = self.server.expected.cycles();
        let mut pending = PendingCommit::new(markers.next(), sent_in, kind, is_proof, ahead);
        // Only whole messages can be withheld.
        pending.is_holding &= self.server.passing == 0;
        let id = pending.id;
        self.commit.requests.mark(markers.keep(pending));
        id
    }
}
