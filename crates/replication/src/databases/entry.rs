//! The agent's in-memory state for one additional database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_cluster::component::{ApiSurface, KEPT_ROWS_WARNING, LAG_WARNING};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::ThisNode;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::dump::Definitions;
use crate::monitoring;

/// How long after a copy further copies of a template are expected.
const COPY_EXPECTED: Duration = Duration::from_secs(30);
/// The idle time after which such a template is suspended.
const TEMPLATE_IDLE: Duration = Duration::from_millis(500);

/// The results of `contents_digest()` and `sequence_states()`.
pub(super) type ContentsSummary = (String, String);

/// A database that another node is about to register.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) creator: NodeId,
    pub(super) options: String,
    pub(super) template: Option<DatabaseId>,
}

/// The running components of a database.
pub(super) struct Instance {
    pub(super) replication: monitoring::Handle,
    /// A survey has found a change of the database's owner, privileges or settings.
    pub(super) is_altered: AtomicBool,
    /// Such a change was made while the database allowed no connections, which is still the case.
    pub(super) is_altered_while_closed: AtomicBool,
    pub(super) surface: ApiSurface,
    pub(super) stop: Shutdown,
    pub(super) task: Mutex<Option<JoinHandle<Result<()>>>>,
    pub(super) started: Instant,
    /// How many transactions other than probes the instance had published at the last check.
    pub(super) published: AtomicU64,
}

impl Instance {
    pub(super) fn node(&self) -> &ThisNode {
        &self.replication.parts.recent.node
    }

    /// Why the node must not serve clients.
    pub(super) fn defect(&self) -> Option<String> {
        let lost = || self.node().activity.has_lost_slot().then(|| self.replication.not_ready())?;
        let undecodable = || self.node().activity.decoding_failure();
        self.replication.parts.recent.terms.own_orphans().or_else(lost).or_else(undecodable)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        // Lag is measured by probes, which stop before a suspension.
        let sources = self
            .surface
            .warnings
            .iter()
            .filter(|(name, _)| ![LAG_WARNING, KEPT_ROWS_WARNING].contains(name));
        let blocked =
            self.replication.status().lanes.into_iter().filter(|lane| lane.state == "blocked");
        let blocked = blocked.map(|lane| {
            format!(
                "replication from node {} is blocked: {}",
                lane.origin,
                lane.detail.unwrap_or_default()
            )
        });
        sources.flat_map(|(_, source)| source()).chain(blocked).collect()
    }
}

/// An additional database.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) id: DatabaseId,
    pub(super) instance: watch::Sender<Option<Arc<Instance>>>,
    /// Whether the database's replication runs on enough nodes for clients to write without delay.
    pub(super) is_ready: AtomicBool,
    /// The ends of the database's spools while no instance has them open; absent until they have been read.
    pub(super) tails: Mutex<Option<VersionVector>>,
    /// The catalog fingerprint and the definitions of the last copy of this template.
    pub(super) definitions: tokio::sync::Mutex<Option<(String, Arc<Definitions>)>>,
    /// Locked while the template is being prepared for a copy, so that concurrent copies share the work.
    pub(super) preparing: tokio::sync::Mutex<()>,
    pub(super) state: Mutex<EntryState>,
}

