//! Examines the statements in a database with partially stored tables. One that needs shards of other nodes is
//! rewritten to read them, is preceded by a statement that borrows the rows it may change, or is refused.

use std::rc::Rc;
use std::sync::Arc;

use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;
use synapsedb_cross_shard::{
    Analysis, Execution, Needs, Refusal, check_fast_path, check_replication, definition_check,
    is_definition,
};
use synapsedb_pg::quote;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{commits, effects, schema_lock};

use super::bind::Parameters;
use super::remote::Wait;
use super::{NOT_EXECUTED, ShardWait};
use crate::config::Endpoint;
use crate::session::commit::interception::QUERY_BYTES_MAX;
use crate::session::routing::router_settings::raise;
use crate::session::statements;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Forwarder, Step};
use crate::wire::messages::{HEADER_BYTES, header, second_text, split_text};

/// The statements that take no snapshot.
const WITHOUT_SNAPSHOT: &str = "abort begin checkpoint commit end fetch listen lock move notify release reset \
    rollback savepoint set show start unlisten";

/// Why a message does not continue now.
enum Stop {
    Wait(Wait),
    Refuse(Refusal),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refuse(refusal)
    }
}

/// A statement that needs shards of other nodes.
struct Statement {
    /// Its position in the query string.
    number: usize,
    analysis: Rc<Analysis>,
    /// Only the missing shards.
    needs: Needs,
}

fn verb(statement: &[u8]) -> String {
    effects::names(&statement[..statement.len().min(32)])
        .into_iter()
        .next()
        .unwrap_or_else(|| "select".to_owned())
}

fn takes_snapshot(statement: &[u8]) -> bool {
    let verb = verb(statement);
    !WITHOUT_SNAPSHOT.split(' ').any(|known| known == verb)
}

impl Forwarder<'_, '_> {
    /// Handles a message. Returns `None` if it continues as usual.
    pub(crate) fn reach_shards(&mut self, tag: u8, length: usize) -> Option<Step> {
        if !matches!(tag, b'Q' | b'P' | b'B' | b'F') || self.shards.message.remote.is_done {
            return None;
        }
        let schema = self.partial_schema().filter(|_| !self.commit.wrapper.is_active())?;
        let is_long_examined = tag == b'Q' && self.intercepts();
        let examined =
            if is_long_examined { QUERY_BYTES_MAX } else { self.context.worker.query_bytes_max() };
        if self.received(self.at, length).len() < length.min(examined) {
            return Some(Step::More);
        } else if self.is_busy() {
            return Some(self.wait());
        }
        self.shards.transaction.remote.follow(self.server);
        let mut error = self.shards.message.remote.failure.take();
        let outcome = match error {
            Some(_) => Ok(()),
            None if tag == b'F' => {
                check_fast_path(self.received(self.at, length)).map_err(Stop::from)
            }
            None if length > examined && tag != b'B' => Err(Refusal::unreadable().into()),
            None => self.examine_message(&schema, tag, length),
        };
        match outcome {
            Ok(()) => {}
            Err(Stop::Wait(wait)) => {
                return Some(self.stop_for(StopReason::Placement(ShardWait::Remote(wait))));
            }
            Err(Stop::Refuse(refusal)) => {
                error = Some(raise(refusal.sqlstate, &refusal.message, NOT_EXECUTED, refusal.hint));
            }
        }
        self.shards.message.remote.is_done = true;
        if matches!(tag, b'Q' | b'F') {
            return Some(self.replace_with_error(&error?, length));
        }
        // After this error, the server skips the message.
        self.run_once(&error?);
        None
    }

    /// The shards that the first statement of this request reads, if it writes none and its node lacks some.
    pub(super) fn shards_to_read(&mut self, schema: &Arc<Schema>) -> Option<ShardSet> {
        let (mut at, mut parsed) = (self.at, None);
        let (parse, bind) = loop {
            let (tag, length) = header(self.data.get(at..)?).ok()??;
            let body = self.received(at, length);
            match tag {
                b'Q' => break (body.to_vec(), &[][..]),
                b'P' => parsed = split_text(body),
                b'B' => {
                    let here = parsed.filter(|(name, _)| Some(*name) == second_text(body));
                    break (
                        here.map_or(self.statements.bound_statement(body), |(_, parse)| parse)
                            .to_vec(),
                        body,
                    );
                }
                b'S' => return None,
                _ => {}
            }
            at += HEADER_BYTES + length;
        };
        let statement =
            commits::texts(statements::text(&parse)).find(|statement| takes_snapshot(statement))?;
        let needs = self
            .shards
            .analyses
            .of(schema, statement)
            .ok()??
            .needs(&Parameters::of(&parse, bind).0);
        let shards = needs.read.with(
            needs.local.and_then(|_| self.named_shard(schema, statement)).unwrap_or_default(),
        );
        (needs.written.is_empty() && !shards.without(self.stored(schema)).is_empty())
            .then_some(shards)
    }

