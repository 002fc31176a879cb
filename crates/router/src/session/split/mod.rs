//! The split endpoint: routes each autocommit request, and each transaction by its first request, to a reader or to the
//! primary. A request that is classified as a read runs in read-only mode. If it attempts to write, it is run again on
//! the primary before the client has seen any of its response.
//!
//! On a reader, one request is in progress at a time: pipelined requests wait until their own route is known.

pub(super) mod catalog;
pub(super) mod classify;

use std::collections::BTreeSet;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::reads::touches_read_only;
use synapsedb_pg::sql::traits::{Flags, contains};
use tokio::sync::oneshot;

use super::backend::type_oids;
use super::client::ClientStream;
use super::client::pacing::Pacing;
use super::commit::CommitState;
use super::context::SessionContext;
use super::effects::Examination;
use super::routing::router_settings::{SettingError, raise};
use super::routing::{Routing, startup_settings};
use super::settings::ClientSettings;
use super::statements::{self, SessionStatements};
use super::worker::Worker;
use crate::config::{Consistency, Endpoint};
use crate::servers::connection::Connection;
use crate::servers::session_entry::Route;
use crate::servers::settings::{COMMIT_SCOPE, is_local_scope};
use crate::wire::messages::{self, Failure, second_text, split_text};
use crate::wire::request::{Extent, extent, messages_of};
use catalog::{Catalog, CatalogLoader, CatalogSnapshot, Freshness};
use classify::{Classification, Decision, Hint, RouteReason, SessionSettings, decide};

/// "cannot execute … in a read-only transaction"
const READ_ONLY: &str = "25006";

/// The routing state of a session that uses the split endpoint or `synapsedb.route`.
#[derive(Default)]
pub(crate) struct SplitRouting(Option<Box<SplitState>>);

#[derive(Default)]
struct SplitState {
    /// The catalog of its database, if its requests are classified.
    catalog: Option<Rc<Catalog>>,
    /// `synapsedb.route`, as it was set.
    hint: Option<Hint>,
    /// The policy and the hint by which the latest transaction was routed.
    intent: Option<(Endpoint, Option<Hint>)>,
    /// The length of the current request, in bytes.
    length: usize,
    /// The current request was classified as a read and attempted a write.
    misjudged: bool,
    /// The destination of the last request, excluding requests for the router's own settings.
    writes: bool,
    why: Option<RouteReason>,
    node: Option<NodeId>,
}

impl SplitRouting {
    /// Applies `synapsedb.route` and the commit scope to the transactions that follow. Returns whether the rules have
    /// changed.
    pub(super) fn follow_intent(
        &mut self,
        context: &SessionContext,
        settings: &ClientSettings,
    ) -> bool {
        let endpoint = context.entry.client.endpoint;
        if endpoint == Endpoint::Write || context.is_replication() {
            return false;
        }
        let is_global = settings.wanted().get(COMMIT_SCOPE).is_some_and(|it| !is_local_scope(it));
        let (read_route, hint) = (context.worker.config().read_route, self.hint());
        let policy = startup_settings::policy(endpoint, read_route, hint, is_global);
        if self.0.as_ref().map_or(policy == Endpoint::Read, |it| it.intent == Some((policy, hint)))
        {
            return false;
        }
        context.entry.policy.set(policy);
        // A session with its own backend follows a hint with all its requests.
        let classifies =
            policy == Endpoint::Split && !(context.has_own_backend() && hint.is_some());
        let split = self.0.get_or_insert_default();
        split.intent = Some((policy, hint));
        split.catalog = classifies.then(|| context.worker.catalogs.of(&context.account.database));
        split.why.take_if(|_| !classifies);
        true
    }

    /// Stops classifying requests, because all of them run on the primary.
    pub(super) fn stay_on_primary(&mut self) {
        if let Some(split) = &mut self.0 {
            (split.catalog, split.why, split.misjudged) = (None, None, false);
        }
    }

