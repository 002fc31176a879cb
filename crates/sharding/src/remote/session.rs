//! Executes the commands of another agent on one connection to the local server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::peers::messages::{read_json, write_json};
use synapsedb_cluster::postgres::settings;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote;
use synapsedb_pg::wire::backend::{self, ServerError};
use synapsedb_pg::wire::frontend;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::timeout;

use super::cut::Cut;
use super::protocol::{Command, Failure, Response};
use crate::agent::{ATTEMPT, Agent};
use crate::catch_up;

/// How long an unused session stays open.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(20);
/// How long commits wait for a reader that sends no further command.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// The size at which rows are sent.
const BATCH_BYTES: usize = 64 << 10;
/// The SQLSTATE of a branch that needs a session in which an earlier branch has not defined a setting.
const HAS_SETTING: &str = "SY0B1";
const BEGIN: &str = "begin isolation level repeatable read;";

struct Session {
    agent: Arc<Agent>,
    connection: Connection,
    roles: BTreeSet<String>,
    /// The context under which the connection has cached its plans.
    context: Option<BranchContext>,
    in_transaction: bool,
    cut: Option<Cut>,
    /// How long the next command may take to arrive.
    patience: Duration,
}

/// The settings of the client for which a branch runs. The server itself replans for another role or search path.
#[derive(PartialEq, serde::Deserialize)]
struct BranchContext {
    #[serde(default)]
    settings: serde_json::Value,
}

/// Serves a link until it is closed.
pub(super) async fn serve(agent: Arc<Agent>, io: impl AsyncRead + AsyncWrite) {
    let (mut input, mut output) = tokio::io::split(io);
    if let Err(error) = run(agent, &mut input, &mut output).await {
        drop(write_json(&mut output, &Response::Failed(Failure::transient(error))).await);
    }
}

async fn run(
    agent: Arc<Agent>,
    input: &mut (impl AsyncRead + Unpin),
    output: &mut (impl AsyncWrite + Unpin),
) -> Result<()> {
    let connection = connect(&agent).await?;
    let mut session = Session {
        agent,
        connection,
        roles: BTreeSet::new(),
        context: None,
        in_transaction: false,
        cut: None,
        patience: IDLE_MAX,
    };
    loop {
        let command = timeout(session.patience, read_json(input, u32::MAX)).await;
        let command = command.context("the statement did not start to read them in time")??;
        let response = tokio::select! {
            response = session.execute(command, output) => response?,
            _ = input.read_u8() => bail!("the statement was canceled"),
        };
        write_json(output, &response).await?;
    }
}

async fn connect(agent: &Agent) -> Result<Connection> {
    let options = [
        ("client_connection_check_interval", "1s"),
        ("session_replication_role", "replica"),
        ("synapsedb.permit", "{}"),
    ];
    let config = settings::with(&agent.server.named("synapsedb shard reader"), &options);
    Ok(Connection::connect(&config, false).await?)
}

