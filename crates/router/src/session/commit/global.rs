//! Commits an intercepted transaction by two-phase commit, and responds to the client as a server would.

use std::fmt::Write as _;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use synapsedb_cluster::transaction_service::{CommitFailure, CommitRequest, TransactionService};
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::Votes;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::Gid;
use synapsedb_core::unanswered::Block;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;
use tokio_util::sync::CancellationToken;

use super::scope::{Commit, Probe, ROLLED_BACK, USE_LOCAL, parse_scope};
use super::{CommitState, violation};
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::servers::hidden_statements::{Ending, Responses};
use crate::session::client::{ClientStream, connection_loss};
use crate::session::context::SessionContext;
use crate::session::shards::{self, ShardState};
use crate::session::sql_text::without_comments;
use crate::session::statements::SessionStatements;
use crate::wire::messages::{self, error_field, put_message};

const OUTCOME_UNKNOWN: &str = "08007";
const PREPARE_GLOBAL: &str = without_comments!(include_str!("prepare_global.sql"));
const CHAIN_COLUMNS: &str = without_comments!(include_str!("chain_columns.sql"));

/// Why a transaction was not passed to the coordinator.
enum NotPrepared {
    /// The transaction needs no vote, and is still open.
    NoVote,
    /// The ErrorResponse for the client. The transaction may still be open.
    Failed(Bytes),
    Lost(io::Error),
}

impl From<io::Error> for NotPrepared {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

/// One attempt to commit a global transaction.
struct Attempt<'a> {
    context: &'a SessionContext,
    shards: &'a ShardState,
    commit: Commit,
    server: &'a mut Connection,
    cancel: CancellationToken,
    responses: Responses,
}

impl CommitState {
    /// Runs two-phase commit. Returns the result of [`attempt`](Self::attempt), and the server's hidden responses.
    pub(crate) async fn coordinate(
        &self,
        context: &SessionContext,
        shards: &ShardState,
        commit: Commit,
        server: &mut Connection,
    ) -> (io::Result<Option<Result<NodeId, Bytes>>>, Responses) {
        let (origin, cancel) = (server.node(), CancellationToken::new());
        context.entry.commit.replace(Some(cancel.clone()));
        while !context.try_use_shard_map() {
            context.cluster().shard_pause.ended().await;
        }
        let responses = Responses::default();
        let mut attempt = Attempt { context, shards, commit, server, cancel, responses };
        let result = self.attempt(&mut attempt).await;
        context.entry.commit.take();
        if matches!(result, Ok(Some(Ok(node))) if node == origin) && commit.traits.has(Flags::BEGIN)
        {
            attempt.chain().await;
        }
        (result, attempt.responses)
    }

    /// Returns the node on which the commit is visible, or the ErrorResponse; `None` if no vote is needed.
    ///
    /// # Errors
    /// The connection was lost, and the transaction will never commit.
    async fn attempt(
        &self,
        attempt: &mut Attempt<'_>,
    ) -> io::Result<Option<Result<NodeId, Bytes>>> {
        let metrics = &attempt.context.worker.servers.metrics;
        let result = match self.prepare_on_origin(attempt).await {
            Ok((service, request)) => attempt.decide(&*service, request).await,
            Err(NotPrepared::NoVote) => return Ok(None),
            Err(NotPrepared::Failed(error)) => {
                metrics.global_commit("aborted");
                attempt.roll_back().await?;
                return Ok(Some(Err(error)));
            }
            Err(NotPrepared::Lost(error)) => {
                metrics.global_commit("aborted");
                return Err(error);
            }
        };
        metrics.global_commit(match &result {
            Ok(_) => "committed",
            Err(failure) if failure.sqlstate == OUTCOME_UNKNOWN => "unknown",
            Err(_) => "aborted",
        });
        let mut failure = match result {
            Ok(node) => {
                attempt.shards.violations.clear();
                return Ok(Some(Ok(node)));
            }
            Err(failure) => failure,
        };
        let table = failure.violation.as_ref().map(|violation| violation.table.as_str());
        if failure.sqlstate.starts_with("23")
            && attempt.shards.has_upsert(table)
            && !violation::has_key(&failure, attempt.column(2))
            && !attempt.shards.violations.persists(&failure)
        {
            // The retry finds the row that was inserted concurrently.
            (failure.sqlstate, failure.violation) = ("40001".to_owned(), None);
        }
        let raised = violation::raise(attempt.server, &failure, &mut attempt.responses).await;
        Ok(Some(Err(raised.unwrap_or_else(|| encode(&failure)))))
    }

