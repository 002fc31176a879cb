//! Starts and stops the instance of a database, and keeps the slot of a suspended database from retaining WAL and
//! preventing freezing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_apply::Source;
use synapsedb_cluster::component::Components;
use synapsedb_cluster::postgres;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::{self, Client};
use synapsedb_replica::config::Config;
use synapsedb_replica::queries;
use synapsedb_replica::this_node::scope::Scope;
use synapsedb_spool::{self as spool, SpoolError, SpoolId};
use tokio::time::sleep;

use super::entry::{Entry, Instance};
use super::instances::{Manager, POLL, WAIT_MAX};
use super::steps::{DROP_SLOT, LIMIT_SLOT_WAIT};
use super::survey::Observed;
use super::{properties, roles};

pub(super) async fn start(manager: &Arc<Manager>, entry: &Entry, found: &Observed) -> Result<()> {
    let (main, id) = (manager.node(), entry.id);
    let (cluster, postgres) =
        (manager.cluster.of_database(id), main.postgres.of_database(found.name()));
    let (is_installed, stopped_ms) = {
        let state = entry.state.lock();
        (state.is_installed, state.stopped_ms)
    };
    let scope = Scope {
        database: id,
        oid: found.oid,
        server: main.scope.server.clone(),
        main_config: Some(main.postgres.local()),
        roles: Some(roles::barrier(manager, id)),
        previous_stop_ms: stopped_ms.unwrap_or(main.scope.previous_stop_ms),
        ..Scope::default()
    };
    let config = Config { spool_dir: manager.spool_dir(id), ..main.config.clone() };
    let component = crate::instance::create(
        config,
        main.schema,
        &cluster,
        postgres.clone(),
        scope,
        main.writes.of_database(found.name()),
    )?;
    let recent = component.handle.parts.recent.clone();
    let client = recent.node.shared_sql().await?;
    if is_installed {
        recent.marking.check(&client).await?;
        recent.node.activity.installed();
    }
    let stop = Shutdown::new();
    let mut components = Components::new(stop.clone());
    let replication = components.add(component);
    manager.factory.lock().as_ref().context("the agent is starting or stopping")?(
        &mut components,
        &cluster,
        &postgres,
        &replication,
    );
    let surface = components.take_api_surface();
    let task = Mutex::new(Some(tokio::spawn(components.run(WAIT_MAX / 5))));
    let permit = manager.permit.lock();
    replication.set_permit(permit.0, permit.1);
    entry.instance.send_replace(Some(Arc::new(Instance {
        replication,
        surface,
        stop,
        task,
        started: Instant::now(),
        published: AtomicU64::new(0),
        is_altered: AtomicBool::new(false),
        is_altered_while_closed: AtomicBool::new(false),
    })));
    Ok(())
}

/// Applies the settings that a database received just before its suspension. The instance only polls for them, and
/// less often under load.
pub(super) async fn apply_globals(manager: &Manager, entry: &Entry) -> Result<()> {
    match entry.instance().filter(|_| !manager.is_active(entry.id)) {
        Some(instance) => properties::apply(&instance).await,
        None => Ok(()),
    }
}

/// Stops the instance, if there is one, and closes its sessions. Returns the error with which it had failed.
pub(super) async fn stop(manager: &Manager, entry: &Entry) -> Result<()> {
    let Some(instance) = entry.instance() else { return Ok(()) };
    let (has_failed, task, warnings) =
        (instance.stop.is_cancelled(), instance.task.lock().take(), instance.warnings());
    entry.is_ready.store(false, Ordering::Relaxed);
    instance.stop.cancel();
    let result = match task {
        Some(task) => task.await.unwrap_or_else(|panic| Err(panic.into())),
        None => Ok(()),
    };
    instance.node().peers.withdraw();
    let published = manager.received(entry)?.get(manager.here());
    let is_clean =
        instance.replication.parts.recent.terms.is_checked() && instance.defect().is_none();
    {
        let mut state = entry.state.lock();
        if is_clean {
            state.orphans_checked = published;
        }
        (state.warnings, state.stopped_ms) = (warnings, Some(tick::lease_clock_ms()));
        (state.is_installed, state.is_parked) = (instance.node().activity.is_installed(), false);
        state.kept_rows_warning = instance.replication.kept_rows_warning();
        state.is_progress_verified = false;
    }
    entry.instance.send_replace(None);
    let oid = instance.node().scope.oid;
    drop(instance);
    // The server logs each session that has not ended by itself.
    sleep(5 * POLL).await;
    manager.terminate(oid, false).await?;
    if has_failed { result } else { Ok(()) }
}