impl Session {
    async fn execute(
        &mut self,
        command: Command,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response> {
        let sql = match command {
            Command::Start(role) => {
                self.patience = Duration::MAX;
                if !self.roles.insert(role.clone()) {
                    return Ok(Response::Done);
                }
                format!(
                    "select synapsedb.owner_function(oid) from pg_roles where rolname = {}",
                    quote::literal(&role)
                )
            }
            Command::HoldCommits => {
                (self.in_transaction, self.patience) = (true, HOLD_MAX);
                self.agent.metrics.holds.inc();
                include_str!("../sql/hold_commits.sql").to_owned()
            }
            Command::Snapshot => {
                self.catch_up().await?;
                format!(
                    "{} select",
                    if std::mem::replace(&mut self.in_transaction, true) { "" } else { BEGIN }
                )
            }
            Command::PauseApply => return self.pause_apply(output).await,
            Command::SnapshotAt(positions) => return self.snapshot_at(&positions).await,
            Command::ReleaseCommits => {
                self.cut.take().map_or(Ok(()), |cut| cut.end(&self.agent))?;
                self.patience = Duration::MAX;
                "rollback to gate; release gate".to_owned()
            }
            Command::Run(branch, shards) => {
                let response = self.run_branch(&branch, shards, output).await?;
                if !matches!(&response, Response::Failed(failure) if failure.sqlstate == HAS_SETTING)
                {
                    return Ok(response);
                }
                self.reconnect().await?;
                return self.run_branch(&branch, shards, output).await;
            }
            Command::Try(trial) => return self.try_ddl(&trial, output).await,
            Command::End => {
                let begin = if self.in_transaction { "" } else { BEGIN };
                (self.in_transaction, self.patience, self.cut) = (false, IDLE_MAX, None);
                [begin, include_str!("../sql/end_branches.sql")].concat()
            }
        };
        self.connection.query(&sql).await?;
        Ok(Response::Done)
    }

    async fn try_ddl(
        &mut self,
        trial: &str,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response> {
        self.catch_up().await?;
        let sql = format!("begin; select synapsedb.run_trial({})", quote::literal(trial));
        let response = self.stream(&sql, output).await?;
        self.connection.query("rollback").await?;
        Ok(response)
    }

    async fn run_branch(
        &mut self,
        branch: &str,
        shards: ShardSet,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response> {
        let (begin, end) = match self.in_transaction {
            true => ("savepoint branch;", "rollback to branch; release branch"),
            false => self.catch_up().await.map(|()| (BEGIN, "rollback"))?,
        };
        let previous = self.context.replace(serde_json::from_str(branch)?);
        let discard = if previous == self.context { "" } else { "discard plans;" };
        let (branch, shards) = (quote::literal(branch), shards.0.cast_signed());
        let sql =
            format!("{begin} {discard} select * from synapsedb.run_branch({branch}, '{shards}')");
        let response = self.stream(&sql, output).await?;
        self.connection.query(end).await?;
        Ok(response)
    }

    /// Continues on a new connection with the same snapshot.
    async fn reconnect(&mut self) -> Result<()> {
        let mut connection = connect(&self.agent).await?;
        if self.in_transaction {
            let rows = self.connection.query("select pg_catalog.pg_export_snapshot()").await?;
            let name =
                rows.first().and_then(|row| row.text(0)).context("no snapshot was exported")?;
            connection
                .query(&format!("{BEGIN} set transaction snapshot {}", quote::literal(name)))
                .await?;
        }
        self.connection = connection;
        Ok(())
    }

    async fn pause_apply(&mut self, output: &mut (impl AsyncWrite + Unpin)) -> Result<Response> {
        if let Some((cut, positions)) = Cut::begin(&self.agent).await? {
            self.cut = Some(cut);
            write_json(output, &Response::Rows(vec![serde_json::to_string(&positions)?])).await?;
        }
        Ok(Response::Done)
    }

    async fn snapshot_at(&mut self, positions: &VersionVector) -> Result<Response> {
        let cut = self.cut.as_ref().context("the apply workers are not paused")?;
        cut.reach(&self.agent, positions).await?;
        self.check_no_orphans().await?;
        self.connection.query("select").await?;
        Ok(Response::Done)
    }

    /// Waits until the server shows every acknowledged commit, and no orphan.
    async fn catch_up(&self) -> Result<()> {
        let (agent, node) = (&self.agent, self.agent.node);
        let caught_up = timeout(5 * ATTEMPT, catch_up::with_owners(agent)).await;
        caught_up.with_context(|| format!("node {node} is lagging"))??;
        self.check_no_orphans().await
    }

    async fn check_no_orphans(&self) -> Result<()> {
        let (agent, node) = (&self.agent, self.agent.node);
        let is_clean = agent.state().is_writer(agent.database, node)
            || agent.replication.has_finished_terms().await;
        ensure!(is_clean, "node {node} is recovering from a failover");
        Ok(())
    }

    /// Sends the rows of a query, whose only column is text and not null.
    async fn stream(
        &mut self,
        sql: &str,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response> {
        frontend::query(self.connection.writer().buffer(), sql)?;
        self.connection.writer().flush().await?;
        let (mut rows, mut bytes, mut response) = (Vec::new(), 0, Response::Done);
        loop {
            let (tag, body) = self.connection.reader().next().await?;
            if tag == backend::DATA_ROW {
                // The value follows the number of columns and its length.
                rows.push(std::str::from_utf8(body.get(6..).unwrap_or_default())?.to_owned());
                bytes += body.len();
            } else if tag == backend::ERROR_RESPONSE {
                let ServerError { sqlstate, message, .. } = ServerError::parse(&body);
                response = Response::Failed(Failure { sqlstate, message });
            }
            if bytes >= BATCH_BYTES || bytes > 0 && tag != backend::DATA_ROW {
                write_json(output, &Response::Rows(std::mem::take(&mut rows))).await?;
                bytes = 0;
            }
            if tag == backend::READY_FOR_QUERY {
                return Ok(response);
            }
        }
    }
}
