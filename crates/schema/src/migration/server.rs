//! The sessions on the local server: the submitter's, which runs the files, and the agent's, which never does.

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::conn::Connection;
use synapsedb_pg::scram::{KeyCache, Verifier};
use synapsedb_pg::{Config, Error, ErrorKind};

use super::script::Script;
use super::submission::Submission;

pub(super) struct Server {
    agent: Config,
}

/// A `CREATE INDEX CONCURRENTLY`, described so that its node can find out later what it has left behind.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct IndexBuild {
    pub(super) role: String,
    pub(super) table: u32,
    /// Empty if the server chooses the name.
    pub(super) name: String,
    pub(super) earlier_indexes: Vec<u32>,
}

/// The index, if any, that an interrupted [`IndexBuild`] has left behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Leftover {
    #[default]
    Nothing,
    ValidIndex,
    /// An invalid index with this name, which could not be dropped because its table is in use.
    InvalidIndex(String),
}

/// A node's progress in applying some migration files.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    /// Whether the files' transactions have arrived, and their indexes are built.
    pub(super) is_applied: bool,
    /// The first of their changes that is in the node's quarantine.
    pub(super) quarantined: Option<String>,
}

impl Server {
    pub(super) fn new(agent: Config) -> Self {
        Self { agent: agent.named("synapsedb schema") }
    }

    pub(super) fn database(&self) -> &str {
        &self.agent.database
    }

    pub(super) async fn agent(&self) -> Result<Client> {
        Ok(client::connect(&self.agent).await?)
    }

    /// Checks the submitter's keys. A login would not suffice: the server might trust local connections.
    pub(super) async fn authenticate(&self, submission: &Submission) -> Result<bool> {
        let client = self.agent().await?;
        let row = client.query_opt(include_str!("sql/verifier.sql"), &[&submission.role]).await?;
        let verifier = row.and_then(|row| Verifier::parse(row.get::<_, Option<&str>>(0)?));
        Ok(submission.keys().zip(verifier).is_some_and(|(keys, verifier)| keys.fit(&verifier)))
    }

    /// Logs in as the submitter. The session has none of the agent's settings or privileges.
    pub(super) async fn log_in(
        &self,
        submission: &Submission,
        application_name: &str,
    ) -> synapsedb_pg::Result<Connection> {
        let malformed = || Error::new(ErrorKind::Authentication, "malformed SCRAM keys");
        let login = Config {
            user: submission.role.clone(),
            password: None,
            keys: KeyCache::without_password(submission.keys().ok_or_else(malformed)?),
            // Ends a running statement when the agent is killed.
            options: vec![("client_connection_check_interval".to_owned(), "1s".to_owned())],
            ..self.agent.named(application_name).with_server_conversion()
        };
        Connection::connect(&login, false).await
    }

    /// Allows a session to record one file in the history.
    pub(super) async fn authorize(&self, pid: u32, script: &Script, job: &str) -> Result<()> {
        let (client, sql) = (self.agent().await?, include_str!("sql/authorize.sql"));
        client.execute(sql, &[&i64::from(pid), &script.name, &script.checksum, &job]).await?;
        Ok(())
    }

    /// `None` if all nodes store every table.
    pub(super) async fn partial_schema(&self) -> Result<Option<Schema>> {
        let row =
            self.agent().await?.query_one("select synapsedb.partial_schema()::text", &[]).await?;
        Ok(row.get::<_, Option<&str>>(0).map(serde_json::from_str).transpose()?)
    }

    /// Terminates the session of a migration, and drops the invalid index that `build` has left. Afterwards, nothing
    /// that it started can commit.
    pub(super) async fn quiesce(&self, build: Option<&IndexBuild>) -> Result<Leftover> {
        let client = self.agent().await?;
        // The second pass verifies the first, whose result is also false if the session was exiting anyway.
        let terminate = include_str!("sql/terminate.sql");
        client.execute(terminate, &[]).await?;
        let remaining = client.execute(terminate, &[]).await?;
        ensure!(remaining == 0, "the session of a migration has not exited yet");
        let Some(IndexBuild { role, table, name, earlier_indexes }) = build else {
            return Ok(Leftover::Nothing);
        };
        let sql = include_str!("sql/new_index.sql");
        let Some(row) = client.query_opt(sql, &[role, table, name, earlier_indexes]).await? else {
            return Ok(Leftover::Nothing);
        };
        let (index, is_valid): (String, bool) = (row.get(0), row.get(1));
        if is_valid {
            return Ok(Leftover::ValidIndex);
        }
        let sql =
            synapsedb_pg::quote::fill(include_str!("sql/drop_index.sql"), &[("index", &index)]);
        Ok(client
            .batch_execute(&sql)
            .await
            .map_or(Leftover::InvalidIndex(index), |()| Leftover::Nothing))
    }

    /// The first of these extensions, each with an optional version, whose files are not installed on this host.
    pub(super) async fn missing_extension(
        &self,
        extensions: &[(String, Option<String>)],
    ) -> Result<Option<String>> {
        let (names, versions): (Vec<_>, Vec<_>) = extensions.iter().cloned().unzip();
        let (client, sql) = (self.agent().await?, include_str!("sql/missing_extension.sql"));
        Ok(client.query_opt(sql, &[&names, &versions]).await?.map(|row| row.get(0)))
    }

    pub(super) async fn report(&self, files: &[String]) -> Result<Report> {
        let client = self.agent().await?;
        let row = client.query_one(include_str!("sql/report.sql"), &[&files]).await;
        let row = row.context("could not read the history of migrations")?;
        Ok(Report { is_applied: row.get(0), quarantined: row.get(1) })
    }
}
