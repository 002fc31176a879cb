//! Raft storage: one redb database in which each value has a checksum and each write is durable before it returns.
//!
//! The tables are `log` (index → entry) and `meta` (name → value). A value is `crc32c | JSON`. The checksum also covers
//! the key, so a misplaced value is detected. Commits use redb's two-phase mode: in one-phase mode, a damaged latest
//! commit would be mistaken for a torn write and the file would silently roll back by one commit, which must never
//! happen to a vote.
//!
//! The table of [`decision_store`] is the exception to durability: its changes are written with the next commit, and
//! after a crash they are repeated from the log.
//!
//! The latest entries may be only in the [`journal`]. Every commit first moves them to the table `log` and ends the
//! journal's generation, so truncation, purging and snapshots never concern the journal.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use openraft::{AnyError, LogId, StorageError, StorageIOError, Vote};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use redb::{Database, ReadableDatabase as _, ReadableTable, TableDefinition, WriteTransaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_core::two_phase::DecisionLog;
use tokio::time::Instant;
use uuid::Uuid;

use super::decision_store;
use super::journal::{self, Journal};
use super::machine::{AppliedState, Entry};
use crate::identity::Identity;

/// The name of the file.
pub(super) const FILE: &str = "raft.redb";
/// The file next to the directory that records that the log exists.
pub(super) const STARTED: &str = "raft.started";
const LOG: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");
/// How much of the file is kept in memory.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The names in the table `meta`.
pub(super) mod name {
    pub(in crate::raft) const OWNER: &str = "owner";
    pub(in crate::raft) const VOTE: &str = "vote";
    pub(in crate::raft) const PURGED: &str = "purged";
    pub(in crate::raft) const APPLIED: &str = "applied";
    pub(in crate::raft) const SNAPSHOT: &str = "snapshot";
    pub(in crate::raft) const DECISIONS: &str = "decisions";
    pub(in crate::raft) const JOURNAL: &str = "journal";
    pub(in crate::raft) const JOBS: &str = "jobs";
}

/// The node to which the log belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    format: u32,
    cluster_id: Uuid,
    node: u16,
    uuid: Uuid,
}

const FORMAT: u32 = 1;
/// The format number while the file is incomplete without the journal. Releases that would ignore the journal refuse
/// this format.
const JOURNALED_FORMAT: u32 = 2;

/// The open file.
#[derive(Clone)]
pub(super) struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    database: Database,
    file: PathBuf,
    owner: Owner,
    syncs: Counter,
    writing_since: Mutex<Option<Instant>>,
    /// When the last write ended, and how long it took.
    last_write: Mutex<Option<(Instant, Duration)>>,
    write_seconds: Histogram,
    /// See [`Store::defer`].
    deferred: Mutex<Vec<DeferredWork>>,
    /// The entries that only the journal has, each with its approximate encoded size.
    journaled: Mutex<BTreeMap<u64, (Entry, usize)>>,
    /// Locked during each write.
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct Writer {
    /// The deferred work that a commit has taken. It is kept if the commit fails.
    committing: Vec<DeferredWork>,
    /// Present only while the database certainly names its generation.
    journal: Option<Journal>,
}

type DeferredWork = Box<dyn Fn(&WriteTransaction) -> Result<()> + Send>;

impl Inner {
    /// Stores the journal's entries, and runs the deferred work and then `work`, in one durable transaction.
    fn commit(
        &self,
        writer: &mut Writer,
        work: impl FnOnce(&WriteTransaction) -> Result<()>,
    ) -> Result<()> {
        writer.journal = None;
        writer.committing.append(&mut self.deferred.lock());
        let mut transaction = self.database.begin_write()?;
        // Durability::Immediate is redb's default: the commit returns after fsync.
        transaction.set_two_phase_commit(true);
        if get::<Uuid>(&transaction, name::JOURNAL)?.is_some() {
            put_entries(&transaction, self.journaled.lock().values().map(|(entry, _)| entry))?;
            remove(&transaction, name::JOURNAL)?;
            put(&transaction, name::OWNER, &self.owner)?;
        }
        writer.committing.iter().try_for_each(|deferred| deferred(&transaction))?;
        work(&transaction)?;
        transaction.commit()?;
        self.syncs.inc_by(2);
        writer.committing.clear();
        self.journaled.lock().clear();
        Ok(())
    }

