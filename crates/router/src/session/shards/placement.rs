//! Examines the requests in a database with distributed tables. A request waits until its transaction is on the right
//! node and that node has caught up. A statement that cannot be correct there is replaced with an error.

use std::sync::Arc;

use synapsedb_cluster::lock_service::RowRange;
use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::Shard;
use synapsedb_pg::sql::traits::{Flags, contains};

use super::bind::Parameters;
use super::demand::Demand;
use super::local::Visit;
use super::request::LocalAccess;
use super::{ShardWait, Stage, has_lock_sessions};
use crate::config::Endpoint;
use crate::session::commit::interception::QUERY_BYTES_MAX;
use crate::session::routing::router_settings::raise;
use crate::session::statements;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Message, Plan, Planner};
use crate::wire::messages::{second_text, split_text};

/// The maximum number of first statements that a worker caches for transactions that needed the primary.
const REMEMBERED_MAX: usize = 10_000;

impl Planner<'_, '_> {
    /// Handles a message. Returns `None` if it continues as usual.
    pub(crate) fn place_message(&mut self) -> Option<Plan> {
        let Message { tag, length, .. } = self.message;
        if tag == b'E' && !std::mem::replace(&mut self.shards.message.has_noted_execute, true) {
            self.shards.row_locks.note_execute();
        }
        // Only the first message of a request can wait.
        let has_deferred =
            self.shards.transaction.deferred.is_some() || self.shards.transaction.owes_wait;
        if !(matches!(tag, b'Q' | b'F' | b'P' | b'B' | b'D' | b'C')
            || has_deferred && matches!(tag, b'E' | b'H'))
            || self.commit.wrapper.is_active()
        {
            return None;
        }
        let is_first =
            !self.client.inbox.is_batch_open() && self.shards.message.stage == Stage::Unplaced;
        if is_first && !self.shards.transaction.has_caught_up && !has_deferred {
            let may_write = || !self.context.route().guarded && !self.context.is_replication();
            self.shards.catalog = self.latest_catalog().filter(|_| may_write());
        }
        let catalog = self.shards.catalog.clone()?;
        let examined =
            if tag == b'Q' { QUERY_BYTES_MAX } else { self.context.worker.query_bytes_max() };
        if self.message.received().len() < length.min(examined) {
            return Some(Plan::AwaitInput);
        }
        if is_first && self.is_busy() {
            return Some(Plan::Wait);
        }
        if is_first && let Some(wait) = self.placement_wait(&catalog) {
            return Some(Plan::Stop(StopReason::Placement(wait)));
        }
        if let Some(wait) = self.lock_wait() {
            return Some(Plan::Stop(StopReason::Placement(wait)));
        }
        if std::mem::replace(&mut self.shards.message.stage, Stage::Recorded) == Stage::Recorded {
            return None;
        }
        let refusal = self.shards.message.refusal.take();
        let refusal = refusal.or_else(|| self.note_execution(&catalog))?;
        if matches!(tag, b'Q' | b'F') {
            return Some(Plan::Refuse(refusal));
        }
        // After this error, the server skips the message.
        self.run_once(&refusal);
        None
    }

