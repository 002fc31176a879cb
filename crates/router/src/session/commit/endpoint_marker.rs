//! Marks the transactions of the write and split endpoints that carry no outcome marker, so that failover can
//! distinguish them from direct writes.
//!
//! Where the router sees the commit coming, the marker precedes it. An autocommit Query is run inside a hidden
//! transaction block (see `wrapper`). A request that commits at a point where no statement can be inserted is enclosed
//! in a bracket of two non-transactional messages. If its own connection cannot run a statement first, a second
//! connection opens the bracket.
//!
//! Other transactions in the replicated database get the scope guard in place of the marker, and no bracket.

use synapsedb_core::lease;
use synapsedb_core::state::Level;
use synapsedb_pg::sql::commits::{Commits, Shape};
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::traits::Flags;

use super::commit_points::block_of;
use super::marker_sql::{CLOSE_BRACKET, ENDPOINT_MARKER, GUARD};
use super::outcome::{Markers, PreparedMarker};
use super::outcome_marker::WROTE;
use crate::config::WithoutMajority;
use crate::servers::baseline::Baseline;
use crate::servers::connection::{self, Connection};
use crate::servers::pending_responses::StatementId;
use crate::session::completion::publication::expects_quorum;
use crate::session::context::SessionContext;
use crate::session::sql_text::without_comments;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::Planner;
use crate::wire::messages::Failure;

const PREPARE_MARKER: &str = without_comments!(include_str!("prepare_marker.sql"));
const OPEN_BRACKET: &str = without_comments!(include_str!("bracket_open.sql"));
const CONTROL: Flags = Flags::BEGIN.with(Flags::END);
/// How many portals for transaction control or COPY are tracked at a time.
const PORTALS_MAX: usize = 64;

/// The router's state for the client's transaction, beyond the server's last ReadyForQuery.
#[derive(Debug, Default)]
pub(crate) struct MarkerState {
    /// A statement that may write was sent since the session was last idle outside a transaction block.
    pub(super) wrote: bool,
    /// A complete request without a response may begin or end a transaction block.
    has_pending_control: bool,
    pub(super) batch: Batch,
    portals: Vec<Portal>,
}

/// The extended-protocol messages since the last Sync.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Whether a transaction block is open after these messages; `None` if they neither begin nor end one.
    pub(super) in_block: Option<bool>,
    /// The router has begun that block, to keep a routine from committing.
    pub(super) is_hidden_block: bool,
    pub(super) bound: bool,
    pub(super) executed: bool,
    /// The last Execute started COPY FROM STDIN, whose data has not ended.
    pub(super) copies_in: bool,
}

/// A portal whose execution changes the transaction state or starts COPY FROM STDIN.
#[derive(Debug)]
struct Portal {
    name: Box<[u8]>,
    traits: Flags,
    copies_in: bool,
}

/// The step that must precede a Query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MarkerPlan {
    Nothing,
    /// The responses to earlier requests, which determine the transaction state.
    Wait,
    /// The marker, before a statement with these traits.
    Marker(Flags),
    Wrapper {
        /// The Query contains COPY FROM STDIN.
        copies_in: bool,
    },
    Bracket,
}

impl MarkerState {
    /// CopyDone or CopyFail was sent.
    pub(crate) fn copy_ended(&mut self) {
        self.batch.copies_in = false;
    }

    /// Whether the open batch runs in a block that the client has not begun.
    pub(crate) fn is_hidden_block(&self) -> bool {
        self.batch.is_hidden_block
    }

    /// The wrapper takes over the batch's transaction, which will have ended before the client's next request.
    pub(super) fn end_hidden_block(&mut self) {
        (self.batch.in_block, self.batch.is_hidden_block) = (Some(false), false);
    }

    /// The router has ended the transaction itself.
    pub(crate) fn ended(&mut self, is_chained: bool) {
        self.batch = Batch { in_block: Some(is_chained), ..Batch::default() };
        self.portals.clear();
    }

