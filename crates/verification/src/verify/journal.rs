//! The state of background verification that survives a restart.
//!
//! The journal is a file next to the spools: a write to the server would wake every polling loop of an idle cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files;
use synapsedb_core::ids::NodeId;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::gaps::Table;

use super::api::BackgroundBody;
use super::protocol::{Key, Part};

const FILE: &str = "verification.json";

/// The progress in one table.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Scan {
    pub(super) table: Table,
    /// The part of a partially stored table.
    pub(super) part: Option<Part>,
    pub(super) after: Option<Key>,
    pub(super) started: SystemTime,
    /// Whether the rows so far were equal on all members.
    pub(super) is_equal: bool,
    /// The members that were not found to agree with a majority on all rows so far.
    #[serde(default)]
    pub(super) unconfirmed: BTreeSet<NodeId>,
    /// How often the table could not be compared.
    pub(super) failures: u32,
}

impl Scan {
    pub(super) fn new(table: Table) -> Self {
        Self {
            table,
            part: None,
            after: None,
            started: SystemTime::now(),
            is_equal: true,
            unconfirmed: BTreeSet::new(),
            failures: 0,
        }
    }
}

/// The passes over all tables. The primary sends this to the other members, so that its successor can continue.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Passes {
    /// The position of the current pass.
    pub(super) scan: Option<Scan>,
    /// Whether a member has missed part of the current pass.
    pub(super) is_partial: bool,
    pub(super) skipped: BTreeSet<Table>,
    pub(super) last_ended: Option<SystemTime>,
    /// The end of the last pass that included all members, and the tables that it skipped.
    pub(super) last_full: Option<(SystemTime, BTreeSet<Table>)>,
    pub(super) last_difference: Option<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Contents {
    pub(super) passes: Passes,
    /// The tables that are verified ahead of the pass, and the progress in the current one.
    pub(super) urgent: BTreeSet<Table>,
    pub(super) urgent_scan: Option<Scan>,
}

/// See the [module](self).
pub struct Journal {
    path: PathBuf,
    contents: Mutex<Contents>,
    saved: tokio::sync::Mutex<Contents>,
}

impl Journal {
    /// Opens the journal. If the file cannot be read, verification starts from the beginning.
    pub(super) fn open(recent: &RecentWrites) -> Self {
        let path = recent.spools.folder().join(FILE);
        let contents = read(&path);
        Self { path, saved: contents.clone().into(), contents: Mutex::new(contents) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Writes the file if anything has changed. After a failure, the next call tries again.
    pub(super) async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let (path, contents) = (self.path.clone(), self.lock().clone());
        if *saved == contents {
            return;
        }
        let write = move || files::write_json(&path, &contents, 0o600).map(|()| contents);
        match async { anyhow::Ok(tokio::task::spawn_blocking(write).await??) }.await {
            Ok(contents) => *saved = contents,
            Err(error) => tracing::debug!("could not save the progress of verification: {error:#}"),
        }
    }

    pub fn status(&self) -> BackgroundBody {
        let Passes { scan, last_full, last_difference, .. } = self.lock().passes.clone();
        let (ended, skipped) = last_full.unzip();
        BackgroundBody {
            last_pass_age_s: ended.map(|ended| ended.elapsed().unwrap_or_default().as_secs()),
            skipped_tables: skipped.iter().flatten().map(display).collect(),
            table: scan.map(|scan| display(&scan.table)),
            last_difference,
        }
    }
}

/// When the last pass ended in the database with this spool directory, which may be suspended.
pub fn last_pass(spool_dir: &Path) -> Option<SystemTime> {
    read(&spool_dir.join(FILE)).passes.last_ended
}

pub(super) fn display((schema, name): &Table) -> String {
    format!("{schema}.{name}")
}

fn read(path: &Path) -> Contents {
    serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default()
}
