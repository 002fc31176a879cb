//! One client's session: it waits for a request, is lent a server connection, passes both sides' bytes on, and gives
//! the connection back when the transaction has ended.

mod by_database;
mod client_names;
mod downstream;
pub(crate) mod drop_database;
mod ending;
mod exchange;
mod incoming;
mod lend;
mod listening;
mod lost;
mod meaning;
pub(crate) mod moving;
mod outcome;
pub(crate) mod pid;
mod repeat;
mod router_settings;
mod setters;
mod split;
pub(crate) mod startup_settings;
mod statement_pooling;
pub(crate) mod statements;
mod token_report;
mod unconfirmed;
mod unnamed;
mod unserved;
mod upstream;
pub(crate) mod worker;
mod wrapper;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use synapsedb_pg::sql::statement;
use synapsedb_pg::sql::traits::Flags;

use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::route::token::Reading;
use crate::servers::account::{Account, add};
use crate::servers::baseline::Baseline;
use crate::servers::connection::Connection;
use crate::servers::leftovers;
use crate::servers::pool::Pool;
use crate::servers::session_entry::{Activity, End, Ended, Route, SessionEntry, draining, killed};
use crate::servers::settings::Settings;
use crate::servers::traffic::Flow;
use crate::wire::socket::Socket;
use client_names::ClientNames;
use exchange::{Pacing, Stop};
use incoming::Incoming;
use meaning::Changed;
use outcome::UnderWay;
use repeat::Repeat;
use setters::Setters;
use split::Split;
use startup_settings::StartupSettings;
use statements::{Meaning, Statement};
use token_report::TokenReport;
use unconfirmed::CommitWarnings;
use unnamed::Unnamed;
use unserved::Unserved;
use upstream::Marking;
use worker::Worker;
use wrapper::Wrapper;

/// Settings of two-part names that are followed for one client.
const CUSTOM_MAX: usize = 1_000;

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
    /// By which of them its texts are understood.
    meaning: Rc<Meaning>,
    /// What the transaction at hand has changed of that.
    changed: Option<Changed>,
    /// What its servers have reported to it.
    reported: Rc<Settings>,
    /// Its prepared statements, by its names.
    prepared: ClientNames,
    unnamed: Unnamed,
    /// The prepared statements it has used since the last ReadyForQuery.
    used: Vec<Rc<Statement>>,
    /// Names of two-part settings that it may have set.
    custom: BTreeSet<String>,
    /// What changes settings in its database.
    setters: Rc<Setters>,
    /// It has used what may change settings of any name.
    has_set_any: bool,
    /// Read and not passed on: the beginning of a message, or requests that wait for a connection.
    inbox: Incoming,
    /// For the client, and not taken by it yet.
    unsent: Vec<u8>,
    under_way: UnderWay,
    marking: Marking,
    wrapper: Wrapper,
    warnings: CommitWarnings,
    /// Something was said on the lent connection since the last look at what it has left there.
    active: bool,
    /// What the statements since then may have done.
    traits: Flags,
    /// CommandCompletes of statements that were put in for it, which it must not see.
    swallow_tags: usize,
    /// What it is told when it has no server.
    unserved: Unserved,
    /// The session ends as soon as nothing is under way.
    ending: bool,
    /// Where it may read.
    reading: Reading,
    /// The transaction at hand, or the next one, may begin on the connection that it has.
    cleared: bool,
    /// What its startup packet has set of the router's own settings.
    startup_settings: StartupSettings,
    token_report: TokenReport,
    /// Counts it at its home.
    home: Option<Rc<Cell<u64>>>,
    /// The request at hand, while it may be repeated on another node.
    repeat: Repeat,
    /// What is known of it when not all of its requests go where its endpoint leads.
    split: Option<Box<Split>>,
    pacing: Pacing,
    /// Bytes that it has sent and got since it was lent its connection.
    moved: (u64, u64),
}

/// What is sent to a client that has come in.
#[derive(Default)]
pub(crate) struct Greeting {
    /// The connection that the client keeps for all its life, and where that leads.
    pub(crate) server: Option<(Box<Connection>, Endpoint)>,
}