    /// The wait that the request starting here requires, if any.
    fn placement_wait(&mut self, catalog: &Arc<Catalog>) -> Option<ShardWait> {
        if self.context.route().to != Endpoint::Write || self.server.expected.is_copying() {
            return None;
        }
        let transaction = &self.shards.transaction;
        if transaction.is_bound
            && transaction.has_caught_up
            && self.context.entry.uses_shard_map.get()
        {
            return None;
        }
        let is_settled = transaction.is_bound && self.context.entry.uses_shard_map.get();
        let access = self.local_access(catalog);
        if is_settled && access.is_some_and(|access| self.defers_wait(catalog, access)) {
            return None;
        }
        let mut demand = self.scan_request(catalog);
        let visited = access.and_then(|access| self.shard_to_visit(access, &demand));
        if let Some(schema) =
            catalog.partial.as_ref().filter(|_| demand.shard.is_none() && visited.is_none())
        {
            let shards = self.shards_to_read(schema).filter(|shards| shards.len() == 1);
            demand.shard = shards.and_then(|shards| shards.iter().next()).zip(demand.digest);
        }
        let awaits_move = match demand.shard.is_some() || !demand.row_locks.is_empty() {
            true => !self.context.try_use_shard_map(),
            false => self.server.status == b'I' && self.context.is_held_by_move(),
        };
        if awaits_move {
            return Some(ShardWait::ShardMove);
        } else if let Some(wait) = self.required_move(&demand, visited, access) {
            return Some(wait);
        }
        let is_rollback = |traits: Flags| traits.has(Flags::END) && !traits.has(Flags::COMMITS);
        if !demand.reads
            && self.server.status == b'T'
            && self.commit.marking.may_have_written()
            && catalog.keys.values().next().is_some_and(|key| key.has_deferrable_checks)
            && !self.routing.has_own_consistency()
            && (demand.sets_constraints || demand.events.ends && !self.all_statements(is_rollback))
        {
            self.shards.transaction.precede_deferred_triggers();
        }
        let transaction = &self.shards.transaction;
        let waits = transaction.owes_wait && (demand.reads || !self.all_statements(is_rollback))
            || demand.reads && !transaction.has_caught_up && !self.routing.has_own_consistency();
        let is_retry = self.shards.row_locks.is_retry(demand.digest, self.server.node());
        if !(is_retry && demand.reads)
            && (!waits
                || access.is_some_and(|access| !is_settled && self.defers_wait(catalog, access)))
        {
            return None;
        }
        // A statement must see later commits than a commit must follow.
        self.shards.transaction.deferred.take_if(|_| demand.reads);
        Some(ShardWait::Owners)
    }

    /// The move that must precede the request, if any.
    fn required_move(
        &mut self,
        demand: &Demand,
        visited: Option<Shard>,
        access: Option<LocalAccess>,
    ) -> Option<ShardWait> {
        let is_visiting = self.shards.transaction.visit == Visit::Active;
        let shard = if visited.is_some() {
            self.shards.transaction.visit = Visit::Active;
            self.shards.transaction.routed_by = demand.digest;
            Some(visited.filter(|_| !is_visiting)?)
        } else {
            let shard = self.destination(demand);
            let may_stay = || {
                !self.shards.transaction.is_bound
                    && !self.is_unread()
                    && self.may_run_on_visit(demand, access)
            };
            if shard.is_none() && (!is_visiting || may_stay()) {
                return None;
            }
            self.shards.transaction.visit = Visit::Over;
            shard
        };
        let (database, state) =
            (self.context.database_id()?, self.context.cluster().state.borrow());
        let node = shard.map_or(state.primary, |shard| state.owner_of(database, shard));
        (node != Some(self.server.node())).then_some(ShardWait::Move(shard))
    }

    /// The demand of the request that starts here, as far as it has arrived.
    fn scan_request(&mut self, catalog: &Arc<Catalog>) -> Demand {
        let cache = &self.context.worker.shard_statements;
        let (mut demand, mut parsed) = (Demand::default(), Vec::new());
        let ends_block =
            |parse: &[u8]| self.context.worker.traits(statements::text(parse)).has(Flags::END);
        demand.key = self.shard_key().map(<[u8]>::to_vec);
        for message in self.message.and_following() {
            let body = message.received();
            match message.tag {
                b'Q' => {
                    self.shards.note_channels(self.context, statements::text(body));
                    demand.add(cache, catalog, statements::text(body), &Parameters::default());
                    return demand;
                }
                b'P' => {
                    self.shards.note_channels(self.context, second_text(body).unwrap_or_default());
                    parsed.extend(split_text(body));
                }
                b'B' => {
                    let here = parsed.iter().rfind(|(name, _)| Some(*name) == second_text(body));
                    let parse = here
                        .map_or_else(|| self.statements.bound_statement(body), |(_, parse)| parse);
                    let parameters = Parameters::of(parse, body);
                    demand.add(cache, catalog, statements::text(parse), &parameters);
                    demand.reads |= parse.is_empty();
                }
                // Parsing takes the snapshot of a transaction block, except for the statement that ends it.
                b'S' if self.server.status == b'I' || parsed.iter().all(|it| ends_block(it.1)) => {
                    return demand;
                }
                b'S' | b'F' => break,
                _ => {}
            }
        }
        demand.reads = true;
        demand
    }

