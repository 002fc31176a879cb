//! Runs each step of a schedule on the plain server and on the cluster, and stops at the first difference.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::{Context as _, Result};
use synapsedb_pg::conn;
use synapsedb_pg::wire::backend::ServerError;
use tokio::time::timeout;

use super::comparison::Comparison;
use super::connection::{Connection, Response, Status};
use super::fixture::Fixture;
use super::router::Router;
use super::schedule::{Action, Endpoint, Login, Message, Schedule, Step};
use super::servers::{Servers, TIMEOUT, require_equal};
use crate::differential::failure::{Failure, Symptom};

/// A failure with the steps that led to it.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The steps that ran.
    pub schedule: Schedule,
    /// The difference that was found.
    pub failure: Failure,
    /// The failing step, or `None` if only the final table contents differed.
    pub(super) step: Option<Step>,
}

pub(super) struct Runner<'a> {
    pub(super) comparison: Comparison,
    /// The number of requests that failed on the plain server.
    pub(super) errors: usize,
    /// The numbers of sessions that have survived a switchover, and that it has ended.
    pub(super) switched: (usize, usize),
    fixture: &'a Fixture,
    router: &'a Router,
    clients: BTreeMap<u32, Client>,
    steps: Vec<Step>,
    failure: Option<Failure>,
}

struct Client {
    direct: Connection,
    pooled: Connection,
    endpoint: Endpoint,
    application: String,
    /// The current transaction has reset a parameter.
    has_reset: bool,
}

/// Runs a schedule, and returns its first difference. Steps of clients that are not connected, or that would wait for
/// the pool, are omitted, so every subsequence of a schedule can run.
///
/// # Errors
/// When no router has the schedule's pool size, or the cluster is unusable afterwards.
pub async fn replay(fixture: &Fixture, schedule: &Schedule) -> Result<Option<Difference>> {
    let mut runner = Runner::new(fixture, fixture.router(schedule.pool_size)?);
    for step in &schedule.steps {
        let is_valid =
            runner.status(step.client).is_none() == matches!(step.action, Action::Connect(_));
        let can_run = step.action == Action::Switchover || is_valid && runner.can_run(step.client);
        if can_run && !runner.has_failed() {
            runner.run(step.clone()).await;
        }
    }
    runner.finish().await
}

impl<'a> Runner<'a> {
    pub(super) fn new(fixture: &'a Fixture, router: &'a Router) -> Self {
        let (comparison, clients, steps) = (Comparison::default(), BTreeMap::new(), Vec::new());
        Self {
            comparison,
            errors: 0,
            switched: (0, 0),
            fixture,
            router,
            clients,
            steps,
            failure: None,
        }
    }

    pub(super) fn endpoint(&self, client: u32) -> Option<Endpoint> {
        self.clients.get(&client).map(|client| client.endpoint)
    }

    /// Returns the transaction status of a connected client on the plain server.
    pub(super) fn status(&self, client: u32) -> Option<Status> {
        self.clients.get(&client).map(|client| client.direct.status)
    }

    /// Whether the open transactions of the other clients leave a connection for this client.
    pub(super) fn can_run(&self, client: u32) -> bool {
        let others = self.clients.iter().filter(|(number, _)| **number != client);
        others.filter(|(_, other)| other.direct.status != Status::Idle).count()
            < self.router.pool_size
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) async fn run(&mut self, step: Step) {
        let result = match &step.action {
            Action::Connect(login) => self.connect(step.client, login).await,
            Action::Request(messages) | Action::Cancel(messages) => {
                self.request(&step, messages).await
            }
            Action::Terminate | Action::Drop => self.disconnect(&step).await,
            Action::Switchover => self.switch_over().await,
        };
        if let Err(Failure { symptom, detail }) = result {
            self.failure = Some(Failure { symptom, detail: format!("{step}\n{detail}") });
        }
        self.steps.push(step);
    }

    /// Disconnects the clients, compares the tables, and prepares the fixture for the next schedule.
    pub(super) async fn finish(self) -> Result<Option<Difference>> {
        drop(self.clients);
        let (failure, step) = match self.failure {
            Some(failure) => (Some(failure), self.steps.last().cloned()),
            None => (self.fixture.compare_tables().await.err(), None),
        };
        let schedule = Schedule { pool_size: self.router.pool_size, steps: self.steps };
        self.fixture.reset(self.router).await.inspect_err(|_| {
            println!("{schedule}");
            failure.iter().for_each(|failure| println!("{failure}"));
        })?;
        Ok(failure.map(|failure| Difference { schedule, failure, step }))
    }

    async fn connect(&mut self, number: u32, login: &Login) -> Result<(), Failure> {
        let config = self.fixture.config(login);
        let (direct, pooled) = tokio::join!(
            conn::Connection::connect(&config, false),
            self.router.connect(login.endpoint, &config)
        );
        let direct = Connection::new(direct.context("the plain server")?);
        let mut client = Client {
            direct,
            pooled: Connection::new(pooled?),
            endpoint: login.endpoint,
            application: config.application_name.clone(),
            has_reset: false,
        };
        client.compare_asynchronous_messages().await?;
        self.clients.insert(number, client);
        Ok(())
    }