    /// Appends entries to the journal. If it is full or has ended, commits them and starts the next generation.
    fn append(&self, writer: &mut Writer, entries: Vec<Entry>) -> Result<()> {
        if let Some(journal) = &mut writer.journal
            && let Some(bytes) = journal.append(&entries).context(journal::FILE)?
        {
            self.syncs.inc();
            self.keep_journaled(entries, bytes);
            return Ok(());
        }
        self.commit(writer, |transaction| put_entries(transaction, &entries))?;
        match Journal::start(&self.file.with_file_name(journal::FILE)) {
            Ok(journal) => {
                self.syncs.inc();
                self.commit(writer, |transaction| {
                    put(transaction, name::OWNER, &self.owner.journaled())?;
                    put(transaction, name::JOURNAL, &journal.generation())
                })?;
                writer.journal = Some(journal);
            }
            // On a full disk, the database may still have free pages.
            Err(error) => tracing::debug!("could not start {}: {error:#}", journal::FILE),
        }
        Ok(())
    }

    fn keep_journaled(&self, entries: Vec<Entry>, bytes: usize) {
        let each = bytes / entries.len().max(1);
        self.journaled.lock().extend(entries.into_iter().map(|it| (it.log_id.index, (it, each))));
    }
}

impl Owner {
    fn journaled(&self) -> Self {
        Self { format: JOURNALED_FORMAT, ..self.clone() }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let mut writer = std::mem::take(self.writer.get_mut());
        if (writer.journal.is_some() || !self.deferred.get_mut().is_empty())
            && let Err(error) = self.commit(&mut writer, |_| Ok(()))
        {
            tracing::debug!(
                "could not write the last decisions, which remain in the log: {error:#}"
            );
        }
    }
}

/// The contents of the file at the time it was opened.
pub(super) struct StoredState {
    /// Whether the file has never held a vote or an entry.
    pub(super) pristine: bool,
    /// The index of the last entry, also if only a snapshot holds it.
    pub(super) last_index: Option<u64>,
    pub(super) applied: AppliedState,
    pub(super) decisions: DecisionLog,
    /// How long a small durable write takes on this disk.
    pub(super) write: Duration,
}

/// The number of writes that are timed. Their median is used, because a single write can be an outlier.
const TIMED_WRITES: usize = 3;

impl Store {
    /// Opens and verifies the file in `dir`, or creates it if this node has never had one. Blocks.
    pub(super) fn open(dir: &Path, identity: &Identity) -> Result<(Self, StoredState)> {
        let file = dir.join(FILE);
        let started = dir.parent().unwrap_or(dir).join(STARTED);
        let exists =
            file.try_exists().with_context(|| format!("could not access {}", file.display()))?;
        if !exists && started.exists() {
            bail!(
                "the Raft log {} is missing, but node {} previously had one (according to {}). A node that has lost \
                 its votes could undo committed decisions, so it cannot start; nothing was changed. Restore the file, \
                 or remove the node from the cluster and add it as a new node",
                file.display(),
                identity.node,
                started.display()
            );
        }
        std::fs::create_dir_all(dir)
            .with_context(|| format!("could not create {}", dir.display()))?;
        let owner = Owner {
            format: FORMAT,
            cluster_id: identity.cluster_id,
            node: identity.node.get(),
            uuid: identity.uuid,
        };
        let inner = Inner {
            database: open_database(&file)?,
            file: file.clone(),
            writing_since: Mutex::default(),
            last_write: Mutex::default(),
            write_seconds: Histogram::new(exponential_buckets(0.000_5, 2.0, 14)),
            deferred: Mutex::default(),
            owner: owner.clone(),
            syncs: Counter::default(),
            journaled: Mutex::default(),
            writer: Mutex::default(),
        };
        let store = Self { inner: Arc::new(inner) };
        store.claim(&owner, started.exists())?;
        remember(&started)?;
        store.read_journal()?;
        let loaded =
            store.verify().map_err(|error| anyhow!(damaged(&file, &format!("{error:#}"))))?;
        let write = store.time_writes(&owner)?;
        Ok((store, StoredState { write, ..loaded }))
    }