    /// The last outstanding ReadyForQuery has arrived.
    pub(crate) fn responded(&mut self, status: u8, is_batch_open: bool) {
        self.has_pending_control = false;
        if is_batch_open {
            return;
        }
        self.batch = Batch::default();
        if status == b'I' {
            self.wrote = false;
            self.portals.clear();
        }
    }

    /// Whether the transaction may have written, even if the text of its statements does not show that.
    pub(crate) fn hides_write(&self, context: &SessionContext) -> bool {
        self.wrote && !context.route().guarded
    }

    pub(crate) fn may_have_written(&self) -> bool {
        self.wrote
    }

    /// Whether a statement of the open batch has been executed.
    pub(crate) fn has_executed(&self) -> bool {
        self.batch.executed
    }

    pub(crate) fn note_write(&mut self) {
        self.wrote = true;
    }

    /// Whether the open batch contains a Bind.
    pub(crate) fn has_bound(&self) -> bool {
        self.batch.bound
    }
}

/// Whether a single statement with these traits is COMMIT, END or PREPARE TRANSACTION.
pub(super) fn ends_with_changes(traits: Flags) -> bool {
    traits.has(Flags::COMMITS) || traits.has(Flags::END) && traits.has(Flags::WRITES)
}

/// The shape of a prepared statement whose text is unknown.
pub(crate) fn unknown_shape() -> Shape {
    Shape { runs_routine: true, ..Shape::default() }
}

/// The shape of a prepared statement, as far as the extended protocol needs it.
pub(crate) fn prepared_shape<'a>(traits: Flags, text: impl FnOnce() -> &'a [u8]) -> Shape {
    if traits.has(Flags::UTILITY) && traits.has(WROTE) {
        Shape::of(text())
    } else {
        Shape::default()
    }
}

impl Planner<'_, '_> {
    /// Decides what precedes a Query. `text` is opaque if it is incomplete, or if the server reads it differently.
    pub(crate) fn plan_marker(&mut self, text: &[u8], seen: Flags, is_opaque: bool) -> MarkerPlan {
        let writes = is_opaque || self.may_write(seen);
        self.commit.marking.wrote |= writes;
        if !self.commit.marking.wrote
            || !self.commit.guards_scope(self.context, self.settings, self.server)
        {
            return MarkerPlan::Nothing;
        }
        let (in_block, ends) = (self.is_in_block(), is_opaque || seen.has(Flags::END));
        let in_batch = self.client.inbox.is_batch_open();
        let executed = in_batch && self.commit.marking.batch.executed;
        if !ends && (in_block == Some(true) || !writes && !executed) {
            return MarkerPlan::Nothing;
        }
        let is_commit = ends_with_changes(seen) && !seen.has(Flags::SEVERAL) && !is_opaque;
        let shape = if is_commit { Shape::default() } else { self.query_shape(text) };
        let commits = if is_opaque { Commits::Explicitly } else { shape.commits };
        if commits == Commits::Nothing && !is_commit && !executed {
            return MarkerPlan::Nothing;
        }
        if self.is_busy() {
            return MarkerPlan::Wait;
        }
        // No statement can run in a failed transaction, and opening a bracket takes the snapshot of an open one.
        let has_failed = self.server.status == b'E' && !executed;
        let is_open = in_block == Some(true) || self.commit.marking.batch.bound;
        if self.server.expected.is_copying() {
            return MarkerPlan::Nothing;
        }
        if has_failed || is_open && shape.precedes_snapshot {
            let may_commit = commits == Commits::Explicitly || executed;
            if may_commit && !self.server.is_bracketed && self.context.marks_endpoint() {
                self.stop = Some(StopReason::NeedsBracket);
                return MarkerPlan::Wait;
            }
            if may_commit {
                self.commit.confirmation.note_unmarked(self.context, self.server);
            }
            return MarkerPlan::Nothing;
        }
        match commits {
            _ if in_batch => MarkerPlan::Bracket,
            Commits::Nothing if is_open => MarkerPlan::Marker(seen),
            Commits::AtEnd if !is_open && self.reads_query_at_commit() => MarkerPlan::Bracket,
            Commits::AtEnd if !is_open => MarkerPlan::Wrapper { copies_in: shape.copies_in },
            Commits::Nothing | Commits::AtEnd => MarkerPlan::Nothing,
            Commits::Internally | Commits::Explicitly => MarkerPlan::Bracket,
        }
    }

