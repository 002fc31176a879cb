//! The pipelined session of an apply worker. Many transactions are in flight, and responses are read while further
//! statements are sent.

pub(crate) mod bind;

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use bytes::{Buf as _, Bytes};
use postgres_protocol::message::frontend;
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::conn::{Connection, Reader, Writer};
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::server_errors::is_transient;

use crate::failure::{ApplyError, ApplyResult, CANCELED, Cause, ChangeError, ChangeResult};
use bind::SharedBuffers;

/// One parameter of a statement.
#[derive(Clone, Copy)]
pub(crate) enum Parameter<'a> {
    /// SQL NULL.
    Null,
    /// The type's text form.
    Text(&'a [u8]),
    /// The type's binary form.
    Binary(&'a [u8]),
}

impl<'a> Parameter<'a> {
    /// A string, or NULL.
    pub(crate) fn optional(text: Option<&'a str>) -> Self {
        text.map_or(Self::Null, |text| Self::Text(text.as_bytes()))
    }

    /// The text form, or `None` for NULL.
    ///
    /// # Errors
    /// The value is binary, or not UTF-8.
    pub(crate) fn to_text(self) -> Result<Option<Cow<'a, str>>> {
        Ok(match self {
            Self::Null => None,
            Self::Text(bytes) => {
                Some(std::str::from_utf8(bytes).context("a value is not UTF-8")?.into())
            }
            // A `"char"`.
            Self::Binary([byte]) => Some(format!("\\{byte:03o}").into()),
            Self::Binary(_) => return Err(anyhow!("a value is not in text form")),
        })
    }
}

/// Determines how the response to a statement is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The result is ignored.
    Other,
    /// A change of one row. If it affects none, a newer local row has won or the row was deleted.
    Row,
    /// A query whose rows are wanted.
    Lookup,
    /// The n-th DDL statement of its transaction.
    Ddl(usize),
    /// A procedure or a set of changes, which returns how many of its rows changed nothing.
    Call,
}

/// The result of a transaction or a run.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The transaction, or the last transaction of a run.
    pub(crate) commit_lsn: Lsn,
    /// The number of transactions, which exceeds one only for a run.
    pub(crate) transactions: u64,
    /// The server's error, if any. After an error, all later transactions fail their check of the commit order.
    pub(crate) error: Option<ServerError>,
    /// The index of the DDL statement that failed, if any.
    pub(crate) failed_ddl: Option<usize>,
    /// The number of changes that affected no row.
    pub(crate) ineffective: u64,
}

/// A response that the server has yet to send.
enum ExpectedResponse {
    /// A statement that is prepared, by its name.
    Prepared(String),
    Statement(Purpose),
    Sync(Option<SentTransactions>),
}

/// The transaction or run that a Sync message ends.
struct SentTransactions {
    commit_lsn: Lsn,
    transactions: u64,
}

/// A connection that applies transactions.
pub(crate) struct ApplySession {
    /// The process ID of the backend.
    pub(crate) pid: u32,
    /// The session's statement timeout.
    row_timeout_ms: u64,
    reader: Reader,
    writer: Writer,
    expected: VecDeque<ExpectedResponse>,
    outcomes: VecDeque<Outcome>,
    error: Option<ServerError>,
    failed_ddl: Option<usize>,
    ineffective: u64,
    rows: Vec<Vec<Option<Bytes>>>,
    lookup_done: bool,
    affected: u64,
    in_flight: usize,
    /// Statements whose preparation was skipped, since the transaction had failed before.
    unprepared: Vec<String>,
    /// The server has rejected a statement, and ignores all messages until the next Sync.
    skips: bool,
    named: HashMap<String, NamedStatement>,
    owner_code: OwnerCode,
    shared: SharedBuffers,
    /// Whether the next statement returns its rows in binary format.
    binary_results: bool,
}

struct NamedStatement {
    sql: String,
    /// Whether the server certainly has this text under the name. If not, it is prepared again before its next use.
    is_intact: bool,
}

/// The session's state regarding the code of ordinary roles.
#[derive(Default)]
struct OwnerCode {
    /// A statement that runs such code is in flight. If it fails, the server has not checked whether the code has
    /// replaced prepared statements.
    in_flight: bool,
    /// [`as_owner::FINISH`] must run before the commit.
    unfinished: bool,
    /// Each statement fires its deferred triggers itself.
    immediate: bool,
}

