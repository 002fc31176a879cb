//! Makes a committed change of a role, or a `setval()`, as durable as rows before the client receives ReadyForQuery.
//!
//! Logical decoding omits both, so the quorum of their own commit does not cover them. The agent of the node is asked
//! to publish them and to wait for a quorum. If that fails, the client receives a warning.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::LocalBoxFuture;
use synapsedb_cluster::replication_service::PolledChanges;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::effects::{Effect, Item};
use synapsedb_pg::sql::traits::{Flags, contains};

use crate::config::Endpoint;
use crate::route::cluster::Cluster;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;
use crate::wire::messages::put_warning;

/// What the source of a routine contains if it may change a role or set a sequence.
const CHANGES: [&str; 5] = ["setval", "role ", "user ", "grant ", "revoke "];

/// The changes of a session's current transaction, and their publication.
#[derive(Default)]
pub(crate) struct Publication {
    pending: Option<Box<Pending>>,
    /// The transaction has defined code that mentions such a change.
    defines_change: bool,
}

#[derive(Default)]
struct Pending {
    changes: PolledChanges,
    /// The additional databases whose privileges or role settings a statement may have changed.
    databases: BTreeSet<String>,
    /// A statement has completed since the last publication.
    has_completed: bool,
    /// That statement was a COMMIT, which another transaction may follow in the same request.
    has_committed: bool,
    /// The last statement has rolled back the request's only transaction, or a savepoint.
    is_rolled_back: bool,
    /// The transaction was prepared, so its changes of roles cannot be published yet.
    is_prepared: bool,
    /// The rest of the server's response waits for it. Its result is the warnings for the client.
    call: Option<LocalBoxFuture<'static, Vec<u8>>>,
    /// That result, until the ReadyForQuery is processed.
    warnings: Option<Vec<u8>>,
}

impl Publication {
    /// Records the current statement, which is about to run. Returns whether the transaction has such changes.
    pub(super) fn note_statement(&mut self, settings: &ClientSettings, text: &[u8]) -> bool {
        let current = settings.effects.current();
        // No catalog contains the routines that the transaction itself defines.
        self.defines_change |= current.traits.has(Flags::DEFINES)
            && CHANGES.iter().any(|words| contains(text, words.as_bytes()));
        let calls_new_code =
            self.defines_change && current.is_stale && current.traits.has(Flags::CALLS);
        if calls_new_code || current.effects.has(&[Effect::ChangesRoles]) {
            self.changes().globals = true;
        }
        if calls_new_code || current.effects.has(&[Effect::SetsSequence]) {
            let changes = self.changes();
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

    /// Records the databases of `GRANT` or `REVOKE … ON DATABASE` and `ALTER ROLE … IN DATABASE`.
    pub(super) fn note_databases(&mut self, context: &SessionContext, text: &[u8]) {
        let is = |word: &[u8], wanted: &str| word.eq_ignore_ascii_case(wanted.as_bytes());
        let words = text.split(|byte| byte.is_ascii_whitespace() || b"\",;".contains(byte));
        let words = words.filter(|word| !word.is_empty());
        let words = words
            .skip_while(|word| !["grant", "revoke", "alter"].iter().any(|verb| is(word, verb)));
        let (mut previous, mut is_named) = (&b""[..], false);
        for word in words {
            if is_named {
                let state = context.cluster().state.borrow();
                let named = state.databases.existing.values().filter(|one| is(word, &one.name));
                self.pending
                    .get_or_insert_default()
                    .databases
                    .extend(named.map(|one| one.name.clone()));
                self.changes().globals = true;
            }
            is_named |= is(word, "database") && (is(previous, "on") || is(previous, "in"));
            previous = word;
        }
    }

    /// Takes the body of a CommandComplete or PortalSuspended.
    pub(crate) fn note_completion(&mut self, body: &[u8]) {
        if body.ends_with(b" ROLE\0") {
            self.changes().globals = true;
        }
        if let Some(pending) = &mut self.pending {
            pending.has_completed = true;
            pending.has_committed |= body == b"COMMIT\0";
            pending.is_rolled_back = body == b"ROLLBACK\0" && !pending.has_committed;
            pending.is_prepared |= body == b"PREPARE TRANSACTION\0";
        }
    }

    fn changes(&mut self) -> &mut PolledChanges {
        &mut self.pending.get_or_insert_default().changes
    }

    /// Takes the status of a ReadyForQuery. Returns whether it must be processed again after [`Self::poll`].
    pub(crate) fn starts(
        &mut self,
        context: &SessionContext,
        server: &Connection,
        status: u8,
    ) -> bool {
        let Some(pending) = &mut self.pending else { return false };
        pending.changes.globals &= !(pending.is_rolled_back && status == b'I');
        let has_ended = status == b'I' || pending.has_committed;
        if !pending.has_completed || !has_ended || pending.changes.is_empty() {
            return false;
        }
        (pending.has_completed, pending.has_committed) = (false, false);
        pending.call = pending.publish(context, server);
        pending.call.is_some()
    }

    /// Waits for the agent, if it was asked. Returns whether it was.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(pending) = &mut self.pending else { return Poll::Ready(false) };
        let Some(call) = &mut pending.call else { return Poll::Ready(false) };
        pending.warnings = Some(ready!(call.as_mut().poll(cx)));
        pending.call = None;
        Poll::Ready(true)
    }

    /// Publishes the changes of a transaction that the router has ended itself, before it generates the response.
    pub(crate) async fn complete(&mut self, context: &SessionContext, server: &Connection) {
        if let Some(call) =
            self.pending.take().and_then(|mut pending| pending.publish(context, server))
        {
            self.pending.get_or_insert_default().warnings = Some(call.await);
        }
    }

    /// The warnings that precede the current ReadyForQuery.
    pub(crate) fn take_warnings(&mut self) -> Option<Vec<u8>> {
        self.pending.as_mut()?.warnings.take()
    }

    /// No request is in progress, and no transaction is open.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Pending {
    fn publish(
        &mut self,
        context: &SessionContext,
        server: &Connection,
    ) -> Option<LocalBoxFuture<'static, Vec<u8>>> {
        if !expects_quorum(context, server) {
            return None;
        }
        let (cluster, database) = (Arc::clone(context.cluster()), context.account.database.clone());
        let (node, changes) = (server.node(), self.changes.clone());
        let (others, is_prepared) = (self.databases.clone(), std::mem::take(&mut self.is_prepared));
        Some(Box::pin(async move {
            let mut warnings = Vec::new();
            if is_prepared && changes.globals {
                let detail = "The change is replicated only after COMMIT PREPARED has returned.";
                warn(&mut warnings, "the change of a role", detail);
            }
            let subject = match (changes.globals, changes.has_sequences()) {
                (true, true) => "the change of a role or a sequence",
                (true, false) => "the change of a role",
                (false, _) => "the new value of a sequence",
            };
            if let Err(error) = publish_in(&cluster, &database, &others, node, changes).await {
                let detail =
                    format!("Could not confirm its replication from node {node}: {error:#}.");
                warn(&mut warnings, subject, &detail);
            }
            warnings
        }))
    }
}

/// Whether the session's commits are meant to survive a failover.
fn expects_quorum(context: &SessionContext, server: &Connection) -> bool {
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
    for name in others.iter().filter(|name| *name != database) {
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
