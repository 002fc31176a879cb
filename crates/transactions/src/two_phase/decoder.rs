//! Decodes this node's global transactions at their PREPARE.
//!
//! The publisher's slot sends a prepared transaction only at its commit. The decoder therefore reads the WAL a second
//! time, through a temporary copy of that slot, for as long as routers announce global transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use parking_lot::Mutex;
use synapsedb_cluster::transaction_service::CommitFailure;
use synapsedb_core::change::Change;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::pgoutput::prepared::Boundary;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::replication::{Event, Stream};
use synapsedb_publisher::publish::RelationKind;
use synapsedb_replica::placement::control::Instruction;
use synapsedb_replica::recent::{RecentWrites, relation_id};
use synapsedb_replica::this_node::origin::origin_name;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::change_set::ChangeSet;
use super::failure;

/// How long the decoder runs after the last announcement.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a decoded transaction waits for its coordinator.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the position is confirmed, which lets the server recycle WAL.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

/// A transaction that was decoded at its PREPARE.
pub(super) struct Prepared {
    pub(super) changes: ChangeSet,
    /// The end of the last commit record before the PREPARE.
    pub(super) last_commit: Lsn,
}

/// The stream, as the coordinators see it.
#[derive(Default)]
struct State {
    /// `None` while the stream is stopped or starting; otherwise the result of its last start.
    started: Option<Result<(), CommitFailure>>,
    decoded: BTreeMap<Gid, (Instant, Result<Prepared, CommitFailure>)>,
}

/// See the [module](self).
#[derive(Default)]
pub(super) struct Decoder {
    state: watch::Sender<State>,
    last_use: Mutex<Option<Instant>>,
    wanted: Notify,
    messages: AtomicU64,
    position: AtomicU64,
}

impl Decoder {
    /// Returns when every transaction that is prepared within [`IDLE_TIMEOUT`] will be decoded.
    pub(super) async fn start(&self) -> Result<(), CommitFailure> {
        let mut state = self.state.subscribe();
        // Under the lock of the state, so that the stream does not stop in between.
        self.state.send_if_modified(|state| {
            *self.last_use.lock() = Some(Instant::now());
            if state.started != Some(Ok(())) {
                state.started = None;
                self.wanted.notify_one();
            }
            false
        });
        let started = state.wait_for(|state| state.started.is_some()).await;
        started.ok().and_then(|state| state.started.clone()).unwrap_or(Ok(()))
    }

    /// Waits for the changes of a transaction. Returns `None` if the stream is not running. Cancel safe.
    pub(super) async fn take(&self, gid: &Gid) -> Option<Result<Prepared, CommitFailure>> {
        let is_over =
            |state: &State| state.decoded.contains_key(gid) || state.started != Some(Ok(()));
        drop(self.state.subscribe().wait_for(is_over).await);
        let mut taken = None;
        self.state.send_if_modified(|state| {
            taken = state.decoded.remove(gid);
            false
        });
        taken.map(|(_, prepared)| prepared)
    }

