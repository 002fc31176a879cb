//! openraft's log storage: votes and entries in the store.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{LogId, LogState, OptionalSend, RaftLogReader, StorageError, Vote};
use parking_lot::Mutex;
use synapsedb_core::state::{ClusterState, Level};
use tokio::sync::watch;

use super::machine::{Entry, TypeConfig, holds_decisions};
use super::store::{self, Store, name};

/// A replication message ends with the entry that reaches this size, so that a follower can respond within a heartbeat.
const MESSAGE_BYTES: usize = 256 * 1024;
/// How many entries stay in memory. A new entry is read once per follower, and once more to apply it.
const LATEST_MAX: usize = 4;

/// openraft's log storage. openraft calls it sequentially from one task, which serializes the writes of votes and
/// entries as openraft requires. redb also allows only one write transaction at a time.
#[derive(Clone)]
pub(super) struct Log {
    store: Store,
    state: watch::Receiver<Arc<ClusterState>>,
    /// The entries that were stored last.
    latest: Arc<Mutex<VecDeque<Entry>>>,
    appended: watch::Sender<Option<LogId<u64>>>,
}

impl Log {
    pub(super) fn new(store: Store, state: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self { store, state, latest: Arc::default(), appended: watch::Sender::new(None) }
    }

    /// Follows the last entry that has been stored since the agent started.
    pub(super) fn watch_appended(&self) -> watch::Receiver<Option<LogId<u64>>> {
        self.appended.subscribe()
    }

    fn remember(&self, entry: Option<Entry>) {
        let mut latest = self.latest.lock();
        latest.extend(entry);
        if latest.len() > LATEST_MAX {
            latest.pop_front();
        }
    }

    /// The entries of a range, if it has only one and that is in memory.
    fn cached(&self, range: &impl RangeBounds<u64>) -> Option<Vec<Entry>> {
        let latest = self.latest.lock();
        let entry = latest.iter().find(|entry| range.contains(&entry.log_id.index))?;
        let mut neighbors =
            [entry.log_id.index.saturating_sub(1), entry.log_id.index + 1].into_iter();
        neighbors.all(|index| !range.contains(&index)).then(|| vec![entry.clone()])
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        match self.cached(&range) {
            Some(entries) => Ok(entries),
            None => self.store.entries(range).await,
        }
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        match self.cached(&(start..end)) {
            Some(entries) => Ok(entries),
            None => self.store.first_entries(start..end, MESSAGE_BYTES).await,
        }
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError<u64>> {
        let last_purged_log_id: Option<LogId<u64>> = self.store.read_meta(name::PURGED).await?;
        let last = self.store.last_entry().await?.map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id, last_log_id: last.or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError<u64>> {
        let vote = *vote;
        self.store.write(move |transaction| store::put(transaction, name::VOTE, &vote)).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError<u64>> {
        self.store.read_meta(name::VOTE).await
    }

    async fn append<I>(
        &mut self,
        entries: I,
        flushed: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError<u64>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let last = entries.last().cloned();
        let first = entries.first().map_or(u64::MAX, |entry| entry.log_id.index);
        self.latest.lock().retain(|entry| entry.log_id.index < first);
        // Only decisions use the journal, because other entries are followed by a commit of the state anyway. Below
        // this protocol level the journal is not used, because the agent can still be downgraded.
        if entries.iter().all(holds_decisions) && self.state.borrow().level >= Level::GAPS {
            self.store.append_to_journal(entries).await?;
        } else {
            self.store.write(move |transaction| store::put_entries(transaction, &entries)).await?;
        }
        self.appended.send_replace(last.as_ref().map(|entry| entry.log_id));
        self.remember(last);
        // The write is durable when it returns: openraft may count this node's copy.
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Result<(), StorageError<u64>> {
        self.latest.lock().clear();
        self.store.write(move |transaction| store::remove_entries(transaction, from.index..)).await
    }

    async fn purge(&mut self, through: LogId<u64>) -> Result<(), StorageError<u64>> {
        self.latest.lock().clear();
        self.store.write(move |transaction| store::purge(transaction, through)).await
    }
}
