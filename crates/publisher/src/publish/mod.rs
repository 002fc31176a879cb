//! Decodes the local WAL through one logical replication slot and spools the local transactions.
//!
//! Transactions that this node applied appear in the stream with the name of their origin. They are not spooled again,
//! but advance the version vector, so that every local transaction records exactly what had been committed on this node
//! before it.

mod batching;
mod copy;
mod decoding;
pub(crate) mod endpoint;
mod endpoint_ranges;
mod fallback;
mod feedback;
mod new_databases;
mod origin;
mod position;
mod relations;
mod rows;
mod settings_messages;
mod staging;
mod stamp;
mod streamed;
mod syncer;
mod unused_rows;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::change::{Change, Value};
use synapsedb_core::durability::Class;
use synapsedb_core::guard::CommitFingerprint;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::CommitDurability;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::replication::{Event, Stream};
use synapsedb_pg::text_conversion::TextConverter;
use tokio::time::Instant;

use self::batching::ReadBatcher;
use self::decoding::{Decoder, StreamFailure};
pub use self::decoding::{DecodingMode, is_decoding_error};
use self::endpoint::EndpointMarks;
use self::fallback::FallbackFailed;
use self::feedback::Feedback;
use self::new_databases::DatabaseDetector;
use self::origin::StreamOrigin;
use self::position::StreamPosition;
use self::relations::RelationCache;
pub use self::relations::RelationKind;
use self::settings_messages::SettingsMessages;
use self::streamed::StreamedTransactions;
use self::syncer::Syncer;
use crate::durability::gate::Gate;
use crate::durability::{Durability, settings};
use synapsedb_ddl::{self as ddl, SentTexts};
use synapsedb_replica::recent::rechecks::Recheck;
use synapsedb_replica::recent::{self, RecentWrites, outcome};
use synapsedb_replica::terms::marker;
use synapsedb_replica::this_node::origin::origin_name;
use synapsedb_replica::this_node::timing::PollTimer;
use synapsedb_replica::{bootstrap, guard};
use synapsedb_spool::{Header, Tail, Writer};

/// The maximum number of transactions in one batch, which limits how many are complete but not yet visible in the
/// spool.
const UNSHOWN_MAX: u64 = 1000;

/// Publishes until shutdown, or until the stream or the spool fails.
///
/// # Errors
/// The stream broke, the spool cannot be written, or the server or the spool was restored from an older copy. If the
/// disk is full, the slot retains the WAL that was not spooled.
pub async fn run(
    recent: &RecentWrites,
    durability: &Durability,
    writer: &mut Writer,
    decoding: &mut DecodingMode,
    stop: &Shutdown,
) -> Result<()> {
    let mut next = Restart::default();
    loop {
        let restart = std::mem::take(&mut next);
        let error = match read(recent, durability, writer, *decoding, restart, stop).await {
            Ok(()) if stop.is_cancelled() || matches!(decoding, DecodingMode::Streaming) => {
                return Ok(());
            }
            Ok(()) => {
                *decoding = DecodingMode::Streaming;
                continue;
            }
            Err(error) => error,
        };
        let failure = error.downcast_ref::<StreamFailure>().copied();
        next.is_spool_verified = failure.is_some_and(|failure| failure.is_spool_verified);
        *decoding = match (decoding.after(&error, &recent.node.config), failure) {
            // The stream has failed within the spool's last transaction, which the next stream omits.
            (_, Some(failure))
                if failure.is_spool_verified && failure.position < writer.tail().end_lsn =>
            {
                DecodingMode::at_commit(Lsn::ZERO)
            }
            (Some(mode), _) => mode,
            (None, Some(failure)) => {
                tracing::warn!("{error:#}; decoding the next transaction directly from the WAL");
                next.undecodable = Some(failure.position);
                DecodingMode::at_commit(Lsn::ZERO)
            }
            (None, None) => return Err(error),
        };
    }
}

/// The state that a failed stream passes on to the next stream.
#[derive(Clone, Copy, Default)]
struct Restart {
    /// Whether the spool's last transaction, which may be undecodable as well, need not be read again.
    is_spool_verified: bool,
    /// The server cannot decode the first commit at or after this position.
    undecodable: Option<Lsn>,
}

