//! Examines the requests in a database with distributed tables. A request waits until its transaction is on the right
//! node and that node has caught up (see `shards`). A statement that cannot be correct there is replaced with an error.

use std::sync::Arc;

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::Shard;
use synapsedb_pg::sql::prepared_names;
use synapsedb_pg::sql::traits::Flags;

use super::interception::QUERY_BYTES_MAX;
use super::{Forwarder, Step};
use crate::config::Endpoint;
use crate::session::router_settings::raise;
use crate::session::shards::bind::Parameters;
use crate::session::shards::demand::Demand;
use crate::session::{Session, statements};
use crate::wire::messages::{HEADER_BYTES, header, second_text, split_text};

/// How many first statements of transactions that needed the primary a worker remembers.
const REMEMBERED_MAX: usize = 10_000;

impl Session {
    /// The body of the Parse of the statement that a Bind names; empty if it is unknown.
    pub(super) fn bound_statement(&self, bind: &[u8]) -> &[u8] {
        match second_text(bind).unwrap_or_default() {
            b"" => self.unnamed.body(),
            name => self.prepared.get(name).map_or(&[], |known| &known.body),
        }
    }

    fn current_catalog(&self) -> Option<Arc<Catalog>> {
        let catalog = self.worker.routes.cluster.shards.as_ref()?.catalog(self.database_id()?)?;
        let may_write =
            !self.entry.route.get().guarded && self.baseline.dedicated != Some("replication");
        may_write.then_some(catalog)
    }
}

impl Forwarder<'_, '_> {
    /// Handles a message. Returns `None` if it continues as usual.
    pub(super) fn place_message(&mut self, tag: u8, length: usize) -> Option<Step> {
        if !matches!(tag, b'Q' | b'F' | b'P' | b'B' | b'D' | b'C')
            || self.session.wrapper.is_active()
        {
            return None;
        }
        let is_first =
            !self.session.inbox.is_batch_open() && !self.session.shards.message.is_placed;
        if is_first && !self.session.shards.transaction.has_caught_up {
            self.session.shards.catalog = self.session.current_catalog();
        }
        let catalog = self.session.shards.catalog.clone()?;
        let examined =
            if tag == b'Q' { QUERY_BYTES_MAX } else { self.session.worker.query_bytes_max() };
        if self.received(self.at, length).len() < length.min(examined) {
            return Some(Step::More);
        }
        if is_first && self.is_busy() {
            return Some(self.wait());
        }
        if is_first && self.must_place(&catalog) {
            return Some(Step::More);
        }
        self.session.shards.message.is_placed = true;
        if std::mem::replace(&mut self.session.shards.message.is_noted, true) {
            return None;
        }
        let refusal = self.session.shards.message.refusal.take();
        let refusal = refusal.or_else(|| self.note_execution(&catalog, tag, length))?;
        if matches!(tag, b'Q' | b'F') {
            return Some(self.replace_with_error(&refusal, length));
        }
        // After this error, the server skips the message.
        self.run_once(&refusal);
        None
    }

    /// Whether the request that starts here must wait for [`Session::place`].
    fn must_place(&mut self, catalog: &Catalog) -> bool {
        if self.session.entry.route.get().to != Endpoint::Write || self.server.expected.is_copying()
        {
            return false;
        }
        let transaction = &self.session.shards.transaction;
        if transaction.is_bound
            && transaction.has_caught_up
            && self.session.entry.uses_shard_map.get()
        {
            return false;
        }
        let mut demand = self.scan_request(catalog);
        if let Some(schema) = catalog.partial.as_ref().filter(|_| demand.shard.is_none()) {
            let shards = self.shards_to_read(schema).filter(|shards| shards.len() == 1);
            demand.shard = shards.and_then(|shards| shards.iter().next()).zip(demand.digest);
        }
        let awaits_move = match demand.shard.is_some() || !demand.row_locks.is_empty() {
            true => !self.session.try_use_shard_map(),
            false => self.server.status == b'I' && self.session.is_held_by_move(),
        };
        if awaits_move {
            let message = &mut self.session.shards.message;
            (message.awaits_move, message.due) = (true, Some(None));
            return true;
        }
        let (shard, shards) = (self.destination(&demand), &mut self.session.shards);
        let waits =
            demand.reads && !shards.transaction.has_caught_up && !shards.has_own_consistency;
        shards.message.due = (waits || shard.is_some()).then_some(shard);
        shards.message.due.is_some()
    }

