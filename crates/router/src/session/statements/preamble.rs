//! Inserts hidden statements before a client's statement: the DDL lock before DDL that reads the database first, a
//! query for the context of a maintenance command, the permit and borrowed rows of partially stored tables, and
//! DISCARD PLANS once the settings differ from those under which another client has cached plans.
//!
//! These statements use the extended protocol without a Sync. If one fails, the client gets its error, and the server
//! skips the client's statement. Outside a transaction block they run in a transaction of their own where they would
//! otherwise change the statement's behavior; the DDL lock then stays with the node until another node requests it.

use bytes::Bytes;
use synapsedb_cluster::maintenance_service::MaintenanceContext;
use synapsedb_pg::quote;
use synapsedb_pg::sql::commits::Shape;
use synapsedb_pg::sql::maintenance::{self, Maintenance};
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{schema_lock, session_scope};

use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::session::pooling::inherited_plans::DISCARD_PLANS;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{NOBODY, Plan, Planner};
use crate::wire::messages::{error_field, put_message, second_text, with_error_field};

const LOCK_SCHEMA: &str = include_str!("lock_schema.sql");

/// The preamble of the current Query.
#[derive(Default)]
pub(crate) struct PreambleState {
    /// The preamble to send immediately before the Query.
    due: Option<Preamble>,
    /// The preamble was sent, and no Sync follows it.
    lacks_sync: bool,
    /// The router has put DISCARD PLANS inside the Query, and must hide its tag.
    pub(crate) is_inline: bool,
    /// That command has run, so the position of an error includes its length.
    is_shifted: bool,
    /// That command starts the Query, so the position of a syntax error includes its length too.
    is_prefixed: bool,
    /// The transaction has a snapshot, and may have deferred triggers.
    pub(crate) may_have_triggers: bool,
}

#[derive(Default)]
struct Preamble {
    statements: Vec<String>,
    maintenance: Vec<Maintenance>,
    /// The query string must be the first to take a snapshot in its transaction.
    sets_characteristics: bool,
}

impl PreambleState {
    /// Whether the current Query has a preamble, after whose failure the server would skip what follows the Query.
    pub(crate) fn precedes_query(&self) -> bool {
        self.due.is_some() || self.lacks_sync
    }

    /// Takes an error. If the server skips the Query because of it, sends the Sync whose response ends the Query.
    pub(crate) fn failed(&mut self, server: &mut Connection) {
        let expected = &server.expected;
        let is_ours = expected.is_skipping() && !expected.is_hidden() && !expected.is_prelude();
        if is_ours && std::mem::take(&mut self.lacks_sync) {
            put_message(&mut server.unsent, b'S', &[]);
        }
    }

    /// The Query has ended.
    pub(crate) fn responded(&mut self, is_idle: bool) {
        self.may_have_triggers &= !is_idle;
        (self.lacks_sync, self.is_inline, self.is_shifted, self.is_prefixed) = Default::default();
    }

    /// A statement without visible effects to put at the start of the Query; empty if it already has that statement.
    pub(crate) fn inline_statement(&mut self) -> Vec<u8> {
        self.is_prefixed = !std::mem::replace(&mut self.is_inline, true);
        if self.is_prefixed { [DISCARD_PLANS.as_bytes(), b";"].concat() } else { Vec::new() }
    }

    /// Whether a CommandComplete is that of the command which the router has put inside the Query.
    pub(crate) fn takes_tag(&mut self, tag: &[u8]) -> bool {
        let is_own = tag == b"DISCARD PLANS\0" && std::mem::take(&mut self.is_inline);
        self.is_shifted |= is_own;
        is_own
    }

    /// An error with its position in the client's query string, if that differs.
    pub(crate) fn with_client_position(&self, server: &Connection, error: &[u8]) -> Option<Bytes> {
        let is_shifted = self.is_shifted || self.is_prefixed && !server.expected.is_skipping();
        let position: usize = error_field(error, b'P').filter(|_| is_shifted)?.parse().ok()?;
        Some(with_error_field(
            error,
            b'P',
            &position.checked_sub(DISCARD_PLANS.len() + 1)?.to_string(),
        ))
    }
}

impl Planner<'_, '_> {
    /// Determines the preamble of a Query. Returns false if the Query must wait for earlier responses.
    pub(crate) fn plan_preamble(&mut self, text: &[u8], seen: Flags) -> bool {
        let mut preamble = self.preamble_of(text, seen);
        if self.mode.discards_plans(self, text, seen) {
            preamble.get_or_insert_default().statements.push(DISCARD_PLANS.to_owned());
        }
        if self.shards.preamble_shares_transaction().is_some() {
            preamble.get_or_insert_default();
        }
        let waits = preamble.is_some() && self.is_busy();
        self.statements.preamble.due = preamble.filter(|_| !waits);
        !waits
    }