    /// A number that grows while the stream makes progress.
    pub(super) fn progress(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    /// A WAL position before which every transaction has been handled. It lags by up to [`CONFIRM_INTERVAL`].
    pub(super) fn position(&self) -> Lsn {
        Lsn(self.position.load(Ordering::Acquire))
    }

    /// Runs the stream whenever it is wanted.
    pub(super) async fn run(&self, recent: &RecentWrites) {
        loop {
            self.wanted.notified().await;
            if self.state.borrow().started.is_some() {
                continue;
            }
            let Err(error) = self.stream(recent).await else { continue };
            tracing::info!("stopped decoding prepared transactions: {error:#}");
            let failure = error.downcast().unwrap_or_else(|error: anyhow::Error| {
                failure::unavailable(recent.node.identity.node, format_args!("{error:#}"))
            });
            self.state.send_replace(State { started: Some(Err(failure)), ..State::default() });
        }
    }

    async fn stream(&self, recent: &RecentWrites) -> Result<()> {
        check_settings(recent).await?;
        let slot = origin_name(
            recent.node.database(),
            recent.node.identity.node,
            recent.node.identity.incarnation,
        );
        let config = recent.node.postgres.local().named("synapsedb prepare decoder");
        let mut stream = Stream::start_two_phase(&config, &slot, "synapsedb").await?;
        self.state.send_modify(|state| state.started = Some(Ok(())));
        let mut reader = Reader {
            recent,
            relations: BTreeMap::new(),
            open: None,
            position: Lsn::ZERO,
            last_commit: Lsn::ZERO,
        };
        let mut confirm = tokio::time::interval(CONFIRM_INTERVAL);
        confirm.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let is_collecting = reader.open.is_some();
            let is_unused =
                |start: &[u8]| !is_collecting && matches!(start.first(), Some(b'I' | b'U' | b'D'));
            let event = tokio::select! {
                event = stream.next_omitting(is_unused) => Some(event?),
                _ = confirm.tick() => None,
            };
            match event {
                Some(Event::Data { body, .. }) => {
                    self.messages.fetch_add(1, Ordering::Relaxed);
                    if let Some((gid, prepared)) = reader.message(&body)? {
                        self.state.send_modify(|state| {
                            drop(state.decoded.insert(gid, (Instant::now(), prepared)))
                        });
                    }
                    tokio::task::consume_budget().await;
                    continue;
                }
                Some(Event::Keepalive { wal_end, reply_requested }) => {
                    reader.position = reader.position.max(wal_end);
                    if !reply_requested {
                        continue;
                    }
                }
                None if !is_collecting && self.stop_if_idle() => {
                    stream.close().await;
                    return Ok(());
                }
                None => {}
            }
            self.position.store(reader.position.0, Ordering::Release);
            // The slot is never read again, so everything that has arrived can be confirmed.
            stream.confirm(reader.position, reader.position, reader.position).await?;
        }
    }

    /// Discards unclaimed transactions, and returns true if the stream is no longer wanted.
    fn stop_if_idle(&self) -> bool {
        self.state.send_if_modified(|state| {
            state.decoded.retain(|_, (decoded, _)| decoded.elapsed() < UNCLAIMED_TIMEOUT);
            let is_idle = self.last_use.lock().is_none_or(|used| used.elapsed() >= IDLE_TIMEOUT);
            state.started.take_if(|_| is_idle).is_some()
        })
    }
}

async fn check_settings(recent: &RecentWrites) -> Result<()> {
    let client = recent.node.shared_sql().await?;
    if client.query_one("show max_prepared_transactions", &[]).await?.get::<_, &str>(0) == "0" {
        let detail =
            format!("max_prepared_transactions is 0 on node {}.", recent.node.identity.node);
        bail!(failure::not_enabled(
            detail,
            "Set max_prepared_transactions on every server, and restart the servers."
        ));
    }
    Ok(())
}

/// A relation that the stream has described.
struct Relation {
    raw: Bytes,
    kind: RelationKind,
    is_global_commit: bool,
}

/// A global transaction of this node whose changes are arriving.
struct OpenTransaction {
    gid: Gid,
    changes: Result<ChangeSet, CommitFailure>,
    /// The relations that its change set describes.
    described: BTreeSet<u32>,
    /// Whether the transaction has inserted into `synapsedb.global_commit`.
    is_recorded: bool,
    /// Whether the transaction's current rows concern only this node.
    is_paused: bool,
}

/// Extracts this node's global transactions from the stream.
struct Reader<'a> {
    recent: &'a RecentWrites,
    relations: BTreeMap<u32, Relation>,
    open: Option<OpenTransaction>,
    position: Lsn,
    last_commit: Lsn,
}