    /// Prepares the transaction on its origin.
    async fn prepare_on_origin(
        &self,
        attempt: &mut Attempt<'_>,
    ) -> Result<(Arc<dyn TransactionService>, CommitRequest), NotPrepared> {
        let Attempt { context, shards, .. } = *attempt;
        let locks = shards.row_locks.for_commit().map_err(NotPrepared::Failed)?;
        let Some(Probe::Global { value, has_written, holds_cursor }) = &self.scope.probe else {
            return Err(NotPrepared::NoVote);
        };
        let scope = parse_scope(value).map_err(|why| failed("22023", &why.to_string(), None))?;
        let scope = scope.ok_or(NotPrepared::NoVote)?;
        if !attempt.commit.traits.has(Flags::COMMITS) {
            let message = format!(
                "cannot run PREPARE TRANSACTION while synapsedb.commit_scope is \"{value}\""
            );
            let hint = "Run SET LOCAL synapsedb.commit_scope = 'local' in the transaction.";
            let hint = if shards.is_distributed() { shards::HINT } else { hint };
            return Err(failed("0A000", &message, Some(hint)));
        }
        if !has_written {
            return Err(attempt.without_vote(*holds_cursor, value).await);
        }
        let (cluster, database) = (context.cluster(), &context.account.database);
        let (origin, pid) = (attempt.server.node(), attempt.server.cancel.pid());
        let additional = cluster.additional(database);
        let name = additional.map_or_else(|| database.clone(), |it| it.id().gid_name(database));
        let not_replicated = || {
            let message = format!(
                "cannot commit with synapsedb.commit_scope \"{value}\": database \"{database}\" is not replicated"
            );
            failed("0A000", &message, Some(USE_LOCAL))
        };
        let service = context.transactions().await.ok_or_else(not_replicated)?;
        let state = Arc::clone(&cluster.state.borrow());
        let epoch = (context.route().to == Endpoint::Write).then_some(state.epoch);
        if epoch.is_some() && !cluster.is_writer(&state, database, origin) {
            let message = connection_loss::moved(origin, state.primary);
            return Err(failed("40001", &message, Some("Retry the transaction.")));
        }
        let announced = attempt.cancel.run_until_cancelled(service.announce(origin)).await;
        let announced = announced.unwrap_or_else(|| Err(canceled()));
        announced.map_err(|failure| NotPrepared::Failed(encode(&failure)))?;
        let gid = Gid::new(now(), origin, context.worker.markers.next(), &name);
        let gid = gid.ok_or_else(not_replicated)?;
        if !attempt.register(&gid, self.scope.written.name()).await? {
            return Err(attempt.without_vote(*holds_cursor, value).await);
        }
        // Outside the write endpoint, no lease ensures that the node knows which shards it owns.
        let is_unleased = epoch.is_none() && shards.is_distributed();
        let votes = if is_unleased { Votes::ALL } else { Votes::parse(attempt.column(1)) };
        attempt.prepare(&gid, value).await.inspect_err(|why| {
            if matches!(why, NotPrepared::Lost(_)) || attempt.is_prepared() {
                service.abort(&gid);
            }
        })?;
        Ok((service, CommitRequest { gid, scope, epoch, votes, pid, locks }))
    }