/// The result of a statement.
pub(crate) struct StatementResult {
    /// The returned rows, in text form unless [`ApplySession::request_binary_results`] was called.
    pub(crate) rows: Vec<Vec<Option<Bytes>>>,
    /// The number of rows that the statement affected.
    pub(crate) affected: u64,
}

impl ApplySession {
    pub(crate) fn new(connection: Connection, row_timeout_ms: u64) -> Self {
        let pid = connection.backend_pid();
        let (reader, writer) = connection.split();
        Self {
            pid,
            row_timeout_ms,
            reader,
            writer,
            expected: VecDeque::new(),
            outcomes: VecDeque::new(),
            error: None,
            failed_ddl: None,
            ineffective: 0,
            rows: Vec::new(),
            lookup_done: false,
            affected: 0,
            in_flight: 0,
            unprepared: Vec::new(),
            skips: false,
            named: HashMap::new(),
            owner_code: OwnerCode::default(),
            shared: SharedBuffers::default(),
            binary_results: false,
        }
    }

    /// Announces that parameters may be slices of these bytes, until [`ApplySession::unshare`].
    pub(crate) fn share(&mut self, bytes: &Bytes) {
        self.shared.add(bytes);
    }

    /// Releases the bytes that were shared.
    pub(crate) fn unshare(&mut self) {
        self.shared = SharedBuffers::default();
    }

    /// Keeps a value for later, without a copy if it lies within shared bytes.
    pub(crate) fn retain(&self, value: &[u8]) -> Bytes {
        self.shared.slice(value).unwrap_or_else(|| Bytes::copy_from_slice(value))
    }

    /// Makes the next statement return `bytea` columns as raw bytes. Its other columns must be of type `text`.
    pub(crate) fn request_binary_results(&mut self) {
        self.binary_results = true;
    }

    /// Announces that the next statement may run code of an ordinary role.
    pub(crate) fn expect_owner_code(&mut self) {
        self.owner_code.in_flight = true;
    }

    /// Records that an owner statement is sent next, and returns the statement in the form that the open transaction
    /// needs.
    pub(crate) fn owner_statement(&mut self, statement: OwnerStatement) -> OwnerStatement {
        (self.owner_code.in_flight, self.owner_code.unfinished) = (true, true);
        if self.owner_code.immediate { statement } else { statement.deferred() }
    }

    /// Sets whether the deferred triggers of an [`OwnerStatement`] fire at its end instead of before the commit.
    pub(crate) fn fire_triggers_immediately(&mut self, immediate: bool) {
        self.owner_code.immediate = immediate;
    }

    /// Queues the cleanup that must precede the commit if owners' code has run, and returns whether any has.
    pub(crate) fn finish_owner_code(&mut self) -> Result<bool> {
        self.owner_code.immediate = false;
        if !std::mem::take(&mut self.owner_code.unfinished) {
            return Ok(false);
        }
        self.expect_owner_code();
        self.queue(as_owner::FINISH, &[])?;
        Ok(true)
    }

    /// Whether an outcome is available or a transaction is in flight.
    pub(crate) fn busy(&self) -> bool {
        self.in_flight > 0 || !self.outcomes.is_empty()
    }

