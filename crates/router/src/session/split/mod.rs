//! The split endpoint: routes each autocommit request, and each transaction by its first request, to a reader or to the
//! primary. A request that is classified as a read runs in read-only mode. If it attempts to write, it is run again on
//! the primary before the client has seen any of its response.
//!
//! On a reader, one request is in progress at a time: pipelined requests wait until their own route is known.

mod catalog;
mod classify;

use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::reads::touches_read_only;
use synapsedb_pg::sql::traits::Flags;
use tokio::sync::oneshot;

use super::pacing::Pacing;
use super::router_settings::{SettingError, raise};
use super::{Checkout, Session, statements};
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::servers::session_entry::Route;
use crate::wire::messages::{self, Failure, second_text, split_text};
use crate::wire::request::{Extent, extent, messages_of};
pub(crate) use catalog::Catalogs;
use catalog::{Catalog, CatalogLoader, CatalogSnapshot, Freshness};
pub(crate) use classify::{Classification, Hint};
use classify::{Decision, RouteReason, SessionSettings, decide};

/// "cannot execute … in a read-only transaction"
const READ_ONLY: &str = "25006";

/// The routing state of a session that uses the split endpoint or `synapsedb.route`.
pub(super) struct SplitState {
    /// Its database, if it is of the split endpoint.
    catalog: Option<Rc<Catalog>>,
    /// `synapsedb.route`, as it was set.
    hint: Option<Hint>,
    /// The length of the request at hand, in bytes.
    length: usize,
    /// The request at hand is the one that was taken for a read and wanted to write.
    misjudged: bool,
    /// So many of its statements had been answered then.
    completed: u32,
    /// Where the last request went that was not about the router's own settings.
    writes: bool,
    why: Option<RouteReason>,
    node: Option<NodeId>,
}

impl SplitState {
    fn new(catalog: Option<Rc<Catalog>>) -> Self {
        Self {
            catalog,
            hint: None,
            length: 0,
            misjudged: false,
            completed: 0,
            writes: false,
            why: None,
            node: None,
        }
    }

    /// Of a session that comes in at this endpoint.
    pub(super) fn at(endpoint: Endpoint, catalogs: &Catalogs, database: &str) -> Option<Box<Self>> {
        match endpoint {
            Endpoint::Split => Some(Box::new(Self::new(Some(catalogs.of(database))))),
            Endpoint::Read | Endpoint::Write => None,
        }
    }
}

impl Session {
    /// Whether reads may go to another node than where the session writes.
    pub(super) fn may_read_elsewhere(&self) -> bool {
        self.entry.client.endpoint != Endpoint::Write && !self.entry.route.get().guarded
    }

    /// Whether the transaction at hand makes no home of its node: it went there to write.
    pub(super) fn roams(&self) -> bool {
        let writes = self.entry.route.get().to == Endpoint::Write;
        writes && self.entry.client.endpoint == Endpoint::Split
    }

    /// Whether the request at hand went to the primary for what it does there, whatever its words are.
    pub(super) fn hides_write(&self) -> bool {
        let why = self.split.as_ref().and_then(|split| split.why.as_ref());
        why.is_some_and(RouteReason::is_classified)
    }

    /// Whether requests must be there as a whole before they are sent anywhere.
    pub(super) fn is_classified(&self) -> bool {
        self.split.as_ref().is_some_and(|split| split.catalog.is_some())
    }

    /// The value that `synapsedb.route` was set to.
    pub(super) fn hint(&self) -> Option<Hint> {
        self.split.as_ref().and_then(|split| split.hint)
    }

    /// Sets `synapsedb.route`, or takes back what was set.
    ///
    /// # Errors
    /// It cannot be followed at this endpoint: why.
    pub(super) fn set_hint(&mut self, hint: Option<Hint>) -> Result<(), SettingError> {
        hint.map_or(Ok(()), |hint| hint.check_at(self.entry.client.endpoint))?;
        match &mut self.split {
            Some(split) => split.hint = hint,
            None if hint.is_none() => {}
            None => {
                let mut split = SplitState::new(None);
                split.hint = hint;
                self.split = Some(Box::new(split));
            }
        }
        Ok(())
    }