    /// The shard to whose owner the transaction becomes bound.
    fn destination(&mut self, demand: &Demand) -> Option<Shard> {
        let (shard, digest) =
            demand.shard.filter(|_| !demand.needs_primary && !self.context.keeps_server())?;
        let isolation = self.settings.wanted().get("default_transaction_isolation");
        let is_serializable = isolation.map_or(self.server.starts_serializable, |level| {
            level.eq_ignore_ascii_case("serializable")
        });
        if std::mem::replace(&mut self.shards.transaction.is_bound, true)
            || is_serializable
            || self.context.worker.on_primary.borrow().contains(&digest)
        {
            return None;
        }
        self.shards.transaction.routed_by = Some(digest);
        Some(shard)
    }

    /// Records what a message executes. Returns the statement that refuses it, if any.
    fn note_execution(&mut self, catalog: &Arc<Catalog>) -> Option<String> {
        let Message { tag, length, .. } = self.message;
        let cache = &self.context.worker.shard_statements;
        let (body, mut demand) = (self.message.received(), Demand::without_routing());
        let (text, parameters) = match tag {
            b'Q' => (statements::text(body), Parameters::default()),
            b'B' => (
                statements::text(self.statements.bound_statement(body)),
                Parameters::of(self.statements.bound_statement(body), body),
            ),
            // Fast-path calls serve large objects, and the text of a long statement is not kept.
            b'F' => (&b"select lo_open()"[..], Parameters::default()),
            b'P' if length > self.context.worker.query_bytes_max() => {
                (&b"prepare"[..], Parameters::default())
            }
            _ => return None,
        };
        let traits = self.context.worker.traits(text);
        demand.ranges = self.shards.row_locks.collects_ranges().then(Vec::new);
        demand.add(cache, catalog, text, &parameters);
        if tag == b'B' && self.statements.bound_statement(body).is_empty()
            || tag == b'Q' && length > QUERY_BYTES_MAX
        {
            demand.add_unknown();
        }
        if demand.needs_primary {
            for name in self.shards.prepared.follow(text) {
                let known = self.statements.prepared_text(name.as_bytes()).map(|(text, _)| text);
                demand.add_executed(cache, catalog, known.or(self.shards.prepared.get(&name)));
            }
        }
        if self.context.route().to == Endpoint::Write {
            self.moves.history.note(text, traits);
        }
        let (takes_lock, may_write) = (!demand.row_locks.is_empty(), self.may_write(traits));
        self.shards.message.wraps_routine = takes_lock || demand.locks_table || !demand.commits;
        if takes_lock {
            self.commit.marking.note_write();
            self.context.try_use_shard_map();
        }
        demand.events.opens_portal |= tag == b'B';
        demand.events.has_cursor |= tag == b'B' && body.first() != Some(&0);
        let transaction = &mut self.shards.transaction;
        transaction.note_settings(text, traits);
        transaction.sets_sequence |= demand.needs_primary && contains(text, b"setval");
        transaction.is_bound |= demand.needs_primary
            || demand.uses_start_time
            || takes_lock
            || traits.has(Flags::WRITES);
        transaction.has_deferred_triggers |= catalog.has_deferred_triggers && may_write;
        transaction.key = demand.key.take().or(transaction.key.take());
        self.note_row_locks(&mut demand, tag == b'B');
        self.note_isolation(&demand);
        self.placement_refusal(&demand)
    }

