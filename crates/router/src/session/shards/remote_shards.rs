//! Examines the statements in a database with partially stored tables. A statement that needs the shards of other nodes
//! is rewritten to read them, is preceded by a statement that borrows the rows it may change, or is refused.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;
use synapsedb_cross_shard::{
    Analysis, Encoding, Execution, Needs, Permit, Refusal, check_fast_path, check_replication,
    preceding_check,
};
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{commits, effects, schema_lock};

use super::bind::Parameters;
use super::permit::Preamble;
use super::remote::{Stop, Wait};
use super::rewriting::Statement;
use super::{NOT_EXECUTED, ShardWait};
use crate::config::Endpoint;
use crate::session::commit::interception::QUERY_BYTES_MAX;
use crate::session::routing::router_settings::raise;
use crate::session::statements;
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Message, Plan, Planner};
use crate::wire::messages::{second_text, split_text};

/// The statements that take no snapshot.
const WITHOUT_SNAPSHOT: &str = "abort begin checkpoint commit end fetch listen lock move notify release reset \
    rollback savepoint set show start unlisten";

/// Recognizes a leading SELECT, INSERT, UPDATE or DELETE without running the lexer.
fn usual_verb(statement: &[u8]) -> Option<&'static str> {
    let word = statement.get(..7)?.strip_suffix(b" ")?;
    ["select", "insert", "update", "delete"]
        .into_iter()
        .find(|verb| word.eq_ignore_ascii_case(verb.as_bytes()))
}

fn verb(statement: &[u8]) -> Cow<'static, str> {
    if let Some(verb) = usual_verb(statement) {
        return verb.into();
    }
    let names = effects::names(&statement[..statement.len().min(32)]);
    names.into_iter().next().map_or("select".into(), Cow::Owned)
}

fn takes_snapshot(statement: &[u8]) -> bool {
    let verb = verb(statement);
    usual_verb(statement).is_some() || !WITHOUT_SNAPSHOT.split(' ').any(|known| known == verb)
}

/// Whether a statement can call the planner.
fn needs_permit(statement: &[u8]) -> bool {
    match &*verb(statement) {
        "close" | "deallocate" | "discard" => false,
        "prepare" => effects::names(statement) != ["prepare", "transaction"],
        _ => takes_snapshot(statement),
    }
}

impl Planner<'_, '_> {
    /// Handles a message. Returns `None` if it continues as usual.
    pub(crate) fn reach_shards(&mut self) -> Option<Plan> {
        let Message { tag, length, .. } = self.message;
        if !matches!(tag, b'Q' | b'P' | b'B' | b'F') || self.shards.message.remote.is_done {
            return None;
        }
        let schema = self.partial_schema().filter(|_| !self.commit.wrapper.is_active())?;
        let is_long_examined = tag == b'Q' && self.intercepts();
        let examined =
            if is_long_examined { QUERY_BYTES_MAX } else { self.context.worker.query_bytes_max() };
        if self.message.received().len() < length.min(examined) {
            return Some(Plan::AwaitInput);
        } else if self.is_busy() {
            return Some(Plan::Wait);
        }
        if self.shards.awaits_plan() {
            self.commit.scope.message_done();
            if self.server.expected.is_skipping() {
                return None;
            }
        }
        self.shards.transaction.remote.follow(self.server);
        let mut error = self.shards.message.remote.failure.take();
        let outcome = match error {
            Some(_) => Ok(()),
            None if tag == b'F' => check_fast_path(self.message.received()).map_err(Stop::from),
            None if length > examined && tag != b'B' => Err(Refusal::unreadable().into()),
            None => self.examine_message(&schema),
        };
        match outcome {
            Ok(()) => {}
            Err(Stop::Wait(wait)) => {
                return Some(Plan::Stop(StopReason::Placement(ShardWait::Remote(wait))));
            }
            Err(Stop::Plan) => return Some(Plan::Wait),
            Err(Stop::Refuse(refusal)) => {
                error = Some(raise(refusal.sqlstate, &refusal.message, NOT_EXECUTED, refusal.hint));
            }
        }
        self.shards.message.remote.is_done = true;
        if matches!(tag, b'Q' | b'F') {
            return Some(Plan::Refuse(error?));
        }
        // After this error, the server skips the message.
        self.run_once(&error?);
        None
    }