    /// Whether a deferred trigger would see the end of a wrapper in `current_query()`. Such a Query is not wrapped,
    /// so an inspection replaces its scope guard.
    pub(super) fn reads_query_at_commit(&self) -> bool {
        let effects = &self.settings.effects;
        effects.current().effects.has(&[Effect::ReadsQuery, Effect::Unknown])
            && effects.are_deferred(&[Effect::ReadsQuery])
    }

    /// Sends the statements that precede a Query or FunctionCall. `controls` means that it has transaction control.
    pub(crate) fn precede_query(&mut self, plan: MarkerPlan, controls: bool) {
        if plan == MarkerPlan::Bracket {
            self.commit.confirmation.note_unmarked(self.context, self.server);
            if self.context.marks_endpoint() && self.follows_implicit_transaction() {
                self.commit.confirmation.note_bracketed_commit();
            }
        }
        match plan {
            MarkerPlan::Nothing | MarkerPlan::Wait => {}
            MarkerPlan::Marker(traits) => {
                self.mark_before(traits);
                self.hidden_sync();
            }
            MarkerPlan::Wrapper { copies_in } => self.begin_wrapper(copies_in),
            MarkerPlan::Bracket if !self.context.marks_endpoint() => {}
            MarkerPlan::Bracket if self.client.inbox.is_batch_open() => {
                self.open_bracket_in_batch()
            }
            MarkerPlan::Bracket if self.server.is_bracketed => {}
            MarkerPlan::Bracket => {
                self.prelude(OPEN_BRACKET);
                self.server.is_bracketed = true;
            }
        }
        self.send_preamble(plan);
        self.end_batch();
        self.commit.marking.has_pending_control |= controls;
    }

    /// Handles a Bind before it is sent. Returns false if it must wait for earlier responses.
    pub(super) fn precede_bind(&mut self, traits: Flags, shape: Shape) -> bool {
        if shape.commits == Commits::Internally {
            let (marks, in_block) = (self.context.marks_endpoint(), self.is_in_block());
            match in_block {
                None if marks => return false,
                Some(false) if marks => self.open_bracket_in_batch(),
                None | Some(_) => {}
            }
            if in_block != Some(true) {
                self.commit.confirmation.note_effects(&self.settings.effects.current().effects);
                self.commit.confirmation.note_unmarked(self.context, self.server);
            }
        }
        self.commit.marking.wrote |= self.may_write(traits);
        self.commit.marking.batch.bound = true;
        true
    }

    /// Records a portal. COMMITS is absent from `traits` if the commit has a marker already.
    pub(super) fn note_portal(&mut self, name: &[u8], traits: Flags, shape: Shape) {
        let portals = &mut self.commit.marking.portals;
        portals.retain(|portal| *portal.name != *name);
        if traits.has(CONTROL) || shape.copies_in {
            if portals.len() == PORTALS_MAX {
                portals.remove(0);
            }
            portals.push(Portal { name: name.into(), traits, copies_in: shape.copies_in });
        }
    }