    fn partial_schema(&self) -> Option<Arc<Schema>> {
        if let Some(catalog) =
            self.shards.transaction.remote.catalog.as_ref().or(self.shards.catalog.as_ref())
        {
            return catalog.partial.clone();
        }
        // For other routes, `placement` has already looked.
        let is_unplaced = self.context.route().guarded || self.context.is_replication();
        is_unplaced.then(|| self.latest_catalog()?.partial.clone())?
    }

    fn stored(&self, schema: &Schema) -> ShardSet {
        let (node, state) = (self.server.node(), self.context.cluster().state.borrow());
        state
            .active(node)
            .map(|member| schema.placements.usable(node, member.incarnation))
            .unwrap_or_default()
    }

    /// The shard of `synapsedb.shard_key`, for each type of key that the statement's routines use.
    fn named_shard(&self, schema: &Schema, statement: &[u8]) -> Option<ShardSet> {
        let key = self.shard_key().filter(|key| !key.is_empty())?;
        Some(
            schema
                .key_types_of(&effects::names(statement))
                .into_iter()
                .filter_map(|it| it.shard_of_text(key))
                .collect(),
        )
    }

    fn examine_message(
        &mut self,
        schema: &Arc<Schema>,
        tag: u8,
        length: usize,
    ) -> Result<(), Stop> {
        let body = self.received(self.at, length);
        let parse = match tag {
            b'Q' => body,
            b'P' => split_text(body).unwrap_or_default().1,
            _ => self.statements.bound_statement(body),
        }
        .to_vec();
        let text = statements::text(&parse);
        if self.context.is_replication() {
            return Ok(commits::texts(text)
                .try_for_each(|statement| check_replication(schema, statement))?);
        }
        if commits::texts(text).any(takes_snapshot) {
            self.before_snapshot(schema, text)?;
            if tag != b'P' {
                let parameters =
                    if tag == b'B' { Parameters::of(&parse, body) } else { Parameters::default() };
                let statements = self.remote_statements(schema, text, &parameters)?;
                self.plan_definition_check(schema, tag, text)?;
                let checks = self.preconditions(schema, text)?;
                if !statements.is_empty() {
                    self.check_request(tag, text, &statements)?;
                    self.rewrite(schema, text, &parameters, &statements)?;
                }
                for sql in checks.into_iter().chain(self.route_notice(schema, text, &parameters)) {
                    match tag {
                        b'B' => self.run_once(&sql),
                        _ => self.shards.message.remote.preamble.push(sql),
                    }
                }
            }
            self.shards.transaction.remote.has_snapshot = true;
        }
        if tag != b'P' && self.context.worker.traits(text).has(Flags::END) {
            self.shards.transaction.remote.ends();
        }
        Ok(())
    }

    /// Refuses the query strings that no statement can precede.
    fn plan_definition_check(
        &mut self,
        schema: &Schema,
        tag: u8,
        text: &[u8],
    ) -> Result<(), Refusal> {
        let has_portal_name = tag == b'B' && self.data.get(self.at + HEADER_BYTES) != Some(&0);
        let Some(check) = definition_check(schema, text, has_portal_name) else { return Ok(()) };
        let starts_block = self.server.status == b'I' && matches!(&*verb(text), "begin" | "start");
        if tag == b'Q' && self.client.inbox.is_batch_open()
            || commits::texts(text).nth(1).is_some()
                && (self.has_failed() || !starts_block && schema_lock::sets_characteristics(text))
        {
            return Err(Refusal::not_alone());
        }
        self.shards.message.remote.definition_check = Some(check);
        Ok(())
    }