/// Publishes like [`run`], until this decoding mode is no longer needed.
async fn read(
    recent: &RecentWrites,
    durability: &Durability,
    writer: &mut Writer,
    decoding: DecodingMode,
    restart: Restart,
    stop: &Shutdown,
) -> Result<()> {
    writer.abort();
    // A shutdown also cancels the rebuild.
    tokio::select! {
        rebuilt = recent.wait_rebuilt(recent.node.identity.node) => rebuilt?,
        () = stop.cancelled() => return Ok(()),
    }
    let slot = origin_name(
        recent.node.database(),
        recent.node.identity.node,
        recent.node.identity.incarnation,
    );
    let tail = writer.tail();
    let last = recent.history().commit(recent.node.identity.node, tail.commit_lsn);
    last.iter().for_each(|commit| recent.node.clock.committed(commit.time));
    // The previous agent's writes may be only in the page cache.
    writer.sync().await?;
    if recent.node.database().is_main() {
        settings::suspend_without_slot(&recent.node, &slot).await?;
    }
    let slot_lsn = bootstrap::ensure_slot(&recent.node, &slot, &tail, writer).await?;
    if recent.node.database().is_main() {
        durability.enforce_before_publishing().await;
    }
    let own = recent.spools.get(recent.node.identity.node);
    let last = own.and_then(|(_, spool)| guard::last(&spool));
    // If the slot is before the spool's last transaction, the WAL must contain that transaction.
    let expected = last.filter(|mark| slot_lsn <= mark.commit_lsn && !restart.is_spool_verified);
    let from = expected.map_or(slot_lsn.max(tail.end_lsn), |mark| mark.commit_lsn);
    if !guard::pass(recent, &slot, tail.commit_lsn, slot_lsn, from, stop).await? {
        return Ok(());
    }
    let detector = DatabaseDetector::new(&recent.node, slot_lsn).await?;
    recent.node.activity.slot_is_there();
    let mut decoded = None;
    if let Some(position) = restart.undecodable {
        let decode = Box::pin(fallback::decode(recent, &slot, position, tail.commit_lsn));
        let Some(result) = stop.run_until_cancelled(decode).await else { return Ok(()) };
        decoded = Some(result.context(FallbackFailed)?);
    }
    let start = decoded.as_ref().map_or(from, |decoded| decoded.commit.end_lsn);
    let (stream, decoder) = connect(recent, &slot, start, decoding).await?;
    let mut publisher =
        Publisher::new(recent, durability, writer, stream, decoder, from, expected)?;
    publisher.feedback.detector = detector;
    if let Some(decoded) = decoded {
        publisher.prepend(decoded)?;
    }
    publisher.endpoint.ranges.sync().await?;
    let Err(error) = publisher.follow(stop).await else { return Ok(()) };
    let has_server_failed = !publisher.streamed.is_replaying()
        && decoding::sqlstate(&error).is_some_and(decoding::is_data_error);
    if !has_server_failed && !error.is::<decoding::InvalidText>() {
        return Err(error);
    }
    Err(error.context(publisher.end_failed_stream().await?))
}

/// Starts the stream of the transactions that commit at or after `start`.
async fn connect(
    recent: &RecentWrites,
    slot: &str,
    start: Lsn,
    decoding: DecodingMode,
) -> Result<(Stream, Decoder)> {
    let local = recent.node.postgres.local();
    let mut standby = local.named(recent.node.database().qualify(settings::STANDBY));
    // A walsender reports empty transactions immediately only if its own commits would be synchronous.
    standby.options.retain(|(name, _)| name != "synchronous_commit");
    standby.options.push(("synchronous_commit".to_owned(), "on".to_owned()));
    let (options, memory_bytes) = decoding.options(&recent.node.config);
    if memory_bytes > 0 {
        let kib = format!("{}kB", memory_bytes >> 10);
        standby.options.push(("logical_decoding_work_mem".to_owned(), kib));
    }
    let stream = Stream::start(&standby, slot, start, "synapsedb", options)
        .await
        .with_context(|| format!("could not start logical decoding on slot {slot}"))?;
    let texts = if options.binary { Some(TextConverter::connect(&local).await?) } else { None };
    Ok((stream, Decoder::new(decoding, texts)))
}

