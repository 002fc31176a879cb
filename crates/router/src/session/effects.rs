//! Determines the effects of each statement of a session from the catalog of its node.
//!
//! The catalog is validated before a transaction if necessary. That is impossible during a transaction, so a statement
//! for which the catalog may be outdated is recorded, and examined again before the connection is released.

use std::sync::Arc;
use std::time::Instant;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::effects::{Effect, Effects, Item, runs_code};
use synapsedb_pg::sql::traits::{Flags, Traits};
use synapsedb_pg::sql::{commits, prepared_names};
use tokio_util::sync::CancellationToken;

use super::context::SessionContext;
use super::moves::MoveAction;
use super::statements::{self, SessionStatements};
use super::stop_reason::StopReason;
use super::upstream::{ANYTHING, Message, Plan, Planner};
use super::worker::Worker;
use crate::config::Endpoint;
use crate::route::effect_catalogs::{DatabaseCatalogs, NodeCatalog, RETRY_AFTER, Staleness};
use crate::servers::connection::{Connection, QueryError};
use crate::wire::messages::{error_field, second_text, split_text};

/// The effects through which the commit scope can change.
pub(super) const SCOPE: &[Effect] = &[Effect::SetsScope, Effect::MaySetScope];
const WRITES_OR_CALLS: Flags = Flags::WRITES.with(Flags::CALLS);
/// How much text is recorded per transaction, and examined of an incomplete Query. The rest has unknown effects.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// A session's use of the catalog.
pub(crate) struct SessionEffects {
    database: Arc<DatabaseCatalogs>,
    node: Option<NodeId>,
    catalog: Arc<NodeCatalog>,
    current: Examination,
    /// The client's reads may be sent to a replica.
    is_split: bool,
    /// The catalog was validated for the current request.
    is_validated: bool,
    rejected_at: Option<Instant>,
    unverified: Option<Box<Unverified>>,
}

/// The known properties of the statement of a message.
#[derive(Default)]
pub(super) struct Examination {
    pub(super) traits: Flags,
    pub(super) effects: Effects,
    /// Routines may have changed since the catalog was validated.
    pub(super) is_stale: bool,
    /// `effects` may be incomplete, because the catalog is stale or for another reason.
    pub(super) is_provisional: bool,
}

/// The statements whose effects may be incomplete.
#[derive(Default)]
struct Unverified {
    texts: Vec<Vec<u8>>,
    bytes: usize,
    /// An object did not exist. It may be about to arrive from another node.
    lacks_object: bool,
    /// The statements' connection was lost after they had committed.
    is_deferred: bool,
}

impl Examination {
    /// The traits that the effects add to the lexical ones.
    pub(super) fn indirect_traits(&self) -> Flags {
        let traits = traits_of(&self.effects);
        if self.is_stale { traits | Flags::MAY_SET | Flags::SETS_UNNAMED } else { traits }
    }

    pub(super) fn may_write(&self) -> bool {
        self.is_stale || self.effects.has(&[Effect::Writes, Effect::Unknown])
    }

    /// Whether the statement is known to run no code that ends a transaction.
    pub(super) fn is_atomic(&self) -> bool {
        !self.is_provisional && !self.effects.has(&[Effect::Commits, Effect::Unknown])
    }

    /// Whether the statement is known to leave state that can pin the session.
    pub(super) fn may_pin(&self) -> bool {
        self.effects.has(&[Effect::Holds, Effect::SetsComputed])
    }
}

impl SessionEffects {
    pub(super) fn new(context: &SessionContext) -> Self {
        let database = context.cluster().effects.of(&context.account.database);
        let (node, current, is_validated, rejected_at, unverified) = Default::default();
        let catalog = database.on(context.cluster().own);
        let is_split = context.entry.client.endpoint != Endpoint::Write;
        Self { database, node, catalog, current, is_split, is_validated, rejected_at, unverified }
    }

    /// The statement of the latest Query, Bind or FunctionCall.
    pub(super) fn current(&self) -> &Examination {
        &self.current
    }

    /// Whether any stored code on the current node has one of these effects.
    pub(super) fn exist(&self, any: &[Effect]) -> bool {
        self.catalog.snapshot().catalog.total().has(any)
    }

    /// Like [`Self::exist`], but also true if the catalog could not be read.
    pub(super) fn may_exist(&self, any: &[Effect]) -> bool {
        self.rejected_at.is_some() || self.exist(any)
    }

    /// Whether only the server can report what code with these effects has left to publish.
    pub(super) fn hides_changes(&self, effects: &Effects) -> bool {
        effects.has(&[Effect::Unknown, Effect::MayHideChanges])
            || effects.has(&[Effect::DrawsAny])
                && self.catalog.snapshot().catalog.has_short_sequences()
    }

