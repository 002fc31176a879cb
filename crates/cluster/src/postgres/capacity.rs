//! Warns when a limit of the server is too low for two-phase commit. Replication does not depend on these limits, so
//! the node remains ready.
//!
//! A server with `max_prepared_transactions = 0`, which is PostgreSQL's default, has two-phase commit turned off. Only
//! the check of the configuration and the error of a global commit report that; the status of the node is unaffected.

use std::time::Duration;

use anyhow::Result;
use synapsedb_pg::client::{Client, connect};
use tokio::sync::watch;

use super::{Config, Handle, Mode, xid_age};
use crate::runtime::tasks::Shutdown;

/// The default `max_prepared_transactions`, as a multiple of `max_connections`. Every node prepares the transactions of
/// all nodes, so this lets every connection of a three-node cluster commit concurrently.
pub(super) const PREPARED_PER_CONNECTION: u32 = 3;

/// The limits change only at a restart, but other tools can use up slots, WAL senders and origins at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a check has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Returns one warning for each limit that is too low.
///
/// # Errors
/// The server cannot be queried.
pub async fn warnings(config: &Config) -> Result<Vec<String>> {
    query(config, &connect(&super::target(config)?.named("synapsedb capacity")).await?).await
}

async fn query(config: &Config, client: &Client) -> Result<Vec<String>> {
    let (minimum, per_connection) =
        (i64::from(config.prepared_transactions_min), i64::from(PREPARED_PER_CONNECTION));
    let rows = client.query(include_str!("capacity.sql"), &[&minimum, &per_connection]).await?;
    let warnings = rows.iter().filter_map(|row| {
        let (name, value, needed, recommended): (&str, i64, i64, i64) =
            (row.get(0), row.get(1), row.get(2), row.get(3));
        let remedy = match config.mode {
            Mode::Attached => {
                format!("ALTER SYSTEM SET {name} = {recommended}; then restart the server")
            }
            Mode::Managed => format!(
                "set {name} = \"{recommended}\" in postgres.settings; then run `synapsedb update run`"
            ),
        };
        (value < needed).then(|| {
            format!("{name} is {value}, but two-phase commit needs at least {needed}: {remedy}")
        })
    });
    Ok(warnings.collect())
}

/// Updates `ages`, and returns the warnings for the status.
async fn check(
    config: &Config,
    target: &synapsedb_pg::Config,
    ages: &xid_age::Metrics,
) -> Result<Vec<String>> {
    let client = connect(&target.named("synapsedb capacity")).await?;
    ages.set(&xid_age::read(&client).await?);
    let warnings = query(config, &client).await?;
    let is_off =
        warnings.iter().any(|warning| warning.starts_with("max_prepared_transactions is 0,"));
    Ok(if is_off { Vec::new() } else { warnings })
}

/// Keeps `warnings` and `ages` up to date until `stop` is canceled.
pub(super) async fn monitor(
    config: Config,
    server: Handle,
    warnings: watch::Sender<Vec<String>>,
    ages: xid_age::Metrics,
    stop: Shutdown,
) -> Result<()> {
    let mut health = server.health();
    let check_repeatedly = async {
        loop {
            let mut pause = CHECK_INTERVAL;
            let is_ready = health.borrow_and_update().is_ready();
            if is_ready {
                match check(&config, &server.local, &ages).await {
                    Ok(found) => drop(warnings.send_replace(found)),
                    Err(error) => {
                        tracing::debug!("could not check the limits of the server: {error:#}");
                        pause = RETRY_INTERVAL;
                    }
                }
            }
            tokio::select! {
                Ok(()) = health.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    };
    stop.run_until_cancelled(check_repeatedly).await;
    Ok(())
}
