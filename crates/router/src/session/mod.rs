//! A client session: waits for a request, checks out a server connection, relays bytes in both directions, and releases
//! the connection when the transaction ends.

mod advisory_locks;
mod checkout;
mod client_statements;
mod commit_scope;
mod commit_warnings;
mod connection_loss;
mod custom_settings;
mod databases;
mod ddl_announcement;
mod downstream;
pub(crate) mod drop_database;
mod flow_control;
mod global_commit;
pub(crate) mod handover;
mod input_buffer;
mod listen;
mod local_response;
mod lock_functions;
mod maintenance;
mod marker_sql;
mod outcome;
mod pacing;
mod parameters;
mod parse_context;
mod per_database;
pub(crate) mod pid;
mod prepared_transaction;
mod relay;
mod retry;
mod router_settings;
mod scope_setters;
mod sequence_reach;
mod sequence_values;
mod shards;
mod split;
mod sql_text;
pub(crate) mod startup_settings;
mod statement_pooling;
pub(crate) mod statements;
mod termination;
mod token_report;
mod transaction_move;
mod unknown_gid;
mod unnamed;
mod upstream;
pub(crate) mod worker;
mod wrapper;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use synapsedb_pg::sql::traits::Flags;

use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::route::token::ReadState;
use crate::servers::account::{Account, add};
use crate::servers::baseline::Baseline;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::pool::Pool;
use crate::servers::session_entry::{
    Activity, EndRequest, Route, SessionEntry, Termination, draining, killed,
};
use crate::servers::session_state;
use crate::servers::settings::{COMMIT_SCOPE, Settings};
use crate::servers::traffic::Flow;
use crate::wire::messages::Failure;
use crate::wire::request::{Extent, extent};
use crate::wire::socket::Socket;
use advisory_locks::LockRouting;
use client_statements::ClientStatements;
use commit_scope::ScopeState;
use commit_warnings::CommitWarnings;
use custom_settings::CustomSettings;
use ddl_announcement::DdlAnnouncement;
use flow_control::FlowState;
use input_buffer::InputBuffer;
use local_response::LocalResponder;
use maintenance::MaintenanceTracker;
use outcome::RequestTracker;
use pacing::Pacing;
use parameters::ReportedParameters;
use parse_context::ParseState;
use relay::StopReason;
use retry::RetryBuffer;
use sequence_values::SequenceValues;
use split::SplitState;
use startup_settings::StartupSettings;
use token_report::TokenReport;
use unnamed::UnnamedStatement;
use upstream::{MarkerState, PreambleState};
use worker::Worker;
use wrapper::Wrapper;

/// A client's session.
pub(crate) struct Session {
    worker: Rc<Worker>,
    io: Socket,
    account: Rc<Account>,
    baseline: Rc<Baseline>,
    entry: Rc<SessionEntry>,
    greeting: Option<Greeting>,
    /// The settings that its server connections must have.
    wanted: Rc<Settings>,
    parse_state: ParseState,
    reported: ReportedParameters,
    /// Its prepared statements, by its names.
    prepared: ClientStatements,
    unnamed: UnnamedStatement,
    custom: CustomSettings,
    sequences: SequenceValues,
    ddl: DdlAnnouncement,
    flow: FlowState,
    /// Read and not passed on: the beginning of a message, or requests that wait for a connection.
    inbox: InputBuffer,
    /// For the client, and not taken by it yet.
    unsent: Vec<u8>,
    requests: RequestTracker,
    marking: MarkerState,
    wrapper: Wrapper,
    warnings: CommitWarnings,
    scope: ScopeState,
    /// The scope guard has rejected a commit, so all further commits are intercepted.
    has_hidden_scope: bool,
    /// A statement of the session may have set the scope without naming it.
    may_hide_scope: bool,
    /// A statement of the session has passed a part of the name of the scope's parameter to a function.
    has_spelled_scope: bool,
    /// Something was said on the lent connection since the last look at what it has left there.
    active: bool,
    /// What the statements since then may have done.
    traits: Flags,
    /// The next CommandComplete belongs to an inserted statement, so the client must not see it.
    hides_next_tag: bool,
    /// What it is told when it has no server.
    responder: LocalResponder,
    /// The session ends as soon as nothing is under way.
    ending: bool,
    /// Where it may read.
    reading: ReadState,
    /// The transaction at hand, or the next one, may begin on the connection that it has.
    cleared: bool,
    /// What its startup packet has set of the router's own settings.
    startup_settings: StartupSettings,
    token_report: TokenReport,
    /// Counts it at its home.
    home: Option<Rc<Cell<u64>>>,
    /// The request at hand, while it may be repeated on another node.
    retry: RetryBuffer,
    /// What is known of it when not all of its requests go where its endpoint leads.
    split: Option<Box<SplitState>>,
    locks: LockRouting,
    shards: shards::ShardState,
    preamble: PreambleState,
    maintenance: MaintenanceTracker,
    databases: databases::DatabaseState,
    pacing: Pacing,
    transferred: ByteCounts,
}