    fn note_row_locks(&mut self, demand: &mut Demand, is_bind: bool) {
        let (transaction, mut claims) =
            (&mut self.shards.transaction, std::mem::take(&mut demand.row_locks));
        if !has_lock_sessions(self.context) {
            return transaction.claimed_rows.append(&mut claims);
        }
        transaction.may_lock_tables |= demand.locks_any;
        transaction.records_table_locks |= demand.locks_any || demand.locks_table;
        demand.events.locks_rows = !claims.is_empty();
        claims.extend(demand.conflict_locks.drain(..));
        self.shards.row_locks.note_execution(&demand.events, claims, is_bind);
        for (claim, mode) in demand.ranges.take().into_iter().flatten() {
            self.shards.row_locks.note_range(RowRange {
                claim,
                mode,
                role: self.context.account.user.clone(),
            });
        }
    }

    /// Determines whether later statements need catch-up rounds of their own.
    fn note_isolation(&mut self, demand: &Demand) {
        let transaction = &mut self.shards.transaction;
        if demand.events.ends {
            transaction.expire_catch_up();
        }
        transaction.keeps_snapshot = demand.keeps_snapshot.or(transaction.keeps_snapshot);
        if demand.reads && transaction.keeps_snapshot.is_none() {
            let level = self.settings.wanted().get("default_transaction_isolation");
            let is_default = level.map_or(
                self.server.starts_repeatable || self.server.starts_serializable,
                |level| {
                    ["repeatable read", "serializable"]
                        .iter()
                        .any(|it| level.eq_ignore_ascii_case(it))
                },
            );
            transaction.keeps_snapshot =
                Some(is_default && !self.settings.traits().has(Flags::MAY_SET));
        }
        transaction.has_snapshot =
            (transaction.has_snapshot || demand.reads) && !demand.events.is_ending;
    }

    fn placement_refusal(&self, demand: &Demand) -> Option<String> {
        if let Some(table) = &demand.table_lock {
            let message = format!("cannot lock distributed table \"{table}\" against writes");
            return Some(raise(
                "0A000",
                &message,
                "The lock would not stop the writers on other nodes.",
                "Use row locks or an advisory lock.",
            ));
        }
        let node = self.server.node();
        let cluster = self.context.cluster();
        if !demand.needs_primary
            || self.shards.lock_result().is_some()
            || self.context.route().to != Endpoint::Write
            || !cluster.is_owner(&cluster.state.borrow(), &self.context.account.database, node)
        {
            return None;
        }
        self.prefer_primary();
        Some(raise(
            "40001",
            "this statement must run on the primary",
            &format!(
                "The transaction runs on node {node}, which owns its first key. The statement was not executed."
            ),
            "Retry the transaction, which will then run on the primary, or begin it with this statement.",
        ))
    }

    /// Makes later transactions with the same first statement run on the primary.
    pub(super) fn prefer_primary(&self) {
        let mut remembered = self.context.worker.on_primary.borrow_mut();
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.extend(self.shards.transaction.routed_by);
    }

    pub(super) fn latest_catalog(&self) -> Option<Arc<Catalog>> {
        let (service, database) =
            (self.context.cluster().shards.as_ref()?, self.context.database_id()?);
        if self.server.starts_with_partial_tables {
            service.expect_partial_tables(database);
        }
        service.catalog(database)
    }

    /// The current value of `synapsedb.shard_key`.
    pub(super) fn shard_key(&self) -> Option<&[u8]> {
        let of_session = || self.settings.wanted().get("synapsedb.shard_key").map(String::as_bytes);
        self.shards.transaction.key.as_deref().or_else(of_session)
    }
}
