//! Owns the plain server and the system under test, with the tables that all schedules share.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use synapsedb_pg::Config;

use super::lock_monitor::LockMonitor;
use super::sessions::Sessions;
use crate::client::Server;
use crate::differential::generator::Storage;
use crate::differential::harness::{Deployment, Harness};
use crate::differential::reference::Reference;
use crate::differential::sandbox::Sandbox;
use crate::node::Frozen;

/// The name of the test's role, which puts the schema in the default search path.
const SCHEMA: &str = "differential";
const PLAIN_POLL_INTERVAL: Duration = Duration::from_millis(3);
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const APPLY_WORKERS: &str =
    "select pid from pg_stat_activity where application_name like 'synapsedb apply %'";

/// A plain server and a system under test with the same schema.
pub struct Fixture {
    /// The duration for which the apply workers of each node in turn are stopped.
    pub apply_delay: Option<Duration>,
    pub(super) storage: Storage,
    plain: Endpoint,
    tested: Endpoint,
    last_number: Cell<u64>,
    system: System,
}

enum System {
    Cluster(Box<Harness>),
    /// The plain server is tested against itself.
    Plain(Box<Reference>),
}

struct Endpoint {
    login: Config,
    monitor: LockMonitor,
}

impl Fixture {
    /// Starts the servers and runs `schema`. Without a deployment, the plain server is also the system under test.
    ///
    /// # Errors
    /// When a server does not start, or a running cluster is unsuitable.
    pub async fn start(
        deployment: Option<Deployment>,
        bin_dir: &Path,
        schema: &str,
        storage: Storage,
    ) -> Result<Self> {
        let system = match deployment {
            Some(deployment) => {
                System::Cluster(Box::new(Harness::start(deployment, bin_dir).await?))
            }
            None => System::Plain(Box::new(Reference::start(bin_dir).await?)),
        };
        let reference: &Reference = match &system {
            System::Cluster(harness) => harness.reference(),
            System::Plain(reference) => reference.as_ref(),
        };
        println!("PostgreSQL {}", reference.major_version());
        let (login, servers) = (&reference.application, [reference.application.clone()]);
        install(login, schema, Storage::Replicated).await?;
        let mut plain = Endpoint::connect(login, &servers, PLAIN_POLL_INTERVAL).await?;
        // The search controls the order of row locks through the order of the keys.
        for name in ["enable_seqscan", "enable_bitmapscan"] {
            plain.login.options.push((name.to_owned(), "off".to_owned()));
        }
        let tested = match &system {
            System::Cluster(harness) => {
                let target = harness.target();
                install(&target.application, schema, storage).await?;
                match storage {
                    Storage::Replicated => target.catch_up().await?,
                    Storage::Sharded { .. } => target.await_placement().await?,
                }
                let nodes: Vec<Server> =
                    target.members.iter().map(|member| member.server.clone()).collect();
                Endpoint::connect(&target.application, &nodes, CLUSTER_POLL_INTERVAL).await?
            }
            System::Plain(_) => Endpoint::connect(login, &servers, PLAIN_POLL_INTERVAL).await?,
        };
        Ok(Self { apply_delay: None, storage, plain, tested, last_number: Cell::new(0), system })
    }

    /// Compares the nodes, and removes a temporary cluster or the test's objects.
    ///
    /// # Errors
    /// When the nodes differ, or one has logged a conflict or quarantined a change.
    pub async fn finish(self) -> Result<()> {
        let System::Cluster(harness) = self.system else { return Ok(()) };
        let comparison = harness.target().compare(SCHEMA).await;
        if let Err(failure) = comparison {
            harness.keep_data();
            return Err(anyhow!("{failure}"));
        }
        harness.finish().await
    }

    pub(super) fn unique_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub(super) async fn plain_sessions(&self) -> Result<Sessions<'_>> {
        self.plain.sessions(self.unique_number()).await
    }

    pub(super) async fn tested_sessions(&self) -> Result<Sessions<'_>> {
        self.tested.sessions(self.unique_number()).await
    }

    /// Delays replication until the future is dropped. It returns only with an error.
    pub(super) async fn delay_apply(&self) -> Result<()> {
        let (System::Cluster(harness), Some(delay)) = (&self.system, self.apply_delay) else {
            return std::future::pending().await;
        };
        loop {
            for member in &harness.target().members {
                let pids = member.query(APPLY_WORKERS).await?;
                let _frozen =
                    Frozen::stop(pids.iter().filter_map(|pid| pid.parse().ok()).collect());
                tokio::time::sleep(delay).await;
            }
        }
    }
}

impl Endpoint {
    async fn connect(login: &Server, servers: &[Server], interval: Duration) -> Result<Self> {
        let login = Config::from_url(&format!("{}?sslmode=disable", login.url()))?;
        Ok(Self { login, monitor: LockMonitor::connect(servers, interval).await? })
    }

    async fn sessions(&self, number: u64) -> Result<Sessions<'_>> {
        Sessions::connect(self.login.named(format!("schedule {number}")), &self.monitor).await
    }
}

/// Runs each paragraph as a query string. Those that call SynapseDB's functions apply only to sharded tables.
async fn install(login: &Server, schema: &str, storage: Storage) -> Result<()> {
    let sandbox = Sandbox::create(login, SCHEMA).await?;
    for paragraph in schema.split("\n\n") {
        let sql = match storage {
            Storage::Replicated if paragraph.contains("synapsedb.") => continue,
            Storage::Replicated => paragraph.to_owned(),
            Storage::Sharded { replicas: None } => paragraph.replace(":replicas", "null"),
            Storage::Sharded { replicas: Some(count) } => {
                paragraph.replace(":replicas", &count.to_string())
            }
        };
        sandbox.query(&sql).await?;
    }
    Ok(())
}