    /// Sends the preamble of a Query, after whatever `plan` has sent.
    pub(crate) fn send_preamble(&mut self, plan: MarkerPlan) {
        let Some(preamble) = self.statements.preamble.due.take() else { return };
        self.completion.maintenance.sent(preamble.maintenance);
        let in_block = self.server.status == b'T'
            || matches!(plan, MarkerPlan::Wrapper { .. })
            || self.commit.wrapper.is_hidden_for_scope();
        let shares_transaction = self.shards.preamble_shares_transaction();
        if self.client.inbox.is_batch_open()
            && self.commit.marking.has_executed()
            && preamble.statements.iter().any(|sql| sql == DISCARD_PLANS)
        {
            self.run_once(DISCARD_PLANS);
        }
        if preamble.statements.is_empty() && shares_transaction.is_none()
            || self.server.status == b'E'
            || self.client.inbox.is_batch_open()
            || self.server.expected.is_copying()
            || in_block && preamble.sets_characteristics
        {
            return;
        }
        self.run_all(&preamble.statements, !in_block && shares_transaction != Some(true));
        put_message(&mut self.inserted, b'C', &[b"S", NOBODY, b"\0"]);
        self.server.expected.fence();
        self.statements.preamble.lacks_sync = true;
        // After an error, the server would skip the following requests too.
        self.client.pacing.pause_after_request();
    }

    /// Sends the preamble of a Parse or Bind. Returns `None` if the message continues as usual.
    pub(crate) fn precede_message(&mut self) -> Option<Plan> {
        let tag = self.message.tag;
        let (text, traits) = match tag {
            // The server analyzes the query of CREATE TABLE AS when it parses the statement.
            b'P' => {
                let text = second_text(self.message.body()?)?;
                let mut traits = self.statements.parsed_traits(self.context, text);
                traits.remove(Flags::MAINTAINS);
                (text, traits)
            }
            b'B' => self.statements.prepared_text(second_text(self.message.received())?)?,
            _ => return None,
        };
        let shares_transaction = self.shards.preamble_shares_transaction();
        let mut preamble = self.preamble_of(text, traits);
        let discards = tag == b'B' && self.mode.discards_plans(self, text, traits);
        if discards {
            preamble.get_or_insert_default().statements.push(DISCARD_PLANS.to_owned());
        }
        let preamble = preamble.or_else(|| shares_transaction.map(|_| Preamble::default()))?;
        let maintains =
            !preamble.maintenance.is_empty() || discards && session_scope::is_maintenance(text);
        let must_be_first = maintains || Shape::of(text).runs_routine;
        if self.is_busy() {
            return Some(Plan::Wait);
        }
        self.completion.maintenance.sent(preamble.maintenance);
        let (in_block, is_first) =
            (self.is_in_block() == Some(true), !self.commit.marking.has_bound());
        if in_block || is_first || !must_be_first {
            let is_separate = !in_block
                && is_first
                && shares_transaction.map_or(must_be_first || tag == b'P', |shares| !shares);
            self.run_all(&preamble.statements, is_separate);
        } else if discards {
            self.run_once(DISCARD_PLANS);
            // The command follows a COMMIT.
            if maintains && !self.commit.marking.has_executed() {
                self.end_hidden_transaction();
            }
        }
        self.send_shard_preamble();
        None
    }

    /// Makes a message wait for the replication of a database. Returns `None` if it continues as usual.
    pub(crate) fn wait_for_database(&mut self) -> Option<Plan> {
        let text = match self.message.tag {
            _ if self.completion.databases.has_waited() => return None,
            b'Q' => self.message.body().and_then(|body| body.strip_suffix(b"\0")),
            b'B' if self.settings.traits().has(Flags::WRITES) || self.server.status == b'I' => {
                second_text(self.message.received())
                    .and_then(|name| Some(self.statements.prepared_text(name)?.0))
            }
            b'F' => None,
            _ => return None,
        };
        let wait = self.completion.databases.wait_of(
            self.context,
            self.server,
            text.unwrap_or_default(),
        )?;
        self.stop = (!self.is_busy()).then_some(StopReason::Database(wait));
        Some(Plan::Wait)
    }

    /// Commits the preceding hidden statements without the warning of a lone COMMIT.
    pub(crate) fn end_hidden_transaction(&mut self) {
        self.run_once("begin");
        self.run_once("commit");
    }

    fn run_all(&mut self, statements: &[String], is_separate: bool) {
        let has_any = !statements.is_empty() || self.shards.preamble_shares_transaction().is_some();
        statements.iter().for_each(|sql| self.run_once(sql));
        if statements.iter().any(|sql| sql == DISCARD_PLANS) {
            self.server.usage.discarding_request = Some(self.server.expected.request());
        }
        self.send_shard_preamble();
        if is_separate && has_any {
            self.end_hidden_transaction();
        }
    }

    /// The preamble that must precede a query string with these traits.
    fn preamble_of(&self, text: &[u8], traits: Flags) -> Option<Preamble> {
        if !traits.has(Flags::CREATES.with(Flags::MAINTAINS)) {
            return None;
        }
        let (cluster, route) = (self.context.cluster(), self.context.route());
        self.context.database_id()?;
        if route.guarded || self.context.is_replication() {
            return None;
        }
        let mut statements = Vec::new();
        if let Some(lock) =
            traits.has(Flags::CREATES).then(|| schema_lock::early_lock(text)).flatten()
        {
            statements.extend(lock.lock_timeout.map(|value| {
                let value = quote::literal(&value);
                format!("select from pg_catalog.set_config('lock_timeout', {value}, true)")
            }));
            statements.push(LOCK_SCHEMA.to_owned());
        }
        let is_repeated = traits.has(Flags::MAINTAINS)
            && route.to == Endpoint::Write
            && cluster.maintenance.is_some();
        let maintenance = if is_repeated { maintenance::statements(text) } else { Vec::new() };
        statements.extend(MaintenanceContext::query(&maintenance));
        (!statements.is_empty() || !maintenance.is_empty()).then(|| Preamble {
            statements,
            maintenance,
            sets_characteristics: schema_lock::sets_characteristics(text),
        })
    }
}
