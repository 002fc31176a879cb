//! Admits the statements of the endpoints' clients to a database that is new or suspended. Until a database is
//! registered, nothing makes its commits wait for a quorum, so no statement may run in it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use synapsedb_cluster::database_service::Admission;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::database::capacity::Demand;
use synapsedb_core::ids::NodeId;
use tokio::time::{sleep, timeout};

use super::commands;
use super::entry::Entry;
use super::instances::{Manager, POLL, Shortage, TURN_WAIT, WAIT_MAX, is_unknown_service};

const SERVICE: &str = "databases.admit";
/// How long a client waits for another database to be suspended.
const ROOM_WAIT: Duration = Duration::from_secs(20);

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(SERVICE, manager, async |manager, _, name: String| {
        Ok(decide(&manager, &name).await)
    });
}

/// Decides whether a statement may run in a database on `node`. Only that node's agent knows about a new database, and
/// how many connections its server has left.
pub(super) async fn admit(manager: &Manager, node: NodeId, name: &str) -> Admission {
    let known = manager.state().databases.find(name);
    let admission = if node == manager.here() || known.is_some_and(|id| manager.is_active(id)) {
        decide(manager, name).await
    } else {
        let limit =
            ROOM_WAIT + TURN_WAIT + if known.is_some() { WAIT_MAX } else { commands::TIMEOUT };
        match manager.cluster.peers.call_json(node, SERVICE, name, limit).await {
            Ok(admission) => admission,
            Err(_) if known.is_some() => decide(manager, name).await,
            Err(error) if is_unknown_service(&error) => {
                ask_earlier_release(manager, node, name).await
            }
            Err(error) => Admission::Unreplicated(format!("{error:#}")),
        }
    };
    if admission == Admission::Replicated {
        let mut states = manager.cluster.raft.watch();
        drop(
            timeout(WAIT_MAX, states.wait_for(|state| state.databases.find(name).is_some())).await,
        );
        if let Some(id) = manager.state().databases.find(name) {
            await_ready(manager, &manager.entry(id)).await;
        }
    }
    admission
}

/// Whether clients can write to a database without delay.
pub(super) fn is_ready(manager: &Manager, entry: &Entry) -> bool {
    entry.is_ready.load(Ordering::Relaxed) && !manager.state().awaits_sequences(entry.id)
}

/// Resumes a database, and waits for a limited time until it [`is_ready`].
pub(super) async fn await_ready(manager: &Manager, entry: &Arc<Entry>) {
    let (started, _in_use) = (Instant::now(), entry.begin_use());
    // The reconciliation loop does not run while the local server is down.
    if manager.resume(entry.id, Demand::Agent).await.is_ok() {
        while !is_ready(manager, entry)
            && manager.is_active(entry.id)
            && started.elapsed() < 2 * WAIT_MAX
        {
            sleep(POLL).await;
        }
    }
    entry.touch();
}

async fn decide(manager: &Manager, name: &str) -> Admission {
    if let Some(id) = manager.state().databases.find(name) {
        return await_room(manager, id).await;
    }
    match commands::await_agreement(manager, name, |_| true).await {
        Ok(Some(id)) => await_room(manager, id).await,
        Ok(None) => Admission::Local,
        Err(error) => Admission::Unreplicated(format!("{error:#}")),
    }
}

async fn await_room(manager: &Manager, id: DatabaseId) -> Admission {
    let started = Instant::now();
    // Without a majority the database stays suspended, but can be read.
    while let Err(error) = manager.resume(id, Demand::Client).await
        && let Ok(Shortage(shortage)) = error.downcast()
    {
        if started.elapsed() > ROOM_WAIT {
            return Admission::Full(shortage);
        }
        sleep(5 * POLL).await;
    }
    Admission::Replicated
}

/// Requests admission from an agent of an earlier release. Such an agent reports a local database as an error, or
/// replicates no additional databases at all.
async fn ask_earlier_release(manager: &Manager, node: NodeId, name: &str) -> Admission {
    let request = commands::Request::Complete { names: vec![name.to_owned()], held: None };
    match commands::call(manager, node, request).await {
        Ok(()) => Admission::Replicated,
        Err(error)
            if is_unknown_service(&error) || error.to_string().contains("exists only on node") =>
        {
            Admission::Local
        }
        Err(error) => Admission::Unreplicated(format!("{error:#}")),
    }
}
