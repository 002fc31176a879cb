//! The clients of the shop, which place orders at the write endpoint and record the results.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use synapsedb_pg::Config;
use synapsedb_pg::client::{self, Client};
use tokio::task::JoinSet;
use tokio::time::sleep;

const CLIENTS: usize = 4;
const THINK_TIME: Duration = Duration::from_millis(40);

pub(crate) struct Shop {
    port: u16,
    /// Present while a step runs.
    measurement: Arc<Mutex<Option<Measurement>>>,
    _clients: JoinSet<()>,
}

#[derive(Default)]
struct Measurement {
    acknowledged: Vec<i64>,
    errors: u32,
    /// The longest time that an order took, including its retries.
    slowest: Duration,
}

pub(crate) async fn connect(port: u16) -> Result<Client> {
    let url = format!(
        "postgresql://synapsedb:synapsedb@127.0.0.1:{port}/synapsedb?application_name=shop"
    );
    Ok(client::connect(&Config::from_url(&url)?).await?)
}

impl Shop {
    pub(crate) async fn open(port: u16) -> Result<Self> {
        connect(port).await?.batch_execute(include_str!("shop.sql")).await?;
        let measurement = Arc::new(Mutex::new(None));
        let clients = (0..CLIENTS).map(|_| keep_ordering(port, measurement.clone())).collect();
        Ok(Self { port, measurement, _clients: clients })
    }

    /// Describes what the clients experience during `work`. Fails if an acknowledged order is missing afterwards.
    pub(crate) async fn measure(&self, work: impl Future<Output = Result<()>>) -> Result<String> {
        *self.measurement.lock() = Some(Measurement::default());
        sleep(5 * THINK_TIME).await;
        let result = work.await;
        sleep(10 * THINK_TIME).await;
        let Measurement { acknowledged, errors, slowest } =
            self.measurement.lock().take().unwrap_or_default();
        result?;
        let sql = "select unnest($1::bigint[]) except select id from purchase";
        let lost = connect(self.port).await?.query(sql, &[&acknowledged]).await?.len();
        let summary = format!(
            "Clients: {} orders committed, {lost} lost, {errors} errors; the slowest order took {} ms.",
            acknowledged.len(),
            slowest.as_millis()
        );
        ensure!(lost == 0, summary);
        Ok(summary)
    }
}

async fn keep_ordering(port: u16, measurement: Arc<Mutex<Option<Measurement>>>) {
    let (mut client, mut started) = (None, None);
    loop {
        let since = *started.get_or_insert_with(Instant::now);
        let result = order(port, &mut client).await;
        if let Some(measurement) = &mut *measurement.lock() {
            measurement.acknowledged.extend(result.as_ref().ok());
            measurement.errors += u32::from(result.is_err());
            measurement.slowest = measurement.slowest.max(since.elapsed());
        }
        started = started.filter(|_| result.is_err());
        sleep(THINK_TIME).await;
    }
}

/// Returns the ID of the committed order. An error discards the connection.
async fn order(port: u16, connection: &mut Option<Client>) -> Result<i64> {
    let client = match connection.take() {
        Some(client) => client,
        None => connect(port).await?,
    };
    let (customer, amount) = (rand::random_range(1..=1000), rand::random_range(5..80));
    client
        .batch_execute(&format!(
            "begin; update customer set spent = spent + {amount} where id = {customer}"
        ))
        .await?;
    let insert = format!(
        "insert into purchase (customer_id, amount) values ({customer}, {amount}) returning id"
    );
    let id = client.query_typed_one(&insert, &[]).await?.get(0);
    client.batch_execute("commit").await?;
    *connection = Some(client);
    Ok(id)
}