impl Reader<'_> {
    /// Handles a message, and returns the transaction that it completes.
    fn message(&mut self, raw: &Bytes) -> Result<Option<(Gid, Result<Prepared, CommitFailure>)>> {
        match Boundary::decode(raw)? {
            Some(Boundary::BeginPrepare(gid)) => {
                let gid = std::str::from_utf8(gid).ok().and_then(|gid| gid.parse::<Gid>().ok());
                let own = gid.filter(|gid| gid.origin() == self.recent.node.identity.node);
                let (changes, described) = (Ok(ChangeSet::default()), BTreeSet::new());
                self.open = own.map(|gid| OpenTransaction {
                    gid,
                    changes,
                    described,
                    is_recorded: false,
                    is_paused: false,
                });
            }
            Some(Boundary::Prepare) => {
                return Ok(self.open.take().map(
                    |OpenTransaction { gid, changes, is_recorded, .. }| {
                        let unrecorded = || {
                            failure::unsupported("It has not called synapsedb.prepare_global().")
                        };
                        let changes = changes.and_then(|changes| {
                            is_recorded.then_some(changes).ok_or_else(unrecorded)
                        });
                        (
                            gid,
                            changes
                                .map(|changes| Prepared { changes, last_commit: self.last_commit }),
                        )
                    },
                ));
            }
            Some(Boundary::Commit(end)) => {
                (self.last_commit, self.position) = (end, self.position.max(end))
            }
            None => match raw.first() {
                Some(b'R') => self.describe(raw)?,
                Some(b'I' | b'U' | b'D') => self.change(raw, &[relation_id(raw)])?,
                Some(b'M')
                    if synapsedb_replica::user_message::decode(raw).is_some()
                        || synapsedb_replica::writer_settings::WriterSettings::decode(raw)
                            .is_some() =>
                {
                    self.change(raw, &[])?
                }
                Some(b'T') => {
                    if let Message::Change(Change::Truncate { relations, .. }) =
                        pgoutput::decode(raw)?
                    {
                        self.change(raw, &relations)?;
                    }
                }
                _ => {}
            },
        }
        Ok(None)
    }

    fn describe(&mut self, raw: &[u8]) -> Result<()> {
        if let Message::Relation(relation) = pgoutput::decode(raw)? {
            let is_global_commit =
                relation.schema == "synapsedb" && relation.name == "global_commit";
            let (raw, kind) = (Bytes::copy_from_slice(raw), RelationKind::of(&relation));
            self.relations.insert(relation.id, Relation { raw, kind, is_global_commit });
            if let Some(open) = &mut self.open {
                open.described.remove(&relation.id);
            }
        }
        Ok(())
    }

    /// Adds a change of these relations, or a message, to the open transaction, as the publisher would spool it.
    fn change(&mut self, raw: &[u8], ids: &[u32]) -> Result<()> {
        let Some(open) = &mut self.open else { return Ok(()) };
        let mut is_replicated = ids.is_empty();
        for id in ids {
            let relation = self.relations.get(id).context("a change names an unknown relation")?;
            open.is_recorded |= relation.is_global_commit;
            match relation.kind {
                RelationKind::Replicated if open.is_paused => return Ok(()),
                RelationKind::Control => {
                    if let Some(Instruction::Pause(is_paused)) = Instruction::decode(raw)? {
                        open.is_paused = is_paused;
                    }
                }
                RelationKind::Replicated if open.described.insert(*id) => {
                    open.push(&relation.raw, self.recent)
                }
                RelationKind::Ddl => {
                    open.changes = Err(failure::unsupported("It changes the schema."))
                }
                RelationKind::Replicated | RelationKind::Internal => {}
            }
            is_replicated |= relation.kind == RelationKind::Replicated;
        }
        if is_replicated {
            open.push(raw, self.recent);
        }
        Ok(())
    }
}

impl OpenTransaction {
    fn push(&mut self, message: &[u8], recent: &RecentWrites) {
        if let Ok(changes) = &mut self.changes
            && let Err(error) = changes.push(message, recent.spools.folder())
        {
            let reason =
                format!("could not write a temporary file in the spool directory: {error}");
            self.changes = Err(failure::unavailable(recent.node.identity.node, reason));
        }
    }
}