/// The bytes received from and sent to a client since its server connection was checked out.
#[derive(Default)]
struct ByteCounts {
    received: u64,
    sent: u64,
}

/// What is sent to a client that has come in.
#[derive(Default)]
pub(crate) struct Greeting {
    /// The connection that the client keeps for all its life, and where that leads.
    pub(crate) server: Option<(Box<Connection>, Endpoint)>,
}

/// A server connection that is assigned to a session, and the pool that it came from.
struct Checkout {
    server: Box<Connection>,
    /// `None` for one that was opened for this session alone.
    pool: Option<Rc<Pool>>,
    flow: Rc<Flow>,
    since: Instant,
    /// The generation of the write permit under which the current transaction runs.
    generation: Option<u64>,
}

impl Session {
    pub(crate) fn new(
        worker: Rc<Worker>,
        io: Socket,
        account: Rc<Account>,
        baseline: Rc<Baseline>,
        entry: Rc<SessionEntry>,
        greeting: Greeting,
    ) -> Self {
        account.clients.set(account.clients.get() + 1);
        let reading = ReadState {
            consistency: worker.config().consistency,
            database: account.database.clone(),
            ..ReadState::default()
        };
        let unnamed = UnnamedStatement::of(entry.client.pid);
        let split = SplitState::at(entry.client.endpoint, &worker.catalogs, &account.database);
        let (wanted, reported) = (Rc::clone(&baseline.settings), Rc::clone(&baseline.reported));
        if let Some((server, to)) = &greeting.server {
            // From here on it is told when its node is the primary no more.
            entry.route.set(Route { to: *to, guarded: false });
            *entry.current.borrow_mut() = Some(server.cancel.clone());
        }
        let parse_state = ParseState::new(&worker.statements, &wanted);
        Self {
            sequences: SequenceValues::new(worker.reach.of(&account.database)),
            custom: CustomSettings::new(worker.setters.of(&account.database)),
            locks: LockRouting::new(worker.lock_functions.of(&account.database)),
            ddl: DdlAnnouncement::default(),
            flow: FlowState::default(),
            worker,
            io,
            account,
            baseline,
            entry,
            greeting: Some(greeting),
            wanted,
            parse_state,
            reported: ReportedParameters::new(reported),
            prepared: ClientStatements::default(),
            unnamed,
            inbox: InputBuffer::default(),
            unsent: Vec::new(),
            requests: RequestTracker::default(),
            marking: MarkerState::default(),
            wrapper: Wrapper::default(),
            warnings: CommitWarnings::default(),
            scope: ScopeState::default(),
            has_hidden_scope: false,
            may_hide_scope: false,
            has_spelled_scope: false,
            active: false,
            traits: Flags::default(),
            hides_next_tag: false,
            responder: LocalResponder::default(),
            ending: false,
            reading,
            cleared: false,
            startup_settings: StartupSettings::new(),
            token_report: TokenReport::default(),
            home: None,
            retry: RetryBuffer::default(),
            split,
            shards: shards::ShardState::default(),
            preamble: PreambleState::default(),
            maintenance: MaintenanceTracker::default(),
            databases: databases::DatabaseState::default(),
            pacing: Pacing::default(),
            transferred: ByteCounts::default(),
        }
    }

