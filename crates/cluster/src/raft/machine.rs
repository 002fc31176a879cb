//! The replicated state machine: applies commands to `core::state` in log order, persists the state and publishes it.
//!
//! The decision log is kept apart from the cluster state, because it is large and changes with every global
//! transaction: it is modified in place, and only the changed decisions are written. The jobs are kept apart too, so
//! that their changes do not wake the watchers of the cluster state, and other commands do not rewrite them.

use std::collections::VecDeque;
use std::io::Cursor;
use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{
    CommittedLeaderId, EmptyNode, EntryPayload, LogId, Membership, OptionalSend,
    RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError, StoredMembership,
    Vote,
};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::JobTable;
use synapsedb_core::state::{ClusterState, Command, Outcome, Refusal};
use synapsedb_core::two_phase::{self, DecisionLog};
use tokio::sync::watch;
use uuid::Uuid;

use super::decision_store::{self, Changes};
use super::store::{self, Store, name};

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub(super) TypeConfig:
        D = Request,
        R = Outcome,
        NodeId = u64,
        Node = EmptyNode,
        AsyncRuntime = super::async_runtime::Runtime,
);

/// An entry of the log.
pub(super) type Entry = openraft::Entry<TypeConfig>;

/// The number of outcomes that are retained to detect a repeated request.
const REMEMBERED: usize = 256;

/// A command with an ID, so that a repeated request takes effect only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(super) id: Uuid,
    pub(super) command: Command,
}

/// The state machine, as stored on disk and sent in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AppliedState {
    pub(super) last_applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, EmptyNode>,
    state: ClusterState,
    /// The outcomes of the last requests, the oldest first.
    recent: VecDeque<(Uuid, Outcome)>,
    /// Set only in a snapshot.
    #[serde(default, skip_serializing_if = "DecisionLog::is_unused")]
    decisions: DecisionLog,
    /// Set only in a snapshot and when the file is opened.
    #[serde(default, skip_serializing_if = "JobTable::is_unused")]
    pub(super) jobs: JobTable,
}

impl AppliedState {
    /// The agreed cluster state.
    pub(super) fn into_state(self) -> ClusterState {
        self.state
    }
}

/// A snapshot as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    meta: SnapshotMeta<u64, EmptyNode>,
    content: AppliedState,
}

impl StoredSnapshot {
    fn of(content: AppliedState) -> Self {
        let meta = SnapshotMeta {
            last_log_id: content.last_applied,
            last_membership: content.membership.clone(),
            snapshot_id: Uuid::new_v4().to_string(),
        };
        Self { meta, content }
    }

    /// Installs the snapshot and purges the entries that it replaces, in one crash-safe transaction.
    fn install(mut self, transaction: &redb::WriteTransaction) -> anyhow::Result<()> {
        store::put(transaction, name::SNAPSHOT, &self)?;
        let decisions = std::mem::take(&mut self.content.decisions);
        decision_store::replace(transaction, &decisions, self.content.last_applied)?;
        store::put(transaction, name::JOBS, &std::mem::take(&mut self.content.jobs))?;
        store::put(transaction, name::APPLIED, &self.content)?;
        self.content.last_applied.map_or(Ok(()), |through| store::purge(transaction, through))
    }

    /// The form in which the snapshot is sent.
    fn encode(&self) -> anyhow::Result<Snapshot<TypeConfig>> {
        let content = serde_json::to_vec(&self.content)?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Box::new(Cursor::new(content)) })
    }
}

/// The index of the last log entry that this node has applied.
pub(super) type AppliedIndex = Option<u64>;

/// openraft's view of the state machine.
pub(super) struct Machine {
    store: Store,
    applied: AppliedState,
    published: watch::Sender<AppliedIndex>,
    state: watch::Sender<Arc<ClusterState>>,
    decisions: watch::Sender<DecisionLog>,
    jobs: watch::Sender<Arc<JobTable>>,
}

impl Machine {
    pub(super) fn new(
        store: Store,
        mut applied: AppliedState,
        decisions: watch::Sender<DecisionLog>,
    ) -> (Self, watch::Receiver<AppliedIndex>, watch::Receiver<Arc<ClusterState>>) {
        let (published, index) = watch::channel(applied.index());
        let (state, reader) = watch::channel(Arc::new(applied.state.clone()));
        let jobs = watch::Sender::new(Arc::new(std::mem::take(&mut applied.jobs)));
        (Self { store, applied, published, state, decisions, jobs }, index, reader)
    }

