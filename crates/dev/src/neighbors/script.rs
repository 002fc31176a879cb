//! Executes the steps of one event.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::{LocalBoxFuture, try_join_all};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::catalog::{Impact, Step};
use super::fixture::Fixture;
use super::plan::Parameters;
use super::workload::{Client, Workload};
use crate::client::{Server, Session, words};
use crate::{Node, postgres};

/// The name and password of the superuser that scripts use.
pub(super) const ADMIN: &str = "soak_admin";
/// Enough concurrent clients of the read endpoint to reach every eligible node.
const READERS: usize = 12;
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(50);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The state of a running script. Dropping it ends its sessions, dumps and writers.
pub(super) struct Script<'a> {
    fixture: &'a Fixture,
    parameters: &'a Parameters,
    impact: Impact,
    roles: [(char, &'a Node); 3],
    /// Idle sessions by URL. Polling with new connections would dominate the CPU time.
    sessions: BTreeMap<String, Session>,
    held: Vec<Session>,
    dumps: Vec<Child>,
    writers: Vec<Client>,
}

impl<'a> Script<'a> {
    pub(super) fn new(
        fixture: &'a Fixture,
        parameters: &'a Parameters,
        impact: Impact,
        primary: u16,
    ) -> Self {
        let mut replicas = [primary % 3 + 1, (primary + 1) % 3 + 1];
        if parameters.swaps_replicas {
            replicas.reverse();
        }
        let roles = [('A', primary), ('B', replicas[0]), ('C', replicas[1])];
        Self {
            fixture,
            parameters,
            impact,
            roles: roles.map(|(role, number)| (role, fixture.cluster.node(number))),
            sessions: BTreeMap::new(),
            held: Vec::new(),
            dumps: Vec::new(),
            writers: Vec::new(),
        }
    }

    /// Runs the steps up to the first failure. The future is boxed because steps can be nested.
    pub(super) fn run<'s>(&'s mut self, steps: &'s [Step]) -> LocalBoxFuture<'s, Result<()>> {
        Box::pin(async move {
            for step in steps {
                let (text, started_at) = (self.expand(&format!("{step:?}")), Instant::now());
                let result = self.complete(step).await;
                tracing::debug!(
                    "{} {:.1?} {text:.100}",
                    self.parameters.schema,
                    started_at.elapsed()
                );
                result.with_context(|| format!("step {text:.200}"))?;
            }
            anyhow::Ok(())
        })
    }

    /// Replaces the variables. A choice can contain the predefined variables.
    pub(super) fn expand(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (variable, value) in &self.parameters.choices {
            text = text.replace(&format!("{{{variable}}}"), value);
        }
        for (role, node) in self.roles {
            text = text.replace(&format!("{{{role}}}"), &node.number().to_string());
            text = text.replace(&format!("{{{role}.port}}"), &node.server().port.to_string());
        }
        text.replace("{s}", &self.parameters.schema).replace("{db}", &self.parameters.database)
    }

    async fn complete(&mut self, step: &Step) -> Result<()> {
        let (started_at, limit) = (Instant::now(), self.fixture.timeout);
        loop {
            // These steps limit their own waits, with more specific errors.
            let result = if matches!(step, Step::Release | Step::Retry(_)) {
                self.attempt(step).await
            } else {
                timeout(limit, self.attempt(step))
                    .await
                    .with_context(|| format!("no response within {limit:?}"))?
            };
            if result.is_ok() || !step.is_retried() || started_at.elapsed() > limit {
                return result;
            }
            sleep((started_at.elapsed() / 4).clamp(RETRY_INTERVAL_MIN, RETRY_INTERVAL_MAX)).await;
        }
    }

    async fn attempt(&mut self, step: &Step) -> Result<()> {
        let fixture = self.fixture;
        let endpoint = fixture.cluster.write_endpoint().in_database(&self.parameters.database);
        match step {
            Step::Write(sql) => drop(self.query(&endpoint, sql).await?),
            Step::MayFail(sqlstate, sql) => {
                if let Err(error) = self.query(&endpoint, sql).await {
                    ensure!(error.to_string().contains(sqlstate.as_str()), "{error:#}");
                }
            }
            Step::Admin(target, sql) => drop(self.query_each(target, sql).await?),
            Step::Expect(target, sql, expected) | Step::Await(target, sql, expected) => {
                let (values, expected) =
                    (self.query_each(target, sql).await?, self.expand(expected));
                ensure!(
                    values.iter().all(|value| *value == expected),
                    "the results are {values:?}"
                );
            }
            Step::Equal(sql) => {
                let digest =
                    format!("select count(*), sum(hashtextextended(q::text, 0)) from ({sql}) q");
                let values = self.query_each("ABC", &digest).await?;
                ensure!(
                    values.iter().all(|value| *value == values[0]),
                    "the row counts and hashes are {values:?}"
                );
            }
            Step::Reads(sql, expected) => self.check_reads(sql, expected).await?,
            Step::Reported(text) => {
                let reasons = fixture.status().await?.reasons.join("\n");
                ensure!(reasons.contains(&self.expand(text)), "the problem is not reported");
            }
            Step::Command(line) | Step::Refused(line) => {
                let line = self.expand(line);
                let output = fixture.output(&line.split(' ').collect::<Vec<_>>()).await?;
                let must_succeed = matches!(step, Step::Command(_));
                ensure!(output.status.success() == must_succeed, "unexpected result: {output:?}");
            }
            Step::Retry(steps) => self.run(steps).await?,
            Step::SleepMs(duration) => sleep(Duration::from_millis(*duration)).await,
            Step::Hold(role, sql) => {
                let session = self.server(role)?.try_session().await?;
                session.rows(&self.expand(sql)).await?;
                self.held.push(session);
            }
            Step::Dump(role) => self.start_dump(role)?,
            Step::Writer(table) => {
                let workload = Workload::Insert(self.expand(table));
                self.writers.push(Client::start(endpoint, workload, 1));
            }
            Step::Release => self.release().await?,
            Step::DamagePage(role, table) => self.damage_page(role, table).await?,
            Step::KillServer(role) | Step::Crash(role) => {
                let node = self.node(role)?;
                if matches!(step, Step::Crash(_)) {
                    node.kill_agent();
                }
                node.kill_postgres();
                self.sessions.clear();
            }
            Step::Restart => {
                let nodes = fixture.cluster.nodes().iter();
                nodes.filter(|node| node.agent_pid().is_none()).for_each(Node::start);
            }
        }
        Ok(())
    }

    fn node(&self, role: &str) -> Result<&'a Node> {
        match self.expand(role).as_str() {
            "A" => Ok(self.roles[0].1),
            "B" => Ok(self.roles[1].1),
            "C" => Ok(self.roles[2].1),
            other => bail!("invalid node \"{other}\""),
        }
    }

    fn server(&self, role: &str) -> Result<Server> {
        let server = match role {
            "W" => self.fixture.cluster.write_endpoint(),
            _ => self.node(role)?.server().clone(),
        };
        Ok(server.in_database(&self.parameters.database))
    }

    /// Runs SQL as a superuser on each server and in each database of the target.
    async fn query_each(&mut self, target: &str, sql: &str) -> Result<Vec<String>> {
        let (target, parameters) = (self.expand(target), self.parameters);
        let (roles, databases) =
            target.split_once('/').unwrap_or((target.as_str(), parameters.database.as_str()));
        let mut values = Vec::new();
        for role in roles.chars() {
            let server = self.server(&role.to_string())?;
            let server = Server { user: ADMIN.to_owned(), password: ADMIN.to_owned(), ..server };
            let databases = match databases {
                "*" => {
                    self.query(&server, "select datname from pg_database where datallowconn")
                        .await?
                }
                name => name.to_owned(),
            };
            for database in databases.lines() {
                values.push(self.query(&server.in_database(database), sql).await?);
            }
        }
        Ok(values)
    }

    async fn query(&mut self, server: &Server, sql: &str) -> Result<String> {
        let session = match self.sessions.remove(&server.url()) {
            Some(session) if !session.is_closed() => session,
            _ => server.try_session().await?,
        };
        let rows = session.rows(&self.expand(sql)).await;
        let rows = rows.map_err(|error| anyhow!("{}: {}", server.name, words(&error)))?;
        self.sessions.insert(server.url(), session);
        Ok(rows.join("\n"))
    }

    async fn check_reads(&self, sql: &str, expected: &str) -> Result<()> {
        let endpoint = self.fixture.cluster.read_endpoint().in_database(&self.parameters.database);
        let (sql, expected) = (self.expand(sql), self.expand(expected));
        let results = try_join_all((0..READERS).map(|_| endpoint.try_rows(&sql))).await?;
        ensure!(
            results.iter().all(|rows| rows.join("\n") == expected),
            "the results are {results:?}"
        );
        Ok(())
    }

    fn start_dump(&mut self, role: &str) -> Result<()> {
        let mut command = Command::new(postgres::programs(None)?.join("pg_dump"));
        command.arg("--schema").arg(&self.parameters.schema).arg(self.server(role)?.url());
        command.stdout(Stdio::piped()).kill_on_drop(true);
        self.dumps.push(command.spawn().context("could not run pg_dump")?);
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        self.held.clear();
        self.dumps.clear();
        for writer in std::mem::take(&mut self.writers) {
            let pause = writer.check(self.fixture, self.impact).await?;
            tracing::debug!("{}: the writer paused for {pause:.1?}", self.parameters.schema);
        }
        Ok(())
    }

    async fn damage_page(&mut self, role: &str, table: &str) -> Result<()> {
        let server = self.server(role)?;
        let path = self.query(&server, &format!("select pg_relation_filepath('{table}')")).await?;
        let file =
            std::fs::File::options().write(true).open(self.node(role)?.pgdata().join(path))?;
        Ok(file.write_all_at(&[0xa5; 512], 4096)?)
    }
}