    /// Finds out where the request at hand goes.
    ///
    /// # Errors
    /// What the client has said of it is wrong: what it is told.
    pub(super) async fn find_route(&mut self) -> Result<(), Failure> {
        match self.route_now()? {
            true => Ok(()),
            false => Box::pin(self.route_later()).await,
        }
    }

    /// Finds out where the request in the inbox goes. Whether that is known: if not, the functions of the database must
    /// be asked for first.
    ///
    /// # Errors
    /// What the client has said of it is wrong: what it is told.
    fn route_now(&mut self) -> Result<bool, Failure> {
        let Some(catalog) = self.split.as_ref().and_then(|split| split.catalog.clone()) else {
            self.follow_hint();
            return Ok(true);
        };
        let known = match catalog.fresh(&self.worker) {
            Freshness::Yes(known) => known,
            Freshness::Aging(known) => {
                catalog.load_in_background(&self.worker, self.loader());
                known
            }
            Freshness::No => return Ok(false),
        };
        self.route_by(&catalog, &known).map(|()| true)
    }

    /// Asks for the functions of the database, and finds out where the request goes.
    ///
    /// # Errors
    /// As [`route_now`](Self::route_now).
    async fn route_later(&mut self) -> Result<(), Failure> {
        let Some(catalog) = self.split.as_ref().and_then(|split| split.catalog.clone()) else {
            return Ok(());
        };
        let learns = Rc::clone(&catalog).load(Rc::clone(&self.worker), self.loader());
        let (done, learned) = oneshot::channel();
        // In a task of its own: a connection that is lent for it comes back whatever becomes of us.
        self.worker.servers.events.spawn(async move {
            learns.await;
            let _ = done.send(());
        });
        let _ = learned.await;
        match catalog.known() {
            Some(known) => self.route_by(&catalog, &known),
            None => {
                self.go(Decision::write(RouteReason::Fixed("the function catalog is unavailable")));
                Ok(())
            }
        }
    }

    fn loader(&self) -> CatalogLoader {
        CatalogLoader {
            account: Rc::clone(&self.account),
            baseline: Rc::clone(&self.baseline),
            wanted: Rc::clone(&self.wanted),
        }
    }

    /// A session of the other endpoints goes where it was told to, whatever it says.
    fn follow_hint(&mut self) {
        let own = (Route::at(self.entry.client.endpoint).to, None);
        let (to, only) = self.hint().map_or(own, Hint::place);
        self.reading.only = only;
        self.entry.route.set(Route { to, guarded: false });
    }

    fn route_by(&mut self, catalog: &Catalog, known: &CatalogSnapshot) -> Result<(), Failure> {
        let misjudged =
            self.split.as_mut().is_some_and(|split| std::mem::take(&mut split.misjudged));
        if misjudged {
            self.go(Decision::write(RouteReason::Misclassified));
            return Ok(());
        }
        let max = self.worker.query_bytes_max();
        let Extent::Whole(length) = extent(&self.inbox, max) else {
            self.go(Decision::write(RouteReason::Fixed("the request is too large or incomplete")));
            return Ok(());
        };
        let mut classification = Vec::new();
        let mut other = None;
        let mut parsed: Vec<&[u8]> = Vec::new();
        for (tag, body) in messages_of(&self.inbox[..length]) {
            match tag {
                b'Q' => classification
                    .push(catalog.classify(known, body.strip_suffix(b"\0").unwrap_or(body))),
                b'P' => {
                    let (name, rest) = split_text(body).unwrap_or((b"", body));
                    parsed.push(name);
                    classification.push(catalog.classify(known, statements::text(rest)));
                }
                b'B' => {
                    let name = second_text(body).unwrap_or_default();
                    if !parsed.contains(&name) {
                        classification.extend(self.classify_prepared(catalog, known, name));
                    }
                }
                b'D' | b'C' | b'E' | b'S' => {}
                _ => other = Some(RouteReason::Fixed("fast-path function call or COPY")),
            }
        }
        let session = SessionSettings { hint: self.hint(), reads_only: self.reads_only() };
        let decided = decide(&classification, session);
        let mut decision = decided.map_err(|error| {
            let hint = "Nothing was sent to a server.".to_owned();
            Failure { sqlstate: "22023", message: error.to_string(), hint }
        })?;
        if let Some(why) = other {
            decision = Decision::write(why);
        }
        self.go(decision);
        if let Some(split) = &mut self.split {
            split.length = length;
        }
        Ok(())
    }

