//! Carries out the steps of [`reconcile`](synapsedb_core::database::reconcile). Each can be repeated after a crash.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::os::files;
use synapsedb_cluster::postgres;
use synapsedb_cluster::postgres::prepared;
use synapsedb_core::database::reconcile::{Phase, Step};
use synapsedb_core::database::{Change, DatabaseId};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::{client, quote};
use synapsedb_replica::bootstrap;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;

use super::entry::Announcement;
use super::instances::{Manager, POLL, WAIT_MAX};
use super::survey::{Observed, Survey, read_limits};
use super::{clones, contents, wal_watch};
use crate::lifecycle::catalog::ServerDatabase;
use crate::lifecycle::removal;

/// Starts the name of a database that is being created or renamed.
pub(super) const TEMPORARY_PREFIX: &str = "synapsedb_pending_";
const RECORD: &str = include_str!("sql/record.sql");
const FORGET: &str = include_str!("sql/forget.sql");
pub(super) const DROP_SLOT: &str = include_str!("../lifecycle/sql/drop_slot.sql");
/// Limits a new slot's wait for open transactions. The timeout is routine, and must not appear in the server's log.
pub(super) const LIMIT_SLOT_WAIT: &str = "set lock_timeout = '50ms'; set log_min_messages = fatal";
const OPTIONS: &str = include_str!("sql/options.sql");
/// How long a database that was created in advance is kept without being registered.
const REGISTRATION_WAIT: Duration = Duration::from_secs(60);

/// Records that a local database is to be adopted, or is not replicated.
pub(super) async fn record_new(client: &Client, name: &str, adopts: bool) -> Result<()> {
    let (id, phase) =
        if adopts { (Some(rand::random::<u32>().max(1)), "adopting") } else { (None, "local") };
    client.execute(RECORD, &[&name, &id, &phase]).await?;
    Ok(())
}

/// Runs one step. The database has no instance during a step.
pub(super) async fn run(
    manager: &Manager,
    id: DatabaseId,
    step: Step,
    survey: &Survey,
) -> Result<()> {
    let (Some(found), false) = (survey.get(id), step == Step::Create) else {
        let state = manager.state();
        let database =
            state.databases.existing.get(&id).context("the database has been dropped")?;
        return create(manager, id, &database.options, None).await;
    };
    let client = &*match step {
        Step::Adopt | Step::Register | Step::PublishDrop => manager.node().shared_sql().await?,
        _ => Arc::new(manager.node().sql("databases").await?),
    };
    let (name, database) = (found.name(), &manager.database(id, found.name()));
    match step {
        Step::Adopt => {
            let options = client.query_one_again(OPTIONS, &[&found.oid]).await?;
            adopt(manager, database, options.get(0)).await?;
            client.execute(RECORD, &[&name, &id.0, &"replicated"]).await?;
        }
        Step::Register => {
            let options = client.query_one_again(OPTIONS, &[&found.oid]).await?.get(0);
            manager.propose(id, Change::Register { name: name.to_owned(), options }).await?;
            ensure!(
                manager.state().databases.existing.contains_key(&id),
                "another database has this name"
            );
            tracing::info!("database \"{name}\" is now replicated");
        }
        Step::Disown => {
            removal::uninstall(manager.node(), database).await?;
            record_new(client, name, false).await?;
            forget(manager, client, id).await?;
        }
        Step::PublishDrop => {
            manager.propose(id, Change::Drop).await?;
        }
        Step::PublishName => {
            // The previous owner of the name may have been dropped or renamed here at the same time.
            let state = manager.state();
            let rival = state.databases.find(name).filter(|rival| *rival != id);
            if let Some(rival) = rival
                && matches!(
                    survey.next_step(rival, &state),
                    Some(Step::PublishDrop | Step::PublishName)
                )
            {
                manager.propose(id, Change::Rename(format!("{TEMPORARY_PREFIX}{id}"))).await?;
                bail!("another database has this name");
            }
            manager.propose(id, Change::Rename(name.to_owned())).await?;
            client.execute(RECORD, &[&name, &id.0, &"replicated"]).await?;
        }
        Step::Drop => {
            let sql = "select datname::text from pg_database where oid = $1";
            if let Some(row) = client.query_opt(sql, &[&found.oid]).await? {
                manager.terminate(found.oid, true).await?;
                drop_database(client, row.get(0)).await?;
            }
            forget(manager, client, id).await?;
            tracing::info!("dropped database \"{name}\"");
        }
        Step::Rename(wanted) => take_name(manager, client, found, &wanted, survey).await?,
        Step::Create => {}
    }
    Ok(())
}

