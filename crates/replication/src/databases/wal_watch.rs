//! Finds the commits of all additional databases in one physical WAL stream, so that an idle database needs no logical
//! decoding. The commits go into the [ledger](synapsedb_core::database::commits).

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::base_backup::Wal;
use synapsedb_pg::client::Client;
use synapsedb_pg::replication;
use synapsedb_replica::this_node::ThisNode;
use tokio::time::sleep;

use super::instances::Manager;
use super::survey::{Observed, Survey};
use crate::wal_scanner::{PAGE, WalScanner};

/// How long a commit for which no session waits can delay the commits of other databases.
const PENDING_CHECK: Duration = Duration::from_millis(10);
/// The interval between status updates. A server that is shutting down waits for one.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// Never returns.
pub(super) async fn run(manager: &Manager) {
    let mut surveys = manager.survey.subscribe();
    let start = |survey: &Survey| {
        let replicated = survey.databases.iter().filter(|found| found.is_replicated());
        let ledger = manager.node().scope.server.ledger.lock();
        let slots = replicated.map(|found| found.confirmed.unwrap_or(survey.wal));
        ledger.scanned.map(|_| slots.fold(ledger.acknowledged, Lsn::min))
    };
    loop {
        let from = Some(surveys.borrow_and_update().clone())
            .filter(|survey| survey.started.is_some())
            .and_then(|survey| start(&survey));
        let Some(from) = from else {
            drop(surveys.changed().await);
            continue;
        };
        let is_outdated = async {
            surveys.wait_for(|survey| start(survey).is_none_or(|start| start < from)).await.is_ok()
        };
        tokio::select! {
            Err(error) = scan(manager, from) => {
                tracing::warn!("could not scan the WAL for the commits of additional databases, retrying: {error:#}");
                sleep(STATUS_INTERVAL).await;
                drop(surveys.changed().await);
            }
            _ = is_outdated => {}
        }
    }
}

/// Opens a physical stream at the page of `from`.
pub(super) async fn connect(node: &ThisNode, from: Option<Lsn>) -> Result<(Wal, Lsn)> {
    let config = node.postgres.local().named("synapsedb commit scanner");
    let server = replication::identify(&config).await?;
    let page = Lsn(from.unwrap_or(server.lsn).min(server.lsn).0 / PAGE * PAGE);
    Ok((Wal::start(&config, None, page, server.timeline).await?, page))
}

async fn scan(manager: &Manager, from: Lsn) -> Result<()> {
    let server = &manager.node().scope.server;
    let client = match manager.node().sql("commit scanner").await {
        Ok(client) => Arc::new(client),
        // The server may have no free connection.
        Err(_) => manager.node().shared_sql().await?,
    };
    let size =
        client.query_one("select pg_size_bytes(current_setting('wal_segment_size'))", &[]).await?;
    let (mut stream, mut end) = match connect(manager.node(), Some(from)).await {
        Ok(connected) => connected,
        Err(error) => {
            // Fails if the server is stopping.
            client.batch_execute("select").await?;
            exempt_unadopted(manager);
            return Err(error);
        }
    };
    let mut scanner = WalScanner::after(end, size.get::<_, i64>(0).unsigned_abs());
    let (mut status, mut check) =
        (tokio::time::interval(STATUS_INTERVAL), tokio::time::interval(PENDING_CHECK));
    loop {
        let is_pending = !server.ledger.lock().is_empty();
        tokio::select! {
            chunk = stream.next() => {
                let (start, bytes) = chunk?;
                scanner.commits = Some(Vec::new());
                scanner.feed(start, &bytes)?;
                end = Lsn(start.0 + bytes.len() as u64);
                let mut ledger = server.ledger.lock();
                scanner.commits.iter().flatten().for_each(|commit| ledger.committed(*commit));
            }
            _ = status.tick() => {
                stream.confirm(end).await?;
                if is_pending {
                    release_self_copies(manager, &client, end).await?;
                }
            }
            _ = check.tick(), if is_pending => {
                check.reset();
                let row = client.query_one_again(include_str!("sql/running.sql"), &[]).await?;
                let (next, running): (u32, Vec<u32>) = (row.get(0), row.get(1));
                let is_running = |xid: u32| xid.wrapping_sub(next).cast_signed() >= 0 || running.contains(&xid);
                server.ledger.lock().release_ended(end, is_running);
                refuse_unreplicated(manager, &client).await?;
            }
        }
        if let Some(scanned) = &mut server.ledger.lock().scanned {
            *scanned = end;
        }
        server.changed.notify_one();
    }
}

/// Releases the commit of a `CREATE DATABASE` whose session is connected to the template. The template's replication
/// cannot release it, because the statement blocks logins until then. The transaction has no changes for the stream.
async fn release_self_copies(manager: &Manager, client: &Client, end: Lsn) -> Result<()> {
    for row in client.query_again(include_str!("sql/self_copies.sql"), &[]).await? {
        let copying: u32 = row.get(0);
        manager.node().scope.server.ledger.lock().release_ended(end, |xid| xid != copying);
    }
    Ok(())
}

/// Exempts all databases from the ledger if none has been adopted. A server that refuses the stream cannot replicate
/// additional databases, but that must not stop the main database.
fn exempt_unadopted(manager: &Manager) {
    let survey = manager.last_survey();
    if !survey.databases.iter().any(Observed::is_replicated) {
        let oids = survey.databases.iter().map(|found| found.oid);
        manager.node().scope.server.ledger.lock().exempt.extend(oids);
        manager.wake.notify_one();
    }
}

/// Terminates the sessions that wait for other nodes in a database that has not been adopted. They cannot wait for the
/// adoption: it needs their locks, and their rows become visible only when the wait ends.
async fn refuse_unreplicated(manager: &Manager, client: &Client) -> Result<()> {
    let ledger = &manager.node().scope.server.ledger;
    let commits: Vec<_> = ledger.lock().unreplicated().copied().collect();
    for commit in commits {
        let sql = include_str!("sql/refuse_commit.sql");
        let sessions = client.query_again(sql, &[&commit.database, &commit.xid]).await?;
        if sessions.is_empty() && commit.xid.is_none() {
            ledger.lock().release_commit(commit.lsn);
        }
        for session in sessions.iter().filter(|session| session.get(1)) {
            tracing::warn!(
                "terminated a session whose commit waited for other nodes in database \"{}\", which is not \
                 replicated yet; create databases at an endpoint to avoid this",
                session.get::<_, &str>(0)
            );
        }
    }
    Ok(())
}