    /// How a statement that was prepared before was judged.
    fn classify_prepared(
        &self,
        catalog: &Catalog,
        known: &CatalogSnapshot,
        name: &[u8],
    ) -> Option<Rc<Classification>> {
        if name.is_empty() {
            let text = self.unnamed_text().filter(|_| self.unnamed.own().is_none());
            return text.map(|text| catalog.classify(known, text));
        }
        let statement = self.prepared.get(name)?;
        if let Some((stamp, classification)) = &*statement.classification.borrow()
            && *stamp == known.stamp
        {
            return Some(Rc::clone(classification));
        }
        if statement.own.is_some() {
            return None;
        }
        let classification = catalog.classify(known, statements::text(&statement.body));
        *statement.classification.borrow_mut() = Some((known.stamp, Rc::clone(&classification)));
        Some(classification)
    }

    fn unnamed_text(&self) -> Option<&[u8]> {
        let text = self.unnamed.text();
        (!text.is_empty()).then_some(text)
    }

    /// Whether the session's transactions only read, unless they say otherwise.
    fn reads_only(&self) -> bool {
        self.reported
            .values()
            .get("default_transaction_read_only")
            .is_some_and(|value| value == "on")
    }

    fn go(&mut self, decision: Decision) {
        let Decision { writes, is_guess, only, why } = decision;
        let to = if writes { Endpoint::Write } else { Endpoint::Read };
        self.entry.route.set(Route { to, guarded: !writes });
        self.reading.only = only;
        self.pacing = if writes { Pacing::default() } else { Pacing::on_reader(is_guess) };
        if let (Some(split), Some(why)) = (&mut self.split, why) {
            (split.writes, split.why, split.node) = (writes, Some(why), None);
        }
    }

    /// Routes the current request to the primary because of an advisory lock.
    pub(super) fn route_to_primary(&mut self) {
        self.go(Decision::write(RouteReason::Fixed("advisory locks are taken on the primary")));
    }

    /// The session has got a connection for the request at hand.
    pub(super) fn went_to(&mut self, node: NodeId) {
        if let Some(split) = &mut self.split {
            split.node = split.node.or(Some(node));
        }
    }

    /// Where the last request of a session went whose requests are judged, and why.
    pub(super) fn last_split(&self) -> Option<String> {
        let split = self.split.as_ref().filter(|split| split.catalog.is_some())?;
        if let Some(pin) = self.entry.pin.get() {
            let node = self.entry.current.borrow().as_ref().map(|key| key.address.node);
            let node = node.map_or(String::new(), |node| format!("node {node}: "));
            return Some(format!("{node}the session keeps its connection: {pin}"));
        }
        let Some(why) = &split.why else {
            return Some("no request has been routed yet".to_owned());
        };
        let kind = if split.writes { "write" } else { "read" };
        let node = split.node.map_or(String::new(), |node| format!("node {node}: "));
        Some(format!("{node}{kind}: {why}"))
    }