async fn adopt(manager: &Manager, database: &ServerDatabase, options: &str) -> Result<()> {
    let client = begin_set_up(manager, database).await?;
    let template = clones::template_of(manager, &client).await?;
    clones::announce(manager, database.id, options, template);
    end_set_up(manager, &client, database.id).await?;
    let started = Instant::now();
    let mut older: Option<Vec<String>> = None;
    while older.as_ref().is_none_or(|older| !older.is_empty()) {
        ensure!(started.elapsed() < WAIT_MAX, "a transaction in the database has not ended");
        if older.is_some() {
            sleep(POLL).await;
        }
        let running: Vec<String> =
            client.query_one(include_str!("sql/older_writers.sql"), &[]).await?.get(0);
        older.get_or_insert_with(|| running.clone()).retain(|xid| running.contains(xid));
    }
    contents::publish(manager, database, &client, template).await
}

pub(super) async fn create_in_advance(
    manager: &Manager,
    id: DatabaseId,
    announced: &Announcement,
) -> Result<()> {
    let source = announced.template.map(|template| (announced.creator, template));
    match create(manager, id, &announced.options, source).await {
        // The next step replaces the clone.
        Err(error) if source.is_some() => {
            let name = manager.name_of(id);
            tracing::info!(
                "could not clone database \"{name}\", copying it from the stream: {error:#}"
            );
            Ok(())
        }
        result => result,
    }
}

/// Creates a database under a temporary name, so that no client writes before its slot exists.
/// Unless the database is registered in time, the next step drops it. `source` names the creator and the template of
/// a clone.
async fn create(
    manager: &Manager,
    id: DatabaseId,
    options: &str,
    source: Option<(NodeId, DatabaseId)>,
) -> Result<()> {
    let (client, name) =
        (&manager.node().sql("databases").await?, format!("{TEMPORARY_PREFIX}{id}"));
    if manager.last_survey().named(&name).is_some() {
        drop_database(client, &name).await?;
    }
    forget(manager, client, id).await?;
    let statement = format!("create database {name} connection limit 0 {options}");
    match source {
        Some((_, template)) => clones::copy(manager, client, &statement, id, template).await?,
        None => client.batch_execute(&format!("{statement} template template0")).await?,
    }
    client.execute(RECORD, &[&name, &id.0, &"creating"]).await?;
    let database = manager.database(id, &name);
    let inside = begin_set_up(manager, &database).await?;
    end_set_up(manager, &inside, id).await?;
    inside.batch_execute(include_str!("sql/expect_contents.sql")).await?;
    let mut clone = None;
    if let Some((creator, template)) = source {
        let definitions =
            contents::definitions(manager, &database, &inside, Some(template)).await?;
        let digest = contents::digest(&inside, &definitions).await?;
        clone =
            Some((creator, digest.context("the template has objects that cannot be compared")?));
    }
    let mut states = manager.cluster.raft.watch();
    let is_registered = |state: &Arc<ClusterState>| state.databases.existing.contains_key(&id);
    let is_decided =
        |state: &Arc<ClusterState>| is_registered(state) || state.databases.dropped.contains(&id);
    drop(timeout(REGISTRATION_WAIT, states.wait_for(is_decided)).await);
    if is_registered(&manager.state()) {
        if let Some((creator, digest)) = clone {
            clones::accept(manager, &inside, id, creator, &digest).await?;
        }
        drop(inside);
        client.execute(RECORD, &[&name, &id.0, &"replicated"]).await?;
    }
    Ok(())
}

/// Checks the preconditions of replication, and begins the transaction of the installation.
async fn begin_set_up(manager: &Manager, database: &ServerDatabase) -> Result<Client> {
    let (node, id) = (manager.node(), database.id);
    let client = client::connect(&database.config).await?;
    client.query(DROP_SLOT, &[&manager.slot(id)]).await?;
    if let Some(shortage) =
        read_limits(node).await?.iter().find_map(|limit| limit.prevents_creating(1))
    {
        bail!(shortage);
    }
    // Without the physical WAL stream, no commit on the server would be acknowledged.
    if node.scope.server.ledger.lock().scanned <= Some(Lsn::ZERO) {
        wal_watch::connect(node, None).await?;
    }
    files::remove(&manager.spool_dir(id))?;
    client.batch_execute(include_str!("sql/begin_install.sql")).await?;
    Ok(client)
}