    /// The number of transactions and runs that await a response.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Bytes that wait to be sent.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.writer.unsent_bytes()
    }

    /// Prepares a statement; its failure is the failure of the transaction in which it is first used.
    pub(crate) fn prepare(&mut self, name: &str, sql: &str) -> Result<()> {
        if !name.is_empty() {
            // An owner's code may have taken the name.
            frontend::close(b'S', name, self.writer.buffer())?;
            let statement = NamedStatement { sql: sql.to_owned(), is_intact: !self.skips };
            self.named.insert(name.to_owned(), statement);
        }
        frontend::parse(name, sql, [], self.writer.buffer())?;
        match self.skips {
            true => self.unprepared.push(name.to_owned()),
            false => self.expected.push_back(ExpectedResponse::Prepared(name.to_owned())),
        }
        Ok(())
    }

    /// Prepares a statement when it is first executed.
    pub(crate) fn prepare_lazily(&mut self, name: &str, sql: &str) {
        self.named
            .insert(name.to_owned(), NamedStatement { sql: sql.to_owned(), is_intact: false });
    }

    /// Executes a prepared statement.
    pub(crate) fn execute(
        &mut self,
        name: &str,
        parameters: &[Parameter<'_>],
        purpose: Purpose,
    ) -> Result<()> {
        if let Some(NamedStatement { sql, is_intact: false }) = self.named.get(name) {
            self.prepare(name, &sql.clone())?;
        }
        let binary_results = std::mem::take(&mut self.binary_results);
        bind::write(&mut self.writer, name, parameters, &self.shared, binary_results)?;
        frontend::execute("", 0, self.writer.buffer())?;
        if !self.skips {
            self.expected.push_back(ExpectedResponse::Statement(purpose));
        }
        Ok(())
    }

    /// Sets the statement timeout for the rest of the open transaction. Zero disables the timeout.
    pub(crate) fn limit_statements(&mut self, limit_ms: u64) -> Result<()> {
        let limit = limit_ms.to_string();
        self.execute("limit", &[Parameter::Text(limit.as_bytes())], Purpose::Other)
    }

    /// Returns to the session's statement timeout.
    pub(crate) fn restore_timeout(&mut self) -> Result<()> {
        self.limit_statements(self.row_timeout_ms)
    }

    /// Ends a transaction: the server commits it unless one of its statements failed.
    pub(crate) fn sync(&mut self, commit_lsn: Lsn) {
        self.sync_run(commit_lsn, 1);
    }

    /// Ends a call that applies a run of transactions.
    pub(crate) fn sync_run(&mut self, last: Lsn, transactions: u64) {
        let sent = SentTransactions { commit_lsn: last, transactions };
        frontend::sync(self.writer.buffer());
        self.skips = false;
        self.expected.push_back(ExpectedResponse::Sync(Some(sent)));
        self.in_flight += 1;
    }

    /// Runs one statement and waits for it, inside the open transaction block or as its own transaction.
    ///
    /// # Errors
    /// The connection is lost. An error from the server is returned as the inner error.
    pub(crate) async fn run(
        &mut self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Result<StatementResult, ServerError>> {
        self.prepare("", sql)?;
        self.execute("", parameters, Purpose::Lookup)?;
        self.run_queued().await
    }

    /// Like [`ApplySession::run`], for the queued statements. Returns the rows of all lookups among them.
    pub(crate) async fn run_queued(&mut self) -> Result<Result<StatementResult, ServerError>> {
        self.end_batch().await?;
        Ok(match self.error.take() {
            Some(error) => Err(error),
            None => Ok(StatementResult {
                rows: std::mem::take(&mut self.rows),
                affected: self.affected,
            }),
        })
    }

    /// Runs a statement without which the transaction at `lsn` fails.
    pub(crate) async fn run_required(
        &mut self,
        lsn: Lsn,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ApplyResult<StatementResult> {
        self.run(sql, parameters)
            .await?
            .map_err(|error| ApplyError::failed(lsn, Cause::Server(error.into())))
    }

    /// Runs a statement for one change of the transaction at `lsn`. An error is attributed either to the change or to
    /// the whole transaction.
    pub(crate) async fn run_for_change(
        &mut self,
        lsn: Lsn,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<StatementResult> {
        let (started, timeout) = (Instant::now(), Duration::from_millis(self.row_timeout_ms));
        self.run(sql, parameters).await?.map_err(|error| {
            // Only a timeout is the fault of the row, whereas a cancellation by another session is not.
            let is_canceled = error.sqlstate == CANCELED && started.elapsed() < timeout;
            match is_canceled || is_transient(&error.sqlstate) || error.is_fatal() {
                true => {
                    ChangeError::Transaction(ApplyError::failed(lsn, Cause::Server(error.into())))
                }
                false => {
                    ChangeError::Row { reason: error.to_string(), sqlstate: Some(error.sqlstate) }
                }
            }
        })
    }

    /// Queues a statement. If it fails, so does the next call of [`ApplySession::run`].
    pub(crate) fn queue(&mut self, sql: &str, parameters: &[Parameter<'_>]) -> Result<()> {
        self.prepare("", sql)?;
        self.execute("", parameters, Purpose::Other)
    }

    /// Sends a Sync message, and waits until the server is ready.
    async fn end_batch(&mut self) -> Result<()> {
        self.rows.clear();
        self.affected = 0;
        frontend::sync(self.writer.buffer());
        self.skips = false;
        self.expected.push_back(ExpectedResponse::Sync(None));
        while !self.expected.is_empty() {
            // Sends and receives concurrently, because the server may block until its responses are read.
            self.exchange().await?;
        }
        Ok(())
    }

    /// Abandons the transactions in flight, and returns the statements that must be prepared again. The caller must
    /// query the progress to learn which transactions have committed.
    ///
    /// # Errors
    /// The connection is lost.
    pub(crate) async fn reset(&mut self) -> Result<Vec<String>> {
        // Fails the open transaction, so that the Sync does not commit a part of it.
        self.prepare("", "select synapsedb.unmet()")?;
        self.execute("", &[], Purpose::Other)?;
        self.end_batch().await?;
        self.outcomes.clear();
        self.error = None;
        self.failed_ddl = None;
        self.ineffective = 0;
        Ok(std::mem::take(&mut self.unprepared))
    }

    /// Runs statements outside of any applied transaction and waits for them.
    pub(crate) async fn query(&mut self, sql: &str) -> Result<Vec<Vec<Option<Bytes>>>> {
        frontend::query(sql, self.writer.buffer())?;
        self.expected.push_back(ExpectedResponse::Sync(None));
        self.rows.clear();
        self.writer.flush().await?;
        while !self.expected.is_empty() {
            let (tag, body) = self.reader.next().await?;
            self.handle_response(tag, body)?;
        }
        match self.error.take() {
            Some(error) => Err(SqlFailure(error).into()),
            None => Ok(std::mem::take(&mut self.rows)),
        }
    }

    /// Runs a prepared query inside of the open transaction and waits for its rows; `None` if the transaction failed.
    pub(crate) async fn lookup(
        &mut self,
        name: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Option<Vec<Vec<Option<Bytes>>>>> {
        self.rows.clear();
        self.lookup_done = false;
        self.execute(name, parameters, Purpose::Lookup)?;
        frontend::flush(self.writer.buffer());
        loop {
            self.exchange().await?;
            if self.failing() {
                return Ok(None);
            }
            if self.lookup_done {
                return Ok(Some(std::mem::take(&mut self.rows)));
            }
        }
    }

    /// Sends and receives until less than `bytes` wait to be sent.
    pub(crate) async fn drain_to(&mut self, bytes: usize) -> Result<()> {
        while self.unsent_bytes() > bytes {
            self.exchange().await?;
        }
        Ok(())
    }

    /// Sends buffered messages until an outcome arrives. Cancel safe. Never returns if nothing is in flight.
    pub(crate) async fn outcome(&mut self) -> Result<Outcome> {
        loop {
            if let Some(outcome) = self.outcomes.pop_front() {
                return Ok(outcome);
            }
            self.exchange().await?;
        }
    }

    /// An outcome that is already known.
    pub(crate) fn known_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Whether a transaction has failed, so that further statements would fail too.
    pub(crate) fn failing(&self) -> bool {
        self.error.is_some() || self.outcomes.iter().any(|outcome| outcome.error.is_some())
    }

    /// The failure of the open transaction, whose end was not sent yet.
    pub(crate) fn take_open_failure(&mut self) -> Option<(ServerError, Option<usize>)> {
        Some((self.error.take()?, self.failed_ddl.take()))
    }

    async fn exchange(&mut self) -> Result<()> {
        let unsent = self.unsent_bytes() > 0;
        tokio::select! {
            biased;
            message = self.reader.next() => {
                let (tag, body) = message?;
                self.handle_response(tag, body)?;
                while self.reader.buffered() {
                    let (tag, body) = self.reader.next().await?;
                    self.handle_response(tag, body)?;
                }
            }
            sent = self.writer.flush(), if unsent => sent?,
        }
        Ok(())
    }

    fn handle_response(&mut self, tag: u8, body: Bytes) -> Result<()> {
        match tag {
            b'1' => {
                if matches!(self.expected.front(), Some(ExpectedResponse::Prepared(_))) {
                    self.expected.pop_front();
                }
            }
            b'C' | b'I' => {
                if let Some(ExpectedResponse::Statement(purpose)) = self.expected.front() {
                    match purpose {
                        Purpose::Row if affected_none(&body) => self.ineffective += 1,
                        Purpose::Lookup => {
                            self.lookup_done = true;
                            self.affected =
                                synapsedb_pg::wire::backend::command_rows(&body).unwrap_or(0);
                        }
                        Purpose::Row | Purpose::Other | Purpose::Ddl(_) | Purpose::Call => {}
                    }
                    self.expected.pop_front();
                }
            }
            b'D' => match self.expected.front() {
                Some(
                    ExpectedResponse::Statement(Purpose::Lookup) | ExpectedResponse::Sync(None),
                ) => {
                    self.rows.push(data_row(body)?);
                }
                Some(ExpectedResponse::Statement(Purpose::Call)) => {
                    self.ineffective += text(&data_row(body)?, 0)?.parse::<u64>()?;
                }
                Some(
                    ExpectedResponse::Statement(_)
                    | ExpectedResponse::Prepared(_)
                    | ExpectedResponse::Sync(Some(_)),
                )
                | None => {}
            },
            b'E' => self.record_error(ServerError::parse(&body)),
            b'Z' => {
                self.ready()?;
                self.owner_code.in_flight &= !self.expected.is_empty();
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles an ErrorResponse message.
    fn record_error(&mut self, error: ServerError) {
        if let Some(ExpectedResponse::Statement(Purpose::Ddl(index))) = self.expected.front() {
            self.failed_ddl = Some(*index);
        }
        if self.owner_code.in_flight {
            self.named.values_mut().for_each(|named| named.is_intact = false);
        }
        // The server skips everything up to the next Sync.
        loop {
            match self.expected.front() {
                Some(ExpectedResponse::Statement(_)) => {}
                Some(ExpectedResponse::Prepared(name)) => {
                    self.named.entry(name.clone()).and_modify(|named| named.is_intact = false);
                    self.unprepared.push(name.clone());
                }
                Some(ExpectedResponse::Sync(_)) | None => break,
            }
            self.expected.pop_front();
        }
        // If that Sync has not been sent yet, the server also skips the following messages.
        self.skips = self.expected.is_empty();
        self.error.get_or_insert(error);
    }

    fn ready(&mut self) -> Result<()> {
        match self.expected.pop_front() {
            Some(ExpectedResponse::Sync(Some(SentTransactions { commit_lsn, transactions }))) => {
                let error = self.error.take();
                let (failed_ddl, ineffective) =
                    (self.failed_ddl.take(), std::mem::take(&mut self.ineffective));
                self.outcomes.push_back(Outcome {
                    commit_lsn,
                    transactions,
                    error,
                    failed_ddl,
                    ineffective,
                });
                self.in_flight -= 1;
                Ok(())
            }
            Some(ExpectedResponse::Sync(None)) => Ok(()),
            Some(ExpectedResponse::Statement(_) | ExpectedResponse::Prepared(_)) | None => {
                Err(anyhow!("unexpected ReadyForQuery message from the server"))
            }
        }
    }
}

/// An error that the server has reported.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SqlFailure(pub(crate) ServerError);

fn affected_none(command_tag: &[u8]) -> bool {
    synapsedb_pg::wire::backend::command_rows(command_tag) == Some(0)
}

fn data_row(mut body: Bytes) -> Result<Vec<Option<Bytes>>> {
    let short = || anyhow!("truncated DataRow message from the server");
    if body.remaining() < 2 {
        return Err(short());
    }
    let columns = body.get_u16();
    let mut row = Vec::with_capacity(usize::from(columns).min(1664));
    for _ in 0..columns {
        if body.remaining() < 4 {
            return Err(short());
        }
        row.push(match usize::try_from(body.get_i32()) {
            Err(_) => None,
            Ok(length) if body.remaining() < length => return Err(short()),
            Ok(length) => Some(body.split_to(length)),
        });
    }
    Ok(row)
}

/// A column of a row as text.
pub(crate) fn text(row: &[Option<Bytes>], column: usize) -> Result<&str> {
    let bytes = row
        .get(column)
        .and_then(Option::as_ref)
        .context("a column in a query result is missing or null")?;
    Ok(std::str::from_utf8(bytes)?)
}