/// Advances the slot past the agent's own last commits and those of maintenance, unless a change follows the end of
/// the spool.
pub(super) async fn park(manager: &Manager, entry: &Entry, found: &Observed) -> Result<()> {
    const ADVANCE: &str = queries::ADVANCE_SLOT;
    let is_repeated = entry.state.lock().slot_moved.is_some();
    entry.state.lock().found_unchanged = None;
    let client = client::connect(&manager.database(entry.id, found.name()).config).await?;
    let (slot, mut spool) = (manager.slot(entry.id), manager.own_spool(entry.id)?);
    let Some(end) = scan_wal_unless_requested(manager, entry).await? else { return Ok(()) };
    let (tail, ledger) = (spool.tail(), &manager.node().scope.server.ledger);
    if is_repeated
        && found.confirmed.is_none_or(|lsn| ledger.lock().has_write_since(found.oid, lsn))
    {
        return Ok(());
    }
    client.query(ADVANCE, &[&slot, &tail.end_lsn.to_string()]).await?;
    // A transaction that the server cannot decode is left to the publisher, like any other change.
    let changes =
        client.query_one(include_str!("sql/has_changes.sql"), &[&slot, &end.to_string()]).await;
    if changes.is_ok_and(|row| !row.get::<_, bool>(0)) {
        spool.checkpoint(end, &tail.vector)?;
        spool.sync().await?;
        client.query(ADVANCE, &[&slot, &end.to_string()]).await?;
        entry.state.lock().found_unchanged = Some(Instant::now());
    }
    Ok(())
}

/// Records the apply progress, so that the database can resume at any age. If the progress is rewound, the next survey
/// finds that the database lacks transactions.
pub(super) async fn verify_progress(manager: &Manager, entry: &Entry) -> Result<()> {
    let (node, observed) = (manager.node(), manager.own_spool(entry.id)?.tail().vector);
    let members = node.other_members();
    for (origin, incarnation, path) in spool::list_incarnations(&manager.spool_dir(entry.id))? {
        if members.get(&origin) != Some(&incarnation) {
            continue;
        }
        let id = SpoolId { cluster: node.identity.cluster_id, origin, incarnation };
        let (_writer, spool) = match spool::open(&path, id, node.config.spool) {
            // The next instance fetches the corrupt spool again.
            Err(SpoolError::Corrupt { .. }) => continue,
            opened => opened?,
        };
        let source = Source { origin, incarnation, spool, is_restored: false };
        synapsedb_apply::verify_progress(node, entry.id, &source, observed.get(origin), None)
            .await?;
    }
    entry.state.lock().is_progress_verified = true;
    Ok(())
}

/// Replaces the slot of a database without new commits by a new slot. Advancing it would read all WAL in between.
pub(super) async fn replace_slot(manager: &Manager, entry: &Entry, found: &Observed) -> Result<()> {
    let config = postgres::settings::with(
        &manager.database(entry.id, found.name()).config,
        &[("statement_timeout", "1s")],
    );
    let (client, slot) = (client::connect(&config).await?, manager.slot(entry.id));
    let next = format!("{slot}_next");
    if !found.has_next_slot {
        if manager.is_requested(entry) {
            client.batch_execute(LIMIT_SLOT_WAIT).await?;
        }
        let start = create_slot(manager, &client, &next).await?;
        let is_scanned = scan_wal_unless_requested(manager, entry).await?.is_some();
        let mut spool = manager.own_spool(entry.id)?;
        let is_later = Some(start) > found.confirmed && start >= spool.tail().end_lsn;
        if is_scanned && is_later && !manager.has_unread_commits(found) {
            spool.checkpoint(start, &spool.tail().vector)?;
            spool.sync().await?;
            client.query(DROP_SLOT, &[&slot]).await?;
        }
    }
    client.query(include_str!("sql/restore_slot.sql"), &[&slot, &next]).await?;
    client.query(DROP_SLOT, &[&next]).await?;
    Ok(())
}

/// [`Manager::scan_wal`], or `None` if a slow scan would delay the start of the database.
async fn scan_wal_unless_requested(manager: &Manager, entry: &Entry) -> Result<Option<Lsn>> {
    let requested = async {
        sleep(25 * POLL).await;
        while !manager.is_requested(entry) {
            sleep(POLL).await;
        }
    };
    tokio::select! {
        end = manager.scan_wal() => end.map(Some),
        () = requested => Ok(None),
    }
}

/// Creates a slot that retains only recent WAL and transaction IDs, and returns its position.
async fn create_slot(manager: &Manager, client: &Client, name: &str) -> Result<Lsn> {
    let create = "select from pg_create_logical_replication_slot($1, 'pgoutput')";
    let created = match client.query(create, &[&name]).await {
        Ok(_) => client.query_one(include_str!("sql/advance_new_slot.sql"), &[&name]).await,
        Err(error) => Err(error),
    };
    let row = match created {
        // Overlapping write transactions can delay every creation, while the main database's slot advances. A copy also
        // needs only one free slot.
        Err(error)
            if error
                .code()
                .is_some_and(|code| matches!(code.code(), "57014" | "55P03" | "53400")) =>
        {
            client.query(DROP_SLOT, &[&name]).await?;
            let copy = "select lsn::text from pg_copy_logical_replication_slot($1, $2)";
            client.query_one(copy, &[&manager.slot(DatabaseId::MAIN), &name]).await?
        }
        row => row?,
    };
    Ok(row.get::<_, &str>(0).parse()?)
}
