//! Makes a committed change of a global object, such as a role, or a `setval()` as durable as rows.
//!
//! Logical decoding omits both, so the quorum of their own commit does not cover them. Before ReadyForQuery, the agent
//! of the node is asked to publish them and to wait for a quorum. If that fails, the client receives a warning.
//!
//! After unknown code, the server reports what has changed (see `commit::hidden_changes`). Where it cannot be asked,
//! or unknown code runs during the commit, everything counts as changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;
use synapsedb_cluster::replication_service::PolledChanges;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::effects::{Effect, Item, is_global_tag};
use synapsedb_pg::sql::traits::Flags;

use crate::config::Endpoint;
use crate::route::cluster::Cluster;
use crate::servers::connection::Connection;
use crate::session::commit::hidden_changes::{HiddenChanges, SEQUENCES_MAX};
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;
use crate::wire::messages::put_warning;

const GLOBAL_CHANGE: &str = "the change of a role or another global object";
/// How many words after DATABASE are treated as names.
const NAMES_MAX: usize = 256;

/// The changes of a session's current transaction, and their publication.
#[derive(Default)]
pub(crate) struct Publication {
    pending: Option<Box<Pending>>,
}

#[derive(Default)]
struct Pending {
    changes: PolledChanges,
    /// The additional databases whose privileges or role settings a statement may have changed.
    databases: BTreeSet<String>,
    /// The databases named by ALTER DATABASE, which also has forms that leave nothing to publish.
    altered_databases: BTreeSet<String>,
    /// Any additional database may have been changed.
    any_database: bool,
    /// The transaction has run code whose effects the router does not know.
    has_unknown_code: bool,
    /// The server has reported the effects of all that code.
    is_reported: bool,
    /// Unknown code can also run during the commit, after the server's report.
    has_deferred_code: bool,
    /// A statement has completed since the last publication.
    has_completed: bool,
    /// That statement was a COMMIT, which another transaction may follow in the same request.
    has_committed: bool,
    /// The last statement has rolled back the request's only transaction, or a savepoint.
    is_rolled_back: bool,
    /// The transaction was prepared, so its changes of roles cannot be published yet.
    is_prepared: bool,
    /// The pending call to the agent, which returns the warnings for the client. The rest of the response waits for it.
    call: Option<LocalBoxFuture<'static, Vec<u8>>>,
    /// The result of `call`, kept until the ReadyForQuery is processed.
    warnings: Option<Vec<u8>>,
}

impl Publication {
    /// Records the current statement, which is about to run. Returns whether the transaction has such changes.
    pub(super) fn note_statement(&mut self, settings: &ClientSettings) -> bool {
        let current = settings.effects.current();
        if settings.effects.hides_changes(&current.effects)
            || current.is_stale && current.traits.has(Flags::CALLS)
        {
            self.note_unexamined();
            self.pending().has_deferred_code |=
                current.traits.has(Flags::WRITES) && settings.effects.hides_deferred_changes();
        }
        if current.effects.has(&[Effect::ChangesGlobals]) {
            self.pending().note_any_global();
        }
        if current.effects.has(&[Effect::SetsSequence]) {
            let changes = &mut self.pending().changes;
            for item in current.effects.items() {
                if let Item::Sequence(oid) = item {
                    changes.sequences.insert(*oid);
                }
            }
            changes.any_sequence |= changes.sequences.is_empty()
                || current.is_provisional
                || current.effects.has(&[Effect::DrawsAny, Effect::Unknown]);
        }
        self.pending.is_some()
    }

    /// Records a statement whose effects the router cannot determine.
    pub(super) fn note_unexamined(&mut self) {
        let pending = self.pending();
        (pending.has_unknown_code, pending.is_reported) = (true, false);
    }