    async fn request(&mut self, step: &Step, messages: &[Message]) -> Result<(), Failure> {
        let client = self.clients.get_mut(&step.client).context("the client is not connected")?;
        let cancels = matches!(step.action, Action::Cancel(_));
        let (expected, actual) = tokio::join!(
            send(&mut client.direct, messages, cancels.then_some(&self.fixture.plain)),
            send(&mut client.pooled, messages, cancels.then_some(&self.fixture.nodes))
        );
        let expected = expected.context("the plain server")?;
        self.errors += usize::from(expected.error.is_some());
        let text = step.to_string().to_lowercase();
        client.has_reset |=
            ["reset", "discard all", "default"].iter().any(|word| text.contains(word));
        self.comparison.reset_application = client.has_reset.then(|| client.application.clone());
        client.has_reset &= client.direct.status != Status::Idle;
        self.comparison.check(step.client, &expected, &actual?)?;
        client.compare_asynchronous_messages().await
    }

    /// Changes the primary. Each session must then report that it or its transaction has ended, or continue unchanged.
    async fn switch_over(&mut self) -> Result<(), Failure> {
        self.fixture.switch_over()?;
        let (probe, mut ended) = ([Message::Query("select".to_owned())], Vec::new());
        for (number, client) in &mut self.clients {
            let expected = send(&mut client.direct, &probe, None).await?;
            let actual = send(&mut client.pooled, &probe, None).await;
            let error = match &actual {
                Ok(response) => response.error.as_ref(),
                Err(error) => error.downcast_ref::<ServerError>(),
            };
            if error.is_some_and(|error| ["57P01", "40001"].contains(&error.sqlstate.as_str())) {
                ended.push(*number);
            } else {
                self.comparison.check(*number, &expected, &actual?)?;
                // On a new backend, currval() fails until the next nextval().
                let discard = [Message::Query("discard sequences".to_owned())];
                send(&mut client.direct, &discard, None).await?;
            }
        }
        let mut own_locks = Vec::new();
        for client in ended.iter().filter_map(|number| self.clients.remove(number)) {
            own_locks
                .push(format!("execute advisory_locks_of({})", client.direct.wire.backend_pid()));
        }
        for query in own_locks {
            self.fixture.plain.await_rows(&query, &[]).await?;
        }
        self.switched.0 += self.clients.len();
        self.switched.1 += ended.len();
        self.await_equal_locks().await
    }

    /// Disconnects, and waits until both sides have released the client's locks.
    async fn disconnect(&mut self, step: &Step) -> Result<(), Failure> {
        let client = self.clients.remove(&step.client).context("the client is not connected")?;
        let own_locks = format!("execute advisory_locks_of({})", client.direct.wire.backend_pid());
        for connection in [client.direct, client.pooled] {
            if step.action == Action::Terminate {
                connection.wire.close().await;
            }
        }
        self.fixture.plain.await_rows(&own_locks, &[]).await?;
        self.await_equal_locks().await
    }

    async fn await_equal_locks(&self) -> Result<(), Failure> {
        let locks = self.fixture.plain.rows("execute advisory_locks").await?;
        self.fixture.nodes.await_rows("execute advisory_locks", &locks).await
    }
}

impl Client {
    async fn compare_asynchronous_messages(&mut self) -> Result<(), Failure> {
        require_equal(&self.direct.parameters(), &self.pooled.parameters())?;
        // Notifications are delivered only between transactions.
        if self.direct.status != Status::Idle {
            return Ok(());
        }
        let expected = self.direct.take_notifications(0).await?;
        let actual = timeout(TIMEOUT, self.pooled.take_notifications(expected.len())).await;
        let actual =
            actual.with_context(|| format!("the notifications {expected:?} did not arrive"))??;
        if expected == actual {
            return Ok(());
        }
        let detail = format!("received the notifications {actual:?} instead of {expected:?}");
        Err(Failure { symptom: Symptom::Results, detail })
    }
}

/// Sends a request, and cancels it when it sleeps on one of the servers `cancel_on`.
async fn send(
    connection: &mut Connection,
    messages: &[Message],
    cancel_on: Option<&Servers>,
) -> Result<Response> {
    let token = connection.wire.cancel_token();
    let mut response = pin!(async {
        timeout(TIMEOUT, connection.request(messages)).await.context("the request timed out")?
    });
    if let Some(servers) = cancel_on {
        let one_sleeper = ["sleeping".to_owned()];
        tokio::select! {
            early = &mut response => return early,
            Ok(()) = servers.await_rows("execute sleepers", &one_sleeper) => token.cancel().await?,
        }
    }
    response.await
}
