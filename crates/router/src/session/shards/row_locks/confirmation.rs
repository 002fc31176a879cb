//! Fetches the server's list of rows to lock, and locks these rows through the lock sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use synapsedb_cluster::lock_service::{LockError, LockRequest, StatementView};
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::Shard;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::quote;
use synapsedb_pg::wire::backend;

use super::ledger::{Conditions, Ledger, Plan, ROWS_MAX, Request};
use super::span::{Span, WaitPolicy};
use super::wait::{self, Failure, Waiter};
use super::{ReadyState, Retry, RowLocks, Sessions};
use crate::servers::connection::Connection;
use crate::servers::hidden_statements::{Ending, Responses};
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;
use crate::session::shards::NEEDS_VOTES;
use crate::wire::messages::{self, HEADER_BYTES, error_field, put_message};
use crate::wire::request::messages_of;

/// The most rows in one call to a server or a node.
const BATCH_ROWS: usize = 1000;
/// The most savepoints of one lock session. Each needs an entry in the server's lock table.
const SAVEPOINTS_MAX: usize = 64;
/// How long the first retry waits for a lock that it may not need. The time doubles with each further failure.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of `synapsedb.take_row_locks()`.
#[derive(Deserialize)]
struct Status {
    transaction: Option<String>,
    batch: u32,
    has_more: bool,
    start_us: i64,
    keeps_snapshot: bool,
    lock_timeout_ms: u64,
    statement_timeout_ms: u64,
    has_triggers: bool,
    tables: Vec<String>,
}

/// The fields that all requests of one plan share.
#[derive(Default)]
struct Template {
    batch: u32,
    lock_timeout_ms: u64,
    view: Option<(StatementView, Instant)>,
    places: Vec<String>,
}

