//! Runs the planned events concurrently with the ledger, and reports progress and anomalies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;

use super::catalog::{Catalog, Impact};
use super::fixture::Fixture;
use super::plan::{self, Event, Parameters};
use super::script::{ADMIN, Script};
use super::workload::{Client, Workload};
use crate::failover::ledger;
use crate::{Binary, postgres};

/// The maximum number of events between two checks of the ledger.
const BATCH_EVENTS_MAX: usize = 24;

/// The options of `cargo dev soak neighbors`.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "neighbors")]
pub struct Options {
    /// `neighbors`: the number of events.
    #[arg(long, default_value_t = 200)]
    pub events: usize,
    /// `neighbors`: the kinds of events, by default all. An unknown name lists the kinds.
    #[arg(long, value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// `neighbors`: the databases in which events run concurrently. Some kinds use their own.
    #[arg(long, value_delimiter = ',', default_value = "synapsedb,tenant_a,tenant_b")]
    pub databases: Vec<String>,
    /// `neighbors`: a file to use instead of the built-in `events.toml`.
    #[arg(long, value_name = "FILE")]
    pub catalog: Option<PathBuf>,
    /// `neighbors`: the time limit of each step of an event.
    #[arg(long, value_name = "SECONDS", default_value_t = 75)]
    pub step_timeout: u64,
    /// `neighbors`: relaxes failure detection, and reports pauses without limiting them.
    #[arg(long)]
    pub overloaded: bool,
}

struct Campaign<'a> {
    fixture: &'a Fixture,
    catalog: &'a Catalog,
    events: &'a [Event<'a>],
    started_at: Instant,
    completed: Cell<usize>,
    longest_pause: Cell<Duration>,
    anomalies: RefCell<Vec<String>>,
}

/// Runs the soak test on a new cluster. It continues after an anomaly if the cluster becomes healthy again.
///
/// # Errors
/// The options are invalid, or there was an anomaly. The cluster's data is then kept.
pub async fn run(binary: Binary, options: Options, seed: u64) -> Result<()> {
    let catalog = Catalog::load(options.catalog.as_deref())?;
    let events =
        plan::generate(&catalog, &options.kinds, &options.databases, options.events, seed)?;
    println!("seed {seed}");
    let cluster = binary.lay_out(3);
    for node in cluster.nodes() {
        let relaxed = catalog.overloaded_settings.iter().filter(|_| options.overloaded);
        for (key, value) in catalog.settings.iter().chain(relaxed) {
            node.configure(key, value.clone());
        }
        if !binary.quick {
            // The servers must have the version of pg_dump.
            node.configure("postgres.bin_dir", postgres::programs(None)?.display().to_string());
        }
    }
    cluster.start().await;
    let timeout = Duration::from_secs(options.step_timeout);
    let fixture = Fixture { cluster, timeout, limits_pauses: !options.overloaded };
    let campaign = Campaign {
        fixture: &fixture,
        catalog: &catalog,
        events: &events,
        started_at: Instant::now(),
        completed: Cell::default(),
        longest_pause: Cell::default(),
        anomalies: RefCell::default(),
    };
    if let Err(error) = campaign.run().await {
        campaign.record("the run has stopped", &error);
    }
    let anomalies = campaign.anomalies.take();
    if !anomalies.is_empty() {
        fixture.cluster.keep();
    }
    ensure!(
        anomalies.is_empty(),
        "{} anomalies with seed {seed}:\n{}",
        anomalies.len(),
        anomalies.join("\n")
    );
    println!("no anomalies");
    Ok(())
}

