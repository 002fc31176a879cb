//! Closes the idle connections to a database on every agent when they would block a client's command.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synapsedb_cluster::peers;

use crate::route::cluster::Cluster;
use crate::servers::workers::{AdminCommand, Workers};
use crate::session::worker::Worker;

/// The service under which an agent closes its idle connections to a database.
const SERVICE: &str = "router.close_idle";
/// The timeout for another agent's response. PostgreSQL waits five seconds for the sessions in a database to end.
const PATIENCE: Duration = Duration::from_secs(1);
/// The number of rounds needed to cover PostgreSQL's five-second wait.
const ROUNDS: u32 = 10;

/// Called when a client drops, renames or copies a database, for whose sessions the server then waits.
/// Connections can return to a pool during that wait, so they are closed repeatedly until the result is dropped.
pub(crate) fn begin(worker: &Worker, database: String) -> Rc<()> {
    let guard = Rc::new(());
    let in_progress = Rc::downgrade(&guard);
    let (workers, cluster) =
        (Arc::clone(&worker.servers.workers), Arc::clone(&worker.routes.cluster));
    worker.servers.events.spawn(async move {
        for _ in (0..ROUNDS).take_while(|_| in_progress.strong_count() > 0) {
            close_idle(&workers, &cluster, &database).await;
            tokio::time::sleep(PATIENCE / 2).await;
        }
    });
    guard
}

/// Closes the idle connections to a database, on this agent and on all others that respond.
async fn close_idle(workers: &Workers, cluster: &Cluster, database: &str) {
    let order = AdminCommand::CloseIdle(database.to_owned());
    let others = async {
        let Some(peers) = &cluster.peers else { return };
        let calls = peers.others().into_iter().map(|node| async move {
            let body = Bytes::copy_from_slice(database.as_bytes());
            if let Err(error) = peers.call_within(node, SERVICE, body, PATIENCE).await {
                tracing::debug!(%node, "could not close idle connections to \"{database}\": {error}");
            }
        });
        futures_util::future::join_all(calls).await;
    };
    tokio::join!(workers.order(&order), others);
}

/// Closes idle connections for the peers whose clients drop a database.
pub(crate) fn serve(workers: &Arc<Workers>, peers: &peers::Handle) {
    let workers = Arc::downgrade(workers);
    peers.serve(SERVICE, move |_, body| {
        let workers = workers.clone();
        Box::pin(async move {
            let name =
                std::str::from_utf8(&body).map_err(|_| "database name is not valid UTF-8")?;
            if let Some(workers) = workers.upgrade() {
                workers.order(&AdminCommand::CloseIdle(name.to_owned())).await;
            }
            Ok(Bytes::new())
        })
    });
}