    /// Serves the client until one of the two ends it.
    pub(crate) async fn run(mut self: Box<Self>) {
        tracing::debug!(
            endpoint = self.entry.client.endpoint.name(),
            user = self.account.user,
            database = self.account.database,
            pid = self.entry.client.pid,
            "session opened"
        );
        let ended = self.live().await;
        tracing::debug!(pid = self.entry.client.pid, by = ended.by.name(), "session ended");
        self.worker.servers.metrics.ended(ended.by);
        self.account.clients.set(self.account.clients.get().saturating_sub(1));
        self.worker.sessions.borrow_mut().remove(&self.entry.client.pid);
        if let Some(home) = self.home.take() {
            home.set(home.get().saturating_sub(1));
        }
        if let Some(subscriber) = self.entry.subscriber.get() {
            subscriber.leave();
        }
        if ended.moves {
            return self.hand_over().unwrap_or_else(|error| {
                tracing::warn!("could not hand over a session: {error:#}")
            });
        }
        let mut last = std::mem::take(&mut self.unsent);
        last.extend_from_slice(&ended.last);
        self.io.part(&last, self.worker.farewell()).await;
    }

    async fn live(&mut self) -> Termination {
        let mut kept = match Box::pin(self.greet()).await {
            Ok(checkout) => checkout,
            Err(_) => return Termination::quietly(EndedBy::ClientLost),
        };
        loop {
            let mut checkout = match kept.take() {
                Some(checkout) => checkout,
                None => {
                    if let Some(ended) = std::future::poll_fn(|cx| self.poll_request(cx)).await {
                        return ended;
                    }
                    // Of one whose server was lost no answer comes.
                    self.pacing.resume();
                    self.reset_route();
                    self.leave_home();
                    if self.split.is_some()
                        && let Err(failure) = self.find_route().await
                    {
                        self.refuse(failure);
                        continue;
                    }
                    let checkout = match self.try_check_out() {
                        Ok(checkout) => Ok(checkout),
                        Err(pool) => self.check_out(pool).await,
                    };
                    let Ok(checkout) = checkout.map_err(|why| self.refuse(why)) else { continue };
                    checkout
                }
            };
            self.entry.activity.set(Activity::Active);
            if self.must_take_channels() || self.custom.is_verification_deferred() {
                checkout = match Box::pin(self.resume_state(checkout)).await {
                    Ok(checkout) => checkout,
                    Err(ended) => return ended,
                };
            }
            let turn = std::future::poll_fn(|cx| self.poll_relay(cx, &mut checkout)).await;
            let is_open = checkout.server.is_bracketed || checkout.server.trailing_call.is_some();
            if is_open && matches!(turn, StopReason::Quiet | StopReason::Rerun) {
                Box::pin(self.finish_own_requests(&mut checkout.server)).await;
            }
            if let Some(change) = self.ddl.due {
                Box::pin(self.announce_ddl(change)).await;
            }
            let delay = self.flow.due.take();
            kept = match turn {
                StopReason::Quiet if !self.lets_go() && !self.ending => {
                    downstream::forward_notifications(self, &mut checkout.server);
                    Some(checkout)
                }
                StopReason::Quiet
                    if self.leaves_nothing()
                        && !self.must_sample()
                        && !self.custom.must_load_setters(&self.worker, checkout.since) =>
                {
                    self.give_back(checkout);
                    None
                }
                StopReason::Quiet if !self.ending => Box::pin(self.settle(checkout)).await,
                other => match Box::pin(self.stopped(other, checkout)).await {
                    Ok(checkout) => checkout,
                    Err(ended) => return ended,
                },
            };
            if let Some(delay) = delay {
                Box::pin(self.delay_response(delay)).await;
            }
        }
    }

    /// Completes what the router has added to the client's requests, all of which have their responses.
    async fn finish_own_requests(&mut self, server: &mut Connection) {
        if server.trailing_call.is_some() {
            let result = server.finish_trailing_call().await;
            self.trailing_call_ended(server, result.as_deref());
        }
        if server.is_bracketed {
            self.close_bracket(server).await;
        }
    }

    /// Checks that the session has lost no settings, and transfers its channels to the connection.
    async fn resume_state(&mut self, mut checkout: Checkout) -> Result<Checkout, Termination> {
        if self.custom.is_verification_deferred()
            && self.is_between_requests(&checkout.server)
            && checkout.server.is_quiet()
            && self.custom.has_lost_settings(&self.worker, &mut checkout.server).await
        {
            self.close_checkout(checkout);
            return Err(Termination::telling(
                EndedBy::ServerLost,
                &connection_loss::settings_lost(),
            ));
        }
        if self.must_take_channels() { self.take_channels(checkout).await } else { Ok(checkout) }
    }