    /// Brings the catalog for the classification up to date on the session's idle backend, which saves a connection.
    /// Returns false if the backend is lost.
    pub(super) async fn validate_on(
        &self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> bool {
        if let Some(catalog) = self.0.as_ref().and_then(|split| split.catalog.as_ref())
            && !matches!(catalog.fresh(&context.worker), Freshness::Yes(_))
        {
            Box::pin(catalog.load_on(&context.worker, &context.account.database, server)).await;
        }
        !server.is_cut
    }

    /// Whether requests may be routed differently than the endpoint's default.
    pub(super) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Routes the request that runs again to the primary.
    pub(super) fn note_rerun(&mut self) {
        if let Some(split) = &mut self.0 {
            split.misjudged = true;
        }
    }

    /// Whether the transaction counts as a write. On the primary of the split endpoint, a function call does too,
    /// because the next read goes to another node.
    pub(super) fn may_have_written(&self, context: &SessionContext, traits: Flags) -> bool {
        let hides = || traits.has(Flags::CALLS) || self.hides_write();
        traits.has(Flags::WRITES) || context.roams() && !traits.has(Flags::UTILITY) && hides()
    }

    /// Whether the current request was classified as a write, even if it has no writing keyword.
    pub(super) fn hides_write(&self) -> bool {
        let why = self.0.as_ref().and_then(|split| split.why.as_ref());
        why.is_some_and(RouteReason::is_classified)
    }

    /// Whether requests must be completely buffered before they are routed.
    pub(super) fn is_classified(&self) -> bool {
        self.0.as_ref().is_some_and(|split| split.catalog.is_some())
    }

    /// The value that `synapsedb.route` was set to.
    pub(super) fn hint(&self) -> Option<Hint> {
        self.0.as_ref().and_then(|split| split.hint)
    }

    /// Sets or resets `synapsedb.route`.
    ///
    /// # Errors
    /// The endpoint does not support this value.
    pub(super) fn set_hint(
        &mut self,
        context: &SessionContext,
        hint: Option<Hint>,
    ) -> Result<(), SettingError> {
        hint.map_or(Ok(()), |hint| hint.check_at(context.entry.client.endpoint))?;
        if hint.is_some() || self.is_active() {
            self.0.get_or_insert_default().hint = hint;
        }
        Ok(())
    }

    /// Routes the current request by its statements or by `synapsedb.route`.
    ///
    /// # Errors
    /// The request has an invalid routing hint.
    pub(super) async fn find_route(
        &mut self,
        context: &SessionContext,
        client: &mut ClientStream,
        settings: &ClientSettings,
        statements: &SessionStatements,
        routing: &mut Routing,
    ) -> Result<(), Failure> {
        let Some(catalog) = self.0.as_ref().and_then(|split| split.catalog.clone()) else {
            self.follow_hint(context, client, routing);
            return Ok(());
        };
        let loader = || CatalogLoader {
            account: Rc::clone(&context.account),
            claim: settings.claim(context, false),
        };
        let known = match catalog.fresh(&context.worker) {
            Freshness::Yes(known) => Some(known),
            Freshness::Aging(known) => {
                catalog.load_in_background(&context.worker, loader());
                Some(known)
            }
            Freshness::No => Box::pin(load(&catalog, &context.worker, loader())).await,
        };
        let session = SessionSettings {
            hint: self.hint(),
            reads_only: settings.reads_only(),
            is_fresh: routing.reading.consistency == Consistency::Fresh,
            has_own_backend: context.has_own_backend(),
            has_statements: !statements.named.is_empty(),
        };
        let mut decision = match known {
            Some(known) => self.decide(context, client, session, statements, &catalog, &known)?,
            None => Decision::write(RouteReason::Fixed("the function catalog is unavailable")),
        };
        if let Some(why) = decision.is_fresh.then(|| lacks_positions(context)).flatten() {
            decision = Decision::write(RouteReason::Fixed(why));
        }
        self.apply(context, client, routing, decision);
        Ok(())
    }

    /// Without a classification, only `synapsedb.route` determines the route.
    fn follow_hint(
        &self,
        context: &SessionContext,
        client: &mut ClientStream,
        routing: &mut Routing,
    ) {
        let (to, only) = self.hint().map_or((Route::at(context.policy()).to, None), Hint::place);
        (routing.reading.only, routing.is_fresh) = (only, false);
        let guarded = to == Endpoint::Read && context.policy() == Endpoint::Split;
        context.entry.route.set(Route { to, guarded });
        client.pacing = Pacing::default();
    }

    pub(super) fn decide(
        &mut self,
        context: &SessionContext,
        client: &ClientStream,
        session: SessionSettings,
        statements: &SessionStatements,
        catalog: &Catalog,
        known: &CatalogSnapshot,
    ) -> Result<Decision, Failure> {
        let misjudged = self.0.as_mut().is_some_and(|split| std::mem::take(&mut split.misjudged));
        if misjudged {
            return Ok(Decision::write(RouteReason::Misclassified));
        }
        let max = context.worker.query_bytes_max();
        let Extent::Whole(length) = extent(&client.inbox, max) else {
            return Ok(Decision::write(RouteReason::Fixed(
                "the request is too large or incomplete",
            )));
        };
        let mut classification = Vec::new();
        let mut other = None;
        let mut parsed = BTreeSet::new();
        for (tag, body) in messages_of(&client.inbox[..length]) {
            match tag {
                b'Q' => classification
                    .push(catalog.classify(known, body.strip_suffix(b"\0").unwrap_or(body))),
                b'P' => {
                    let (name, rest) = split_text(body).unwrap_or((b"", body));
                    parsed.insert(name);
                    if session.has_own_backend && type_oids::are_declared(rest) {
                        other = Some(RouteReason::Fixed("a parameter has a user-defined type"));
                    }
                    classification.push(catalog.classify(known, statements::text(rest)));
                }
                b'B' => {
                    let name = second_text(body).unwrap_or_default();
                    if !parsed.contains(&name) {
                        classification.extend(classify_prepared(statements, catalog, known, name));
                    }
                }
                b'D' | b'C' | b'E' | b'S' => {}
                _ => other = Some(RouteReason::Fixed("fast-path function call or COPY")),
            }
        }
        let decided = decide(&classification, session);
        let decision = decided.map_err(|error| {
            let hint = "Nothing was sent to a server.".to_owned();
            Failure { sqlstate: "22023", message: error.to_string(), hint }
        })?;
        if let Some(split) = &mut self.0 {
            split.length = length;
        }
        Ok(other.map_or(decision, Decision::write))
    }

    fn apply(
        &mut self,
        context: &SessionContext,
        client: &mut ClientStream,
        routing: &mut Routing,
        decision: Decision,
    ) {
        let Decision { writes, is_guess, is_fresh, only, why } = decision;
        let to = if writes { Endpoint::Write } else { Endpoint::Read };
        context.entry.route.set(Route { to, guarded: !writes });
        (routing.reading.only, routing.is_fresh) = (only, is_fresh);
        client.pacing = if writes { Pacing::default() } else { Pacing::on_reader(is_guess) };
        if let (Some(split), Some(why)) = (&mut self.0, why) {
            (split.writes, split.why, split.node) = (writes, Some(why), None);
        }
    }

    /// Routes the current request to the primary for this reason.
    pub(super) fn route_to_primary(
        &mut self,
        context: &SessionContext,
        client: &mut ClientStream,
        routing: &mut Routing,
        why: &'static str,
    ) {
        self.apply(context, client, routing, Decision::write(RouteReason::Fixed(why)));
    }

    /// Records the node of the current request.
    pub(super) fn note_node(&mut self, node: NodeId) {
        if let Some(split) = &mut self.0 {
            split.node = split.node.or(Some(node));
        }
    }

    /// On the split endpoint, the node of the last request and the reason for it.
    pub(super) fn last_route(&self, context: &SessionContext) -> Option<String> {
        let split = self.0.as_ref().filter(|split| split.catalog.is_some())?;
        if let Some(pin) = context.entry.pin.get() {
            let node = context.entry.current.borrow().as_ref().map(|key| key.address.node);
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

    /// The current request, with which `data` begins.
    pub(super) fn request<'a>(&self, client: &ClientStream, data: &'a [u8]) -> &'a [u8] {
        let length =
            self.0.as_ref().filter(|_| client.pacing.is_on_reader()).map(|split| split.length);
        length.and_then(|length| data.get(..length)).unwrap_or(data)
    }

    /// Takes an ErrorResponse. Returns whether it is hidden because the request runs again on the primary.
    pub(super) fn reruns_on_primary(
        &mut self,
        context: &SessionContext,
        client: &mut ClientStream,
        statements: &SessionStatements,
        commit: &CommitState,
        server: &Connection,
        body: &[u8],
    ) -> bool {
        if !client.pacing.is_guess() || messages::error_field(body, b'C') != Some(READ_ONLY) {
            return false;
        }
        context.worker.servers.metrics.misjudged();
        let possible = client.retry.is_possible() && server.status == b'I' && !context.is_pinned();
        self.remember_write(client, statements, commit.requests.completed());
        client.pacing.set_must_rerun(possible);
        possible
    }

    /// Records that the query has attempted a write, so that it is not classified as a read again.
    fn remember_write(
        &self,
        client: &ClientStream,
        statements: &SessionStatements,
        completed: u32,
    ) {
        let Some(split) = &self.0 else { return };
        let Some(catalog) = &split.catalog else { return };
        let mut texts: Vec<Vec<u8>> = Vec::new();
        let mut parsed: Vec<(&[u8], &[u8])> = Vec::new();
        for (tag, body) in messages_of(client.retry.bytes()) {
            match tag {
                b'Q' => texts.push(body.strip_suffix(b"\0").unwrap_or(body).to_vec()),
                b'P' => {
                    let (name, rest) = split_text(body).unwrap_or((b"", body));
                    parsed.push((name, statements::text(rest)));
                }
                b'B' => {
                    let name = second_text(body).unwrap_or_default();
                    let here = parsed.iter().rfind(|(parsed, _)| *parsed == name);
                    let before = || statements.prepared_text(name).map(|(text, _)| text);
                    let text = here.map(|(_, text)| *text).or_else(before);
                    texts.push(text.unwrap_or_default().to_vec());
                }
                _ => {}
            }
        }
        // The preceding statements have completed.
        let place = (completed as usize).min(texts.len().saturating_sub(1));
        if let Some(text) = texts.get(place) {
            catalog.wrote(text);
        }
        statements.named.invalidate_used_classifications();
    }
}

/// Why the primary's positions cannot show that a replica has all commits of the session's database.
fn lacks_positions(context: &SessionContext) -> Option<&'static str> {
    let (cluster, database) = (context.cluster(), &context.account.database);
    if context.database_id().is_none() {
        Some("the database is not replicated")
    } else if cluster.is_suspended(database) {
        Some("the replication of the database is suspended")
    } else {
        cluster.is_distributed(database).then_some("the database has distributed tables")
    }
}

