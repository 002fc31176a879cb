//! Queries a server to find which of a pool's connections are waiting for locks.
//!
//! The holder of a lock may need another connection before it can release the lock, so waiters must not fill the pool.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_pg::quote;

use super::Servers;
use super::account::Account;
use super::baseline::Baseline;
use super::connection;
use super::dial::Address;

/// The minimum duration of a lock wait. Shorter waits are ordinary contention, which more connections would increase.
pub(super) const WAIT_MIN: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(2);
const QUERY: &str =
    concat!(include_str!("../route/catalog_session.sql"), include_str!("lock_waits.sql"));

/// Returns those of `pids` that are waiting. It opens a temporary connection, because the pool has none to spare.
pub(super) async fn find(
    servers: &Servers,
    account: &Account,
    address: &Rc<Address>,
    pids: &[u32],
) -> Result<Vec<u32>> {
    let baseline = Baseline::plain(servers, account);
    let mut server =
        connection::open_for(account, address, &baseline.parameters, servers).await?.server;
    let pids = Vec::from_iter(pids.iter().map(u32::to_string)).join(",");
    let sql =
        quote::fill(QUERY, &[("pids", &pids), ("wait_ms", &WAIT_MIN.as_millis().to_string())]);
    let rows = tokio::time::timeout(TIMEOUT, server.ask(&sql)).await??;
    Ok(rows.iter().flatten().flatten().filter_map(|pid| pid.parse().ok()).collect())
}