    /// Whether the transaction has run code whose effects only the server can report.
    pub(crate) fn has_unknown_code(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.has_unknown_code)
    }

    /// Takes the server's report.
    pub(crate) fn note_hidden_changes(&mut self, hidden: HiddenChanges) {
        let pending = self.pending();
        if hidden.has_globals {
            pending.note_any_global();
        }
        // The report is exact, but covers no earlier transaction of the request.
        pending.changes.any_sequence &= pending.has_committed;
        pending.changes.any_sequence |= hidden.sequences.len() > SEQUENCES_MAX;
        pending.changes.sequences.extend(hidden.sequences);
        pending.has_deferred_code |= hidden.has_deferred_code;
        pending.is_reported = true;
    }

    /// Records the objects of a utility statement that its command tag does not show.
    pub(super) fn note_objects(&mut self, context: &SessionContext, text: &[u8]) {
        let is = |word: &[u8], any: &[&str]| {
            any.iter().any(|wanted| word.eq_ignore_ascii_case(wanted.as_bytes()))
        };
        let words = text.split(|byte| byte.is_ascii_whitespace() || b"\",;".contains(byte));
        let words = words.filter(|word| !word.is_empty());
        let mut words =
            words.skip_while(|word| !is(word, &["grant", "revoke", "alter", "comment"]));
        let mut previous = &b""[..];
        while let Some(word) = words.next() {
            if is(word, &["database"]) && is(previous, &["on", "in", "alter"]) {
                let is_name = |word: &&[u8]| !is(word, &["to", "from", "set", "reset", "is"]);
                let names = words.clone().take_while(is_name).take(NAMES_MAX);
                self.pending().note_databases(context, names, is(previous, &["alter"]));
            } else if is(previous, &["on"])
                && is(word, &["tablespace", "parameter", "role", "event"])
            {
                self.pending().changes.globals = true;
            }
            previous = word;
        }
    }

    /// Takes the body of a CommandComplete, or nothing for a response without a tag.
    pub(crate) fn note_completion(&mut self, body: &[u8]) {
        if is_global_tag(body.strip_suffix(b"\0").unwrap_or(body)) {
            self.pending().changes.globals = true;
            if body.ends_with(b" OWNED\0") {
                self.pending().note_any_global();
            }
        }
        if let Some(pending) = &mut self.pending {
            pending.has_completed = true;
            pending.has_committed |= body == b"COMMIT\0";
            pending.is_rolled_back = body == b"ROLLBACK\0" && !pending.has_committed;
            pending.is_prepared |= body == b"PREPARE TRANSACTION\0";
        }
    }

    /// Whether the transaction may have changed a global object, which is replicated even if the commit is discarded.
    pub(crate) fn may_have_globals(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| {
            pending.changes.globals
                || pending.has_unknown_code && (!pending.is_reported || pending.has_deferred_code)
        })
    }

    /// Whether the transaction may have set a sequence, which its commit alone does not make durable.
    pub(crate) fn may_have_sequences(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.changes.has_sequences())
    }

    fn pending(&mut self) -> &mut Pending {
        self.pending.get_or_insert_default()
    }

    /// Takes the status of a ReadyForQuery. Returns whether it must be processed again after [`Self::poll`].
    pub(crate) fn starts(
        &mut self,
        context: &SessionContext,
        server: &Connection,
        status: u8,
    ) -> bool {
        let Some(pending) = &mut self.pending else { return false };
        let is_unreported = server.is_bracketed || !context.marks_endpoint();
        if pending.has_unknown_code
            && (is_unreported || pending.has_deferred_code && pending.is_reported)
        {
            pending.note_any_change();
        }
        pending.changes.globals &= !(pending.is_rolled_back && status == b'I');
        let has_ended = status == b'I' || pending.has_committed;
        if !pending.has_completed || !has_ended || pending.changes.is_empty() {
            return false;
        }
        (pending.has_completed, pending.has_committed) = (false, false);
        pending.call = pending.publish(context, server);
        pending.call.is_some()
    }

    /// Waits for the agent's response, if a request is pending. Returns whether a request was pending.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(pending) = &mut self.pending else { return Poll::Ready(false) };
        let Some(call) = &mut pending.call else { return Poll::Ready(false) };
        pending.warnings = Some(ready!(call.as_mut().poll(cx)));
        pending.call = None;
        Poll::Ready(true)
    }

    /// Publishes the changes of a transaction that the router has ended itself, before it generates the response.
    pub(crate) async fn complete(&mut self, context: &SessionContext, server: &Connection) {
        let Some(mut pending) = self.pending.take() else { return };
        if pending.has_unknown_code {
            pending.note_any_change();
        }
        if let Some(call) = pending.publish(context, server) {
            self.pending.get_or_insert_default().warnings = Some(call.await);
        }
    }

    /// The warnings that precede the current ReadyForQuery.
    pub(crate) fn take_warnings(&mut self) -> Option<Vec<u8>> {
        self.pending.as_mut()?.warnings.take()
    }

    /// Resets the state when no request is in progress and no transaction is open.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Pending {
    fn note_any_global(&mut self) {
        (self.changes.globals, self.changes.owners, self.any_database) = (true, true, true);
    }

    fn note_any_change(&mut self) {
        self.note_any_global();
        self.changes.any_sequence = true;
    }

    /// Records the words that follow DATABASE.
    fn note_databases<'t>(
        &mut self,
        context: &SessionContext,
        words: impl Iterator<Item = &'t [u8]>,
        is_altered: bool,
    ) {
        let (state, mut is_known) = (context.cluster().state.borrow(), false);
        let databases = if is_altered { &mut self.altered_databases } else { &mut self.databases };
        for word in words.map(String::from_utf8_lossy) {
            let names = state.databases.existing.values().map(|one| &one.name);
            for name in names.filter(|name| name.eq_ignore_ascii_case(&word)) {
                databases.insert(name.clone());
                is_known = true;
            }
            is_known |= context.cluster().is_main(&word);
        }
        self.any_database |= !is_known;
        self.changes.globals = true;
    }

    fn publish(
        &mut self,
        context: &SessionContext,
        server: &Connection,
    ) -> Option<LocalBoxFuture<'static, Vec<u8>>> {
        if self.changes.is_empty() || !expects_quorum(context, server) {
            return None;
        }
        let (cluster, database) = (Arc::clone(context.cluster()), context.account.database.clone());
        let (node, changes) = (server.node(), self.changes.clone());
        let (mut others, is_prepared) =
            (self.databases.clone(), std::mem::take(&mut self.is_prepared));
        let (altered, any_database) = (self.altered_databases.clone(), self.any_database);
        Some(Box::pin(async move {
            let mut warnings = Vec::new();
            if is_prepared && changes.globals {
                let detail = "The change is replicated only after COMMIT PREPARED has returned.";
                warn(&mut warnings, GLOBAL_CHANGE, detail);
            }
            let subject = match (changes.globals, changes.has_sequences()) {
                (true, true) => "the change of a role, another global object or a sequence",
                (true, false) => GLOBAL_CHANGE,
                (false, _) => "the new value of a sequence",
            };
            let published = async {
                let mut surveyed = Ok(());
                if changes.globals && (any_database || !altered.is_empty()) {
                    let is_wanted = |name: &str| any_database || altered.contains(name);
                    surveyed = add_altered(&cluster, node, is_wanted, &mut others).await;
                }
                publish_in(&cluster, &database, &others, node, changes).await.and(surveyed)
            };
            if let Err(error) = published.await {
                let detail =
                    format!("Could not confirm its replication from node {node}: {error:#}.");
                warn(&mut warnings, subject, &detail);
            }
            warnings
        }))
    }
}