/// A connection that a session has, and where it came from.
struct Lent {
    server: Box<Connection>,
    /// `None` for one that was opened for this session alone.
    pool: Option<Rc<Pool>>,
    flow: Rc<Flow>,
    since: Instant,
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
        let consistency = worker.config().consistency;
        let unnamed = Unnamed::of(entry.client.pid);
        let split = Split::at(entry.client.endpoint, &worker.catalogs, &account.database);
        let (wanted, reported) = (Rc::clone(&baseline.settings), Rc::clone(&baseline.reported));
        if let Some((server, to)) = &greeting.server {
            // From here on it is told when its node is the primary no more.
            entry.route.set(Route { to: *to, guarded: false });
            *entry.current.borrow_mut() = Some(server.cancel.clone());
        }
        let setters = worker.setters.of(&account.database);
        let meaning = worker.statements.meaning(meaning::decisive(&wanted));
        Self {
            worker,
            io,
            account,
            baseline,
            entry,
            greeting: Some(greeting),
            wanted,
            meaning,
            changed: None,
            reported,
            prepared: ClientNames::default(),
            unnamed,
            used: Vec::new(),
            custom: BTreeSet::new(),
            setters,
            has_set_any: false,
            inbox: Incoming::default(),
            unsent: Vec::new(),
            under_way: UnderWay::default(),
            marking: Marking::default(),
            wrapper: Wrapper::default(),
            warnings: CommitWarnings::default(),
            active: false,
            traits: Flags::default(),
            swallow_tags: 0,
            unserved: Unserved::default(),
            ending: false,
            reading: Reading { consistency, ..Reading::default() },
            cleared: false,
            startup_settings: StartupSettings::new(),
            token_report: TokenReport::default(),
            home: None,
            repeat: Repeat::default(),
            split,
            pacing: Pacing::default(),
            moved: (0, 0),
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
            return self
                .move_out()
                .unwrap_or_else(|error| tracing::warn!("a session is not handed over: {error:#}"));
        }
        let mut last = std::mem::take(&mut self.unsent);
        last.extend_from_slice(&ended.last);
        self.io.part(&last, self.worker.farewell()).await;
    }

    async fn live(&mut self) -> Ended {
        let mut lent = match Box::pin(self.greet()).await {
            Ok(lent) => lent,
            Err(_) => return Ended::quietly(EndedBy::ClientLost),
        };
        loop {
            let mut held = match lent.take() {
                Some(held) => held,
                None => {
                    if let Some(ended) = std::future::poll_fn(|cx| self.poll_request(cx)).await {
                        return ended;
                    }
                    // Of one whose server was lost no answer comes.
                    self.pacing.waits = false;
                    if self.split.is_some()
                        && let Err(failure) = self.find_route().await
                    {
                        self.refuse(failure);
                        continue;
                    }
                    match self.lend_now() {
                        Ok(held) => held,
                        Err(pool) => match self.lend_in_turn(pool).await {
                            Ok(held) => held,
                            Err(failure) => {
                                self.refuse(failure);
                                continue;
                            }
                        },
                    }
                }
            };
            self.entry.activity.set(Activity::Active);
            if self.must_take_channels() {
                held = match Box::pin(self.take_channels(held)).await {
                    Ok(held) => held,
                    Err(ended) => return ended,
                };
            }
            let turn = std::future::poll_fn(|cx| self.poll_exchange(cx, &mut held)).await;
            if held.server.is_bracketed && matches!(turn, Stop::Quiet | Stop::Misjudged) {
                Box::pin(self.close_bracket(&mut held.server)).await;
            }
            lent = match turn {
                Stop::Quiet if !self.lets_go() && !self.ending => {
                    self.pass_on_heard(&mut held.server);
                    Some(held)
                }
                Stop::Quiet
                    if self.leaves_nothing()
                        && !self.must_sample()
                        && !self.must_learn_setters(held.since) =>
                {
                    self.give_back(held);
                    None
                }
                Stop::Quiet if !self.ending => Box::pin(self.settle(held)).await,
                other => match Box::pin(self.stopped(other, held)).await {
                    Ok(lent) => lent,
                    Err(ended) => return ended,
                },
            };
        }
    }

    /// The last messages of the login.
    async fn greet(&mut self) -> io::Result<Option<Lent>> {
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
            let (flow, since) = self.flow(&server);
            Lent { server, pool: None, flow, since }
        }))
    }

    /// Waits for a request that needs a server, and answers those that need none.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Ended>> {
        self.entry.activity.set(Activity::Idle);
        // Its server was lost before the token was known.
        self.release_ready();
        match self.entry.told(cx) {
            Some(End::Draining) => {
                return Poll::Ready(Some(Ended::telling(EndedBy::Draining, &draining())));
            }
            Some(End::Killed) => {
                return Poll::Ready(Some(Ended::telling(EndedBy::Killed, &killed())));
            }
            Some(End::Deaf | End::Missed) => return Poll::Ready(Some(self.deafened())),
            Some(End::PrimaryChanged(_)) => self.entry.settled(),
            None => {}
        }
        let worker = Rc::clone(&self.worker);
        loop {
            if self.must_move() {
                return Poll::Ready(Some(Ended {
                    moves: true,
                    ..Ended::quietly(EndedBy::Draining)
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
                        return Poll::Ready(Some(Ended::quietly(EndedBy::ClientLost)));
                    }
                    Poll::Pending => return Poll::Pending,
                }
            }
            let mut scratch = worker.scratch.borrow_mut();
            match self.io.poll_take(cx, &mut scratch) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Some(Ended::quietly(EndedBy::Client)));
                }
                Poll::Ready(Ok(read)) => {
                    add(&self.account.counters.received, read as u64);
                    self.moved.0 += read as u64;
                    self.inbox.push(&scratch[..read]);
                }
                Poll::Ready(Err(error)) => {
                    tracing::debug!("a client was lost: {error}");
                    return Poll::Ready(Some(Ended::quietly(EndedBy::ClientLost)));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// A transaction has ended, and nothing is left of it on the connection.
    fn give_back(&mut self, lent: Lent) {
        self.prepared.forget_gone();
        self.repeat.done();
        let now = self.account_for(lent.pool.as_ref(), &lent.flow, lent.since);
        self.token_report.forget_write();
        self.active = false;
        self.traits = Flags::default();
        self.changed = None;
        self.entry.settled();
        self.entry.current.borrow_mut().take();
        match lent.pool {
            Some(pool) => pool.give_back_at(lent.server, now),
            None => drop(lent.server),
        }
    }

    /// Looks at what the transaction may have left on the connection: settings go with the client, everything else
    /// keeps the connection with it.
    async fn settle(&mut self, mut lent: Lent) -> Option<Lent> {
        if self.must_learn_setters(lent.since) {
            self.learn_setters(&mut lent.server).await;
        }
        if self.must_sample() {
            self.sample(&mut lent.server).await;
            if self.leaves_nothing() {
                self.give_back(lent);
                return None;
            }
        }
        let names: BTreeSet<String> = {
            let of_two = |name: &&String| name.contains('.');
            let known = self.wanted.keys().chain(lent.server.applied.keys()).filter(of_two);
            self.custom.iter().chain(known).cloned().collect()
        };
        let interner = &self.worker.servers.settings;
        let found = leftovers::look(&mut lent.server, &self.account.user, &names, interner).await;
        self.traits = Flags::default();
        self.changed = None;
        self.active = false;
        match found {
            Ok(found) => {
                self.report_set(&lent.server, &found.session);
                if std::mem::take(&mut self.has_set_any) {
                    // Nobody knows their names: they are gone, and nobody else meets them.
                    let interner = &self.worker.servers.settings;
                    let _ = leftovers::reset(&mut lent.server, interner).await;
                }
                let wanted = found.wanted(&self.baseline.settings);
                self.wanted = self.worker.servers.settings.intern(wanted);
                self.meaning = self.worker.statements.meaning(meaning::decisive(&self.wanted));
                let placed = self.place_channels(&mut lent, found.channels, found.pin);
                match Box::pin(placed).await {
                    Ok(pin) => self.entry.pin.set(pin),
                    Err(_) => {
                        // The session was told, and ends before anything else.
                        self.end_lent(lent);
                        return None;
                    }
                }
            }
            // Whatever is there, it stays with the client.
            Err(error) => {
                tracing::debug!(
                    pid = self.entry.client.pid,
                    "the state of a session is unknown: {error}"
                );
                self.entry.pin.set(Some("its state on the server is unknown"));
                self.must_hear(lent.server.node(), &error.to_string());
            }
        }
        if self.keeps_server() {
            let server = &mut lent.server;
            if !Rc::ptr_eq(&server.applied, &self.wanted) {
                // RESET goes back to what this client began with, not to what the connection's first one did.
                let (guarded, interner) = (server.guarded, &self.worker.servers.settings);
                let _ = leftovers::restore(server, &self.wanted, guarded, interner).await;
            }
            self.report(&lent.server);
            self.pass_on_heard(&mut lent.server);
            // What has waited for an answer goes to the same server now.
            self.pacing = Pacing { left: self.pacing.left, ..Pacing::default() };
            return Some(lent);
        }
        self.give_back(lent);
        None
    }

    /// A ReadyForQuery came.
    fn cycle_ended(&mut self, server: &Connection) {
        let (status, is_last) = (server.status, server.expected.cycles() == 0);
        if is_last {
            self.used.clear();
            self.marking.responded(status, self.inbox.is_batch_open());
        }
        self.prepared.settle();
        self.is_answered();
        add(&self.account.counters.cycles, 1);
        if status == b'I' {
            add(&self.account.counters.transactions, 1);
            self.transaction_ended();
            let has_written = self.may_have_written();
            self.token_report.note_write(has_written);
            self.note_definitions();
        }
        if is_last {
            self.answered();
        }
    }

    /// A statement's text passes.
    fn note_text(&mut self, text: &[u8], seen: Flags) {
        let seen = seen.with(self.sets_by_calls(text));
        self.traits = self.traits.with(seen);
        self.note_change(text, seen);
        let may_repeat = self.entry.route.get().to == Endpoint::Read;
        // What the router has taken for a read calls nothing that would not be undone.
        if may_repeat && !self.pacing.is_guess && seen.has(Flags::CALLS) {
            self.repeat.forbid();
        }
        if self.reads_differently(seen) {
            self.traits = self.traits.with(upstream::ANYTHING);
            self.repeat.forbid();
        }
        if seen.has(Flags::OTHER_DATABASE_DROP)
            && let Some(name) = statement::drop_database(text)
        {
            drop_database::begin(&self.worker, name);
        }
        if seen.has(Flags::WRITES)
            && let Some(name) = statement::create_database(text)
        {
            self.tell_of_database(&name);
        }
        if seen.has(Flags::MAY_SET) && self.custom.len() < CUSTOM_MAX {
            self.custom.extend(statement::custom_names(text));
        }
    }

    /// Whether the server may read a text with these traits differently, because backslashes escape in plain strings.
    fn reads_differently(&self, seen: Flags) -> bool {
        seen.has(Flags::BACKSLASH)
            && self.reported.get("standard_conforming_strings").is_some_and(|value| value == "off")
    }

    /// A new database is on one node alone, which nobody would expect of a cluster.
    fn tell_of_database(&mut self, name: &str) {
        let mut out = bytes::BytesMut::new();
        synapsedb_pg::wire::startup::notice(
            &mut out,
            "NOTICE",
            "00000",
            &format!("CREATE DATABASE makes \"{name}\" on one node only; it is not replicated"),
            None,
            Some(
                "Use schemas of the replicated database instead. `synapsedb status` lists such databases.",
            ),
        );
        self.unsent.extend_from_slice(&out);
    }

    /// The connection stays with the client from now on.
    fn hold(&mut self, why: &'static str) {
        self.entry.pin.set(Some(why));
    }
}