#[derive(Default)]
pub(super) struct EntryState {
    pub(super) used: Option<Instant>,
    /// The number of [`InUse`] guards.
    users: usize,
    pub(super) holds: Vec<Hold>,
    /// When the database was last used as a template.
    copied: Option<Instant>,
    pub(super) announced: Option<Announcement>,
    /// Describes the initial contents, if this node has published them and the others can clone them.
    pub(super) summary: Option<ContentsSummary>,
    /// Whether an operation of the agent is in progress.
    pub(super) is_changing: bool,
    /// Whether this process has installed the internal schema.
    pub(super) is_installed: bool,
    /// Whether the slot has been checked since the instance or the previous agent stopped.
    pub(super) is_parked: bool,
    /// When the slot last passed commits without changes; absent if the last check found a change or failed.
    pub(super) found_unchanged: Option<Instant>,
    /// Whether the apply progress has been verified since the instance or the previous agent stopped.
    pub(super) is_progress_verified: bool,
    /// When the slot became replaceable after a suspension, or after the last attempt to replace it.
    pub(super) slot_moved: Option<Instant>,
    pub(super) stopped_ms: Option<u64>,
    /// The last instance found no orphans in the node's own stream up to here.
    pub(super) orphans_checked: Lsn,
    /// The number of consecutive failures, and the last error.
    pub(super) failure: Option<(u32, String)>,
    /// Whether that error is a limit on active databases, which is irrelevant once the database has no work.
    pub(super) lacks_room: bool,
    /// The warnings of the last instance.
    pub(super) warnings: Vec<String>,
    pub(super) kept_rows_warning: Option<String>,
}

/// Keeps a database from being suspended until it is dropped.
pub struct InUse(Arc<Entry>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.state.lock().users -= 1;
    }
}

impl Entry {
    pub(super) fn instance(&self) -> Option<Arc<Instance>> {
        self.instance.borrow().clone()
    }

    pub(super) fn touch(&self) {
        self.state.lock().used = Some(Instant::now());
    }

    /// Lets a template be suspended early, because each further copy would stop and restart its replication.
    pub(super) fn note_copy(&self) {
        let mut state = self.state.lock();
        (state.used, state.copied) = (None, Some(Instant::now()));
    }

    /// Restores the usual idle time of a template, because an operator's command can consist of several API requests.
    pub(super) fn note_request(&self) {
        let mut state = self.state.lock();
        (state.used, state.copied) = (Some(Instant::now()), None);
    }

    pub(super) fn is_copy_expected(&self) -> bool {
        self.state.lock().copied.is_some_and(|copied| copied.elapsed() < COPY_EXPECTED)
    }

    pub(super) fn begin_use(self: &Arc<Self>) -> InUse {
        self.state.lock().users += 1;
        InUse(self.clone())
    }

    pub(super) fn is_used_within(&self, period: Duration) -> bool {
        let period = if self.is_copy_expected() { TEMPLATE_IDLE } else { period };
        let state = self.state.lock();
        state.users > 0 || state.used.is_some_and(|used| used.elapsed() < period)
    }

    /// The error of an operation that keeps failing.
    pub(super) fn problem(&self) -> Option<String> {
        const REPORTED_FAILURES: u32 = 4;
        self.state
            .lock()
            .failure
            .clone()
            .filter(|(count, _)| *count >= REPORTED_FAILURES)
            .map(|(_, error)| error)
    }
}

/// Keeps the agent's sessions in a database closed.
pub(super) struct Hold {
    pub(super) holder: Holder,
    pub(super) since: Instant,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Holder {
    /// A client's statement, identified by the name that the database had before it.
    Command(String),
    /// The creation of this database from the held template.
    NewClone(DatabaseId),
}

impl EntryState {
    /// Removes the holder's latest hold, unless it has expired.
    pub(super) fn release(&mut self, holder: &Holder) {
        if let Some(index) = self.holds.iter().rposition(|hold| hold.holder == *holder) {
            self.holds.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_keeps_the_holds_of_other_holders() {
        let [first, second] = [1, 2].map(|id| Holder::NewClone(DatabaseId(id)));
        let [old, new] = ["old", "new"].map(|name| Holder::Command(name.to_owned()));
        let holds = [&first, &old, &new, &second]
            .map(|holder| Hold { holder: holder.clone(), since: Instant::now() });
        let mut state = EntryState { holds: holds.into(), ..EntryState::default() };
        for holder in [&first, &first, &old, &old] {
            state.release(holder);
        }
        assert!(state.holds.iter().map(|hold| &hold.holder).eq([&new, &second]));
    }
}