    /// The shards that the first statement of this request reads, if it writes none and its node lacks some.
    pub(super) fn shards_to_read(&mut self, schema: &Arc<Schema>) -> Option<ShardSet> {
        let (mut messages, mut parsed) = (self.message.and_following(), None);
        let (parse, bind) = loop {
            let message = messages.next()?;
            let body = message.received();
            match message.tag {
                b'Q' => break (body, &[][..]),
                b'P' => parsed = split_text(body),
                b'B' => {
                    let here = parsed.filter(|(name, _)| Some(*name) == second_text(body));
                    break (
                        here.map_or(self.statements.bound_statement(body), |(_, parse)| parse),
                        body,
                    );
                }
                b'S' => return None,
                _ => {}
            }
        };
        let statement = commits::full_texts(statements::text(parse))
            .find(|statement| takes_snapshot(statement))?;
        let (_, needs) = self.outline(schema, statement, &Parameters::of(parse, bind)).ok()?;
        let shards = needs.read.with(
            needs.local.and_then(|_| self.named_shard(schema, statement)).unwrap_or_default(),
        );
        (needs.written.is_empty() && !shards.without(self.stored(schema)).is_empty())
            .then_some(shards)
    }

    pub(super) fn encoding(&self) -> Encoding {
        let name = self.settings.reported.values().get("client_encoding");
        name.map_or(Encoding::Utf8, |name| Encoding::of(name))
    }

    fn outline(
        &self,
        schema: &Arc<Schema>,
        statement: &[u8],
        parameters: &Parameters<'_>,
    ) -> Result<(Rc<Analysis>, Needs), Refusal> {
        self.context.worker.analyses.borrow_mut().outline(
            schema,
            statement,
            self.encoding(),
            &parameters.0,
        )
    }

    fn partial_schema(&self) -> Option<Arc<Schema>> {
        if let Some(catalog) =
            self.shards.transaction.remote.catalog.as_ref().or(self.shards.catalog.as_ref())
        {
            return catalog.partial.clone();
        }
        // For other routes, `placement` has already looked up the catalog.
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

    fn examine_message(&mut self, schema: &Arc<Schema>) -> Result<(), Stop> {
        let Message { tag, length, .. } = self.message;
        let body = self.message.received();
        let parse: Cow<'_, [u8]> = match tag {
            b'Q' => body.into(),
            b'P' => split_text(body).unwrap_or_default().1.into(),
            _ => self.statements.bound_statement(body).to_vec().into(),
        };
        let text = statements::text(&parse);
        if self.context.is_replication() {
            return Ok(commits::full_texts(text)
                .try_for_each(|statement| check_replication(schema, statement))?);
        }
        if usual_verb(text).is_some() || commits::texts(text).any(takes_snapshot) {
            self.before_snapshot(schema, text)?;
            if tag != b'P' {
                let parameters =
                    if tag == b'B' { Parameters::of(&parse, body) } else { Parameters::default() };
                self.examine_request(schema, text, &parameters, body.len() == length)?;
            }
            self.shards.transaction.remote.has_snapshot = true;
        }
        if tag != b'P' && self.context.worker.traits(text).has(Flags::END) {
            self.shards.transaction.remote.ends();
        }
        Ok(())
    }