    /// The bytes of the request at hand, at the front of `data`.
    pub(super) fn request<'a>(&self, data: &'a [u8]) -> &'a [u8] {
        let length =
            self.split.as_ref().filter(|_| self.pacing.is_on_reader()).map(|split| split.length);
        length.and_then(|length| data.get(..length)).unwrap_or(data)
    }

    /// An error came. Whether it is the client's no more: what it answers is run again on the primary.
    pub(super) fn takes_back(&mut self, server: &Connection, body: &[u8]) -> bool {
        if !self.pacing.is_guess() || messages::error_field(body, b'C') != Some(READ_ONLY) {
            return false;
        }
        self.worker.servers.metrics.misjudged();
        let possible = self.retry.is_possible() && server.status == b'I' && !self.keeps_server();
        if let Some(split) = &mut self.split {
            split.completed = self.requests.completed();
        }
        self.remember_write();
        self.pacing.set_must_rerun(possible);
        possible
    }

    /// The text that has just turned out to write is not taken for a read again.
    fn remember_write(&self) {
        let Some(split) = &self.split else { return };
        let Some(catalog) = &split.catalog else { return };
        let mut texts: Vec<Vec<u8>> = Vec::new();
        let mut parsed: Vec<(&[u8], &[u8])> = Vec::new();
        for (tag, body) in messages_of(self.retry.bytes()) {
            match tag {
                b'Q' => texts.push(body.strip_suffix(b"\0").unwrap_or(body).to_vec()),
                b'P' => {
                    let (name, rest) = split_text(body).unwrap_or((b"", body));
                    parsed.push((name, statements::text(rest)));
                }
                b'B' => {
                    let name = second_text(body).unwrap_or_default();
                    let here = parsed.iter().rfind(|(parsed, _)| *parsed == name);
                    let before = || Some(statements::text(&self.prepared.get(name)?.body));
                    let text = here.map(|(_, text)| *text);
                    let text = match name.is_empty() {
                        true => text.or_else(|| self.unnamed_text()),
                        false => text.or_else(before),
                    };
                    texts.push(text.unwrap_or_default().to_vec());
                }
                _ => {}
            }
        }
        // Those before it were answered.
        let place = (split.completed as usize).min(texts.len().saturating_sub(1));
        if let Some(text) = texts.get(place) {
            catalog.wrote(text);
        }
        // What was prepared is judged again.
        self.prepared.invalidate_used_classifications();
    }

    /// The answer that nobody gets has ended.
    pub(super) fn forget_parsed(&mut self) {
        self.prepared.take_back();
        self.prepared.forget_gone();
    }

    /// Puts the request back that has turned out to write, for the primary.
    pub(super) fn run_again(&mut self, checkout: Checkout) {
        let mut inbox = self.retry.take();
        inbox.append(&mut self.inbox.take());
        self.sequences.cancel();
        self.give_back(checkout);
        self.inbox.put_back(inbox);
        self.pacing = Pacing::default();
        if let Some(split) = &mut self.split {
            split.misjudged = true;
        }
    }

    /// What a text that goes to a reader is answered with in its place, if it may not run there: it would leave there
    /// what must be on the primary, or would be let write.
    pub(super) fn refusal<'a>(
        &self,
        text: impl FnOnce() -> &'a [u8],
        traits: Flags,
    ) -> Option<String> {
        if !self.pacing.is_on_reader() {
            return None;
        }
        let text = text();
        let leaves = traits.has(Flags::MAY_HOLD.with(Flags::SETS_UNNAMED));
        (leaves || may_set(text) && touches_read_only(text)).then(|| {
            raise(
                "0A000",
                "cannot execute this statement in a read-only transaction on the split endpoint",
                "The transaction runs on a reader, but statements that create session state or may write must run on \
                 the primary.",
                "Start the transaction with /* synapsedb.route=write */ BEGIN, or set synapsedb.route = write.",
            )
        })
    }
}

/// Whether a text may have a SET, RESET, `set_config` or BEGIN in it.
fn may_set(text: &[u8]) -> bool {
    let has =
        |word: &[u8]| text.windows(word.len()).any(|window| window.eq_ignore_ascii_case(word));
    has(b"set") || has(b"begin") || has(b"start")
}