    /// Loads the entries that a crash has left in the journal. This must precede the first commit.
    fn read_journal(&self) -> Result<()> {
        let (file, path) = (&self.inner.file, self.inner.file.with_file_name(journal::FILE));
        let report = |file, error: anyhow::Error| anyhow!(damaged(file, &format!("{error:#}")));
        if let Some(generation) = self.meta(name::JOURNAL).map_err(|error| report(file, error))? {
            let entries = journal::read(&path, generation).map_err(|error| report(&path, error))?;
            self.inner.keep_journaled(entries, 0);
        }
        Ok(())
    }

    /// Measures the duration of a durable write by rewriting the unchanged owner record.
    fn time_writes(&self, owner: &Owner) -> Result<Duration> {
        let mut times = [Duration::ZERO; TIMED_WRITES];
        for time in &mut times {
            let begin = Instant::now();
            self.commit(|transaction| put(transaction, name::OWNER, owner))
                .with_context(|| format!("could not write {}", self.inner.file.display()))?;
            *time = begin.elapsed();
        }
        times.sort_unstable();
        Ok(times[TIMED_WRITES / 2])
    }

    /// Writes the owner into a new file, and refuses a file that has another owner.
    fn claim(&self, owner: &Owner, started: bool) -> Result<()> {
        let file = &self.inner.file;
        let found: Option<Owner> = self
            .meta(name::OWNER)
            .map_err(|error| anyhow!(damaged(file, &format!("{error:#}"))))?;
        match found {
            Some(found) if found == *owner || found == owner.journaled() => Ok(()),
            Some(found) => bail!(
                "the Raft log {} belongs to node {} ({}) of cluster {} (format {}), but this is node {} ({}) of \
                 cluster {}; nothing was changed. Give each node its own data directory",
                file.display(),
                found.node,
                found.uuid,
                found.cluster_id,
                found.format,
                owner.node,
                owner.uuid,
                owner.cluster_id
            ),
            None if started => bail!(damaged(file, "it is unexpectedly empty")),
            None => self
                .commit(|transaction| {
                    transaction.open_table(LOG)?;
                    put(transaction, name::OWNER, owner)
                })
                .with_context(|| format!("could not write {}", file.display())),
        }
    }