/// The server's next event; nothing while a streamed transaction is replayed. Cancel safe.
async fn next_event(
    stream: &mut Stream,
    is_replaying: bool,
    is_unused: impl Fn(&[u8]) -> bool,
) -> Result<Option<Event>> {
    if is_replaying {
        tokio::task::yield_now().await;
        return Ok(None);
    }
    Ok(Some(stream.next_omitting(is_unused).await?))
}

/// The open transaction of the stream.
enum OpenTransaction {
    /// Between transactions.
    Idle,
    /// A local commit: its header, and whether anything of it was spooled yet.
    Local { header: Header, spooled: bool },
    /// A commit that this node applied for another.
    Applied { origin: Option<NodeId>, lsn: Lsn },
    /// A local commit that is in the spool already.
    Known,
}

/// The state of one replication connection.
struct Publisher<'a> {
    recent: &'a RecentWrites,
    durability: &'a Durability,
    writer: &'a mut Writer,
    stream: Stream,
    decoder: Decoder,
    streamed: StreamedTransactions,
    relations: RelationCache,
    position: StreamPosition,
    feedback: Feedback<'a>,
    syncer: Syncer,
    batcher: ReadBatcher,
    /// The spool's last transaction, until it has been found in the WAL.
    expected: Option<CommitFingerprint>,
    /// The number of transactions read, which also identifies the open transaction.
    transactions: u64,
    open: OpenTransaction,
    origin: StreamOrigin,
    /// The commit LSN and the id of the open transaction.
    begun: (Lsn, u32),
    /// Whether the open transaction is a global transaction.
    is_copy: bool,
    /// Whether the open transaction writes a probe row.
    is_probe: bool,
    /// Whether the transaction's current rows concern only this node.
    is_paused: bool,
    /// The markers of the open transaction.
    marks: Vec<outcome::Mark>,
    endpoint: EndpointMarks,
    settings: SettingsMessages,
    /// The rechecks for local writes that a concurrent remote transaction may have missed.
    rechecks: Vec<Recheck>,
    /// The client's query strings, if the open transaction contains DDL.
    ddl_texts: SentTexts,
}

impl<'a> Publisher<'a> {
    fn new(
        recent: &'a RecentWrites,
        durability: &'a Durability,
        writer: &'a mut Writer,
        stream: Stream,
        decoder: Decoder,
        from: Lsn,
        expected: Option<CommitFingerprint>,
    ) -> Result<Self> {
        let tail = writer.tail();
        let mut gate = Gate::new(durability, &recent.terms, &tail, from);
        let spool_dir =
            recent.spools.path(recent.node.identity.node, recent.node.identity.incarnation);
        let endpoint = EndpointMarks::load(&spool_dir.join("brackets"))?;
        let (state, own) = (recent.node.raft.state(), &recent.node.identity);
        if let Some(term) = state.terms.latest_of(own.node, own.incarnation)
            && endpoint.ranges.class_at(tail.commit_lsn) == Some(CommitDurability::Members)
        {
            gate.await_term(tail.commit_lsn, term.id);
        }
        Ok(Self {
            recent,
            durability,
            writer,
            stream,
            decoder,
            streamed: StreamedTransactions::new(recent.spools.folder().to_owned()),
            relations: RelationCache::default(),
            position: StreamPosition::new(from, tail.vector),
            feedback: Feedback::new(gate, from),
            syncer: Syncer::default(),
            batcher: ReadBatcher::new(Duration::from_millis(recent.node.config.gather_max_ms))
                .context("could not create a timer")?,
            expected,
            transactions: 0,
            open: OpenTransaction::Idle,
            origin: StreamOrigin::default(),
            begun: (Lsn::ZERO, 0),
            is_copy: false,
            is_probe: false,
            is_paused: false,
            marks: Vec::new(),
            endpoint,
            settings: SettingsMessages::default(),
            rechecks: Vec::new(),
            ddl_texts: SentTexts::default(),
        })
    }