    /// Handles an Execute before it is sent. Returns false if it must wait for earlier responses.
    pub(super) fn precede_execute(&mut self, name: &[u8]) -> bool {
        let marking = &self.commit.marking;
        let portal = marking.portals.iter().find(|portal| *portal.name == *name);
        let (traits, copies_in) =
            portal.map_or((Flags::default(), false), |portal| (portal.traits, portal.copies_in));
        if traits.has(Flags::END) && self.must_probe() {
            // A probe must not send a Sync here.
            self.client.inbox.set_batch_open(true);
            if !self.intercept_commit(traits) {
                return false;
            }
        }
        if traits.has(CONTROL) && self.commit.marking.is_hidden_block() {
            // After an error the server skips the statement, and the hidden block remains open.
            self.client.inbox.set_batch_open(true);
            let is_probed = self.probe().is_some();
            if !is_probed || self.server.expected.is_skipping() {
                return is_probed;
            }
        }
        let marking = &self.commit.marking;
        if ends_with_changes(traits)
            && marking.wrote
            && self.commit.guards_scope(self.context, self.settings, self.server)
        {
            // In a failed transaction the marker would raise an error, and the server would skip the COMMIT.
            if self.is_busy() {
                return false;
            }
            if self.server.status != b'E' || marking.batch.executed {
                self.mark_before(traits);
            }
        }
        if ends_with_changes(traits) {
            self.note_commit_point();
        }
        if let Some(block) = block_of(b"", traits) {
            self.commit.requests.sent.note_block(block);
        }
        let batch = &mut self.commit.marking.batch;
        (batch.executed, batch.copies_in) = (!traits.has(Flags::END), copies_in);
        if traits.has(CONTROL) {
            (batch.in_block, batch.is_hidden_block) = (Some(traits.has(Flags::BEGIN)), false);
        }
        true
    }

    /// Whether a Sync commits statements that may have written; `None` until earlier requests have their responses.
    pub(super) fn sync_commits(&self) -> Option<bool> {
        let MarkerState { wrote, batch, .. } = &self.commit.marking;
        if *wrote
            && batch.executed
            && !batch.copies_in
            && self.commit.guards_scope(self.context, self.settings, self.server)
        {
            return self.is_in_block().map(|in_block| !in_block);
        }
        Some(false)
    }

    /// A Sync or Query is sent. During COPY the server ignores a Sync, and the batch continues.
    pub(super) fn end_batch(&mut self) {
        let marking = &mut self.commit.marking;
        if !marking.batch.copies_in {
            marking.has_pending_control |= std::mem::take(&mut marking.batch).in_block.is_some();
        }
    }

    /// False if the session may drop or list the connection's prepared statements.
    pub(super) fn may_prepare_hidden(&self) -> bool {
        !self.context.keeps_server() && !self.settings.traits().has(Flags::MAY_RELEASE)
    }

    /// Inserts the endpoint marker, or only the scope guard, before the current message.
    pub(super) fn endpoint_marker(&mut self) {
        self.commit.confirmation.note_marked(&self.settings.effects);
        self.query_hidden_changes();
        match self.context.marks_endpoint() {
            true => self.run_hidden(ENDPOINT_MARKER, Markers::endpoint_statement),
            false => self.run_hidden(GUARD, Markers::guard_statement),
        }
    }

    /// Inserts a statement without parameters, in its `prepared` form if the session allows that.
    pub(super) fn run_hidden(&mut self, sql: &str, prepared: PreparedMarker) {
        if !self.may_prepare_hidden() {
            return self.run_once(sql);
        }
        let statement = prepared(&self.context.worker.markers, &self.context.worker.statements);
        self.ensure(&statement);
        self.run(&statement.name);
    }

    /// Prepares a statement for the end of a wrapper, unless the Query may use or drop prepared statements.
    fn provide_marker(&mut self, prepared: PreparedMarker) -> Option<StatementId> {
        if self.context.keeps_server() || self.has_run_command() {
            return None;
        }
        let statement = prepared(&self.context.worker.markers, &self.context.worker.statements);
        self.ensure_for_query(&statement);
        Some(statement.id)
    }

    fn has_run_command(&self) -> bool {
        self.settings.traits().has(Flags::UTILITY.with(Flags::MAY_RELEASE))
    }

    /// Begins the hidden block of a Query.
    fn begin_wrapper(&mut self, copies_in: bool) {
        self.commit.confirmation.note_marked(&self.settings.effects);
        let marks = self.context.marks_endpoint();
        let outcome = marks.then(|| self.mark_wrapper()).flatten();
        let statement: PreparedMarker =
            if outcome.is_some() { Markers::statement } else { Markers::endpoint_statement };
        let marker = marks.then(|| self.provide_marker(statement)).flatten();
        let report =
            self.may_hide_changes().then(|| self.provide_marker(Markers::report_statement));
        self.prelude("begin");
        let is_plain =
            marker.is_some() || self.context.has_own_backend() && !self.has_run_command();
        let is_pipelined = !self.statements.preamble.precedes_query()
            && (!marks || is_plain && self.pipelines_commit());
        self.commit.wrapper.prepared_marker = marker;
        self.commit.wrapper.set_report(report.is_some(), report.flatten());
        self.commit.wrapper.start(marks, outcome, is_pipelined && !copies_in);
    }