/// Whether a text may have a SET, RESET, `set_config` or BEGIN in it.
fn may_set(text: &[u8]) -> bool {
    contains(text, b"set") || contains(text, b"begin") || contains(text, b"start")
}

/// Loads the catalog in a separate task, so that its connection returns to the pool even if the session ends.
async fn load(
    catalog: &Rc<Catalog>,
    worker: &Rc<Worker>,
    loader: CatalogLoader,
) -> Option<Rc<CatalogSnapshot>> {
    let loading = Rc::clone(catalog).load(Rc::clone(worker), loader);
    let (done, loaded) = oneshot::channel();
    worker.servers.events.spawn(async move {
        loading.await;
        let _ = done.send(());
    });
    let _ = loaded.await;
    catalog.known()
}

/// The statement that raises an error in place of one that would create session state or enable writes on a reader.
pub(super) fn refusal<'a>(
    client: &ClientStream,
    text: impl FnOnce() -> &'a [u8],
    statement: &Examination,
) -> Option<String> {
    if !client.pacing.is_on_reader() {
        return None;
    }
    let text = text();
    let leaves =
        statement.may_pin() || statement.traits.has(Flags::MAY_HOLD.with(Flags::SETS_UNNAMED));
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

/// Classifies a statement that an earlier request has prepared.
fn classify_prepared(
    statements: &SessionStatements,
    catalog: &Catalog,
    known: &CatalogSnapshot,
    name: &[u8],
) -> Option<Rc<Classification>> {
    if name.is_empty() {
        let text = statements.unnamed_text().filter(|_| statements.unnamed.own().is_none());
        return text.map(|text| catalog.classify(known, text));
    }
    let statement = statements.named.get(name)?;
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