impl Campaign<'_> {
    async fn run(&self) -> Result<()> {
        let cluster = &self.fixture.cluster;
        self.set_up().await?;
        let mut primary = self.fixture.await_health().await?;
        let clients = [
            Client::start(cluster.write_endpoint(), Workload::Transfer, 0),
            Client::start(cluster.write_endpoint(), Workload::Transfer, 1 << 32),
            Client::start(cluster.read_endpoint(), Workload::Audit, 0),
        ];
        let groups = self.events.chunk_by(|first, second| {
            first.kind.impact == Impact::Database && second.kind.impact == Impact::Database
        });
        for batch in groups.flat_map(|group| group.chunks(BATCH_EVENTS_MAX)) {
            let mut queues = BTreeMap::<&str, Vec<&Event<'_>>>::new();
            for event in batch {
                queues.entry(event.parameters.database.as_str()).or_default().push(event);
            }
            join_all(queues.values().map(|queue| self.run_queue(queue, primary))).await;
            primary = self.check_batch(batch, &clients, primary).await?;
        }
        self.report(&format!(
            "{} transfers, {} audits, longest pause {:.1?}",
            clients[0].acknowledged() + clients[1].acknowledged(),
            clients[2].acknowledged(),
            self.longest_pause.get()
        ));
        drop(clients);
        self.fixture.command(&["verify"]).await
    }

    /// Creates the superuser, the ledger and the databases that the events need.
    async fn set_up(&self) -> Result<()> {
        let endpoint = self.fixture.cluster.write_endpoint();
        let primary = self.fixture.await_health().await?;
        let create_admin = format!("create role {ADMIN} superuser login password '{ADMIN}'");
        self.fixture.command(&["psql", "--admin", "-c", create_admin.as_str()]).await?;
        endpoint.try_rows(ledger::TABLES).await?;
        self.fixture.cluster.all_show("select count(*) from ledger", &["0"]).await;
        let databases: BTreeSet<String> =
            self.events.iter().map(|event| event.parameters.database.clone()).collect();
        for database in databases {
            self.report(&format!("preparing database {database}"));
            if database != endpoint.database {
                endpoint.try_rows(&format!("create database {database}")).await?;
            }
            let parameters = Parameters { database, ..Parameters::default() };
            let mut script = Script::new(self.fixture, &parameters, Impact::Cluster, primary);
            script.run(&self.catalog.setup).await?;
        }
        Ok(())
    }

    /// Runs the events of one database in order.
    async fn run_queue(&self, queue: &[&Event<'_>], primary: u16) {
        for event in queue {
            let started_at = Instant::now();
            let new_script =
                || Script::new(self.fixture, &event.parameters, event.kind.impact, primary);
            let mut script = new_script();
            let place = script.expand("in {db} (A={A} B={B} C={C})");
            let title = format!("event {} {} {place}", event.number, event.name);
            let mut result = script.run(&self.catalog.prepare).await;
            if result.is_ok() {
                result = script.run(&event.kind.steps).await;
            }
            if let Err(error) = result {
                self.record(&title, &error);
                println!("  choices: {:?}", event.parameters.choices);
                let status = self.fixture.status().await;
                println!("  status: {status:?}");
                script = new_script();
            }
            let cleanup = script.run(&self.catalog.cleanup).await;
            self.completed.set(self.completed.get() + 1);
            self.report(&format!("{title}: {:.1?}", started_at.elapsed()));
            if let Err(error) = cleanup {
                // The remaining events would only time out.
                self.record(&format!("cleanup of {title}"), &error);
                return;
            }
        }
    }

    /// Checks the cluster and the ledger after a batch, and returns the new primary.
    async fn check_batch(
        &self,
        batch: &[Event<'_>],
        clients: &[Client],
        former_primary: u16,
    ) -> Result<u16> {
        let title = format!(
            "ledger during events {} to {}",
            batch[0].number,
            batch[batch.len() - 1].number
        );
        let impact = batch[0].kind.impact;
        let primary = self.fixture.await_health().await?;
        if impact == Impact::Database && primary != former_primary {
            self.record(
                &title,
                &anyhow!("the primary changed from node {former_primary} to node {primary}"),
            );
        }
        let mut longest = Duration::ZERO;
        for result in
            join_all(clients.iter().map(|client| client.check(self.fixture, impact))).await
        {
            match result {
                Ok(pause) => longest = longest.max(pause),
                Err(error) => self.record(&title, &error),
            }
        }
        for node in self.fixture.cluster.nodes() {
            let books = node.server().try_session().await?.rows(ledger::BOOKS).await?;
            Workload::Audit
                .check_result(&books)
                .with_context(|| format!("node {}", node.number()))?;
        }
        self.longest_pause.set(self.longest_pause.get().max(longest));
        self.report(&format!("{title}: longest pause {longest:.1?}"));
        Ok(primary)
    }

    fn record(&self, title: &str, error: &anyhow::Error) {
        let anomaly = format!("{title}: {error:#}");
        self.report(&format!("ANOMALY: {anomaly}"));
        self.anomalies.borrow_mut().push(anomaly);
    }

    fn report(&self, text: &str) {
        let seconds = self.started_at.elapsed().as_secs();
        println!("[{seconds:>4} s, {}/{}] {text}", self.completed.get(), self.events.len());
    }
}