    /// The demand of the request that starts here, as far as it has arrived.
    fn scan_request(&mut self, catalog: &Catalog) -> Demand {
        let of_session =
            || self.session.wanted.get("synapsedb.shard_key").map(|key| key.clone().into_bytes());
        let (mut demand, mut at, mut parsed) = (Demand::default(), self.at, Vec::new());
        demand.key = self.session.shards.transaction.key.clone().or_else(of_session);
        while let Some(Ok(Some((tag, length)))) = self.data.get(at..).map(header) {
            let body = self.received(at, length);
            match tag {
                b'Q' => {
                    self.session.note_channels(statements::text(body));
                    demand.add(catalog, statements::text(body), &Parameters::default());
                    return demand;
                }
                b'P' => {
                    self.session.note_channels(second_text(body).unwrap_or_default());
                    parsed.extend(split_text(body));
                }
                b'B' => {
                    let here = parsed.iter().rfind(|(name, _)| Some(*name) == second_text(body));
                    let parse =
                        here.map_or_else(|| self.session.bound_statement(body), |(_, parse)| parse);
                    demand.add(catalog, statements::text(parse), &Parameters::of(parse, body));
                    demand.reads |= parse.is_empty();
                }
                // Parsing takes the snapshot of a transaction block.
                b'S' if parsed.is_empty() || self.server.status == b'I' => return demand,
                b'S' | b'F' => break,
                _ => {}
            }
            at += HEADER_BYTES + length;
        }
        demand.reads = true;
        demand
    }

    /// The shard to whose owner the transaction moves.
    fn destination(&mut self, demand: &Demand) -> Option<Shard> {
        let session = &mut *self.session;
        let (shard, digest) =
            demand.shard.filter(|_| !demand.needs_primary && !session.keeps_server())?;
        let isolation = session.wanted.get("default_transaction_isolation");
        let is_serializable = isolation.map_or(self.server.starts_serializable, |level| {
            level.eq_ignore_ascii_case("serializable")
        });
        if std::mem::replace(&mut session.shards.transaction.is_bound, true)
            || is_serializable
            || session.worker.on_primary.borrow().contains(&digest)
        {
            return None;
        }
        session.shards.transaction.routed_by = Some(digest);
        let database = session.database_id()?;
        (session.worker.routes.cluster.state.borrow().owner_of(database, shard)
            != Some(self.server.node()))
        .then_some(shard)
    }

    /// Records what a message executes. Returns the statement that refuses it, if any.
    fn note_execution(&mut self, catalog: &Catalog, tag: u8, length: usize) -> Option<String> {
        let (body, mut demand) = (self.received(self.at, length), Demand::without_routing());
        let session = &mut *self.session;
        let (text, parameters) = match tag {
            b'Q' => (statements::text(body), Parameters::default()),
            b'B' => (
                statements::text(session.bound_statement(body)),
                Parameters::of(session.bound_statement(body), body),
            ),
            // Fast-path calls serve large objects, and the text of a long statement is not kept.
            b'F' => (&b"select lo_open()"[..], Parameters::default()),
            b'P' if length > session.worker.query_bytes_max() => {
                (&b"prepare"[..], Parameters::default())
            }
            _ => return None,
        };
        let (text, traits) = (text.to_vec(), session.worker.traits(text));
        demand.add(catalog, &text, &parameters);
        if traits.has(Flags::UTILITY)
            && traits.has(Flags::MAY_HOLD)
            && demand.needs_primary
            && text.windows(7).any(|word| word.eq_ignore_ascii_case(b"prepare"))
        {
            session.shards.prepared_locks.extend(demand.row_locks.iter().cloned());
        }
        for name in if demand.needs_primary { prepared_names::executed(&text) } else { Vec::new() }
        {
            match session.prepared_text(name.as_bytes()) {
                Some((text, _)) => demand.add(catalog, text, &Parameters::default()),
                None => demand.row_locks.extend(session.shards.prepared_locks.iter().cloned()),
            }
        }
        if session.entry.route.get().to == Endpoint::Write {
            session.locks.history.note(&text, traits);
        }
        let (takes_lock, may_write) = (!demand.row_locks.is_empty(), session.may_write(traits));
        session.shards.message.wraps_routine = takes_lock || !demand.commits;
        session.marking.wrote |= takes_lock;
        if takes_lock {
            session.try_use_shard_map();
        }
        let transaction = &mut session.shards.transaction;
        transaction.has_caught_up &=
            !takes_lock && !demand.may_take_advisory_lock && !traits.has(Flags::END);
        transaction.is_bound |= demand.needs_primary
            || demand.uses_start_time
            || takes_lock
            || traits.has(Flags::WRITES);
        transaction.has_deferred_triggers |= catalog.has_deferred_triggers && may_write;
        transaction.key = demand.key.take().or(transaction.key.take());
        transaction.row_locks.extend(std::mem::take(&mut demand.row_locks));
        self.placement_refusal(&demand)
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
        let (session, node) = (&*self.session, self.server.node());
        let cluster = &session.worker.routes.cluster;
        if !demand.needs_primary
            || session.entry.route.get().to != Endpoint::Write
            || !cluster.is_owner(&cluster.state.borrow(), &session.account.database, node)
        {
            return None;
        }
        let mut remembered = session.worker.on_primary.borrow_mut();
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.extend(session.shards.transaction.routed_by);
        Some(raise(
            "40001",
            "this statement must run on the primary",
            &format!(
                "The transaction runs on node {node}, which owns its first key. The statement was not executed."
            ),
            "Retry the transaction, which will then run on the primary, or begin it with this statement.",
        ))
    }
}