    async fn follow(&mut self, stop: &Shutdown) -> Result<()> {
        let mut tick = PollTimer::due_now();
        let sync_interval = Duration::from_millis(self.recent.node.config.sync_interval_ms);
        let mut synced_at = Instant::now();
        let (durability, scope) = (self.durability, &self.recent.node.scope);
        loop {
            // Binary mode ends only when the publisher has seen the row that required it.
            let may_omit = !self.decoder.is_binary();
            let is_applied = matches!(self.open, OpenTransaction::Applied { .. });
            let (streamed, relations) = (&self.streamed, &self.relations);
            let is_unused = move |start: &[u8]| {
                let in_block = streamed.is_unused_row(start);
                may_omit && in_block.unwrap_or_else(|| relations.is_unused_row(start, is_applied))
            };
            tokio::select! {
                () = stop.cancelled() => {
                    self.writer.abort();
                    self.checkpoint_if(!scope.database.is_main())?;
                    self.writer.show()?;
                    return self.sync().await;
                }
                event = next_event(&mut self.stream, streamed.is_replaying(), is_unused) => {
                    match event? {
                        Some(event) => self.events(event).await?,
                        None => self.replay().await?,
                    }
                    if self.must_reconnect() {
                        self.checkpoint_if(true)?;
                        return self.sync().await;
                    }
                    tick.stir();
                    if self.syncer.is_dirty() && self.hurry() {
                        match self.feedback.is_only_waiter() && self.endpoint.ranges.is_synced() {
                            true => self.syncer.start_urgently(self.writer).await,
                            false => self.start_sync(),
                        }
                    }
                    self.serve_other_databases().await?;
                }
                () = scope.server.changed.notified(), if scope.database.is_main() => {
                    self.serve_other_databases().await?;
                    self.confirm(false).await?;
                }
                tail = self.syncer.finished() => {
                    self.feedback.synced(tail?.end_lsn);
                    self.recent.node.metrics.spool_syncs.inc();
                    if self.syncer.is_dirty() && self.hurry() {
                        self.start_sync();
                    }
                    self.confirm(false).await?;
                }
                () = durability.changed() => {
                    self.confirm(false).await?;
                    tick.stir();
                }
                () = tick.due() => {
                    self.endpoint.ranges.maintain(&self.recent.node, self.feedback.durable()).await?;
                    self.checkpoint_if_due()?;
                    if self.syncer.is_dirty() && (self.hurry() || synced_at.elapsed() >= sync_interval) {
                        synced_at = Instant::now();
                        self.start_sync();
                    }
                    // The server's requests for a reply are not read during a replay.
                    self.confirm(self.streamed.is_replaying()).await?;
                    tick.looked(self.syncer.is_idle() && !self.hurry());
                }
            }
        }
    }

    /// Discards the open transaction and records the position, so that the next stream resumes at the failure.
    async fn end_failed_stream(&mut self) -> Result<StreamFailure> {
        let position = match std::mem::replace(&mut self.open, OpenTransaction::Idle) {
            OpenTransaction::Idle => self.position.lsn(),
            OpenTransaction::Local { .. }
            | OpenTransaction::Applied { .. }
            | OpenTransaction::Known => self.begun.0,
        };
        self.writer.abort();
        self.endpoint.ranges.sync().await?;
        self.checkpoint_if(true)?;
        self.show()?;
        Ok(StreamFailure { position, is_spool_verified: self.expected.is_none() })
    }

    /// Keeps this stream from delaying the commits of other databases, which share the server's synchronous position.
    async fn serve_other_databases(&mut self) -> Result<()> {
        let scope = &self.recent.node.scope;
        if !scope.database.is_main() {
            return self.confirm(false).await;
        }
        if scope.is_awaited_beyond(self.writer.tail().end_lsn) {
            self.durability.expect_waiting();
            self.checkpoint_if(true)?;
            if self.syncer.is_dirty() {
                self.start_sync();
            }
        }
        Ok(())
    }

    /// Whether the stream must reconnect to return to the default decoding mode.
    fn must_reconnect(&self) -> bool {
        matches!(self.open, OpenTransaction::Idle) && self.decoder.is_over(self.position.lsn())
    }

    /// Handles a batch of events. All available messages are read, so that one write makes them visible.
    async fn events(&mut self, first: Event) -> Result<()> {
        let before = self.transactions;
        self.event(first).await?;
        while self.transactions - before < UNSHOWN_MAX
            && !self.must_reconnect()
            && !self.streamed.is_replaying()
            && let Some(event) = self.stream.try_next()?
        {
            self.event(event).await?;
        }
        self.show()?;
        if (self.hurry()
            || self.recent.branches.are_in_use()
            || self.recent.node.has_shard_owners())
            && !self.batcher.is_bulk()
        {
            self.batcher.skip_delay();
            return Ok(());
        }
        let gather = self.batcher.end_batch(self.transactions - before);
        self.recent.node.metrics.gather.set(gather.map_or(0.0, |gather| gather.as_secs_f64()));
        if let Some(gather) = gather {
            self.stream.rest()?;
            self.batcher.wait(gather).await?;
        }
        Ok(())
    }