    /// Returns the checks that only the server can make. EXECUTE cannot be rewritten, and its statement may have been
    /// prepared while all nodes stored the tables.
    fn preconditions(&mut self, schema: &Arc<Schema>, text: &[u8]) -> Result<Vec<String>, Refusal> {
        let mut checks = Vec::new();
        for copy in commits::texts(text).filter(|statement| verb(statement) == "copy") {
            checks.extend(
                self.shards.analyses.of(schema, copy)?.and_then(|analysis| analysis.precondition()),
            );
        }
        for statement in
            commits::texts(text).filter(|it| matches!(&*verb(it), "execute" | "explain" | "create"))
        {
            let Some(name) =
                effects::names(statement).into_iter().skip_while(|word| word != "execute").nth(1)
            else {
                continue;
            };
            if let Some(known) = self.statements.named.get(name.as_bytes())
                && Analysis::of(schema, statements::text(&known.body))?.is_some()
            {
                return Err(Refusal::of(
                    "EXECUTE",
                    "Execute the statement through the client's driver.",
                ));
            }
            let objects =
                schema.tables.keys().chain(schema.views.keys()).chain(schema.dependents.keys());
            let objects = objects.map(|name| quote::literal(name)).collect::<Vec<_>>().join(", ");
            checks.push(format!(
                "select synapsedb.check_prepared({}, array[{objects}]::text[])",
                quote::literal(&name)
            ));
        }
        Ok(checks)
    }

    /// For an EXPLAIN, the statement that reports where its shards are.
    fn route_notice(
        &mut self,
        schema: &Arc<Schema>,
        text: &[u8],
        parameters: &Parameters<'_>,
    ) -> Option<String> {
        let statement =
            commits::texts(text).next().filter(|statement| verb(statement) == "explain")?;
        let needs = self.shards.analyses.of(schema, statement).ok()??.needs(&parameters.0);
        let (node, all) = (
            self.server.node(),
            Some(needs.read.with(needs.written)).filter(|all| !all.is_empty())?,
        );
        let (local, remote) =
            (all.within(self.stored(schema)).len(), all.without(self.stored(schema)).len());
        Some(format!(
            "do $$ begin raise notice 'route: node {node}, with {local} local and {remote} remote shard(s)'; end $$"
        ))
    }

    /// Chooses the node of a read, obtains its catalog, and takes the snapshots of a transaction that keeps them.
    fn before_snapshot(&mut self, schema: &Arc<Schema>, text: &[u8]) -> Result<(), Stop> {
        if self.shards.transaction.remote.has_snapshot {
            return Ok(());
        }
        let is_read = self.context.route().to != Endpoint::Write;
        if is_read
            && self.routing.reading.only.is_none()
            && !self.client.inbox.is_batch_open()
            && !std::mem::replace(&mut self.shards.message.remote.has_tried_move, true)
            && let Some(shards) = self.shards_to_read(schema)
            && let Some(service) = &self.context.cluster().shards
            && let Some(node) = service.replica_of(schema, shards)
        {
            return Err(Stop::Wait(Wait::Move(node)));
        }
        let (shards, missing) = (&*self.shards, ShardSet::ALL.without(self.stored(schema)));
        if (is_read || self.routing.has_own_consistency())
            && shards.transaction.remote.catalog.is_none()
        {
            Err(Stop::Wait(Wait::Catalog))
        } else if shards.transaction.remote.ticket.is_none()
            && !missing.is_empty()
            && self.keeps_own_snapshot(text)
        {
            Err(Stop::Wait(Wait::TransactionTicket(Some(missing))))
        } else {
            Ok(())
        }
    }

    /// Whether the isolation level is `REPEATABLE READ`, and no snapshot is imported. The agent rejects a wrong guess.
    fn keeps_own_snapshot(&self, text: &[u8]) -> bool {
        let default = self.settings.wanted().get("default_transaction_isolation");
        let mut is_repeatable =
            default.is_some_and(|level| level.eq_ignore_ascii_case("repeatable read"));
        let statements =
            commits::texts(self.moves.history.statements()).chain(commits::texts(text));
        for word in statements
            .filter(|statement| effects::is_transaction_setup(statement))
            .flat_map(effects::names)
        {
            match word.as_str() {
                "repeatable" => is_repeatable = true,
                "committed" | "uncommitted" | "serializable" => is_repeatable = false,
                _ => {}
            }
        }
        is_repeatable && !self.shards.transaction.imports_snapshot
    }

