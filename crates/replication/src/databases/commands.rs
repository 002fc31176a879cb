//! Coordinates a client's `CREATE`, `ALTER` or `DROP DATABASE`. The server runs the statement with its own checks and
//! errors, and the reconciliation loop detects the result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::gossip::{Facts, MemberState};
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::database::reconcile::Phase;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Level};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client;
use tokio::time::{sleep, timeout};

use super::entry::{Entry, Holder};
use super::instances::{IDLE_MIN, Manager, POLL, WAIT_MAX};

const SERVICE: &str = "databases.command";
/// How long a statement waits for a node to create, rename or drop the database.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a statement waits for the database's contents to be published, and again for them to be applied.
const CONTENTS_TIMEOUT: Duration = Duration::from_secs(300);
const CALL_TIMEOUT: Duration = TIMEOUT.saturating_add(CONTENTS_TIMEOUT).saturating_mul(2);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Closes the agent's sessions in a database, after catching up if it is about to be copied.
    Hold { role: String, name: String, is_template: bool },
    /// Announces the sequence ranges that the node has used in a database that is about to be copied.
    CheckSequences(DatabaseId),
    /// Ends a hold, and waits until the running nodes agree about these names.
    Complete { names: Vec<String>, held: Option<String> },
    /// Waits until a name denotes this database, or none, and the database has reached `target`.
    Await { name: String, id: Option<DatabaseId>, target: VersionVector },
}

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(SERVICE, manager, async |manager, _, request| {
        respond(&manager, request).await.map_err(|error| format!("{error:#}"))
    });
}

pub(super) async fn call(manager: &Manager, node: NodeId, request: Request) -> Result<()> {
    if node == manager.here() {
        return respond(manager, request).await;
    }
    let result = manager.cluster.peers.call_json(node, SERVICE, &request, CALL_TIMEOUT).await;
    match (&result, request) {
        // The statement must not return early because of a lost connection. A hold that remains expires.
        (Err(error), Request::Complete { names, .. }) if is_connection_failure(error) => {
            let request = Request::Complete { names, held: None };
            await_running_peer(manager, node, &request).await.unwrap_or(result)
        }
        _ => result,
    }
}

fn is_connection_failure(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(CallError::Unreachable { .. } | CallError::Disconnected { .. })
    )
}

async fn respond(manager: &Manager, request: Request) -> Result<()> {
    match request {
        Request::Hold { role, name, is_template } => hold(manager, &role, &name, is_template).await,
        Request::CheckSequences(id) => match manager.entry(id).instance() {
            Some(instance) => {
                manager.entry(id).note_copy();
                instance.replication.parts.sequences.check_now().await
            }
            None => Ok(()),
        },
        Request::Complete { names, held } => {
            manager.fresh_survey(TIMEOUT).await?;
            if let Some(name) = held {
                manager.release(&Holder::Command(name));
            }
            for name in names {
                complete(manager, name).await?;
            }
            Ok(())
        }
        Request::Await { name, id, target } => {
            await_agreement(manager, &name, |state| state.databases.find(&name) == id).await?;
            let Some(id) = id else { return Ok(()) };
            manager.reach(manager.here(), &[(id, target)].into(), CONTENTS_TIMEOUT).await?;
            timeout(TIMEOUT, await_contents(manager, id)).await.context(
                "could not apply the owner, privileges and connection limit of the database",
            )?
        }
    }
}

/// Waits until the initial contents are visible here, and replaces the connection limit that has kept clients out.
/// The position of a replication origin advances before its transaction becomes visible.
pub(super) async fn await_contents(manager: &Manager, id: DatabaseId) -> Result<()> {
    let client = client::connect(&manager.database(id, &manager.name_of(id)).config).await?;
    loop {
        let row = client.query_one_again(include_str!("sql/open_database.sql"), &[]).await?;
        ensure!(!row.get::<_, bool>(1), "changes are in quarantine");
        if row.get(0) {
            return Ok(());
        }
        sleep(2 * POLL).await;
    }
}

async fn hold(manager: &Manager, role: &str, name: &str, is_template: bool) -> Result<()> {
    if manager
        .node()
        .shared_sql()
        .await?
        .query(include_str!("sql/may_command.sql"), &[&role, &name])
        .await?
        .is_empty()
    {
        return Ok(());
    }
    let Some(id) = await_agreement(manager, name, |_| true).await? else { return Ok(()) };
    let entry = manager.entry(id);
    let _preparing = entry.preparing.lock().await;
    if is_template {
        if entry.state.lock().holds.is_empty() {
            prepare_template(manager, &entry).await?;
        }
        entry.note_copy();
    }
    entry.state.lock().used = None;
    manager.hold(&entry, Holder::Command(name.to_owned()), TIMEOUT).await?;
    if !is_template {
        // Earlier failures to start the instance must not be reported as failures of this command.
        entry.state.lock().failure = None;
    }
    Ok(())
}

