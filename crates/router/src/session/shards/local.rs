//! Runs shard-local requests on their owner before that node has caught up, as long as it has granted a read lease.
//!
//! A transaction that has written still waits before its commit, so that it follows all earlier commits on every node.

use std::sync::Arc;
use std::time::Instant;

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::Shard;
use synapsedb_pg::sql::traits::Flags;

use super::ShardState;
use super::demand::Demand;
use super::request::{Executions, LocalAccess, Request};
use crate::config::Endpoint;
use crate::session::context::SessionContext;
use crate::session::moves::history::EFFECTS;
use crate::session::routing::Routing;
use crate::session::upstream::Planner;
use crate::wire::request::messages_of;

/// Whether a transaction is on a shard owner to which it is not bound. The transaction leaves that owner before it
/// becomes unable to move.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Visit {
    #[default]
    Possible,
    Active,
    Over,
}

impl ShardState {
    /// The shard on whose owner a transaction with this first request will probably run.
    pub(crate) fn first_shard(
        &self,
        context: &SessionContext,
        routing: &Routing,
        request: Request<'_>,
    ) -> Option<Shard> {
        let catalog = self.catalog.as_ref()?;
        let request = request.executions(&context.worker.shard_statements, catalog)?;
        if let Some(access) =
            request.local_access(catalog).filter(|it| it.shards.len() == 1 || !it.writes)
        {
            let is_routed = access.writes
                || self.allows_local(context, routing) && !context.worker.schema.is_recent();
            return access.shards.iter().next().filter(|_| is_routed);
        }
        let mut demand = Demand::default();
        for (statement, parameters) in &request.0 {
            demand.add_statement(catalog, statement, parameters);
        }
        demand.shard.filter(|_| !demand.needs_primary).map(|(shard, _)| shard)
    }

    /// A transaction starts, on the owner of [`Self::first_shard`] if it `has_shard`.
    pub(crate) fn note_start(&mut self, has_shard: bool) {
        self.transaction.visit = if has_shard { Visit::Active } else { Visit::Possible };
    }

    /// Whether shard-local requests are allowed. A snapshot that outlasts its statement must be current for all shards.
    fn allows_local(&self, context: &SessionContext, routing: &Routing) -> bool {
        context.entry.client.endpoint == Endpoint::Write
            && !context.keeps_server()
            && !routing.has_own_consistency()
            && !self.has_temporary
            && !self.keeps_snapshots
            && !self.transaction.may_keep_snapshot
    }
}

impl Planner<'_, '_> {
    /// The data access of the request that starts here, if the request is shard-local.
    pub(super) fn local_access(&mut self, catalog: &Catalog) -> Option<LocalAccess> {
        let level = self.settings.wanted().get("default_transaction_isolation");
        self.shards.keeps_snapshots = !level.map_or(self.server.starts_read_committed, |level| {
            level.eq_ignore_ascii_case("read committed")
        });
        // A pipelined SET is not among the session's settings yet.
        let may_have_set = self.settings.traits().has(Flags::MAY_SET);
        if may_have_set || !self.shards.allows_local(self.context, self.routing) {
            return None;
        }
        self.request()?.local_access(catalog)
    }

    /// Whether the request can run although its node has not caught up.
    pub(super) fn defers_wait(&mut self, catalog: &Arc<Catalog>, access: LocalAccess) -> bool {
        let (Some(service), Some(database)) =
            (&self.context.cluster().shards, self.context.database_id())
        else {
            return false;
        };
        let (node, in_block) = (self.server.node(), self.is_in_block_after(access));
        let transaction = &mut self.shards.transaction;
        if access.writes && !in_block
            || !access.shards.without(service.leased_shards(database, node, catalog)).is_empty()
        {
            return false;
        }
        if in_block && !transaction.has_round && transaction.deferred.is_none() {
            transaction.deferred = Some(Instant::now());
            service.start_catch_up(database, node);
        }
        transaction.owes_wait |= access.writes && !transaction.has_round;
        true
    }

    /// The shard on whose owner a transaction that starts with this read runs for now.
    pub(super) fn shard_to_visit(&self, access: LocalAccess, demand: &Demand) -> Option<Shard> {
        let transaction = &self.shards.transaction;
        let may_visit = !access.writes
            && demand.shard.is_none()
            && !demand.needs_primary
            && transaction.visit != Visit::Over
            && !transaction.is_bound
            && !transaction.has_round
            && self.is_unread()
            && (!self.is_in_block_after(access) || self.may_run_on_visit(demand, Some(access)))
            && !self.context.worker.schema.is_recent()
            && demand
                .digest
                .is_none_or(|digest| !self.context.worker.on_primary.borrow().contains(&digest));
        access.shards.iter().next().filter(|_| may_visit)
    }

    /// Whether the transaction has not taken a snapshot yet.
    pub(super) fn is_unread(&self) -> bool {
        self.server.status == b'I' || self.moves.history.is_only_setup()
    }

    /// Whether the request that starts here reads at most by key, and leaves the transaction able to move.
    pub(super) fn may_run_on_visit(&self, demand: &Demand, access: Option<LocalAccess>) -> bool {
        let is_plain = |traits: Flags| traits.has(Flags::BEGIN) || !traits.has(EFFECTS);
        let input = self.message.input;
        let only_prepares = || {
            messages_of(input)
                .find(|(tag, _)| !b"PDC".contains(tag))
                .is_some_and(|(tag, _)| tag == b'S')
        };
        !demand.needs_primary
            && !demand.uses_start_time
            && demand.row_locks.is_empty()
            && (!demand.reads
                || only_prepares()
                || access.is_some() && self.all_statements(is_plain))
    }

    /// Whether the request is complete, and the traits of its statements satisfy a condition.
    pub(super) fn all_statements(&self, condition: impl Fn(Flags) -> bool) -> bool {
        self.request().is_some_and(|it| {
            it.0.iter().all(|(statement, _)| condition(self.context.worker.traits(&statement.text)))
        })
    }

    fn is_in_block_after(&self, access: LocalAccess) -> bool {
        self.server.status != b'I' || access.begins
    }

    fn request(&self) -> Option<Executions<'_>> {
        Request::of(self.statements, self.message.input)?
            .executions(&self.context.worker.shard_statements, self.shards.catalog.as_ref()?)
    }
}