    pub(super) fn jobs(&self) -> watch::Receiver<Arc<JobTable>> {
        self.jobs.subscribe()
    }

    /// Applies entries that do not hold decisions.
    async fn apply_to_state(
        &mut self,
        entries: Vec<Entry>,
    ) -> Result<Vec<Outcome>, StorageError<u64>> {
        let mut applied = self.applied.clone();
        let mut jobs = self.jobs.borrow().clone();
        let outcomes = entries.into_iter().map(|entry| applied.apply(entry, &mut jobs)).collect();
        let changed_jobs = Some(jobs).filter(|jobs| !Arc::ptr_eq(jobs, &self.jobs.borrow()));
        // Persist before publishing, so that no reader sees a state that a crash could undo.
        let (stored, stored_jobs) = (applied.clone(), changed_jobs.clone());
        let written = self.store.write(move |transaction| {
            if let Some(jobs) = stored_jobs {
                store::put(transaction, name::JOBS, &*jobs)?;
            }
            store::put(transaction, name::APPLIED, &stored)
        });
        written.await?;
        if let Some(jobs) = changed_jobs {
            self.jobs.send_replace(jobs);
        }
        self.publish(applied);
        Ok(outcomes)
    }

    /// Applies entries that hold decisions. Clients wait for them, and a majority already has the entries on disk, so
    /// they are published before they are written.
    fn apply_to_decisions(&mut self, entries: Vec<Entry>) -> Vec<Outcome> {
        let outcomes = vec![Outcome::Applied; entries.len()];
        let last_applied = entries.last().map(|entry| entry.log_id);
        let commands = decision_commands(entries, &self.applied.state);
        self.decisions.send_if_modified(|log| log.apply(&commands));
        let gids = commands.iter().map(two_phase::Command::gid);
        let changes = Changes::of(&self.decisions.borrow(), gids, last_applied);
        self.store.defer(move |transaction| changes.write(transaction));
        self.applied.last_applied = last_applied;
        self.published.send_replace(self.applied.index());
        outcomes
    }

    /// Adopts the state that is now on disk, and notifies the watchers.
    fn publish(&mut self, applied: AppliedState) {
        self.applied = applied;
        self.state.send_if_modified(|state| {
            let changed = **state != self.applied.state;
            if changed {
                *state = Arc::new(self.applied.state.clone());
            }
            changed
        });
        self.published.send_replace(self.applied.index());
    }
}

impl AppliedState {
    fn index(&self) -> AppliedIndex {
        self.last_applied.map(|last| last.index)
    }