/// Applies the rows and the sequence ranges of all nodes. A template that the agent cannot connect to is copied as it
/// is; a node whose own template differs receives the contents from the stream.
async fn prepare_template(manager: &Manager, entry: &Entry) -> Result<()> {
    let id = entry.id;
    if entry.is_copy_expected() && !entry.is_used_within(IDLE_MIN) {
        // Otherwise a series of copies would restart the replication too often for a suspension.
        let started = Instant::now();
        while manager.is_active(id) && !manager.is_locked_out(id) && started.elapsed() < IDLE_MIN {
            sleep(POLL).await;
        }
    }
    let was_suspended = !manager.is_active(id);
    let is_locked_out = manager.is_locked_out(id);
    if !is_locked_out {
        manager.catch_up(Some(id), TIMEOUT).await?;
    }
    if let Some(instance) = entry.instance() {
        let client = instance.replication.shared_sql().await?;
        let is_complete = client.query("select from synapsedb.placement", &[]).await?.is_empty();
        ensure!(
            is_complete,
            "a database with partially stored tables cannot be a template; copy it with pg_dump"
        );
    }
    if is_locked_out || was_suspended && !manager.is_active(id) {
        return Ok(());
    }
    // Every node with recent writes has a running instance now.
    for node in manager.running_peers() {
        let request = Request::CheckSequences(id);
        let checked = manager.cluster.peers.call_json::<()>(node, SERVICE, &request, TIMEOUT).await;
        if manager.running_peers().contains(&node) {
            checked.with_context(|| format!("could not check the sequences on node {node}"))?;
        }
    }
    let target = manager.catch_up(Some(id), TIMEOUT).await?;
    // A node that still lags cannot clone its own template.
    let peers = manager.running_peers().into_iter();
    join_all(peers.map(|node| manager.reach(node, &target, IDLE_MIN)).collect::<Vec<_>>()).await;
    Ok(())
}

async fn complete(manager: &Manager, name: String) -> Result<()> {
    let (id, here) = (await_agreement(manager, &name, |_| true).await?, manager.here());
    let mut target = VersionVector::new();
    match id {
        // Nothing can be published. The other nodes still verify that they have the initial contents.
        Some(id) if manager.is_locked_out(id) => {}
        Some(id) => {
            // Publishing starts only once a majority has created the database.
            let started = Instant::now();
            while manager.open(id).await.is_err()
                && started.elapsed() < TIMEOUT - 2 * WAIT_MAX
                && manager.state().databases.existing.contains_key(&id)
            {}
            target.advance(here, await_published(manager, id).await?);
        }
        None if manager.state().level < Level::TERMS
            || manager.last_survey().named(&name).is_some() =>
        {
            ensure!(
                manager.last_survey().named(&name).is_none(),
                "database \"{name}\" exists only on node {here}"
            );
            return Ok(());
        }
        None => {}
    }
    let request = Request::Await { name, id, target };
    let nodes = manager.node().other_members().into_keys();
    let calls: Vec<_> = nodes.map(|node| await_running_peer(manager, node, &request)).collect();
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns `None` if the node has failed; it catches up later. A node that is only suspected may still serve clients.
async fn await_running_peer(
    manager: &Manager,
    node: NodeId,
    request: &Request,
) -> Option<Result<()>> {
    let may_run = || {
        manager.cluster.gossip.view().members.get(&node).is_some_and(|member| {
            matches!(member.state, MemberState::Alive | MemberState::Suspect)
                && member.facts.as_ref().is_some_and(Facts::server_is_up)
        })
    };
    let mut call = std::pin::pin!(await_peer(manager, node, request));
    while may_run() {
        if let Ok(result) = timeout(10 * POLL, &mut call).await {
            return Some(result);
        }
    }
    None
}

/// Sends the request again after a connection failure, because the node may still be running.
async fn await_peer(manager: &Manager, node: NodeId, request: &Request) -> Result<()> {
    let mut first_failure = None;
    loop {
        let call = manager.cluster.peers.call_json::<()>(node, SERVICE, request, CONTENTS_TIMEOUT);
        let Err(error) = call.await else { return Ok(()) };
        match error.downcast_ref() {
            _ if is_connection_failure(&error)
                && first_failure.get_or_insert_with(Instant::now).elapsed() < TIMEOUT =>
            {
                sleep(10 * POLL).await;
            }
            Some(CallError::UnknownPeer { .. }) => return Ok(()),
            _ => return Err(error),
        }
    }
}

/// Waits until the local commits of a database, which can include its entire contents, are in its spool.
async fn await_published(manager: &Manager, id: DatabaseId) -> Result<Lsn> {
    let started = Instant::now();
    loop {
        let (instance, _in_use) = manager.open(id).await?;
        match instance.replication.position_of(manager.here(), TIMEOUT).await {
            Err(_) if started.elapsed() < CONTENTS_TIMEOUT => sleep(POLL).await,
            position => return Ok(position?.published),
        }
    }
}

/// Waits until the cluster state `is_current`, and this node agrees with it about a name. Returns that database.
pub(super) async fn await_agreement(
    manager: &Manager,
    name: &str,
    is_current: impl Fn(&ClusterState) -> bool,
) -> Result<Option<DatabaseId>> {
    let started = Instant::now();
    let mut survey = manager.fresh_survey(TIMEOUT).await?;
    loop {
        let state = manager.state();
        let related: Vec<_> = survey
            .databases
            .iter()
            .filter(|found| found.name() == name || found.local.recorded_name == name)
            .collect();
        let pending = related
            .iter()
            .filter_map(|found| found.local.id)
            .chain(state.databases.find(name))
            .find(|id| survey.next_step(*id, &state).is_some());
        if pending.is_none()
            && related.iter().all(|found| found.local.phase != Phase::Unknown)
            && is_current(&state)
        {
            return Ok(state.databases.find(name));
        }
        if let Some(problem) = pending.and_then(|id| manager.entry(id).problem()) {
            bail!(problem);
        }
        ensure!(started.elapsed() < TIMEOUT, "the database is still being copied");
        sleep(POLL).await;
        survey = manager.last_survey();
    }
}
