//! Resolves the deadlock between a commit and the decoding of the WAL.
//!
//! A commit keeps its locks while it waits for other members, and decoding needs some of them: it opens catalogs, and
//! every composite type whose values it prints. The agent therefore cancels such a wait. The router withholds the
//! response until a later commit has been confirmed in its place, which implies all earlier ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::Config;
use synapsedb_pg::client::{Client, connect};
use synapsedb_replica::queries;
use synapsedb_replica::this_node::ThisNode;

use super::{Durability, settings};

/// The `application_name` of the session with which the publisher decodes a transaction directly from the WAL.
pub(crate) const FALLBACK_SESSION: &str = "synapsedb fallback decoder";

const SERVICE: &str = "replication.confirm";

/// How long a client waits for the confirmation, which it cannot cancel.
const TIMEOUT: Duration = Duration::from_secs(600);

const INTERVAL: Duration = Duration::from_millis(500);
/// The interval shortly after a cancellation. `VACUUM FULL` commits once per catalog.
const SHORT_INTERVAL: Duration = Duration::from_millis(20);

/// The canceled waits, in any database, for which no router has obtained a confirmation yet.
static CANCELED: Mutex<Vec<CanceledWait>> = Mutex::new(Vec::new());

struct CanceledWait {
    pid: u32,
    /// The transaction ID; unknown for `COMMIT PREPARED`.
    xid: Option<u32>,
    at: Instant,
    /// Whether the members may receive only part of the transaction.
    is_partial: bool,
}

/// Cancels the waits of the commits that block the publisher of any database, until the server fails.
pub async fn unblock_publishers(node: &ThisNode) -> Result<()> {
    // In another database, the locks on a replicated database's catalogs do not affect this session.
    let own = node.postgres.local().named("synapsedb commit watchdog");
    let client = match connect(&Config { database: "postgres".to_owned(), ..own.clone() }).await {
        Ok(client) => client,
        Err(_) => connect(&own).await?,
    };
    let mut last: Option<Instant> = None;
    loop {
        let writers = client.query_again(include_str!("sql/any_writer.sql"), &[]).await?;
        let blockers = include_str!("sql/publisher_blockers.sql");
        let blockers = match writers.is_empty() {
            true => Vec::new(),
            false => client.query_again(blockers, &[&settings::STANDBY, &FALLBACK_SESSION]).await?,
        };
        for row in blockers {
            last = Some(Instant::now());
            cancel(&client, row.get(0), row.get(1)).await?;
        }
        CANCELED.lock().retain(|wait| wait.at.elapsed() < TIMEOUT);
        let is_recent = last.is_some_and(|at| at.elapsed() < 4 * INTERVAL);
        tick::rest(if is_recent { SHORT_INTERVAL } else { INTERVAL }).await;
    }
}

/// Waits until a committed transaction is visible, and cancels its wait for other members if necessary.
pub(crate) async fn make_visible(client: &Client, xid: u32, is_prepared: bool) -> Result<()> {
    let (sessions, xids) = (include_str!("sql/committing_sessions.sql"), vec![i64::from(xid)]);
    while !client.query_one(queries::VISIBLE_COMMITS, &[&xids]).await?.get::<_, bool>(0) {
        let waiting = client.query(sessions, &[&xid, &is_prepared]).await?;
        for row in waiting {
            cancel(client, row.get(0), row.get(1)).await?;
        }
        tokio::time::sleep(SHORT_INTERVAL).await;
    }
    Ok(())
}

/// Keeps the routers from acknowledging a transaction whose wait was canceled. Call this before publishing it.
pub(crate) fn withhold_confirmation(xid: u32) {
    for wait in CANCELED.lock().iter_mut() {
        wait.is_partial |= wait.xid.is_none_or(|canceled| canceled == xid);
    }
}

async fn cancel(client: &Client, pid: i32, xid: Option<u32>) -> Result<()> {
    let wait =
        CanceledWait { pid: pid.cast_unsigned(), xid, at: Instant::now(), is_partial: false };
    CANCELED.lock().push(wait);
    tracing::info!(pid, "canceling the wait of a commit that blocks decoding");
    client.execute(include_str!("sql/cancel_commit_wait.sql"), &[&pid]).await?;
    Ok(())
}

/// Responds to the routers of other nodes.
pub fn serve(durability: &Arc<Durability>) {
    durability.node.peers.serve_json(SERVICE, durability, async |durability, _, pid: u32| {
        Ok(confirm_locally(&durability, pid).await)
    });
}

/// Whether the agent of `node` canceled the wait of process `pid`, and the members have confirmed its commit since.
pub async fn confirm(durability: &Durability, node: NodeId, pid: u32) -> bool {
    if node == durability.node.identity.node {
        return confirm_locally(durability, pid).await;
    }
    durability.node.peers.call_json(node, SERVICE, &pid, TIMEOUT).await.unwrap_or(false)
}

async fn confirm_locally(durability: &Durability, pid: u32) -> bool {
    if !CANCELED.lock().iter().any(|wait| wait.pid == pid) {
        return false;
    }
    let is_confirmed = confirm_earlier_commits(durability, pid).await;
    let mut canceled = CANCELED.lock();
    let is_partial = canceled.extract_if(.., |wait| wait.pid == pid && wait.is_partial).count() > 0;
    let is_known = canceled.extract_if(.., |wait| wait.pid == pid).next().is_some();
    is_confirmed && is_known && !is_partial
}

async fn confirm_earlier_commits(durability: &Durability, pid: u32) -> bool {
    let commit = async {
        let own = durability.node.postgres.local().named("synapsedb confirmation");
        // The login waits while the interrupted command locks further catalogs.
        let client =
            connect(&Config { connect_timeout_ms: TIMEOUT.as_millis() as u64, ..own }).await?;
        // The server does not show the class of the interrupted commit, so this commit uses the strongest class.
        client.batch_execute("set synchronous_commit = remote_apply").await?;
        durability.expect_any_class();
        let write = "select pg_catalog.pg_logical_emit_message(true, 'synapsedb.flush', '')::text";
        anyhow::Ok(client.query_one(write, &[]).await?.get::<_, &str>(0).parse::<Lsn>()?)
    };
    match tokio::time::timeout(TIMEOUT, commit).await {
        // This wait can be canceled as well.
        Ok(Ok(lsn)) => durability.view.lock().apply >= lsn,
        Ok(Err(error)) => {
            tracing::warn!(pid, "could not confirm a commit: {error:#}");
            false
        }
        Err(_) => false,
    }
}