    /// The last messages of the login.
    async fn greet(&mut self) -> io::Result<Option<Checkout>> {
        let Some(greeting) = self.greeting.take() else { return Ok(None) };
        let (pid, secret) = (self.entry.client.pid.to_be_bytes(), self.entry.secret);
        let own = [pid, secret].concat();
        // Whoever keeps one server connection has its process id, as without the router.
        let key = greeting.server.as_ref().map_or(&own[..], |(server, _)| &server.cancel.data);
        let (pid, secret) = key.split_first_chunk().unwrap_or((&pid, &[]));
        let hello = self.baseline.hello(u32::from_be_bytes(*pid), secret);
        self.io.say(&hello).await?;
        self.entry.pin.set(self.baseline.dedicated);
        Ok(greeting.server.map(|(server, _)| {
            self.scope = ScopeState::of(&server);
            self.custom.assign(server.node());
            let (flow, since) = self.flow(&server);
            Checkout { server, pool: None, flow, since, generation: None }
        }))
    }

    /// Waits for a request that needs a server, and answers those that need none.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Termination>> {
        self.entry.activity.set(Activity::Idle);
        // Its server was lost before the token was known.
        self.token_report.release_ready(&mut self.unsent);
        match self.entry.told(cx) {
            Some(EndRequest::Draining) => {
                return Poll::Ready(Some(Termination::telling(EndedBy::Draining, &draining())));
            }
            Some(EndRequest::Killed) => {
                return Poll::Ready(Some(Termination::telling(EndedBy::Killed, &killed())));
            }
            Some(EndRequest::Deaf | EndRequest::Missed) => {
                return Poll::Ready(Some(self.deafened()));
            }
            Some(EndRequest::PrimaryChanged(_) | EndRequest::Incomplete) => self.entry.settled(),
            None => {}
        }
        let worker = Rc::clone(&self.worker);
        loop {
            if self.must_hand_over() {
                return Poll::Ready(Some(Termination {
                    moves: true,
                    ..Termination::quietly(EndedBy::Draining)
                }));
            }
            match self.needs_server() {
                Ok(true) => {
                    self.inbox.set_fresh(true);
                    return Poll::Ready(None);
                }
                Ok(false) => {}
                Err(ended) => return Poll::Ready(Some(ended)),
            }
            self.take_mail();
            if !self.unsent.is_empty() || self.io.holds_back() {
                match self.io.poll_unsent(cx, &mut self.unsent) {
                    Poll::Ready(Ok(())) if self.has_mail() => continue,
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(_)) => {
                        return Poll::Ready(Some(Termination::quietly(EndedBy::ClientLost)));
                    }
                    Poll::Pending => return Poll::Pending,
                }
            }
            let mut scratch = worker.scratch.borrow_mut();
            match self.io.poll_take(cx, &mut scratch) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Some(Termination::quietly(EndedBy::Client)));
                }
                Poll::Ready(Ok(read)) => {
                    add(&self.account.counters.received, read as u64);
                    self.transferred.received += read as u64;
                    self.inbox.push(&scratch[..read]);
                }
                Poll::Ready(Err(error)) => {
                    tracing::debug!("lost the client connection: {error}");
                    return Poll::Ready(Some(Termination::quietly(EndedBy::ClientLost)));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Whether a request is waiting that needs a server. Responds to those that need none.
    fn needs_server(&mut self) -> Result<bool, Termination> {
        let (worker, is_classified) = (&self.worker, self.is_classified());
        // Half a request must not occupy a server connection.
        let has_arrived = |input: &[u8], message_bytes: usize| {
            let max = worker.query_bytes_max();
            input.len() >= message_bytes.min(max)
                && (!is_classified || extent(input, max) != Extent::Partial)
        };
        self.responder.needs_server(
            &mut self.inbox,
            &mut self.prepared,
            &mut self.unsent,
            has_arrived,
        )
    }

    /// No server is available for the current request: it fails with this error, and the session continues.
    fn refuse(&mut self, failure: Failure) {
        self.inbox.set_fresh(false);
        self.responder.fail_next(failure);
    }

    /// A transaction has ended, and nothing is left of it on the connection.
    fn give_back(&mut self, checkout: Checkout) {
        self.prepared.forget_gone();
        self.retry.done();
        let now = self.account_for(checkout.pool.as_ref(), &checkout.flow, checkout.since);
        self.token_report.forget_write();
        self.active = false;
        self.traits = Flags::default();
        self.parse_state.end_transaction();
        self.entry.settled();
        self.entry.current.borrow_mut().take();
        match checkout.pool {
            Some(pool) => pool.give_back_at(checkout.server, now),
            None => drop(checkout.server),
        }
    }

    /// Looks at what the transaction may have left on the connection: settings go with the client, everything else
    /// keeps the connection with it.
    async fn settle(&mut self, mut checkout: Checkout) -> Option<Checkout> {
        let server = &mut *checkout.server;
        if self.must_sample() {
            Box::pin(self.sample(server)).await;
        }
        let routines = self.resolve_names(server).await;
        self.traits |= self.custom.verify(&self.worker, server, &routines).await;
        if !self.saves_custom_settings(server).await {
            checkout = Box::pin(self.inspect_session(checkout)).await?;
        }
        if self.keeps_server() {
            return Some(checkout);
        }
        self.save_sequence_values(&mut checkout.server).await;
        // If the connection was lost meanwhile, the pool discards it, and the session continues.
        self.give_back(checkout);
        None
    }

    /// Saves the custom settings if the transaction can have left no other state. Returns whether that is the case.
    async fn saves_custom_settings(&mut self, server: &mut Connection) -> bool {
        if self.keeps_server() || self.traits.has(Flags::MAY_HOLD) {
            return false;
        }
        if !self.traits.has(Flags::MAY_SET) {
            return true;
        }
        let is_saved = !self.custom.has_general()
            && !self.traits.has(Flags::SETS_SCOPE)
            && session_state::read_custom(
                server,
                self.custom.names(),
                &self.worker.servers.settings,
            )
            .await;
        if is_saved {
            self.wanted = Rc::clone(&server.applied);
        }
        is_saved
    }

    /// Queries the entire session state, and pins the session if necessary. Returns `None` if the connection is closed.
    async fn inspect_session(&mut self, mut checkout: Checkout) -> Option<Checkout> {
        let names = self.custom_names(&checkout.server);
        let interner = &self.worker.servers.settings;
        let found =
            session_state::look(&mut checkout.server, &self.account.user, &names, interner).await;
        let may_have_state =
            self.keeps_server() || self.custom.has_setter() || self.traits.has(Flags::MAY_HOLD);
        self.traits = Flags::default();
        self.parse_state.end_transaction();
        self.active = false;
        let scope_of = if found.is_ok() { ScopeState::of } else { ScopeState::unknown };
        match found {
            Ok(found) => {
                self.reported.report_set(
                    &self.worker,
                    &checkout.server,
                    &found.session,
                    &mut self.unsent,
                );
                if self.custom.take_has_unknown() && checkout.pool.is_some() {
                    // Nobody knows their names: they are gone, and nobody else meets them.
                    let interner = &self.worker.servers.settings;
                    let _ = session_state::reset(&mut checkout.server, interner).await;
                }
                let wanted = found.wanted(&self.baseline.settings);
                self.wanted = self.worker.servers.settings.intern(wanted);
                self.parse_state.set_settings(&self.worker.statements, &self.wanted);
                let pin = self.baseline.dedicated.or(found.pin);
                let placed = self.place_channels(&mut checkout, found.channels, pin);
                match Box::pin(placed).await {
                    Ok(pin) => self.entry.pin.set(pin),
                    Err(_) => {
                        // The session was told, and ends before anything else.
                        self.close_checkout(checkout);
                        return None;
                    }
                }
            }
            Err(QueryError::Broken(_)) if !may_have_state => {
                self.custom.defer_verification();
                self.close_checkout(checkout);
                return None;
            }
            // Whatever is there, it stays with the client.
            Err(error) => {
                tracing::debug!(
                    pid = self.entry.client.pid,
                    "could not determine the session state: {error}"
                );
                self.entry.pin.set(Some("unknown session state on the server"));
                self.must_hear(checkout.server.node(), &error.to_string());
            }
        }
        if self.keeps_server() {
            self.resume_pinned(&mut checkout.server).await;
            self.scope = scope_of(&checkout.server);
            if let Some(pool) = &checkout.pool {
                pool.exempt(&mut checkout.server);
            }
        }
        Some(checkout)
    }

    /// The custom settings that the session may have on its server connection.
    fn custom_names(&self, server: &Connection) -> BTreeSet<String> {
        let of_two = |name: &&String| name.contains('.');
        let known = self.wanted.keys().chain(server.applied.keys()).filter(of_two);
        let may_set_scope = self.traits.has(Flags::SETS_SCOPE.with(Flags::SETS_UNNAMED));
        let scope = may_set_scope.then(|| COMMIT_SCOPE.to_owned());
        self.custom.names().union(&self.custom.guessed).chain(known).cloned().chain(scope).collect()
    }

    /// Records a Query that has been passed on, or that the router responds to itself.
    fn query_sent(&mut self, server: &mut Connection) {
        // A Query drops the unnamed statement, but the client has not sent the one that ends a hidden block.
        if !self.wrapper.is_ending() {
            self.unnamed.clear();
        }
        server.unnamed = None;
        self.inbox.set_batch_open(false);
        server.expected.query();
    }

    /// Prepares a connection that stays with the client for its next transaction.
    async fn resume_pinned(&mut self, server: &mut Connection) {
        if !Rc::ptr_eq(&server.applied, &self.wanted) {
            // RESET goes back to what this client began with, not to what the connection's first one did.
            let (guarded, interner) = (server.guarded, &self.worker.servers.settings);
            let _ = session_state::restore(server, &self.wanted, guarded, interner).await;
        }
        self.reported.synchronize(server, &mut self.unsent);
        downstream::forward_notifications(self, server);
        // What has waited for an answer goes to the same server now.
        self.pacing.reset_keeping_backlog();
    }

    /// A ReadyForQuery came.
    fn cycle_ended(&mut self, server: &Connection) {
        let (status, is_last) = (server.status, server.expected.cycles() == 0);
        if is_last {
            self.prepared.clear_used();
            self.marking.responded(status, self.inbox.is_batch_open());
            self.scope.responded(status);
            self.shards.transaction.remote.responded();
        }
        self.prepared.settle();
        let is_idle = status == b'I' && is_last && !self.inbox.is_batch_open();
        self.locks.responded(is_idle);
        if is_idle {
            self.reset_shard_state();
        }
        self.shards.message = Default::default();
        self.preamble.responded();
        self.repeat_maintenance(server.node(), status);
        self.requests.responded(&self.worker.markers, &mut self.unsent);
        add(&self.account.counters.cycles, 1);
        if status == b'I' {
            add(&self.account.counters.transactions, 1);
            self.transaction_ended();
            let has_written = self.may_have_written();
            self.token_report.note_write(has_written);
            self.sequences.transaction_ended();
        }
        if is_last {
            self.pacing.responded(!self.inbox.is_empty());
        }
    }

    /// A statement's text passes.
    fn note_text(&mut self, text: &[u8], seen: Flags) {
        self.scope.note_text(text, seen);
        self.may_hide_scope |= scope_setters::hides_setter(text, seen);
        self.has_spelled_scope |=
            seen.has(Flags::CALLS.with(Flags::SETS_UNNAMED)) && scope_setters::spells_scope(text);
        let seen = seen.with(self.custom.note_calls(&self.worker, text, seen));
        self.traits = self.traits.with(seen);
        self.flow.note_statement(seen);
        self.parse_state.note_change(&self.worker.statements, text, seen);
        let may_repeat = self.entry.route.get().to == Endpoint::Read;
        // What the router has taken for a read calls nothing that would not be undone.
        if may_repeat && !self.pacing.is_guess() && seen.has(Flags::CALLS) {
            self.retry.forbid();
        }
        if self.reads_differently(seen) {
            self.traits = self.traits.with(upstream::ANYTHING);
            self.retry.forbid();
        }
        if seen.has(Flags::CHANNELS) {
            self.note_channels(text);
        }
        if seen.has(Flags::MAY_SET) {
            self.custom.note_names(text);
        }
    }

    /// Whether the server may read a text with these traits differently, because backslashes escape in plain strings.
    fn reads_differently(&self, seen: Flags) -> bool {
        seen.has(Flags::BACKSLASH)
            && self
                .reported
                .values()
                .get("standard_conforming_strings")
                .is_some_and(|value| value == "off")
    }

    /// The connection stays with the client from now on.
    fn hold(&mut self, why: &'static str) {
        self.entry.pin.set(Some(why));
    }
}