    /// Consumes the intercepted message and a Sync that follows it, and returns the response to them.
    pub(crate) fn respond(
        &mut self,
        client: &mut ClientStream,
        statements: &mut SessionStatements,
        commit: Commit,
        server: &mut Connection,
        responses: Responses,
        error: Option<Bytes>,
    ) -> Vec<u8> {
        let is_query = client.consume_message(b'Q');
        let is_complete = is_query || client.consume_message(b'E') && client.consume_message(b'S');
        let in_block = error.is_none() && commit.traits.has(Flags::BEGIN);
        self.marking.ended(in_block);
        self.requests.sent.note_block(if in_block { Block::Opens } else { Block::Closes });
        self.requests.sent.note_commit();
        self.scope.message_done();
        self.scope.has_responded = true;
        self.scope.is_skipping = error.is_some() && !is_complete;
        let mut messages = responses.notices;
        match error {
            Some(error) => messages.extend_from_slice(&error),
            None => put_message(&mut messages, backend::COMMAND_COMPLETE, &[b"COMMIT\0"]),
        }
        messages.extend_from_slice(&responses.reports);
        if is_query {
            self.requests.query();
            statements.query_sent(client, self, server);
        } else if is_complete {
            self.requests.sync();
            client.inbox.set_batch_open(false);
            server.expected.sync();
        } else {
            self.requests.message(b'E', None);
            client.inbox.set_fresh(true);
        }
        if is_complete {
            self.requests.sent.finish(server.expected.cycles());
            // The ReadyForQuery then resumes the requests that are waiting.
            client.pacing.pause();
            let status = if in_block { b"T" } else { b"I" };
            put_message(&mut messages, backend::READY_FOR_QUERY, &[status]);
        }
        messages
    }
}

impl Attempt<'_> {
    /// Registers the transaction as a global one, if it needs a vote. Returns whether it does.
    async fn register(&mut self, gid: &Gid, written: &str) -> Result<bool, NotPrepared> {
        let mut sql = PREPARE_GLOBAL.replace("$1", &literal(gid)).replace("$2", written);
        if self.commit.traits.has(Flags::BEGIN) {
            sql.push_str(CHAIN_COLUMNS);
        }
        let statements =
            &[violation::REQUEST_KEYS, sql.as_str()][usize::from(!self.shards.needs_keys())..];
        if let Some(error) =
            self.server.run_hidden(statements, Ending::Flush, &mut self.responses).await?
        {
            return Err(unchanged(&error));
        }
        Ok(self.column(0) != "f")
    }

    /// Lets a transaction that needs no vote commit as usual, provided that the commit itself cannot write.
    async fn without_vote(&mut self, holds_cursor: bool, scope: &str) -> NotPrepared {
        if !holds_cursor {
            return NotPrepared::NoVote;
        }
        let refuse = |how: &str| {
            let message = format!(
                "cannot commit a WITH HOLD cursor {how} while synapsedb.commit_scope is \"{scope}\""
            );
            failed("0A000", &message, Some(USE_LOCAL))
        };
        if self.commit.traits.has(Flags::BEGIN) {
            // The next transaction would inherit the read-only mode.
            return refuse("by COMMIT AND CHAIN");
        }
        let sql = include_str!("read_only_commit.sql");
        match self.server.run_hidden(&[sql], Ending::Flush, &mut self.responses).await {
            Ok(None) => NotPrepared::NoVote,
            Ok(Some(error)) if error_field(&error, b'C') == Some("25001") => {
                refuse("with an unreleased savepoint")
            }
            Ok(Some(error)) => unchanged(&error),
            Err(error) => NotPrepared::Lost(error),
        }
    }

    async fn prepare(&mut self, gid: &Gid, scope: &str) -> Result<(), NotPrepared> {
        let sql = format!("prepare transaction {}", literal(gid));
        // Outside a transaction block, PREPARE TRANSACTION would commit the implicit transaction.
        let statements = &["begin", sql.as_str()][usize::from(self.commit.in_block)..];
        match self.server.run_hidden(statements, Ending::Sync, &mut self.responses).await? {
            Some(error)
                if !self.column(1).is_empty()
                    && error_field(&error, b'C') == Some("0A000")
                    && error_field(&error, b'W').is_none() =>
            {
                Err(failed(
                    "0A000",
                    error_field(&error, b'M').unwrap_or_default(),
                    Some(shards::HINT),
                ))
            }
            Some(error) => Err(explain(&error, scope)),
            None if self.cancel.is_cancelled() => Err(NotPrepared::Failed(encode(&canceled()))),
            None if self.is_prepared() => Ok(()),
            None => Err(failed("XX000", "the server did not prepare the transaction", None)),
        }
    }

    fn is_prepared(&self) -> bool {
        self.responses.tag == b"PREPARE TRANSACTION\0"[..]
    }

    /// Waits for the coordinator's result, which a cancel request can turn into a failure but never replaces.
    async fn decide(
        &self,
        service: &dyn TransactionService,
        request: CommitRequest,
    ) -> Result<NodeId, CommitFailure> {
        let gid = request.gid.clone();
        let mut result = pin!(service.commit(request));
        if let Some(result) = self.cancel.run_until_cancelled(&mut result).await {
            return result;
        }
        service.abort(&gid);
        result.await.map_err(|why| if why.sqlstate == OUTCOME_UNKNOWN { why } else { canceled() })
    }

    /// Ends the transaction if it is still open.
    async fn roll_back(&mut self) -> io::Result<()> {
        let notices = self.responses.notices.len();
        // A late cancel request can interrupt the first ROLLBACK.
        for _ in 0..2 {
            if !self.responses.is_idle {
                self.server.run_hidden(&["rollback"], Ending::Sync, &mut self.responses).await?;
            }
        }
        self.responses.notices.truncate(notices);
        match self.responses.is_idle {
            true => Ok(()),
            false => Err(io::Error::other("could not roll back the transaction")),
        }
    }

    /// Starts the next transaction of COMMIT AND CHAIN. If that fails, the connection is cut, so that the client's
    /// next statement fails instead of running outside a transaction.
    async fn chain(&mut self) {
        let access = if self.column(4) == "on" { "only" } else { "write" };
        let not = if self.column(5) == "on" { "" } else { "not" };
        let sql =
            format!("begin isolation level {}, read {access}, {not} deferrable", self.column(3));
        let started = self.server.run_hidden(&[&sql], Ending::Sync, &mut self.responses).await;
        if !matches!(started, Ok(None)) {
            self.server.io.cut();
        }
    }

    /// A column of `prepare_global.sql`.
    fn column(&self, index: usize) -> &str {
        self.responses.row.get(index).and_then(Option::as_deref).unwrap_or_default()
    }
}