    /// Reads the whole store, and verifies the checksums, the absence of gaps and the order.
    fn verify(&self) -> Result<StoredState> {
        let vote: Option<Vote<u64>> = self.meta(name::VOTE)?;
        let purged: Option<LogId<u64>> = self.meta(name::PURGED)?;
        let mut applied: AppliedState = self.meta(name::APPLIED)?.unwrap_or_default();
        applied.jobs = self.meta(name::JOBS)?.unwrap_or_default();
        let mut decisions = DecisionLog::default();
        if let Some(header) = self.meta::<decision_store::Header>(name::DECISIONS)? {
            applied.last_applied = applied.last_applied.max(header.last_applied);
            decisions = decision_store::read(&self.inner.database.begin_read()?, header)?;
        }
        let _: Option<super::machine::StoredSnapshot> = self.meta(name::SNAPSHOT)?;
        let entries = self.entries_now((Bound::Unbounded, Bound::Unbounded), usize::MAX)?;
        let mut previous = purged;
        for entry in &entries {
            let expected = previous.map_or(0, |previous| previous.index + 1);
            let found = entry.log_id.index;
            ensure!(found == expected, "entry {expected} is missing (the next is {found})");
            previous = Some(entry.log_id);
        }
        // After a crash between storing a snapshot and purging the entries that it replaces, the log ends before the
        // snapshot. openraft repairs that.
        let last_index = previous.max(applied.last_applied).map(|last| last.index);
        Ok(StoredState {
            pristine: vote.is_none() && previous.is_none(),
            last_index,
            applied,
            decisions,
            write: Duration::ZERO,
        })
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "synapsedb_raft_write_seconds",
            "Time of one durable write of the Raft log",
            self.inner.write_seconds.clone(),
        );
        registry.register(
            "synapsedb_raft_syncs",
            "File syncs for writes of the Raft log",
            self.inner.syncs.clone(),
        );
    }

    /// How long the last write took, or zero if it ended more than `age_max` ago.
    pub(super) fn recent_write(&self, age_max: Duration) -> Duration {
        let last = *self.inner.last_write.lock();
        last.filter(|(ended, _)| ended.elapsed() < age_max).map_or(Duration::ZERO, |(_, took)| took)
    }

    /// How long the current write has been in progress.
    pub(super) fn writing_for(&self) -> Option<Duration> {
        let since = self.inner.writing_since.lock();
        since.map(|since| since.elapsed())
    }

    /// Runs `work` in one transaction that is durable when this returns.
    pub(super) async fn write(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<()> + Send + 'static,
    ) -> Result<(), StorageError<u64>> {
        self.run(StorageIOError::write, move |store| store.commit(work)).await
    }

    /// Appends entries to the end of the log, usually with one sync. They are durable when this returns.
    pub(super) async fn append_to_journal(
        &self,
        entries: Vec<Entry>,
    ) -> Result<(), StorageError<u64>> {
        let append = move |store: &Self| store.timed(|writer| store.inner.append(writer, entries));
        self.run(StorageIOError::write, append).await
    }

    /// Runs `work` at the start of the next [`write`](Self::write). Until then, reads do not see its effect.
    pub(super) fn defer(&self, work: impl Fn(&WriteTransaction) -> Result<()> + Send + 'static) {
        self.inner.deferred.lock().push(Box::new(work));
    }

    /// Runs `work`, which blocks or takes long, on another thread. `wrap` classifies its error.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        wrap: fn(AnyError) -> StorageIOError<u64>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T, StorageError<u64>> {
        let store = self.clone();
        self.storage_error(tokio::task::spawn_blocking(move || work(&store)).await, wrap)
    }

    /// Reads one value of the table `meta`.
    pub(super) async fn read_meta<T: DeserializeOwned + Send + 'static>(
        &self,
        name: &'static str,
    ) -> Result<Option<T>, StorageError<u64>> {
        self.run(StorageIOError::read, move |store| store.meta(name)).await
    }

    /// Reads the entries of a range.
    pub(super) async fn entries(
        &self,
        range: impl RangeBounds<u64>,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        self.first_entries(range, usize::MAX).await
    }

    /// Reads the entries of a range until they amount to `bytes`.
    pub(super) async fn first_entries(
        &self,
        range: impl RangeBounds<u64>,
        bytes: usize,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        self.run(StorageIOError::read, move |store| store.entries_now(range, bytes)).await
    }

    /// Reads the last entry.
    pub(super) async fn last_entry(&self) -> Result<Option<Entry>, StorageError<u64>> {
        let store = self.clone();
        let read = move || {
            if let Some((_, (entry, _))) = store.inner.journaled.lock().last_key_value() {
                return Ok(Some(entry.clone()));
            }
            let table = store.inner.database.begin_read()?.open_table(LOG)?;
            let last = table.last()?;
            last.map(|(index, value)| open_entry(index.value(), value.value())).transpose()
        };
        self.storage_error(tokio::task::spawn_blocking(read).await, StorageIOError::read)
    }

    #[allow(clippy::result_large_err, reason = "the error is openraft's")]
    fn storage_error<T>(
        &self,
        done: Result<Result<T>, tokio::task::JoinError>,
        wrap: impl FnOnce(AnyError) -> StorageIOError<u64>,
    ) -> Result<T, StorageError<u64>> {
        let done = done.map_err(anyhow::Error::from).and_then(|done| done);
        done.map_err(|error| {
            let text =
                format!("could not access the Raft log {}: {error:#}", self.inner.file.display());
            tracing::error!("{text}");
            wrap(AnyError::error(text)).into()
        })
    }

    /// Like [`write`](Self::write), but blocks.
    pub(super) fn commit(&self, work: impl FnOnce(&WriteTransaction) -> Result<()>) -> Result<()> {
        self.timed(|writer| self.inner.commit(writer, work))
    }

    fn timed(&self, write: impl FnOnce(&mut Writer) -> Result<()>) -> Result<()> {
        let begin = Instant::now();
        let _writing = WriteGuard::begin(&self.inner.writing_since, begin);
        write(&mut self.inner.writer.lock())?;
        *self.inner.last_write.lock() = Some((Instant::now(), begin.elapsed()));
        self.inner.write_seconds.observe(begin.elapsed().as_secs_f64());
        Ok(())
    }

    /// Like [`read_meta`](Self::read_meta), but blocks.
    pub(super) fn meta<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let transaction = self.inner.database.begin_read()?;
        let table = match transaction.open_table(META) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            table => table?,
        };
        let Some(value) = table.get(name)? else { return Ok(None) };
        open(name.as_bytes(), value.value()).with_context(|| format!("\"{name}\"")).map(Some)
    }

    fn entries_now(&self, range: (Bound<u64>, Bound<u64>), mut bytes: usize) -> Result<Vec<Entry>> {
        let journaled = self.inner.journaled.lock();
        let table = self.inner.database.begin_read()?.open_table(LOG)?;
        // A commit may have stored the journal's entries, and not yet have removed them from memory.
        let stored_end = table.last()?.map_or(0, |(index, _)| index.value() + 1);
        let latest = journaled.range(stored_end..).filter(|(index, _)| range.contains(*index));
        let latest: Vec<_> = latest.map(|(_, sized)| Ok(sized.clone())).collect();
        drop(journaled);
        let stored = table.range::<u64>(range)?.map(|found| {
            let (index, value) = found?;
            anyhow::Ok((open_entry(index.value(), value.value())?, value.value().len()))
        });
        let mut entries = Vec::new();
        for found in stored.chain(latest) {
            let (entry, size) = found?;
            entries.push(entry);
            bytes = bytes.saturating_sub(size);
            if bytes == 0 {
                break;
            }
        }
        Ok(entries)
    }
}