    /// Inserts the markers that precede a statement with these traits, which ends the transaction.
    fn mark_before(&mut self, traits: Flags) {
        self.endpoint_marker();
        if ends_with_changes(traits) && !traits.has(Flags::COMMITS) && self.context.marks_endpoint()
        {
            self.run_once(PREPARE_MARKER);
        }
    }

    /// Whether a transaction block is open at the current message, unless an error makes the server skip it.
    pub(crate) fn is_in_block(&self) -> Option<bool> {
        let marking = &self.commit.marking;
        let is_known = !marking.has_pending_control || !self.is_busy();
        marking.batch.in_block.or(is_known.then_some(self.server.status != b'I'))
    }

    fn open_bracket_in_batch(&mut self) {
        // Statements such as CREATE INDEX CONCURRENTLY must be the first of their transaction. A Sync would achieve
        // that too, but would stop the server from skipping messages after an error.
        let batch = &self.commit.marking.batch;
        let is_first = !batch.bound && self.is_in_block() == Some(false);
        let statements =
            if is_first { &["begin", OPEN_BRACKET, "commit"][..] } else { &[OPEN_BRACKET] };
        statements.iter().for_each(|sql| self.run_once(sql));
        self.server.is_bracketed = true;
    }

    /// Whether a statement with these traits may write.
    pub(crate) fn may_write(&self, traits: Flags) -> bool {
        traits.has(WROTE) || self.split.hides_write() || self.settings.effects.current().may_write()
    }

    /// Whether the commit of a wrapped endpoint transaction may be sent with its statement. The write permit can expire
    /// before the server reaches it, which only atomic failover makes harmless: the transaction is then an orphan.
    fn pipelines_commit(&self) -> bool {
        let state = self.context.cluster().state.borrow();
        !self.commit.wrapper.has_failed
            && state.level >= Level::TERMS
            && lease::needs_majority(
                &state,
                self.context.worker.config().without_majority == WithoutMajority::Write,
            )
    }
}

/// Opens a bracket for `server` on a second connection.
///
/// # Errors
/// The server refuses the connection or the statement.
pub(crate) async fn open_bracket_for(
    context: &SessionContext,
    server: &mut Connection,
) -> Result<(), Failure> {
    let (servers, key) = (&context.worker.servers, &server.cancel);
    let opened = async {
        let pid = key.pid().cast_signed();
        let class = if expects_quorum(context, server) { "'on'" } else { "'local'" };
        let sql = OPEN_BRACKET
            .replace("pg_catalog.pg_backend_pid()", &pid.to_string())
            .replace("pg_catalog.current_setting('synchronous_commit')", class);
        let baseline = Baseline::plain(servers, &context.account);
        let second =
            connection::open_for(&context.account, &key.address, &baseline.parameters, servers);
        let mut second = second.await?.server;
        anyhow::Ok(second.ask(&sql).await?)
    };
    opened.await.map_err(|why| Failure {
        sqlstate: "08006",
        message: format!(
            "could not open the second server connection that this query string requires: {why}; the query was \
             not executed, and the open transaction was rolled back"
        ),
        hint: "Send the statements separately.".to_owned(),
    })?;
    server.is_bracketed = true;
    Ok(())
}

/// Closes the connection's bracket. No request may be in progress.
pub(crate) async fn close_bracket(server: &mut Connection) {
    (server.is_bracketed, server.unnamed) = (false, None);
    if let Err(error) = server.ask(CLOSE_BRACKET).await {
        tracing::debug!("could not close an endpoint bracket, which will expire: {error}");
    }
}