/// The GID as a string constant in ASCII, which has the same meaning in every client encoding.
fn literal(gid: &Gid) -> String {
    let mut text = "E'".to_owned();
    for character in gid.to_string().chars() {
        if character.is_ascii_alphanumeric() || matches!(character, ':' | '_' | '-') {
            text.push(character);
        } else {
            let _ = write!(text, "\\U{:08x}", u32::from(character));
        }
    }
    text + "'"
}

fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_unix_us(since_epoch.as_micros() as i64)
}

/// Names the commit scope in the errors for transactions that PostgreSQL cannot prepare.
fn explain(error: &[u8], scope: &str) -> NotPrepared {
    let field = |tag| error_field(error, tag);
    let hint = match (field(b'C'), field(b'R')) {
        (Some(_), Some("MarkAsPreparing")) => {
            format!("Increase max_prepared_transactions on every node. {USE_LOCAL}")
        }
        // An error with a context comes from a deferred trigger.
        (Some("0A000"), _) if field(b'W').is_none() => USE_LOCAL.to_owned(),
        _ => return unchanged(error),
    };
    let cause = field(b'M').unwrap_or("the transaction cannot be prepared");
    let message = format!("cannot commit with synapsedb.commit_scope \"{scope}\": {cause}");
    failed(field(b'C').unwrap_or("0A000"), &message, Some(&hint))
}

fn unchanged(body: &[u8]) -> NotPrepared {
    NotPrepared::Failed(messages::message(backend::ERROR_RESPONSE, &[body]))
}

fn failed(sqlstate: &str, message: &str, hint: Option<&str>) -> NotPrepared {
    NotPrepared::Failed(messages::error(sqlstate, message, Some(ROLLED_BACK), hint))
}

fn canceled() -> CommitFailure {
    CommitFailure {
        sqlstate: "57014".to_owned(),
        message: "canceling statement due to user request".to_owned(),
        detail: Some(ROLLED_BACK.to_owned()),
        hint: None,
        violation: None,
    }
}

fn encode(failure: &CommitFailure) -> Bytes {
    let CommitFailure { sqlstate, message, detail, hint, .. } = failure;
    messages::error(sqlstate, message, detail.as_deref(), hint.as_deref())
}