    /// Makes the complete transactions visible in the spool.
    fn show(&mut self) -> Result<()> {
        self.writer.show()?;
        // Tasks that wait for this position may then read the spool.
        self.recent.set_decoded(self.position.lsn());
        self.recent.rechecks.are_spooled();
        Ok(())
    }

    async fn event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Data { body, .. } => {
                self.feedback.data_received();
                self.batcher.count_bytes(body.len());
                self.receive(&body).await
            }
            Event::Keepalive { wal_end, reply_requested } => {
                if matches!(self.open, OpenTransaction::Idle) && wal_end > self.position.lsn() {
                    self.position.advance(wal_end);
                    self.expected_before(wal_end)?;
                }
                if reply_requested {
                    self.feedback.reply_requested()?;
                    self.confirm(true).await?;
                }
                Ok(())
            }
        }
    }

    /// Handles one message.
    /// Rarely awaited futures are boxed; otherwise their state would be created and moved for every message.
    async fn message(&mut self, body: &Bytes) -> Result<()> {
        self.batcher.count_message();
        match body.first() {
            Some(b'I' | b'U' | b'D') => {
                let relation = recent::relation_id(body);
                let is_local = matches!(self.open, OpenTransaction::Local { .. });
                if is_local && !self.relations.is_current(relation) {
                    Box::pin(self.relations.load_keys(self.recent, relation)).await?;
                }
                if !self.decoder.is_binary() {
                    return self.row(body);
                }
                let row = Box::pin(self.decoder.row_as_text(body)).await?;
                self.row(&row)
            }
            Some(b'T') => Box::pin(self.truncate(body)).await,
            Some(b'R') => self.relation(body),
            Some(b'B') => {
                if self.relations.is_stale(self.recent) {
                    // Only rows need the invalidation, and a migration has thousands of transactions without rows.
                    self.relations.schedule_invalidation();
                }
                self.frame(body)?;
                self.begin_known_copy()
            }
            Some(b'Y') => Ok(()),
            Some(b'O') => {
                self.frame(body)?;
                if self.origin.is_global() && !self.is_copy {
                    Box::pin(self.begin_recorded_copy()).await?;
                }
                Ok(())
            }
            _ => self.frame(body),
        }
    }

    /// The messages that are not rows: begin, origin, commit, logical messages.
    fn frame(&mut self, body: &Bytes) -> Result<()> {
        match pgoutput::decode(body).context("could not decode the replication stream")? {
            Message::Begin { commit_lsn, commit_time, xid } => {
                self.transactions += 1;
                self.is_paused = false;
                self.marks.clear();
                self.settings = SettingsMessages::default();
                self.endpoint.begin(commit_lsn);
                self.rechecks.clear();
                self.origin.begin();
                self.begun = (commit_lsn, xid);
                self.ddl_texts.clear();
                if self.expected.is_some_and(|mark| mark.is(commit_lsn, commit_time, xid)) {
                    self.expected = None;
                }
                self.expected_before(Lsn(commit_lsn.0 + 1))?;
                self.open = if commit_lsn <= self.writer.tail_commit_lsn() {
                    OpenTransaction::Known
                } else {
                    // The version vector is set when the first row shows that the transaction is local.
                    let vector = VersionVector::new();
                    let header = Header { commit_lsn, commit_time, xid, vector };
                    OpenTransaction::Local { header, spooled: false }
                };
            }
            Message::Origin { lsn, name } => {
                self.origin.set(name);
                // A transaction from outside the cluster, such as from a subscription, is published as this node's own.
                if !self.origin.is_external() {
                    self.open = OpenTransaction::Applied { origin: self.origin.node(), lsn };
                }
            }
            Message::Commit { commit_lsn, end_lsn, .. } => {
                self.end_transaction(commit_lsn, end_lsn)?
            }
            Message::LogicalMessage { transactional, prefix, lsn, content } => {
                match (prefix, transactional) {
                    (outcome::PREFIX, _) => self.mark(body)?,
                    (endpoint::PREFIX, true) => self.endpoint.mark(lsn, content),
                    ("synapsedb.flush", true) => {
                        self.endpoint.is_confirmation = content == b"quorum"
                    }
                    (endpoint_ranges::PREFIX, false) => {
                        self.endpoint.ranges.message(lsn, content)?
                    }
                    (synapsedb_replica::writer_settings::PREFIX, true) => {
                        self.settings.receive(content)
                    }
                    (marker::PREFIX, _) => self.term_marker(body)?,
                    _ if synapsedb_replica::user_message::decode(body).is_some() => {
                        self.spool(body)?
                    }
                    // DDL comes through a table, which users cannot write.
                    _ => {}
                }
            }
            Message::Relation(_) | Message::Type { .. } | Message::Change(_) => {}
        }
        Ok(())
    }

    /// Spools a commit, and notifies the tasks that wait for it.
    fn end_transaction(&mut self, commit_lsn: Lsn, end_lsn: Lsn) -> Result<()> {
        if self.is_copy {
            // Raft has decided the outcome of a global transaction, so it is never an orphan.
            self.endpoint.clear();
        }
        let is_local = matches!(self.open, OpenTransaction::Local { .. });
        if !std::mem::take(&mut self.is_probe) && is_local {
            self.recent.node.writes.report();
            self.durability.expect_default_class();
        }
        let may_wait = is_local && self.endpoint.may_wait();
        if is_local && self.endpoint.may_await_visibility() {
            self.durability.expect_any_class();
        }
        self.commit(commit_lsn, end_lsn)?;
        if self.is_copy {
            self.recent.branches.decoded(self.begun.1);
        }
        if may_wait || is_local && self.hurry() {
            self.recent.node.scope.expect_waiting(end_lsn);
        }
        if may_wait {
            self.durability.expect_waiting();
            // A transaction that has spooled nothing is released by a checkpoint.
            self.checkpoint_if(true)?;
        }
        Ok(())
    }

    /// Records the marker by which a router queries a local transaction's outcome, and spools it for the peers.
    fn mark(&mut self, body: &Bytes) -> Result<()> {
        let local = matches!(self.open, OpenTransaction::Local { .. } | OpenTransaction::Known);
        match outcome::mark(body).filter(|_| local) {
            Some(mark) => {
                self.marks.push(mark);
                self.spool(body)
            }
            None => Ok(()),
        }
    }

    /// Checks that the WAL, which has been read up to `lsn`, contained the spool's last transaction.
    fn expected_before(&self, lsn: Lsn) -> Result<(), guard::SafetyCheckError> {
        match self.expected {
            Some(mark) if mark.commit_lsn < lsn => {
                Err(guard::other_history(mark.commit_lsn, "this node has published"))
            }
            _ => Ok(()),
        }
    }

    /// An inserted row of `synapsedb.ddl` becomes a logical message in the spool; its deletion is ignored.
    fn ddl(&mut self, body: &Bytes) -> Result<()> {
        let Message::Change(Change::Insert { new, .. }) = pgoutput::decode(body)
            .context("could not decode a DDL statement in the replication stream")?
        else {
            return Ok(());
        };
        let (Some(Value::Text(row)), Some(Value::Text(payload))) = (new.first(), new.get(1)) else {
            bail!("a row of synapsedb.ddl has no payload");
        };
        self.recent.catalog_changed();
        let row = std::str::from_utf8(row)?.parse()?;
        let Some(told) = self.ddl_texts.tell(row, payload)? else { return Ok(()) };
        let statement = ddl::Ddl::parse(&told)?;
        let change = SchemaChange::of(statement.tag.as_bytes());
        self.recent.node.postgres.schema_changes().report(change);
        let message = ddl::message(&told);
        self.spool(&message)?;
        if let OpenTransaction::Local { header, .. } = &self.open {
            let node = &self.recent.node;
            node.applied.last_ddl.committed(node.identity.node, header.commit_lsn);
        }
        self.relations.reset_spooled();
        Ok(())
    }

    async fn truncate(&mut self, body: &Bytes) -> Result<()> {
        // Applied transactions are not published, so their tables need no catalog query.
        if self.is_paused || !matches!(self.open, OpenTransaction::Local { .. }) {
            return Ok(());
        }
        let Message::Change(change) = pgoutput::decode(body)
            .context("could not decode a truncate message in the replication stream")?
        else {
            bail!("invalid truncate message in the replication stream");
        };
        let Change::Truncate { relations, .. } = &change else { return Ok(()) };
        let mut any = false;
        for relation in relations {
            self.relations.load_keys(self.recent, *relation).await?;
            if self.spool_relation(*relation)? == RelationKind::Replicated {
                any = true;
                self.note_emptied(*relation, body, &change);
            }
        }
        if any { self.spool(body) } else { Ok(()) }
    }

    fn spool(&mut self, body: &[u8]) -> Result<()> {
        if let OpenTransaction::Local { header, spooled } = &mut self.open {
            if !*spooled {
                header.vector.clone_from(self.position.vector());
                self.writer.begin(header)?;
                *spooled = true;
            }
            self.writer.message(body)?;
        }
        Ok(())
    }

    fn commit(&mut self, commit_lsn: Lsn, end_lsn: Lsn) -> Result<()> {
        self.batcher.reset_messages();
        self.stamp()?;
        if let OpenTransaction::Local { header, .. } = &self.open {
            self.recent.own_commits.decoded(header.xid, header.commit_time, end_lsn);
        }
        match std::mem::replace(&mut self.open, OpenTransaction::Idle) {
            OpenTransaction::Local { header, spooled: true } => {
                self.recent.own_commits.committed(header.commit_lsn, header.xid);
                if !self.origin.is_external() {
                    self.recent.node.clock.committed(header.commit_time);
                }
                let here = self.recent.node.identity.node;
                recent::note_commit(&mut self.recent.history(), here, &header, true);
                self.writer.commit(end_lsn)?;
                self.feedback.committed(header.commit_lsn, end_lsn);
                self.recent.rechecks.look_at(std::mem::take(&mut self.rechecks));
                self.syncer.mark_dirty();
                self.recent.node.metrics.published_transactions.inc();
            }
            OpenTransaction::Applied { origin: Some(origin), lsn } => {
                self.position.applied(origin, lsn);
                self.recent.note_decoded_apply(origin, lsn);
            }
            OpenTransaction::Local { spooled: false, .. }
            | OpenTransaction::Applied { origin: None, .. }
            | OpenTransaction::Known
            | OpenTransaction::Idle => {}
        }
        self.recent.outcomes.note(commit_lsn, &mut self.marks);
        self.position.advance(end_lsn);
        Ok(())
    }

    /// The slot may be confirmed beyond the last spooled transaction only after the vector at that position is stored,
    /// because a restart resumes with that vector.
    fn checkpoint_if_due(&mut self) -> Result<()> {
        let is_due =
            self.position.is_checkpoint_due(&self.writer.tail(), self.recent.node.writes.is_idle());
        // A session may also wait for a commit that publishes nothing, such as one in another database.
        self.checkpoint_if(is_due || self.hurry() && self.recent.node.database().is_main())
    }

    /// Records the read position in the spool, if that is `due` and the position has changed.
    fn checkpoint_if(&mut self, due: bool) -> Result<()> {
        if matches!(self.open, OpenTransaction::Idle)
            && due
            && self.position.checkpoint(self.writer)?
        {
            self.syncer.mark_dirty();
        }
        Ok(())
    }

    /// Whether a session may be waiting for other nodes.
    fn hurry(&self) -> bool {
        self.durability.hurry() > Class::Local
    }

    fn start_sync(&mut self) {
        self.syncer.start(self.writer, &self.endpoint.ranges);
    }

    async fn sync(&mut self) -> Result<()> {
        self.endpoint.ranges.sync().await?;
        self.writer.show()?;
        let Tail { end_lsn, .. } = self.writer.sync().await?;
        self.feedback.synced(end_lsn);
        self.confirm(true).await
    }

    /// Reports the safe positions to the server if they have changed or a reply is required.
    async fn confirm(&mut self, wanted: bool) -> Result<()> {
        self.recent.node.activity.published(self.position.lsn(), self.feedback.durable());
        self.feedback
            .send(&mut self.stream, &self.recent.node.scope, self.position.lsn(), wanted)
            .await
    }
}
