//! A system on the three hosts, and the measurements of its throughput.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::try_join_all;

use super::HOSTS;
use super::workloads::{Route, Workload};
use crate::bench::marker::Marker;
use crate::bench::peer::{Peer, Replication};
use crate::bench::router::proxy::Proxy;
use crate::bench::writer::{PROCESSED, figure, run_pgbench};
use crate::client::Server;
use crate::digest;
use crate::machines::{HostCluster, Location};

/// The time of a read that misses `shared_buffers`.
const READ_LATENCY: Duration = Duration::from_millis(2);
/// The transactions per client in the first burst.
const FIRST_BURST: u32 = 2;

/// When the clients stop.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Seconds(u32),
    TransactionsPerClient(u32),
}

/// The result of one run of pgbench.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    transactions: f64,
    /// The duration of the load, without logins.
    load_s: f64,
    /// The time from the end of the load until the replicas had applied it, or 0 if that was not awaited.
    pub(super) lag_s: f64,
}

impl Measurement {
    pub(super) fn per_second(self) -> f64 {
        self.transactions / (self.load_s + self.lag_s)
    }
}

/// SynapseDB or a baseline, with its primary on host 1.
pub(super) struct System<'a> {
    hosts: &'a HostCluster,
    /// The poolers on hosts 1 and 2 and the servers of a baseline.
    peer: Option<([Proxy; 2], Peer)>,
}

impl<'a> System<'a> {
    pub(super) async fn synapsedb(hosts: &'a HostCluster, schema: &str) -> Result<Self> {
        hosts.create(3).await;
        let system = Self { hosts, peer: None };
        system.endpoint(Route::Primary).try_rows(schema).await?;
        system.marker().await?.await_replicas().await?;
        Ok(system)
    }

    pub(super) async fn postgres(
        hosts: &'a HostCluster,
        replication: Replication,
        schema: &str,
    ) -> Result<Self> {
        let locations = HOSTS.map(|host| Location::Host(hosts, host));
        let peer = Peer::start(replication, locations, schema).await?;
        let poolers = [
            peer.start_pooler(locations[0], "extended").await?,
            peer.start_pooler(locations[1], "extended").await?,
        ];
        Ok(Self { hosts, peer: Some((poolers, peer)) })
    }

    /// Opens server connections and fills the caches.
    pub(super) async fn warm_up(&self, workload: &Workload, transactions: u32) -> Result<()> {
        self.run(workload, Limit::TransactionsPerClient(transactions)).await.map(drop)
    }

    /// Measures the commits, regardless of the replicas' lag.
    pub(super) async fn run(&self, workload: &Workload, limit: Limit) -> Result<Measurement> {
        let script = tempfile::NamedTempFile::new()?;
        std::fs::write(&script, format!("\\set k random(1, 20000)\n{}\n", workload.script))?;
        let mut endpoint = self.endpoint(workload.route);
        endpoint.database = format!("dbname={} sslmode=disable", endpoint.database);
        let limit = match limit {
            Limit::Seconds(seconds) => format!("--time={seconds}"),
            Limit::TransactionsPerClient(count) => format!("--transactions={count}"),
        };
        let arguments = [
            "--no-vacuum",
            "--max-tries=20",
            "--protocol=extended",
            &limit,
            &format!("--client={}", workload.clients),
            &format!("--file={}", script.path().display()),
        ];
        let options = if self.peer.is_none() { workload.options } else { "" };
        let output = run_pgbench(&endpoint, options, &arguments).await.context(workload.name)?;
        let transactions: f64 = figure(&output, PROCESSED)?;
        ensure!(transactions > 0.0, "{} committed nothing; increase --seconds", workload.name);
        let load_s = transactions / figure::<f64>(&output, "tps = ")?;
        Ok(Measurement { transactions, load_s, lag_s: 0.0 })
    }

    /// Like [`System::run`], with read latency. The replicas then catch up without it.
    pub(super) async fn committed(&self, workload: &Workload, limit: Limit) -> Result<Measurement> {
        let marker = self.marker().await?;
        marker.await_replicas().await?;
        let measurement = self.with_read_latency(self.run(workload, limit)).await?;
        marker.await_replicas().await?;
        Ok(measurement)
    }

    /// Measures with read latency until every replica has applied the load.
    pub(super) async fn sustained(&self, workload: &Workload, limit: Limit) -> Result<Measurement> {
        let marker = self.marker().await?;
        marker.await_replicas().await?;
        let measure = async {
            let measurement = self.run(workload, limit).await?;
            let ended_at = Instant::now();
            marker.await_replicas().await?;
            anyhow::Ok(Measurement { lag_s: ended_at.elapsed().as_secs_f64(), ..measurement })
        };
        let measurement = self.with_read_latency(measure).await?;
        tracing::debug!("{}: {measurement:.2?}", workload.name);
        Ok(measurement)
    }

    /// The sustained rate of a burst that the replicas apply in about `seconds`. Smaller bursts determine its size.
    /// A load of that duration could leave a backlog of minutes.
    pub(super) async fn burst(&self, workload: &Workload, seconds: u32) -> Result<f64> {
        let (seconds, mut count) = (f64::from(seconds), FIRST_BURST);
        loop {
            let measurement = self.sustained(workload, Limit::TransactionsPerClient(count)).await?;
            let elapsed_s = measurement.load_s + measurement.lag_s;
            if elapsed_s >= seconds * 2.0 / 3.0 {
                return Ok(measurement.per_second());
            }
            count = (f64::from(count) * seconds / elapsed_s).ceil() as u32;
        }
    }

    /// Fails unless all servers end with the same rows.
    pub(super) async fn verify(&self) -> Result<()> {
        self.marker().await?.await_replicas().await?;
        let servers = self.servers();
        let digests = try_join_all(servers.iter().map(digest::of_server)).await;
        let digests = digests.map_err(|error| anyhow!("could not compare the rows: {error}"))?;
        for (server, found) in servers.iter().zip(&digests) {
            let differences = digest::differences(found, &digests[0]).join("; ");
            ensure!(
                differences.is_empty(),
                "{} differs from the primary: {differences}",
                server.name
            );
        }
        Ok(())
    }

    async fn with_read_latency<T>(&self, work: impl Future<Output = T>) -> T {
        HOSTS.into_iter().for_each(|host| self.hosts.set_read_latency(host, READ_LATENCY));
        let result = work.await;
        HOSTS.into_iter().for_each(|host| self.hosts.set_read_latency(host, Duration::ZERO));
        result
    }

    async fn marker(&self) -> Result<Marker> {
        Marker::connect(&self.endpoint(Route::Primary), &self.servers()).await
    }

    fn servers(&self) -> Vec<Server> {
        match &self.peer {
            None => HOSTS.map(|host| self.hosts.server(host)).into(),
            Some((_, peer)) => peer.servers(),
        }
    }

    fn endpoint(&self, route: Route) -> Server {
        match (&self.peer, route) {
            (None, Route::Primary) => self.hosts.write_endpoint(1),
            (None, Route::Remote) => self.hosts.write_endpoint(2),
            (None, Route::Replica) => self.hosts.read_endpoint(2),
            (Some((poolers, _)), Route::Primary) => poolers[0].server().clone(),
            (Some((poolers, _)), Route::Remote) => poolers[1].server().clone(),
            (Some((_, peer)), Route::Replica) => peer.servers().swap_remove(1),
        }
    }
}