    /// Determines the preamble and the text of a Query or Bind. `is_complete` means that all parameters have arrived.
    fn examine_request(
        &mut self,
        schema: &Arc<Schema>,
        text: &[u8],
        parameters: &Parameters<'_>,
        is_complete: bool,
    ) -> Result<(), Stop> {
        let all: Vec<_> = commits::full_texts(text).collect();
        if all.len() == 1 && self.has_failed() {
            return Ok(());
        } else if self.settings.reads_differently(self.context.worker.traits(text)) {
            return Err(Refusal::unreadable().into());
        }
        let (stored, mut statements) = (self.stored(schema), Vec::new());
        for (number, _) in all.iter().enumerate().filter(|(_, statement)| needs_permit(statement)) {
            let texts = &all[..=number];
            statements.push(self.analyze(schema, stored, text, texts, parameters, is_complete)?);
        }
        self.shards.transaction.remote.has_borrowed |= all.iter().any(|it| verb(it) == "truncate");
        let Some(first) = statements.first() else { return Ok(()) };
        let mut permit = Permit::default();
        let writes = statements.iter().any(|statement| !statement.needs.written.is_empty());
        let has_borrowed = writes || self.shards.transaction.remote.has_borrowed;
        let execution = Execution {
            analysis: &first.analysis,
            parameters: &parameters.0,
            stored,
            has_borrowed,
        };
        for Statement { analysis, shards, .. } in &statements {
            permit.add(Execution { analysis, ..execution }, !shards.without(stored).is_empty())?;
        }
        self.check_request(text, &all, &statements)?;
        let (config, encoding) = (self.context.worker.config(), self.encoding());
        let mut preamble = Preamble {
            permit: encoding.encode(permit.json(
                schema,
                config.fetch_rows_max,
                config.enforce_fetch_rows_max,
            )?)?,
            covers_routines: permit.covers_routines(),
            statements: Vec::new(),
            // In PostgreSQL 18, an Execute starts an implicit transaction block, which a Query would leave open.
            shares_transaction: writes
                || self.message.tag != b'Q'
                    && all.len() == 1
                    && first.analysis.is_query
                    && !matches!(&*verb(text), "call" | "do"),
        };
        let mut hidden = Vec::from_iter(
            self.route_notice(all[first.number], first.shards, stored).map(|sql| (sql, Vec::new())),
        );
        hidden.extend(self.checks(schema, &all, &statements)?);
        hidden.extend(self.rewrite(&all, &statements, execution)?);
        if !schema.is_guarded {
            for statement in &statements {
                self.shards.transaction.remote.unguarded.check(schema, all[statement.number])?;
            }
            hidden.push((permit.definition_check(schema), Vec::new()));
        }
        for (sql, used) in hidden {
            preamble.statements.push((encoding.encode(sql)?, parameters.encode(&used)));
        }
        self.shards.message.remote.preamble = Some(preamble);
        self.note_statements(&statements);
        Ok(())
    }

    /// The hidden statements that check the commands which bypass the guard.
    fn checks(
        &self,
        schema: &Schema,
        all: &[&[u8]],
        statements: &[Statement],
    ) -> Result<Vec<(String, Vec<usize>)>, Refusal> {
        let (mut checks, mut has_dropped) = (Vec::new(), false);
        for Statement { number, outline, .. } in statements {
            // An earlier statement may drop the invalid index that prevents a rebuild.
            if outline.defines_object || !outline.is_query && !has_dropped {
                has_dropped |= verb(all[*number]) == "drop";
                let check = preceding_check(schema, all[*number], self.encoding())?;
                checks.extend(check.map(|sql| (sql, Vec::new())));
            }
        }
        Ok(checks)
    }

    fn note_statements(&mut self, statements: &[Statement]) {
        for Statement { outline, needs, .. } in statements {
            self.shards.has_temporary |= outline.defines_temporary;
            self.shards.transaction.remote.has_new_object |= outline.defines_object;
            self.shards.transaction.remote.upserts.extend(needs.upserts.iter().cloned());
        }
    }

    /// Analyzes the last statement in `texts`, which holds the leading statements of the query string `text`.
    fn analyze(
        &mut self,
        schema: &Arc<Schema>,
        stored: ShardSet,
        text: &[u8],
        texts: &[&[u8]],
        parameters: &Parameters<'_>,
        is_complete: bool,
    ) -> Result<Statement, Stop> {
        let number = texts.len() - 1;
        let (mut outline, mut needs) = self.outline(schema, texts[number], parameters)?;
        if outline.is_query && !self.can_precede(text) {
            return Err(Refusal::not_alone().into());
        }
        self.check_execute(schema, &outline)?;
        let lacks_shards = !needs.read.with(needs.written).without(stored).is_empty();
        if lacks_shards {
            outline = self.context.worker.analyses.borrow_mut().exact(
                schema,
                texts[number],
                self.encoding(),
            )?;
            needs = outline.needs(&parameters.0);
        }
        let is_private = self.shards.has_temporary || self.shards.transaction.remote.has_new_object;
        let mut analysis = outline.clone();
        // Requiring a plan makes the statement wait for the earlier statements of a pipeline before it pauses commits.
        let marking = &self.commit.marking;
        let follows_statements = lacks_shards
            && marking.has_executed()
            && (needs.written.len() > 1 || needs.read.len() > 1 && marking.may_have_written());
        if (outline.is_query && is_private || outline.needs_plan(lacks_shards) || follows_statements)
            && schema.is_guarded
            // EXPLAIN can run a shard-local routine, whose statement is never rewritten.
            && needs.local.is_none()
            && is_complete
            && texts[..number].iter().all(|earlier| self.is_neutral(earlier))
            && let Some(resolved) =
                self.resolved(schema, (number, texts[number]), parameters, is_private)?
        {
            (needs, analysis) = (resolved.needs(&parameters.0), resolved);
        }
        let shards = needs.read.with(needs.written);
        if let Some(name) = &needs.local {
            let all = shards.with(self.named_shard(schema, texts[number]).unwrap_or_default());
            if all.is_empty() || !all.without(stored).is_empty() {
                return Err(Refusal::not_local(name).into());
            }
        }
        (needs.read, needs.written) = (needs.read.without(stored), needs.written.without(stored));
        Ok(Statement { number, outline, analysis, needs, shards })
    }