    /// Whether such code can run during a commit.
    pub(super) fn hides_deferred_changes(&self) -> bool {
        self.catalog.snapshot().catalog.deferred().is_some_and(|it| self.hides_changes(it))
    }

    /// Whether a trigger on the current node can have one of these effects during a commit.
    pub(super) fn are_deferred(&self, any: &[Effect]) -> bool {
        self.catalog.snapshot().catalog.deferred().is_some_and(|effects| effects.has(any))
    }

    /// The digest of the stateful code on the current node, unless routines have changed since it was validated.
    pub(super) fn stateful_code(&self, worker: &Worker) -> Option<u64> {
        let snapshot = self.catalog.snapshot();
        let is_current =
            self.is_validated || snapshot.staleness(&worker.schema) != Staleness::Routines;
        is_current.then(|| snapshot.catalog.stateful_code())
    }

    /// The combined effects of the stored code on a node.
    pub(super) fn total_on(&self, node: NodeId) -> Effects {
        self.database.on(node).snapshot().catalog.total().clone()
    }

    /// Examines a query string, including the statements that it runs by EXECUTE.
    pub(super) fn examine(
        &self,
        worker: &Worker,
        statements: &SessionStatements,
        text: &[u8],
        traits: Flags,
    ) -> Examination {
        let (snapshot, mut found) =
            (self.catalog.snapshot(), Examination { traits, ..Examination::default() });
        if snapshot.catalog.concerns(traits) || self.is_split && snapshot.catalog.has_unlogged() {
            found.effects = snapshot.catalog.effects_of(text, traits);
        }
        if traits.has(Flags::UTILITY) && traits.has(Flags::WRITES) && !statements.named.is_empty() {
            for name in prepared_names::executed(text) {
                let (text, traits) = statements.prepared_text(name.as_bytes()).unwrap_or_default();
                found.effects.add(&snapshot.catalog.effects_of(text, traits));
                if traits.has(Flags::MAY_SET) {
                    let is_computed = traits.has(Flags::SETS_UNNAMED);
                    found.effects.add(&Effects::of(&[if is_computed {
                        Effect::SetsComputed
                    } else {
                        Effect::Sets
                    }]));
                }
            }
        }
        let staleness = match self.is_validated {
            true => Staleness::Current,
            false => snapshot.staleness(&worker.schema),
        };
        let is_affected = staleness == Staleness::Routines
            || staleness == Staleness::Relations && traits.has(WRITES_OR_CALLS);
        let has_new_name = self.new_names(&found.effects).next().is_some();
        found.is_provisional = has_new_name || is_affected && has_code(text, traits);
        found.is_stale = found.is_provisional && staleness == Staleness::Routines;
        if found.is_stale
            && (has_new_name || self.rejected_at.is_some())
            && traits.has(WRITES_OR_CALLS)
        {
            found.effects.add(&Effects::unknown());
        }
        found
    }

    /// Records the execution of the current statement.
    pub(super) fn note_execution(&mut self, text: &[u8]) {
        if !self.current.is_provisional {
            return;
        }
        let unverified = self.unverified.get_or_insert_default();
        if !unverified.texts.iter().any(|known| known == text) {
            unverified.bytes += text.len();
            unverified.texts.extend((unverified.bytes <= TEXT_BYTES_MAX).then(|| text.to_vec()));
        }
    }

    pub(super) fn note_error(&mut self, body: &[u8]) {
        if let Some(unverified) = &mut self.unverified {
            unverified.lacks_object |=
                matches!(error_field(body, b'C'), Some("42883" | "42P01" | "3F000"));
        }
    }

    /// Whether a transaction block on a node must be preceded by [`Self::prepare`].
    pub(super) fn is_due_on(&mut self, worker: &Worker, node: NodeId) -> bool {
        self.select(node);
        let snapshot = self.catalog.snapshot();
        snapshot.staleness(&worker.schema) == Staleness::Routines
            || snapshot.is_due(&worker.schema, worker.catalog_age_max())
                && !self.catalog.is_validating()
    }

    /// A validation applies only to the request that has waited for it.
    pub(super) fn expire_validation(&mut self) {
        self.is_validated = false;
    }

    /// Whether statements must be examined again before the connection is released.
    pub(super) fn is_pending(&self) -> bool {
        self.unverified.is_some()
    }

