//! Replicates additional databases. Each active one has its own instance of replication, and an idle one is suspended.
//!
//! **Runs on:** every node; only the Raft leader suspends. **Invariant:** the slot of a database never passes a change
//! that is not in its spool, and a commit is acknowledged only when its own database has released it.
//!
//! **Layers:** `dump` ← `entry` · `lag` · `survey` ←
//! `instances` ← `archive_hold` ← `contents` · `positions` · `properties` · `roles` ·
//! `status` · `wal_watch` ← `clones` · `reports` ← `commands` · `metrics` · `steps` ← `admission` · `reopening` ←
//! `handle` · `suspension` ← `api` · `reseed` · `task` · `verification`

mod admission;
mod api;
mod archive_hold;
mod clones;
mod commands;
mod contents;
mod dump;
mod entry;
mod handle;
mod instances;
mod lag;
mod metrics;
mod positions;
mod properties;
mod reopening;
mod reports;
mod reseed;
mod roles;
mod status;
mod steps;
mod survey;
mod suspension;
mod task;
mod verification;
mod wal_watch;

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::join_all;
use parking_lot::Mutex;
use synapsedb_cluster::component::{Component, KEPT_ROWS_WARNING, LAG_WARNING, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::runtime::tasks::Shutdown;
use tokio::sync::{Notify, watch};

use self::instances::Manager;
use crate::monitoring;

pub use self::archive_hold::ArchiveHold;
pub use self::entry::InUse;
pub use self::handle::Handle;
pub use self::instances::ComponentFactory;

/// Creates the component. It belongs on the data runtime.
pub fn new(cluster: &ClusterHandles, main: &monitoring::Handle) -> Component<Handle> {
    let manager = Arc::new(Manager {
        cluster: cluster.clone(),
        main: main.clone(),
        factory: Mutex::default(),
        entries: Mutex::default(),
        survey: watch::Sender::default(),
        limits: Mutex::default(),
        lags: Mutex::default(),
        resuming: tokio::sync::Mutex::default(),
        turns: instances::Turns::default(),
        archived: Mutex::default(),
        wake: Notify::new(),
        permit: Mutex::default(),
        roles_session: tokio::sync::Mutex::default(),
        runtime: tokio::runtime::Handle::current(),
    });
    admission::serve(&manager);
    clones::serve(&manager);
    commands::serve(&manager);
    positions::serve(&manager);
    properties::serve(&manager);
    reopening::serve(&manager);
    reports::serve(&manager);
    reseed::serve(&manager);
    roles::serve(&manager);
    verification::serve(&manager);
    let (handle, checked, warning, lagging) =
        (Handle(manager.clone()), manager.clone(), manager.clone(), manager.clone());
    let keeping = manager.clone();
    Component::new(handle.clone())
        .with_routes(Port::Raft, api::routes(manager.clone()), api::document())
        .with_database_routes(Arc::new(move |name| Box::pin(api::routes_of(handle.clone(), name))))
        .with_readiness_check("databases", move || status::not_ready(&checked))
        .with_warnings("databases", move || status::warnings(&warning))
        .with_warnings(KEPT_ROWS_WARNING, move || status::kept_rows_warnings(&keeping))
        .with_warnings(LAG_WARNING, move || status::lag_warnings(&lagging))
        .with_metrics(metrics::registry(manager.clone()))
        .with_task("databases", |stop| run(manager, stop))
}

async fn run(manager: Arc<Manager>, stop: Shutdown) -> Result<()> {
    tokio::select! {
        () = stop.cancelled() => {}
        result = task::run(&manager) => result?,
        () = reopening::run(&manager) => {}
        () = reports::run(&manager) => {}
        () = verification::run(&manager) => {}
        () = wal_watch::run(&manager) => {}
    }
    manager.factory.lock().take();
    let entries: Vec<_> = manager.entries.lock().values().cloned().collect();
    join_all(entries.iter().map(|entry| suspension::stop(&manager, entry)).collect::<Vec<_>>())
        .await;
    stop.cancelled().await;
    Ok(())
}