    fn remote_statements(
        &mut self,
        schema: &Arc<Schema>,
        text: &[u8],
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Statement>, Refusal> {
        let (stored, mut found) = (self.stored(schema), Vec::new());
        if self.settings.reads_differently(self.context.worker.traits(text)) {
            return Err(Refusal::unreadable());
        }
        for (number, statement) in
            commits::texts(text).enumerate().filter(|(_, statement)| takes_snapshot(statement))
        {
            let shards = &mut *self.shards;
            if shards.transaction.remote.has_new_object && !is_definition(statement) {
                return Err(Refusal::of(
                    "a query after DDL in the same transaction",
                    "Commit the DDL first.",
                ));
            }
            let Some(analysis) = shards.analyses.of(schema, statement)? else { continue };
            let mut needs = analysis.needs(&parameters.0);
            shards.transaction.remote.has_new_object |= analysis.defines_object;
            shards.transaction.remote.has_upsert |= needs.has_upsert || needs.local.is_some();
            if let Some(name) = &needs.local {
                let all = needs
                    .read
                    .with(needs.written)
                    .with(self.named_shard(schema, statement).unwrap_or_default());
                if all.is_empty() || !all.without(stored).is_empty() {
                    return Err(Refusal::not_local(name));
                }
            }
            (needs.read, needs.written) =
                (needs.read.without(stored), needs.written.without(stored));
            if !needs.read.with(needs.written).is_empty() {
                analysis.check_system_columns(&parameters.0, stored)?;
                found.push(Statement { number, analysis, needs });
            }
        }
        Ok(found)
    }

    /// Snapshots are taken and rows are borrowed before a query string, so nothing in it may invalidate them.
    fn check_request(&self, tag: u8, text: &[u8], statements: &[Statement]) -> Result<(), Refusal> {
        let all: Vec<_> = commits::texts(text).collect();
        let is_neutral = |statement: &&[u8]| {
            matches!(
                &*verb(statement),
                "begin"
                    | "start"
                    | "savepoint"
                    | "release"
                    | "select"
                    | "insert"
                    | "update"
                    | "delete"
            ) && !self
                .context
                .worker
                .traits(statement)
                .has(Flags::MAY_SET.with(Flags::SETS_LOCALLY))
        };
        let reader = statements.iter().rfind(|statement| !statement.needs.read.is_empty());
        let writer = statements.iter().rfind(|statement| !statement.needs.written.is_empty());
        let is_refused = reader.is_some_and(|reader| {
            all[..reader.number].iter().any(|statement| takes_snapshot(statement))
        }) || writer.is_some_and(|writer| {
            !all[..writer.number].iter().all(is_neutral)
                || tag == b'Q'
                    && (self.client.inbox.is_batch_open()
                        || schema_lock::sets_characteristics(text))
        });
        if is_refused { Err(Refusal::not_alone()) } else { Ok(()) }
    }

    fn rewrite(
        &mut self,
        schema: &Schema,
        text: &[u8],
        parameters: &Parameters<'_>,
        statements: &[Statement],
    ) -> Result<(), Stop> {
        let (stored, is_bind) = (self.stored(schema), self.data[self.at] == b'B');
        let shards = &mut *self.shards;
        let (remote, message) = (&mut shards.transaction.remote, &mut shards.message.remote);
        let reader = statements.first().filter(|statement| !statement.needs.read.is_empty());
        let writes = statements.iter().any(|statement| !statement.needs.written.is_empty());
        let consistent = reader.filter(|reader| {
            !remote.is_repeatable && (!reader.needs.is_single_read || reader.analysis.is_cursor)
        });
        if remote.ticket.is_none() && (writes || consistent.is_none()) {
            return Err(Stop::Wait(Wait::TransactionTicket(None)));
        } else if let Some(reader) = consistent.filter(|_| message.snapshots.is_none()) {
            return Err(Stop::Wait(Wait::Snapshots(reader.needs.read)));
        }
        remote.has_borrowed |= writes;
        let (ticket, has_borrowed) =
            (remote.ticket.as_ref().map_or("", |ticket| ticket.id()), remote.has_borrowed);
        let execution =
            |analysis| Execution { analysis, parameters: &parameters.0, stored, has_borrowed };
        if let Some(Statement { number, analysis, .. }) = reader {
            let sql = execution(analysis)
                .reading(message.snapshots.as_ref().map_or(ticket, |ticket| ticket.id()))?;
            let mut all: Vec<_> = commits::texts(text).collect();
            all[*number] = sql.as_bytes();
            message.rewritten = Some(all.join(&b';'));
            let has_portal_name = is_bind && self.data.get(self.at + HEADER_BYTES) != Some(&0);
            remote.statements.extend(
                message
                    .snapshots
                    .take()
                    .map(|ticket| (ticket, analysis.is_cursor || has_portal_name)),
            );
        }
        if writes {
            let (mut sql, mut used) = (
                format!("select pg_catalog.set_config('synapsedb.ticket', '{ticket}', true)"),
                Vec::new(),
            );
            statements.iter().for_each(|statement| {
                sql.push_str(&execution(&statement.analysis).borrowing(&mut used))
            });
            // Deferred constraints must see the borrowed rows.
            shards.transaction.has_deferred_triggers = true;
            self.commit.marking.note_write();
            if is_bind {
                let (types, values) = parameters.encode(&used);
                self.run_once_with(&sql, &types, &values);
            } else {
                message.preamble.push(sql);
            }
        }
        Ok(())
    }
}