/// Whether the session's commits are meant to survive a failover.
pub(crate) fn expects_quorum(context: &SessionContext, server: &Connection) -> bool {
    let Some(replication) = &context.cluster().replication else { return false };
    let name = "synchronous_commit";
    let level = server.applied.get(name).or_else(|| server.defaults.as_ref()?.get(name));
    context.route().to == Endpoint::Write
        && context.cluster().has_several_nodes()
        && match level.map(String::as_str) {
            Some("local" | "off") => false,
            Some(_) => true,
            None => replication.promises_quorum(),
        }
}

/// Adds the wanted databases that have unpublished properties on `node`.
///
/// # Errors
/// The node does not respond, or cannot publish one of them. The others are added nevertheless.
async fn add_altered(
    cluster: &Cluster,
    node: NodeId,
    is_wanted: impl Fn(&str) -> bool,
    names: &mut BTreeSet<String>,
) -> anyhow::Result<()> {
    let Some(databases) = &cluster.databases else { return Ok(()) };
    let wanted = databases.altered(node).await?.into_iter().filter(|it| is_wanted(&it.name));
    let (closed, open): (Vec<_>, Vec<_>) = wanted.partition(|it| it.refuses_connections);
    names.extend(open.into_iter().map(|it| it.name));
    match closed.first() {
        Some(it) => anyhow::bail!("database \"{}\" does not allow connections", it.name),
        None => Ok(()),
    }
}

/// Roles belong to the main database. An additional database has its own sequences, privileges and role settings.
async fn publish_in(
    cluster: &Cluster,
    database: &str,
    others: &BTreeSet<String>,
    node: NodeId,
    changes: PolledChanges,
) -> anyhow::Result<()> {
    let globals = PolledChanges { globals: changes.globals, ..PolledChanges::default() };
    let of_main = if cluster.is_main(database) { &changes } else { &globals };
    if let Some(main) = cluster.replication.as_ref().filter(|_| !of_main.is_empty()) {
        main.publish(node, of_main.clone()).await?;
    }
    if let Some(own) = cluster.additional(database) {
        own.publish(node, changes).await?;
    }
    for name in others.iter().filter(|name| globals.globals && *name != database) {
        if let Some(other) = cluster.additional(name) {
            other.publish(node, globals.clone()).await?;
        }
    }
    Ok(())
}

fn warn(out: &mut Vec<u8>, subject: &str, detail: &str) {
    let message = format!("{subject} can be lost if the primary fails now");
    let hint = "The agent keeps trying to replicate the change. After a failover, check it and repeat it if necessary.";
    put_warning(out, &message, detail, hint);
}