    fn apply(&mut self, entry: Entry, jobs: &mut Arc<JobTable>) -> Outcome {
        self.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Outcome::Unchanged,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Unchanged
            }
            EntryPayload::Normal(request) => self.apply_request(&request, jobs),
        }
    }

    fn apply_request(&mut self, request: &Request, jobs: &mut Arc<JobTable>) -> Outcome {
        if let Some((_, outcome)) = self.recent.iter().find(|(id, _)| *id == request.id) {
            return outcome.clone();
        }
        let outcome = if let Command::Job(change) = &request.command {
            match Arc::make_mut(jobs).apply(change) {
                Ok(true) => Outcome::Applied,
                Ok(false) => Outcome::Unchanged,
                Err(refusal) => Outcome::Refused(Refusal::Job(refusal)),
            }
        } else {
            self.state.apply(&request.command)
        };
        if self.recent.len() == REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back((request.id, outcome.clone()));
        outcome
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, EmptyNode>), StorageError<u64>> {
        Ok((self.applied.last_applied, self.applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = entries.into_iter().peekable();
        let mut outcomes = Vec::new();
        while let Some(is_decision) = entries.peek().map(holds_decisions) {
            let next = || entries.next_if(|entry| holds_decisions(entry) == is_decision);
            let run: Vec<Entry> = std::iter::from_fn(next).collect();
            outcomes.extend(if is_decision {
                self.apply_to_decisions(run)
            } else {
                self.apply_to_state(run).await?
            });
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let decisions = self.decisions.borrow().clone();
        let jobs = JobTable::clone(&self.jobs.borrow());
        let applied = AppliedState { decisions, jobs, ..self.applied.clone() };
        Builder { store: self.store.clone(), applied }
    }

    async fn begin_receiving_snapshot(
        &mut self,
    ) -> Result<Box<Cursor<Vec<u8>>>, StorageError<u64>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<u64>> {
        let meta = meta.clone();
        let install = move |store: &Store| {
            let mut content: AppliedState = serde_json::from_slice(snapshot.get_ref())?;
            content.last_applied = meta.last_log_id;
            content.membership = meta.last_membership.clone();
            let stored = StoredSnapshot { meta, content: content.clone() };
            store.commit(|transaction| stored.install(transaction))?;
            anyhow::Ok(content)
        };
        let mut content = self.store.run(StorageIOError::write, install).await?;
        let decisions = std::mem::take(&mut content.decisions);
        self.decisions.send_replace(decisions);
        self.jobs.send_replace(Arc::new(std::mem::take(&mut content.jobs)));
        self.publish(content);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<TypeConfig>>, StorageError<u64>> {
        let read = |store: &Store| {
            let stored: Option<StoredSnapshot> = store.meta(name::SNAPSHOT)?;
            stored.as_ref().map(StoredSnapshot::encode).transpose()
        };
        self.store.run(StorageIOError::read, read).await
    }
}

pub(super) fn holds_decisions(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(Request { command: Command::Decide { .. }, .. }))
}

/// Converts the proposals in the entries to commands for the decision log, given the cluster state `state`.
fn decision_commands(
    entries: impl IntoIterator<Item = Entry>,
    state: &ClusterState,
) -> Vec<two_phase::Command> {
    let mut commands = Vec::new();
    for entry in entries {
        if let EntryPayload::Normal(Request { command: Command::Decide { proposals }, .. }) =
            entry.payload
        {
            commands.extend(proposals.into_iter().map(|proposal| proposal.into_command(state)));
        }
    }
    commands
}

/// How far the term and the index advance when a cluster is bootstrapped again: further than any remaining member can
/// have reached, even after years of failed elections.
const LEAP: u64 = 1 << 30;

/// Replaces the log by a snapshot in which `me` is the only voter, and the `lost` members are removed.
pub(super) async fn force_single_voter(
    store: &Store,
    loaded: store::StoredState,
    me: NodeId,
    lost: &[NodeId],
) -> anyhow::Result<()> {
    let mut content = AppliedState { decisions: loaded.decisions, ..loaded.applied };
    // This node may have acted on decisions whose application was not yet durable.
    let unapplied = store.entries(content.index().map_or(0, |index| index + 1)..).await?;
    let commands =
        decision_commands(unapplied.into_iter().take_while(holds_decisions), &content.state);
    content.decisions.apply(&commands);
    for &node in lost {
        if let Outcome::Refused(refusal) = content.state.apply(&Command::RemoveMember { node }) {
            return Err(refusal.into());
        }
    }
    let vote: Option<Vote<u64>> = store.read_meta(name::VOTE).await?;
    let (id, term) = (u64::from(me.get()), vote.map_or(0, |vote| vote.leader_id.term) + LEAP);
    let last = LogId::new(CommittedLeaderId::new(term, id), loaded.last_index.unwrap_or(0) + LEAP);
    content.last_applied = Some(last);
    content.membership = StoredMembership::new(Some(last), Membership::new(vec![[id].into()], ()));
    let stored = StoredSnapshot::of(content);
    let written = store.write(move |transaction| {
        store::put(transaction, name::VOTE, &Vote::new(term, id))?;
        stored.install(transaction)
    });
    Ok(written.await?)
}

/// Builds a snapshot of the state at the time when the builder was created.
pub(super) struct Builder {
    store: Store,
    applied: AppliedState,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError<u64>> {
        let stored = StoredSnapshot::of(self.applied.clone());
        let build = move |store: &Store| {
            // Encoded before the write begins, which delays the writes of the log.
            let sealed = store::seal(name::SNAPSHOT.as_bytes(), &stored)?;
            store.commit(|transaction| {
                // A newer snapshot may have been installed in the meantime.
                let purged: Option<LogId<u64>> = store::get(transaction, name::PURGED)?;
                if purged > stored.meta.last_log_id {
                    return Ok(());
                }
                store::put_sealed(transaction, name::SNAPSHOT, &sealed)
            })?;
            stored.encode()
        };
        self.store.run(StorageIOError::write, build).await
    }
}