    /// Validates the catalog for the current request. Returns false if the client has canceled the request.
    ///
    /// # Errors
    /// The connection was lost.
    pub(super) async fn prepare(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> Result<bool, QueryError> {
        let cancel = CancellationToken::new();
        context.entry.commit.replace(Some(cancel.clone()));
        let validated = self.validate(&context.worker, server, &cancel).await;
        let is_canceled = context.entry.commit.take().is_some_and(|token| token.is_cancelled());
        self.is_validated = validated? && !is_canceled;
        self.rejected_at.take_if(|_| is_canceled);
        Ok(!is_canceled)
    }

    /// Returns the effects of the recorded statements, and whether a valid catalog has covered all of them.
    ///
    /// # Errors
    /// The connection was lost. The statements remain recorded.
    pub(super) async fn verify(
        &mut self,
        worker: &Worker,
        server: &mut Connection,
    ) -> Result<(Effects, bool), QueryError> {
        self.select(server.node());
        // In a large schema, new tables must not make all writers wait.
        let is_skipped = !self.is_deferred()
            && self.catalog.is_validating()
            && self.catalog.snapshot().staleness(&worker.schema) == Staleness::Relations;
        let is_valid =
            !is_skipped && self.validate(worker, server, &CancellationToken::new()).await?;
        let (unverified, snapshot) =
            (self.unverified.take().unwrap_or_default(), self.catalog.snapshot());
        let mut effects = Effects::default();
        for text in &unverified.texts {
            effects.add(&snapshot.catalog.effects_of(text, Traits::of(text).flags));
        }
        let is_complete = is_valid && unverified.bytes <= TEXT_BYTES_MAX;
        if is_complete && !unverified.lacks_object {
            self.new_names(&effects).for_each(|name| self.catalog.note_absent(Arc::clone(name)));
        }
        Ok((effects, is_complete))
    }

    /// Defers the verification when the connection was lost after the transaction. The next connection must show
    /// whether session state was lost too.
    pub(super) fn defer(&mut self) {
        self.unverified.iter_mut().for_each(|unverified| unverified.is_deferred = true);
    }

    pub(super) fn is_deferred(&self) -> bool {
        self.unverified.as_ref().is_some_and(|unverified| unverified.is_deferred)
    }

    /// Whether the statements on the lost connection may have left session state.
    pub(super) async fn has_lost_state(
        &mut self,
        worker: &Worker,
        server: &mut Connection,
    ) -> bool {
        self.verify(worker, server).await.is_ok_and(|(effects, is_complete)| {
            !is_complete || traits_of(&effects).has(Flags::MAY_SET.with(Flags::MAY_HOLD))
        })
    }

    fn select(&mut self, node: NodeId) {
        if self.node.replace(node) != Some(node) {
            (self.catalog, self.is_validated) = (self.database.on(node), false);
        }
    }

    /// The names that may belong to objects whose creation has not been announced yet.
    fn new_names<'a>(&'a self, effects: &'a Effects) -> impl Iterator<Item = &'a Arc<str>> {
        let missing = effects
            .items()
            .iter()
            .filter_map(|item| if let Item::Missing(name) = item { Some(name) } else { None });
        missing.filter(|name| !self.catalog.is_absent(name))
    }

    fn may_validate(&self) -> bool {
        self.rejected_at.is_none_or(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Returns false if the server rejects the validation.
    async fn validate(
        &mut self,
        worker: &Worker,
        server: &mut Connection,
        cancel: &CancellationToken,
    ) -> Result<bool, QueryError> {
        if self.may_validate() {
            self.rejected_at = match self.catalog.validate(&worker.schema, server, cancel).await {
                Ok(()) => None,
                Err(QueryError::Refused(why)) => {
                    tracing::debug!("could not load the catalog of effects: {why}");
                    Some(Instant::now())
                }
                Err(broken @ QueryError::Broken(_)) => return Err(broken),
            };
        }
        Ok(self.rejected_at.is_none())
    }
}

impl Planner<'_, '_> {
    /// Examines the statement of the current message. Returns `None` unless the catalog must be validated first.
    pub(super) fn find_effects(&mut self) -> Option<Plan> {
        let Message { tag, length, .. } = self.message;
        if !matches!(tag, b'Q' | b'P' | b'B' | b'F') {
            return None;
        }
        self.settings.effects.select(self.server.node());
        let (worker, head) = (&self.context.worker, self.message.received());
        let statement = match tag {
            b'Q' => self.message.query().map(|text| (text, worker.traits(text))),
            b'B' => second_text(head).and_then(|name| self.statements.prepared_text(name)),
            _ => None,
        };
        let examine =
            |text, traits| self.settings.effects.examine(worker, self.statements, text, traits);
        let mut found = Examination::default();
        match (tag, statement) {
            (_, Some((text, traits))) => {
                found = examine(text, traits);
                // No catalog contains the routines that the transaction itself defines.
                if (self.settings.traits() | traits).has(Flags::DEFINES) && has_code(text, traits) {
                    (found.is_stale, found.is_provisional) = (true, true);
                }
            }
            (b'Q', None) if length > worker.query_bytes_max() => {
                found = examine(&head[..head.len().min(TEXT_BYTES_MAX)], ANYTHING);
                found.effects.add(&Effects::unknown());
            }
            (b'F', None) => {
                found.effects = Effects::of_function_call(
                    head.first_chunk().copied().map_or(0, u32::from_be_bytes),
                );
                // Most such calls access large objects, which is no reason to move to the primary.
                if self.settings.effects.exist(&[Effect::AdvisoryLock]) {
                    found.effects.add(&Effects::of(&[Effect::Volatile]));
                }
            }
            (b'B', None) => found.effects = Effects::unknown(),
            _ => {}
        }
        let parsed = || {
            let text = statements::text(split_text(head).filter(|_| tag == b'P')?.1);
            Some((text, self.statements.parsed_traits(self.context, text)))
        };
        let must_validate = self.must_validate(&found, || statement.or_else(parsed));
        self.settings.effects.current = found;
        match (must_validate, self.is_busy()) {
            (true, true) => Some(Plan::Wait),
            (true, false) if self.server.is_quiet() => {
                Some(Plan::Stop(StopReason::Move(MoveAction::ValidateCatalog)))
            }
            _ => None,
        }
    }

    /// Whether the current message starts a transaction that needs the catalog to be validated.
    fn must_validate<'t>(
        &self,
        found: &Examination,
        statement: impl FnOnce() -> Option<(&'t [u8], Flags)>,
    ) -> bool {
        let (state, worker) = (&self.settings.effects, &self.context.worker);
        if self.server.status != b'I' || self.client.inbox.is_batch_open() || state.is_validated {
            return false;
        }
        let snapshot = state.catalog.snapshot();
        let is_due = snapshot.is_due(&worker.schema, worker.catalog_age_max());
        let has_scope_setters = snapshot.catalog.total().has(SCOPE);
        if !is_due && !has_scope_setters && !found.is_provisional
            || self.context.is_replication()
            || self.commit.wrapper.is_active()
            || !state.may_validate()
        {
            return false;
        }
        let (text, traits) = statement().unwrap_or_default();
        // No scope guard precedes the commits inside a request, so it cannot rely on announcements.
        let commits_inside = || {
            traits.has(Flags::UTILITY)
                && matches!(
                    commits::Shape::of(text).commits,
                    commits::Commits::Internally | commits::Commits::Explicitly
                )
        };
        let is_needed = match snapshot.staleness(&worker.schema) {
            Staleness::Routines => true,
            // A new default or partition can take an advisory lock, and a new table can be unlogged.
            Staleness::Relations
                if self.may_be_off_primary()
                    && (traits.has(Flags::WRITES) || self.routing.is_fresh) =>
            {
                true
            }
            Staleness::Relations | Staleness::Current => {
                is_due && !state.catalog.is_validating()
                    || !self.context.keeps_server()
                        && state.new_names(&found.effects).next().is_some()
                    || has_scope_setters && commits_inside()
            }
        };
        is_needed && (traits.has(Flags::BEGIN) || has_code(text, traits))
    }
}

/// The traits that make the session inspect its connection for these effects.
pub(super) fn traits_of(effects: &Effects) -> Flags {
    let mut traits = Flags::default();
    if effects.is_trivial() {
        return traits;
    }
    for (applies, added) in [
        (effects.items().iter().any(|item| matches!(item, Item::Setting(_))), Flags::MAY_SET),
        (
            effects.has(&[Effect::Sets, Effect::SetsComputed, Effect::Unknown]),
            Flags::MAY_SET | Flags::SETS_UNNAMED,
        ),
        (effects.has(&[Effect::Holds, Effect::Unknown]), Flags::MAY_HOLD),
        (effects.has(&[Effect::Releases]), Flags::MAY_RELEASE),
        (effects.has(&[Effect::SetsScope]), Flags::SETS_SCOPE),
        (effects.has(&[Effect::DefinesProcedure]), Flags::DEFINES),
    ] {
        if applies {
            traits |= added;
        }
    }
    traits
}

/// Whether a query string can run stored code.
fn has_code(text: &[u8], traits: Flags) -> bool {
    !traits.has(Flags::UTILITY) || commits::texts(text).any(runs_code)
}