/// Creates the internal schema, the slot and the spool, which starts after the installation.
async fn end_set_up(manager: &Manager, client: &Client, id: DatabaseId) -> Result<()> {
    bootstrap::install(client, manager.node(), id, true).await?;
    client
        .batch_execute(&quote::fill(
            include_str!("sql/end_install.sql"),
            &[("id", &id.to_string())],
        ))
        .await?;
    create_slot(manager, client, id).await?;
    let installed = client.query_one(postgres::FLUSH_WAL, &[]).await?.get::<_, &str>(0).parse()?;
    let mut spool = manager.own_spool(id)?;
    spool.checkpoint(installed, &VersionVector::new())?;
    spool.sync().await?;
    manager.entry(id).state.lock().is_installed = true;
    Ok(())
}

/// A new slot waits for the write transactions of all databases. If one stays open, the main database's slot is copied
/// instead: a copy belongs to the database of the session, and the snapshots and horizons of slots are server-wide.
/// A new slot is preferred because the copy starts at older WAL.
async fn create_slot(manager: &Manager, client: &Client, id: DatabaseId) -> Result<()> {
    let (slot, main) = (manager.slot(id), manager.slot(DatabaseId::MAIN));
    client.batch_execute(LIMIT_SLOT_WAIT).await?;
    let created = client
        .query("select from pg_create_logical_replication_slot($1, 'pgoutput')", &[&slot])
        .await;
    client.batch_execute("reset lock_timeout; reset log_min_messages").await?;
    match created {
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
            client.query(include_str!("sql/restore_slot.sql"), &[&slot, &main]).await?
        }
        created => created?,
    };
    Ok(())
}

async fn drop_database(client: &Client, name: &str) -> Result<()> {
    let has_prepared = "select from pg_prepared_xacts where database = $1::text";
    if !client.query(has_prepared, &[&name]).await?.is_empty() {
        prepared::roll_back(client.config(), |transaction| transaction.database == name).await?;
    }
    let quoted = quote::ident(name);
    if client.query_opt(include_str!("sql/is_template.sql"), &[&name]).await?.is_some() {
        client.batch_execute(&format!("alter database {quoted} is_template false")).await?;
    }
    Ok(client.batch_execute(&format!("drop database if exists {quoted} with (force)")).await?)
}

async fn forget(manager: &Manager, client: &Client, id: DatabaseId) -> Result<()> {
    files::remove(&manager.spool_dir(id))?;
    client.query(FORGET, &[&id.0]).await?;
    Ok(())
}

/// Renames a database. An unreplicated database of that name is kept under another name.
async fn take_name(
    manager: &Manager,
    client: &Client,
    found: &Observed,
    wanted: &str,
    survey: &Survey,
) -> Result<()> {
    match survey.named(wanted) {
        None => {}
        Some(other) if other.local.phase == Phase::Local => {
            let stem: String = wanted
                .char_indices()
                .take_while(|(at, _)| *at < 40)
                .map(|(_, character)| character)
                .collect();
            let aside = format!("{stem}_local_{}", other.oid);
            rename(manager, client, other, &aside).await?;
            tracing::warn!("renamed the unreplicated database \"{wanted}\" to \"{aside}\"");
        }
        Some(_) if found.name().starts_with(TEMPORARY_PREFIX) => {
            bail!("another database still has this name")
        }
        // Two databases may have exchanged their names.
        Some(_) => {
            return rename(manager, client, found, &format!("{TEMPORARY_PREFIX}{}", found.oid))
                .await;
        }
    }
    rename(manager, client, found, wanted).await
}

async fn rename(manager: &Manager, client: &Client, found: &Observed, name: &str) -> Result<()> {
    client.batch_execute("begin").await?;
    client
        .execute("update synapsedb.database set name = $2 where oid = $1", &[&found.oid, &name])
        .await?;
    let sql =
        format!("alter database {} rename to {}", quote::ident(found.name()), quote::ident(name));
    // The statement blocks new sessions while it waits for the existing ones.
    let mut renamed = std::pin::pin!(client.batch_execute(&sql));
    loop {
        match timeout(POLL, &mut renamed).await {
            Ok(result) => break result?,
            Err(_) => manager.terminate(found.oid, true).await?,
        }
    }
    Ok(client.batch_execute("commit").await?)
}