/// Records the start time of a write until the write completes or fails.
struct WriteGuard<'a>(&'a Mutex<Option<Instant>>);

impl<'a> WriteGuard<'a> {
    fn begin(since: &'a Mutex<Option<Instant>>, now: Instant) -> Self {
        *since.lock() = Some(now);
        Self(since)
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// The error message for a damaged file.
pub(super) fn damaged(file: &Path, what: &str) -> String {
    format!(
        "the Raft log {} is damaged: {what}. None of its contents are used. Restore the file from a copy of the same \
         node taken after its last shutdown, or remove the node from the cluster and add it as a new node",
        file.display()
    )
}

fn open_database(file: &Path) -> Result<Database> {
    let opened = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .create(file);
    match opened {
        Ok(database) => Ok(database),
        Err(redb::DatabaseError::DatabaseAlreadyOpen) => bail!(
            "the Raft log {} is in use by another process; check whether the agent of this node is already running",
            file.display()
        ),
        Err(redb::DatabaseError::Storage(redb::StorageError::Io(error)))
            if error.kind() != std::io::ErrorKind::InvalidData
                && error.kind() != std::io::ErrorKind::UnexpectedEof =>
        {
            Err(error).with_context(|| format!("could not open the Raft log {}", file.display()))
        }
        Err(error) => bail!(damaged(file, &error.to_string())),
    }
}

/// Durably records that the log exists.
fn remember(started: &Path) -> Result<()> {
    if started.exists() {
        return Ok(());
    }
    let write = || {
        std::fs::File::create(started)?.sync_all()?;
        let directory = started.parent().unwrap_or(Path::new("."));
        std::fs::File::open(directory)?.sync_all()
    };
    write().with_context(|| format!("could not write {}", started.display()))
}

/// Writes a value of the table `meta`.
pub(super) fn put(
    transaction: &WriteTransaction,
    name: &str,
    value: &impl Serialize,
) -> Result<()> {
    put_sealed(transaction, name, &seal(name.as_bytes(), value)?)
}

/// Writes a value of the table `meta` that [`seal`] has encoded.
pub(super) fn put_sealed(transaction: &WriteTransaction, name: &str, bytes: &[u8]) -> Result<()> {
    transaction.open_table(META)?.insert(name, bytes)?;
    Ok(())
}

/// Reads a value of the table `meta`.
pub(super) fn get<T: DeserializeOwned>(
    transaction: &WriteTransaction,
    name: &str,
) -> Result<Option<T>> {
    let table = transaction.open_table(META)?;
    let value = table.get(name)?;
    value.map(|value| open(name.as_bytes(), value.value())).transpose()
}

/// Removes a value of the table `meta`.
pub(super) fn remove(transaction: &WriteTransaction, name: &str) -> Result<()> {
    transaction.open_table(META)?.remove(name)?;
    Ok(())
}

/// Removes the entries up to `through`, but only those that have been applied: the entries that a snapshot replaces are
/// needed until the snapshot is installed.
pub(super) fn purge(transaction: &WriteTransaction, through: LogId<u64>) -> Result<()> {
    let applied: AppliedState = get(transaction, name::APPLIED)?.unwrap_or_default();
    let header: Option<decision_store::Header> = get(transaction, name::DECISIONS)?;
    let last_applied = applied.last_applied.max(header.and_then(|header| header.last_applied));
    let Some(through) = last_applied.map(|applied| applied.min(through)) else {
        return Ok(());
    };
    put(transaction, name::PURGED, &through)?;
    remove_entries(transaction, ..=through.index)
}

/// Writes entries of the log.
pub(super) fn put_entries<'a>(
    transaction: &WriteTransaction,
    entries: impl IntoIterator<Item = &'a Entry>,
) -> Result<()> {
    let mut table = transaction.open_table(LOG)?;
    for entry in entries {
        let index = entry.log_id.index;
        let bytes = seal(&index.to_be_bytes(), entry)?;
        table.insert(index, bytes.as_slice())?;
    }
    Ok(())
}

/// Removes entries of the log.
pub(super) fn remove_entries(
    transaction: &WriteTransaction,
    range: impl RangeBounds<u64>,
) -> Result<()> {
    let mut table = transaction.open_table(LOG)?;
    table.retain_in(range, |_, _| false)?;
    Ok(())
}

fn open_entry(index: u64, value: &[u8]) -> Result<Entry> {
    let entry: Entry =
        open(&index.to_be_bytes(), value).with_context(|| format!("entry {index}"))?;
    ensure!(entry.log_id.index == index, "entry {index} contains index {}", entry.log_id.index);
    Ok(entry)
}

fn checksum(key: &[u8], json: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), json)
}

/// Encodes a value with its checksum.
pub(super) fn seal(key: &[u8], value: &impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_vec(value)?;
    let mut bytes = checksum(key, &json).to_le_bytes().to_vec();
    bytes.extend_from_slice(&json);
    Ok(bytes)
}

/// Verifies and decodes a value.
pub(super) fn open<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T> {
    serde_json::from_slice(verified(key, value)?).context("unrecognized format")
}

/// The JSON of a value whose checksum is correct.
pub(super) fn verified<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8]> {
    let (sum, json) = value.split_first_chunk::<4>().context("the value is too short")?;
    ensure!(u32::from_le_bytes(*sum) == checksum(key, json), "checksum mismatch");
    Ok(json)
}