impl RowLocks {
    /// Confirms the locks before the ReadyForQuery at the start of the server's input, and puts the result there.
    pub(crate) async fn confirm_request(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> io::Result<()> {
        server.inbox.drain(..HEADER_BYTES + 1);
        let mut messages = Vec::new();
        let error = self.confirm(context, server, Ending::Sync, &mut messages).await?;
        error.iter().for_each(|body| put_message(&mut messages, backend::ERROR_RESPONSE, &[body]));
        let status = if error.is_some() { b"E" } else { b"T" };
        put_message(&mut messages, backend::READY_FOR_QUERY, &[status]);
        server.inbox.splice(..0, messages);
        self.ready = ReadyState::Released;
        Ok(())
    }

    /// Confirms the locks before a commit. Returns the notices for the client, or `None` if the commit must fail.
    pub(crate) async fn confirm_commit(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut notices = Vec::new();
        let error = self.confirm(context, server, Ending::Flush, &mut notices).await?;
        self.transaction.failure =
            error.map(|body| messages::message(backend::ERROR_RESPONSE, &[&body]));
        Ok(self.transaction.failure.is_none().then_some(notices))
    }

    /// Takes the locks of the failed attempt that this transaction repeats, as far as they are available. Returns the
    /// statement that raises an error if the transaction must not continue.
    pub(crate) async fn lock_in_advance(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> Option<String> {
        let is_retry = std::mem::take(&mut self.transaction.is_retry);
        let Retry { failures, ledger, ranges, commands, first_use, .. } =
            self.retry.take_if(|_| is_retry)?;
        (self.transaction.failures, self.transaction.ledger) = (failures, ledger);
        (self.transaction.ranges, self.transaction.repeated) = (ranges, commands);
        self.transaction.first_use = Some(first_use);
        let timeout = ADVANCE_TIMEOUT * 2_u32.pow(failures.min(8) - 1);
        let template =
            Template { lock_timeout_ms: timeout.as_millis() as u64, ..Template::default() };
        let mut waiter = Waiter { context, server, ending: Ending::Sync, deadline: None };
        let others = self.open_sessions(&waiter).await.ok()?;
        let plan = self.transaction.ledger.plan_retry(&others);
        let locked = match self.lock_ranges(&mut waiter, &others, &template).await {
            Ok(()) => self.lock(&mut waiter, plan, &template).await,
            Err(failure) => Err(failure),
        };
        match locked {
            Err(Failure::Lock(node, error @ LockError::Canceled)) => {
                Some(wait::error_sql(node, &error, false, true))
            }
            Ok(()) | Err(_) => None,
        }
    }

    /// Returns the body of the ErrorResponse with which the transaction has failed, if it has.
    async fn confirm(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        ending: Ending,
        notices: &mut Vec<u8>,
    ) -> io::Result<Option<Bytes>> {
        let span = std::mem::take(&mut self.span);
        let mut waiter = Waiter { context, server, ending, deadline: None };
        let sql = match self.confirm_span(&mut waiter, &span, notices).await {
            Ok(()) => return Ok(None),
            Err(Failure::Lost(error)) => return Err(error),
            Err(Failure::Server(error)) => return Ok(Some(error)),
            Err(Failure::StatementTimeout) => {
                raise("57014", "canceling statement due to statement timeout", "", "")
            }
            Err(Failure::Lock(node, error)) => {
                self.transaction.has_failed |=
                    matches!(error, LockError::Conflict(_) | LockError::Deadlock(_));
                let is_nowait = span.policy == WaitPolicy::NoWait && span.commands <= 1;
                wait::error_sql(node, &error, is_nowait, span.policy == WaitPolicy::Wait)
            }
        };
        server.run_hidden(&[&sql], ending, &mut Responses::default()).await
    }

    async fn confirm_span(
        &mut self,
        waiter: &mut Waiter<'_>,
        span: &Span,
        notices: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        self.transaction.batch += 1;
        let (batch, mut requests) = (self.transaction.batch, Vec::new());
        let mut status = take(waiter, Some(span), batch, &mut requests, notices).await?;
        self.follow(waiter, span, &status).await?;
        let timeout = Duration::from_millis(status.statement_timeout_ms);
        waiter.deadline =
            span.started.filter(|_| !timeout.is_zero()).map(|started| started + timeout);
        let mut is_compound = span.commands > 1 || span.runs_code;
        loop {
            is_compound |= status.has_triggers;
            if !requests.is_empty() && (!status.has_more || requests.len() >= ROWS_MAX) {
                // The locks must precede the snapshot.
                let first_use = if status.keeps_snapshot { 0 } else { span.first_command };
                self.transaction.first_use.get_or_insert(first_use);
                let policy = span.policy;
                let conditions =
                    Conditions { keeps_snapshot: status.keeps_snapshot, is_compound, policy };
                let (plan, places) =
                    self.plan(waiter, &status, std::mem::take(&mut requests), conditions).await?;
                let Status { lock_timeout_ms, .. } = status;
                self.lock(
                    waiter,
                    plan,
                    &Template { batch, lock_timeout_ms, view: view(span, &status), places },
                )
                .await?;
            }
            if !status.has_more {
                break;
            }
            status = take(waiter, None, batch, &mut requests, notices).await?;
        }
        let lost = self.transaction.sessions.as_ref().and_then(|it| it.remote.lost_node());
        let reason =
            || LockError::Unavailable("it has lost the row locks of the transaction".to_owned());
        lost.map_or(Ok(()), |node| Err(Failure::Lock(node, reason())))
    }

    /// Releases the locks of a transaction that has ended, or those after the savepoint to which it has rolled back.
    async fn follow(
        &mut self,
        waiter: &mut Waiter<'_>,
        span: &Span,
        status: &Status,
    ) -> Result<(), Failure> {
        let transaction = &mut self.transaction;
        let Some(sessions) = &mut transaction.sessions else { return Ok(()) };
        if sessions.xid.is_some() && sessions.xid != status.transaction {
            sessions.remote.release().await;
            (transaction.sessions, transaction.ledger) = Default::default();
            return Ok(());
        } else if !span.rolls_back || transaction.retains_locks {
            return Ok(());
        }
        transaction.ledger.roll_back(status.batch);
        for (node, (_, batches)) in &mut sessions.savepoints {
            let later = batches.split_off(batches.partition_point(|batch| *batch <= status.batch));
            if let Some(first) = later.first() {
                let request = LockRequest { roll_back_to: Some(*first), ..LockRequest::default() };
                waiter.lock(&*sessions.remote, *node, request, &[]).await?;
            }
        }
        Ok(())
    }

    /// Returns the locks for some requests, and the local versions of the rows of other owners.
    async fn plan(
        &mut self,
        waiter: &Waiter<'_>,
        status: &Status,
        requests: Vec<Request>,
        conditions: Conditions,
    ) -> Result<(Plan, Vec<String>), Failure> {
        let transaction = &mut self.transaction;
        if !transaction.uses_sessions
            && transaction.ranges.is_none()
            && let Some(sessions) =
                transaction.sessions.take_if(|_| !transaction.ledger.has_any(&requests))
        {
            // This attempt is not a retry, but the same statements for other rows.
            sessions.remote.release().await;
            transaction.ledger = Ledger::default();
        }
        let others = self.open_sessions(waiter).await?;
        self.transaction.uses_sessions = true;
        self.transaction.sessions.iter_mut().for_each(|it| it.xid.clone_from(&status.transaction));
        let (state, database) =
            (waiter.context.cluster().state.borrow(), waiter.context.database_id());
        let (mut plan, mut places) = (Plan::new(), Vec::new());
        for request in requests {
            let shard = database.zip(Shard::new(request.vote));
            let owner =
                shard.map_or(state.primary, |(database, shard)| state.owner_of(database, shard));
            let planned = plan.len();
            self.transaction.ledger.plan(&request, owner, &others, conditions, &mut plan);
            if plan.len() > planned
                && owner != Some(waiter.server.node())
                && places.len() < BATCH_ROWS
            {
                places.push(request.place);
            }
        }
        Ok((plan, places))
    }

    /// Makes moves of shards wait for the transaction, and returns the other writers.
    async fn open_sessions(&mut self, waiter: &Waiter<'_>) -> Result<Vec<NodeId>, Failure> {
        let (context, node) = (waiter.context, waiter.server.node());
        let unavailable =
            |reason: &str| Failure::Lock(node, LockError::Unavailable(reason.to_owned()));
        while !context.try_use_shard_map() {
            context.cluster().shard_pause.ended().await;
        }
        let state = context.cluster().state.borrow().clone();
        let map = context.database_id().and_then(|database| state.shards_in(database));
        let map = map.ok_or_else(|| unavailable("the database has been dropped"))?;
        match &self.transaction.sessions {
            Some(sessions) if sessions.shard_version == map.version => {}
            Some(_) => return Err(unavailable("the owners of the shards have changed")),
            None => {
                let service = context.transactions().await;
                let service =
                    service.ok_or_else(|| unavailable("the database is not replicated"))?;
                let id = uuid::Uuid::new_v4().to_string();
                self.transaction.sessions = Some(Sessions {
                    remote: service.remote_locks(id, node, waiter.server.cancel.pid()),
                    xid: None,
                    shard_version: map.version,
                    savepoints: BTreeMap::new(),
                });
            }
        }
        let writers = BTreeSet::from_iter(map.owners().chain(state.primary));
        Ok(writers.into_iter().filter(|other| *other != node).collect())
    }

    /// Locks all rows that the statements of the failed attempts could have changed.
    async fn lock_ranges(
        &self,
        waiter: &mut Waiter<'_>,
        nodes: &[NodeId],
        template: &Template,
    ) -> Result<(), Failure> {
        let ranges = Vec::from_iter(self.transaction.ranges.iter().flatten().cloned());
        let Some(sessions) = self.transaction.sessions.as_ref().filter(|_| !ranges.is_empty())
        else {
            return Ok(());
        };
        for node in nodes {
            let (ranges, lock_timeout_ms) = (ranges.clone(), template.lock_timeout_ms);
            let request = LockRequest { ranges, lock_timeout_ms, ..LockRequest::default() };
            waiter.lock(&*sessions.remote, *node, request, &[]).await?;
        }
        Ok(())
    }

    /// Takes the locks one node after another, so that a transaction waits in only one place.
    async fn lock(
        &mut self,
        waiter: &mut Waiter<'_>,
        plan: Plan,
        template: &Template,
    ) -> Result<(), Failure> {
        let (transaction, plan) = (&mut self.transaction, Vec::from_iter(plan));
        let Some(sessions) = &mut transaction.sessions else { return Ok(()) };
        let groups = plan.chunk_by(|(a, _), (b, _)| (a.is_copy, a.node) == (b.is_copy, b.node));
        for rows in groups.flat_map(|group| group.chunks(BATCH_ROWS)) {
            let (node, is_copy, batch) = (rows[0].0.node, rows[0].0.is_copy, template.batch);
            let (known, batches) = sessions.savepoints.entry(node).or_default();
            let is_new = batch > 0
                && std::mem::replace(known, transaction.savepoints) != transaction.savepoints;
            // Additional savepoints serve only to release the waiters as soon as the transaction rolls back.
            let limit =
                if is_new { SAVEPOINTS_MAX } else { usize::from(*known > 0) * SAVEPOINTS_MAX / 4 };
            let has_savepoint = batches.len() < limit && batches.last() != Some(&batch);
            let view = template.view.clone().map(|(view, started)| StatementView {
                age_ms: started.elapsed().as_millis() as u64,
                ..view
            });
            let request = LockRequest {
                roll_back_to: None,
                ranges: Vec::new(),
                savepoint: has_savepoint.then_some(batch),
                lock_timeout_ms: template.lock_timeout_ms,
                rows: rows.iter().map(|(_, lock)| lock.clone()).collect(),
                view,
            };
            batches.extend(request.savepoint);
            let places = if is_copy { &[] } else { &template.places[..] };
            let missing = waiter.lock(&*sessions.remote, node, request, places).await?;
            for (_, (row, lock)) in
                rows.iter().enumerate().filter(|(at, _)| missing.binary_search(at).is_err())
            {
                transaction.ledger.confirm(row, lock.mode, batch);
            }
        }
        Ok(())
    }
}

/// Takes requests from the server's list. The first call for a span completes the list.
async fn take(
    waiter: &mut Waiter<'_>,
    span: Option<&Span>,
    batch: u32,
    requests: &mut Vec<Request>,
    notices: &mut Vec<u8>,
) -> Result<Status, Failure> {
    let find = span.map(|span| {
        let claims = Vec::from_iter(span.claims.iter().map(String::as_str)).join(",");
        format!("select synapsedb.find_row_locks({})", quote::literal(&format!("[{claims}]")))
    });
    let take = format!("select synapsedb.take_row_locks({batch}, {BATCH_ROWS})");
    let statements = Vec::from_iter(find.iter().chain([&take]).map(String::as_str));
    let mut responses = Responses::default();
    if let Some(error) =
        waiter.server.run_hidden(&statements, waiter.ending, &mut responses).await?
    {
        return Err(Failure::Server(error));
    }
    let mut rows = Vec::new();
    for (tag, body) in messages_of(&responses.notices) {
        match error_field(body, b'c').filter(|_| error_field(body, b'C') == Some(NEEDS_VOTES)) {
            // User code may have sent the earlier notices.
            Some("start") => rows.clear(),
            Some("row") => rows.push(error_field(body, b'M').unwrap_or_default()),
            Some(_) => {}
            None => put_message(notices, tag, &[body]),
        }
    }
    notices.append(&mut responses.reports);
    for row in rows {
        requests.push(decode(row)?);
    }
    let status = responses.row.first().and_then(Option::as_deref).unwrap_or_default();
    decode(status)
}

/// The server sends JSON in hexadecimal digits, which every client encoding preserves.
fn decode<T: DeserializeOwned>(digits: &str) -> Result<T, Failure> {
    let json = hex::decode(digits).map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&json).map_err(io::Error::other)?)
}

/// The statements' view of the data, and the time since which they have had that view.
fn view(span: &Span, status: &Status) -> Option<(StatementView, Instant)> {
    let round = if status.keeps_snapshot { &span.first_round } else { &span.round }.as_ref()?;
    let transaction_start = Timestamp::from_unix_us(status.start_us);
    Some((
        StatementView {
            seen: round.seen.clone()?,
            age_ms: 0,
            transaction_start,
            tables: status.tables.clone(),
        },
        round.started,
    ))
}