    /// Whether a hidden statement can run before this query string.
    fn can_precede(&self, text: &[u8]) -> bool {
        let starts_block =
            || self.server.status == b'I' && matches!(&*verb(text), "begin" | "start");
        self.message.tag != b'Q'
            || !self.client.inbox.is_batch_open()
                && !self.has_failed()
                && (!self.context.worker.traits(text).has(Flags::SEVERAL)
                    || starts_block()
                    || !schema_lock::sets_characteristics(text))
    }

    /// Refuses an SQL EXECUTE of a statement that the client's driver has prepared, if that statement may use partially
    /// stored tables. It can have a cached plan, which the guard does not see.
    fn check_execute(&self, schema: &Arc<Schema>, analysis: &Analysis) -> Result<(), Refusal> {
        if let Some(known) =
            analysis.executed.as_ref().and_then(|name| self.statements.named.get(name.as_bytes()))
            && self
                .outline(schema, statements::text(&known.body), &Parameters::default())?
                .0
                .may_have_uses()
        {
            return Err(Refusal::of(
                "EXECUTE",
                "Execute the statement through the client's driver.",
            ));
        }
        Ok(())
    }

    /// For an EXPLAIN, the statement that reports where its shards are.
    fn route_notice(&self, statement: &[u8], shards: ShardSet, stored: ShardSet) -> Option<String> {
        let (node, local, remote) =
            (self.server.node(), shards.within(stored).len(), shards.without(stored).len());
        let route =
            || format!("route: node {node}, with {local} local and {remote} remote shard(s)");
        (!shards.is_empty() && verb(statement) == "explain")
            .then(|| format!("do $$ begin raise notice '{}'; end $$", route()))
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
        let mut is_repeatable = default.map_or(self.server.starts_repeatable, |level| {
            level.eq_ignore_ascii_case("repeatable read")
        });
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

    /// Whether a statement leaves the transaction open, and the meaning of later statements unchanged.
    fn is_neutral(&self, statement: &[u8]) -> bool {
        let verbs =
            "begin delete insert merge release savepoint select start table update values with";
        let (verb, changes) =
            (verb(statement), Flags::MAY_SET.with(Flags::SETS_LOCALLY).with(Flags::CREATES));
        verbs.split(' ').any(|known| known == verb)
            && !self.context.worker.traits(statement).has(changes)
    }

    /// The preamble and the snapshots precede a query string, so nothing in it may invalidate them.
    fn check_request(
        &self,
        text: &[u8],
        all: &[&[u8]],
        statements: &[Statement],
    ) -> Result<(), Refusal> {
        let before = |has: fn(&Statement) -> bool| {
            Some(&all[..statements.iter().rfind(|it| has(it))?.number])
        };
        let is_refused = before(|it| !it.needs.read.is_empty())
            .is_some_and(|all| all.iter().any(|it| takes_snapshot(it)))
            || before(|it| !it.needs.written.is_empty()).is_some_and(|all| {
                !all.iter().all(|it| self.is_neutral(it)) || schema_lock::sets_characteristics(text)
            })
            || before(|it| !it.shards.is_empty())
                .is_some_and(|all| all.iter().any(|it| effects::names(it) == ["reset", "all"]));
        if is_refused { Err(Refusal::not_alone()) } else { Ok(()) }
    }
}
