//! Reads the local WAL through one logical slot and spools what was committed here.
//!
//! Transactions that this node applied come along with the name of their origin. They are not spooled again; they
//! raise the version vector, so that every local transaction carries exactly what had been committed here before it.

mod brackets;
mod crowd;
mod decoding;
pub(crate) mod endpoint;
mod pings;
mod relations;
mod staging;
mod stamp;
mod streamed;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::change::{Change, Value};
use synapsedb_core::durability::Class;
use synapsedb_core::guard::Mark;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::{Id, Promise};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::replication::{Event, Stream};
use synapsedb_pg::texts::Texts;
use tokio::time::Instant;

use self::crowd::Crowd;
pub(crate) use self::decoding::Decoding;
use self::endpoint::EndpointMarks;
use self::streamed::Streamed;
use crate::ddl::{self, SentTexts};
use crate::durability::gate::{Gate, Positions};
use crate::durability::{Durability, settings};
use crate::lifecycle::{bootstrap, guard};
use crate::recent::rechecks::Recheck;
use crate::recent::{self, Recent, outcome};
use crate::spool::{Header, Syncing, Tail, Writer, synced};
use crate::terms::marker;
use crate::this_node::origin::{is_internal, origin_name, parse_origin_name};
use crate::this_node::pace::Tick;
use relations::{Kind, Relation};

/// How often an idle stream's position is written down, so that the slot can follow the WAL.
const IDLE_CHECKPOINT: Duration = Duration::from_secs(10);

/// How often a version vector that grew by applied transactions alone is written down.
const VECTOR_CHECKPOINT: Duration = Duration::from_secs(1);

/// Transactions that may be read at once before others wait to be read: a bound on what is complete and not yet shown.
const UNSHOWN_MAX: u64 = 1000;

/// Messages of one transaction from which on what follows gathers too.
const BULK_MESSAGES: u64 = 1000;

/// How long: about half of what fits into the socket to the server comes in the meantime.
const BULK_GATHER: Duration = Duration::from_micros(300);

/// Who has taken so many bytes from the stream at once does not wait for more: the server may wait for room.
const GATHER_BYTES_MAX: usize = 32 << 10;

/// Publishes until the stream or the spool fails, or shutdown is asked for.
///
/// # Errors
/// The stream broke, the spool cannot be written (a full disk: what was not spooled stays in the WAL, held by the
/// slot), or the server and the spool contradict each other (one of them was restored from an older copy).
pub(crate) async fn run(
    recent: &Recent,
    durability: &Durability,
    writer: &mut Writer,
    decoding: &mut Decoding,
    stop: &Shutdown,
) -> Result<()> {
    loop {
        *decoding = match read(recent, durability, writer, *decoding, stop).await {
            Ok(()) if stop.is_cancelled() || matches!(decoding, Decoding::Streaming) => {
                return Ok(());
            }
            Ok(()) => Decoding::Streaming,
            Err(error) => decoding.after(&error, &recent.node.config).ok_or(error)?,
        };
    }
}

/// Publishes as [`run`], until this form of the stream is no longer needed.
async fn read(
    recent: &Recent,
    durability: &Durability,
    writer: &mut Writer,
    decoding: Decoding,
    stop: &Shutdown,
) -> Result<()> {
    writer.abort();
    recent.wait_rebuilt(recent.node.identity.node).await?;
    let slot = origin_name(recent.node.identity.node, recent.node.identity.incarnation);
    let local = recent.node.postgres.local();
    let tail = writer.tail();
    let last = recent.history().commit(recent.node.identity.node, tail.commit_lsn);
    last.iter().for_each(|commit| recent.node.clock.committed(commit.time));
    // What an agent before this one wrote may be in the system's memory only.
    writer.sync().await?;
    settings::suspend_without_slot(&recent.node, &slot).await?;
    let slot_lsn = bootstrap::ensure_slot(&local, &slot, &tail, writer).await?;
    let own = recent.spools.get(recent.node.identity.node);
    let last = own.and_then(|(_, spool)| guard::last(&spool));
    // Where the slot still reads it, the WAL has to begin with the transaction with which the spool ends.
    let expected = last.filter(|mark| slot_lsn <= mark.commit_lsn);
    let from = expected.map_or(slot_lsn.max(tail.end_lsn), |mark| mark.commit_lsn);
    if !guard::pass(recent, &slot, tail.commit_lsn, slot_lsn, stop).await? {
        return Ok(());
    }
    recent.node.board.slot_is_there();
    let mut standby = local.named(settings::STANDBY);
    // A walsender whose own commits would not wait does not tell at once of transactions that hold nothing for us.
    standby.options.retain(|(name, _)| name != "synchronous_commit");
    standby.options.push(("synchronous_commit".to_owned(), "on".to_owned()));
    let (options, memory_bytes) = decoding.options(&recent.node.config);
    if memory_bytes > 0 {
        let kib = format!("{}kB", memory_bytes >> 10);
        standby.options.push(("logical_decoding_work_mem".to_owned(), kib));
    }
    let stream = Stream::start(&standby, &slot, from, "synapsedb", options)
        .await
        .with_context(|| format!("start reading the WAL through slot {slot}"))?;
    let texts = if options.binary { Some(Texts::connect(&local).await?) } else { None };
    let mut publisher = Publisher::new(recent, durability, writer, stream, from)?;
    (publisher.expected, publisher.texts, publisher.decoding) = (expected, texts, decoding);
    publisher.follow(stop).await
}

/// The server's next event; nothing while a streamed transaction is replayed. Cancel safe.
async fn next_event(stream: &mut Stream, is_replaying: bool) -> Result<Option<Event>> {
    if is_replaying {
        tokio::task::yield_now().await;
        return Ok(None);
    }
    Ok(Some(stream.next().await?))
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

struct Publisher<'a> {
    recent: &'a Recent,
    durability: &'a Durability,
    writer: &'a mut Writer,
    stream: Stream,
    decoding: Decoding,
    streamed: Streamed,
    relations: BTreeMap<u32, Relation>,
    open: OpenTransaction,
    /// The origin that the stream named last, and whose it is.
    origin: (String, Option<NodeId>),
    /// Whether the open transaction came here from outside of the cluster, with the time of another clock.
    from_outside: bool,
    transactions: u64,
    /// Messages of the open transaction.
    messages: u64,
    /// Bytes of messages that were taken from the stream since the last wait.
    bytes: usize,
    /// Everything before it has been read from the stream.
    read: Lsn,
    /// What is durable here.
    confirmed: Lsn,
    /// What of it the server may be told.
    gate: Gate<'a>,
    told: Positions,
    /// Something was spooled since the last sync began.
    unsynced: bool,
    syncing: Option<Syncing>,
    /// Of the server, which has nothing else to send.
    pings: pings::Pings,
    vector: VersionVector,
    last_checkpoint: Instant,
    crowd: Crowd,
    /// The markers of the open transaction.
    marks: Vec<(Id, Promise)>,
    endpoint: EndpointMarks,
    /// The commit LSN and the id of the open transaction.
    begun: (Lsn, u32),
    /// Rows that were written here before a remote transaction met their place, unseen by it.
    rechecks: Vec<Recheck>,
    /// The state of the catalogs that was noticed last.
    catalog: u64,
    /// Grows whenever the relations' keys may have become others: each is asked for anew when it is used.
    keys_of: u64,
    /// Whether the next row of a replicated table has to notice first that the catalogs have changed.
    catalog_is_due: bool,
    /// The relation whose keys were last seen to be those of now.
    known_now: Option<u32>,
    /// The session in which the server is asked about tables, once it was.
    lookups: Option<Arc<Client>>,
    /// The transaction with which the spool ends, until the WAL has shown that it has it too.
    expected: Option<Mark>,
    /// Tells the text of values that come in binary form.
    texts: Option<Texts>,
    /// Whether a row has come that needed the binary form.
    met_unsendable: bool,
    /// What clients have sent, where the open transaction holds DDL.
    ddl_texts: SentTexts,
}

impl<'a> Publisher<'a> {
    fn new(
        recent: &'a Recent,
        durability: &'a Durability,
        writer: &'a mut Writer,
        stream: Stream,
        from: Lsn,
    ) -> Result<Self> {
        let tail = writer.tail();
        let gate = Gate::new(durability, &tail, from);
        let spool_dir =
            recent.spools.path(recent.node.identity.node, recent.node.identity.incarnation);
        Ok(Self {
            recent,
            durability,
            writer,
            stream,
            decoding: Decoding::Streaming,
            streamed: Streamed::new(recent.spools.folder().to_owned()),
            relations: BTreeMap::new(),
            open: OpenTransaction::Idle,
            origin: (String::new(), None),
            from_outside: false,
            transactions: 0,
            messages: 0,
            bytes: 0,
            read: from,
            confirmed: from,
            gate,
            told: Positions::default(),
            unsynced: false,
            syncing: None,
            pings: pings::Pings::new(),
            vector: tail.vector,
            last_checkpoint: Instant::now(),
            crowd: Crowd::new(Duration::from_millis(recent.node.config.gather_max_ms))
                .context("make a timer")?,
            marks: Vec::new(),
            endpoint: EndpointMarks::load(&spool_dir.join("brackets"))?,
            begun: (Lsn::ZERO, 0),
            rechecks: Vec::new(),
            catalog: 0,
            keys_of: 0,
            catalog_is_due: false,
            known_now: None,
            lookups: None,
            expected: None,
            texts: None,
            met_unsendable: false,
            ddl_texts: SentTexts::default(),
        })
    }

    async fn follow(&mut self, stop: &Shutdown) -> Result<()> {
        let mut tick = Tick::new();
        let sync_interval = Duration::from_millis(self.recent.node.config.sync_interval_ms);
        let mut synced_at = Instant::now();
        let durability = self.durability;
        loop {
            tokio::select! {
                () = stop.cancelled() => {
                    self.writer.abort();
                    self.writer.show()?;
                    return self.sync().await;
                }
                event = next_event(&mut self.stream, self.streamed.is_replaying()) => {
                    match event? {
                        Some(event) => self.events(event).await?,
                        None => self.replay().await?,
                    }
                    if self.must_reconnect() {
                        self.checkpoint_if(true)?;
                        return self.sync().await;
                    }
                    tick.stir();
                    if self.unsynced && self.hurry() {
                        self.begin_sync();
                    }
                }
                tail = synced(&mut self.syncing) => {
                    self.confirmed = self.confirmed.max(tail?.end_lsn);
                    if self.unsynced && self.hurry() {
                        self.begin_sync();
                    }
                    self.confirm(false).await?;
                }
                () = durability.changed() => {
                    self.confirm(false).await?;
                    tick.stir();
                }
                () = tick.due() => {
                    self.endpoint.brackets.maintain(&self.recent.node, self.confirmed).await?;
                    self.checkpoint_if_due()?;
                    if self.unsynced && (self.hurry() || synced_at.elapsed() >= sync_interval) {
                        synced_at = Instant::now();
                        self.begin_sync();
                    }
                    // The server's requests for a reply are not read during a replay.
                    self.confirm(self.streamed.is_replaying()).await?;
                    tick.looked(!self.unsynced && self.syncing.is_none() && !self.hurry());
                }
            }
        }
    }

    /// Whether the stream can return to its usual form.
    fn must_reconnect(&self) -> bool {
        matches!(self.open, OpenTransaction::Idle)
            && self.decoding.is_over(self.read, self.met_unsendable)
    }

    /// Everything that is there: it is shown by one write.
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
        let bytes = std::mem::take(&mut self.bytes);
        let is_bulk = self.messages >= BULK_MESSAGES && self.recent.node.config.gather_max_ms > 0;
        if self.hurry() && !is_bulk {
            return Ok(());
        }
        let crowded = self.crowd.counted(self.transactions - before);
        let gather = if is_bulk { Some(BULK_GATHER) } else { crowded };
        let gather = gather.filter(|_| bytes < GATHER_BYTES_MAX);
        self.recent.node.metrics.gather.set(gather.map_or(0.0, |gather| gather.as_secs_f64()));
        if let Some(gather) = gather {
            self.stream.rest()?;
            self.crowd.wait(gather).await?;
        }
        Ok(())
    }

    /// Makes the complete transactions visible in the spool.
    fn show(&mut self) -> Result<()> {
        self.writer.show()?;
        // Whoever waits for this position may then read the spool.
        self.recent.set_decoded(self.read);
        self.recent.rechecks.are_spooled();
        Ok(())
    }

    async fn event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Data { body, .. } => {
                self.pings.clear();
                self.bytes += body.len();
                self.receive(&body).await
            }
            Event::Keepalive { wal_end, reply_requested } => {
                if matches!(self.open, OpenTransaction::Idle) && wal_end > self.read {
                    self.read = wal_end;
                    self.expected_before(wal_end)?;
                }
                if reply_requested {
                    self.pings.add()?;
                    self.confirm(true).await?;
                }
                Ok(())
            }
        }
    }

    /// What is seldom waited for is boxed: the state of a wait has to be made, and moved, for every message else.
    async fn message(&mut self, body: &Bytes) -> Result<()> {
        self.messages += 1;
        match body.first() {
            Some(b'I' | b'U' | b'D') => {
                let relation = recent::relation_id(body);
                let is_local = matches!(self.open, OpenTransaction::Local { .. });
                if is_local && self.known_now != Some(relation) {
                    Box::pin(self.know(relation)).await?;
                }
                let Some(texts) = &mut self.texts else { return self.row(body) };
                let (told, is_unsendable) = Box::pin(texts.row(body)).await?;
                self.met_unsendable |= is_unsendable;
                self.row(&told)
            }
            Some(b'T') => Box::pin(self.truncate(body)).await,
            Some(b'R') => self.relation(body),
            Some(b'B') if self.catalog_has_changed() => {
                // Only rows need it: a migration has thousands of transactions without any.
                (self.catalog_is_due, self.known_now) = (true, None);
                self.frame(body)
            }
            Some(b'Y') => Ok(()),
            _ => self.frame(body),
        }
    }

    /// The messages that are not rows: begin, origin, commit, logical messages.
    fn frame(&mut self, body: &Bytes) -> Result<()> {
        match pgoutput::decode(body).context("decode the replication stream")? {
            Message::Begin { commit_lsn, commit_time, xid } => {
                self.transactions += 1;
                self.marks.clear();
                self.endpoint.begin(commit_lsn);
                self.rechecks.clear();
                (self.from_outside, self.begun) = (false, (commit_lsn, xid));
                self.ddl_texts.clear();
                if self.expected.is_some_and(|mark| mark.is(commit_lsn, commit_time, xid)) {
                    self.expected = None;
                }
                self.expected_before(Lsn(commit_lsn.0 + 1))?;
                self.open = if commit_lsn <= self.writer.tail_commit_lsn() {
                    OpenTransaction::Known
                } else {
                    // Its vector is filled in when the first row says that it is local.
                    let vector = VersionVector::new();
                    let header = Header { commit_lsn, commit_time, xid, vector };
                    OpenTransaction::Local { header, spooled: false }
                };
            }
            Message::Origin { lsn, name } => {
                if self.origin.0 != name {
                    self.origin = (name.to_owned(), parse_origin_name(name).map(|(node, _)| node));
                }
                // What comes from outside of the cluster, such as through a subscription, comes in by this node: for
                // the others it is this node's.
                self.from_outside = self.origin.1.is_none() && !is_internal(name);
                if !self.from_outside {
                    self.open = OpenTransaction::Applied { origin: self.origin.1, lsn };
                }
            }
            Message::Commit { commit_lsn, end_lsn, .. } => {
                let is_local = matches!(self.open, OpenTransaction::Local { .. });
                let may_wait = is_local && self.endpoint.may_wait();
                if is_local && self.endpoint.may_await_visibility() {
                    self.durability.expect_any_class();
                }
                self.commit(commit_lsn, end_lsn)?;
                if may_wait {
                    self.durability.expect_waiting();
                    // A transaction that has spooled nothing is released by a checkpoint.
                    self.checkpoint_if(true)?;
                }
            }
            Message::LogicalMessage { transactional, prefix, lsn, content } => {
                match (prefix, transactional) {
                    (outcome::PREFIX, _) => self.mark(body)?,
                    (endpoint::PREFIX, true) => self.endpoint.mark(content),
                    (brackets::PREFIX, false) => self.endpoint.brackets.message(lsn, content)?,
                    (marker::PREFIX, _) => self.term_marker(body)?,
                    // Other messages are the users' own. DDL comes through a table, which users cannot write.
                    _ => {}
                }
            }
            Message::Relation(_) | Message::Type { .. } | Message::Change(_) => {}
        }
        Ok(())
    }

    /// The number of a local transaction by which a router asks for its outcome; the peers get it too.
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

    /// The WAL before `lsn` has been seen: it must have held the transaction with which the spool ends.
    fn expected_before(&self, lsn: Lsn) -> Result<(), guard::Refused> {
        match self.expected {
            Some(mark) if mark.commit_lsn < lsn => {
                Err(guard::other_history(mark.commit_lsn, "this node has published"))
            }
            _ => Ok(()),
        }
    }

    /// An inserted row of `synapsedb.ddl` becomes a logical message in the spool; its deletion is nothing.
    fn ddl(&mut self, body: &Bytes) -> Result<()> {
        let Message::Change(Change::Insert { new, .. }) =
            pgoutput::decode(body).context("decode a DDL statement of the stream")?
        else {
            return Ok(());
        };
        let (Some(Value::Text(row)), Some(Value::Text(payload))) = (new.first(), new.get(1)) else {
            bail!("a row of synapsedb.ddl has no payload");
        };
        self.recent.catalog_changed();
        let row = std::str::from_utf8(row)?.parse()?;
        let Some(told) = self.ddl_texts.tell(row, payload)? else { return Ok(()) };
        self.recent.marking.note_ddl(&ddl::Ddl::parse(&told)?.tag);
        let message = ddl::message(&told);
        self.spool(&message)?;
        self.relations.values_mut().for_each(|relation| relation.told_in = 0);
        Ok(())
    }

    async fn truncate(&mut self, body: &Bytes) -> Result<()> {
        // What appliers write is not published: the server need not be asked about its tables.
        if !matches!(self.open, OpenTransaction::Local { .. }) {
            return Ok(());
        }
        let Message::Change(change) =
            pgoutput::decode(body).context("decode a truncate of the stream")?
        else {
            bail!("the replication stream holds a message of kind T that is no truncate");
        };
        let Change::Truncate { relations, .. } = &change else { return Ok(()) };
        let mut any = false;
        for relation in relations {
            self.know(*relation).await?;
            if self.tell_relation(*relation)? == Kind::Replicated {
                any = true;
                self.note_emptied(*relation, body, &change);
            }
        }
        if any { self.spool(body) } else { Ok(()) }
    }

    fn spool(&mut self, body: &[u8]) -> Result<()> {
        if let OpenTransaction::Local { header, spooled } = &mut self.open {
            if !*spooled {
                header.vector.clone_from(&self.vector);
                self.writer.begin(header)?;
                *spooled = true;
            }
            self.writer.message(body)?;
        }
        Ok(())
    }

    fn commit(&mut self, commit_lsn: Lsn, end_lsn: Lsn) -> Result<()> {
        self.messages = 0;
        self.stamp()?;
        match std::mem::replace(&mut self.open, OpenTransaction::Idle) {
            OpenTransaction::Local { header, spooled: true } => {
                self.recent.own_commits.committed(header.commit_lsn, header.xid);
                if !self.from_outside {
                    self.recent.node.clock.committed(header.commit_time);
                }
                let here = self.recent.node.identity.node;
                recent::note_commit(&mut self.recent.history(), here, &header, true);
                self.writer.commit(end_lsn)?;
                self.gate.committed(header.commit_lsn, end_lsn);
                self.recent.rechecks.look_at(std::mem::take(&mut self.rechecks));
                self.unsynced = true;
                self.recent.node.metrics.published_transactions.inc();
            }
            OpenTransaction::Applied { origin: Some(origin), lsn } => {
                self.vector.advance(origin, lsn);
                self.recent.history().decoded(origin, lsn);
            }
            OpenTransaction::Local { spooled: false, .. }
            | OpenTransaction::Applied { origin: None, .. }
            | OpenTransaction::Known
            | OpenTransaction::Idle => {}
        }
        self.recent.outcomes.note(commit_lsn, &mut self.marks);
        self.read = self.read.max(end_lsn);
        Ok(())
    }

    /// The slot may only be confirmed beyond the last spooled transaction once the vector in force there is written
    /// down: a restart begins with it.
    fn checkpoint_if_due(&mut self) -> Result<()> {
        let tail = self.writer.tail();
        let due = self.last_checkpoint.elapsed();
        let grown = tail.vector != self.vector && due >= VECTOR_CHECKPOINT;
        // Also what holds nothing for the peers may be waited for, such as a commit in another database.
        self.checkpoint_if(grown || due >= IDLE_CHECKPOINT || self.hurry())
    }

    /// Writes down how far the stream was read, if that is `due` and the spool does not say so already.
    fn checkpoint_if(&mut self, due: bool) -> Result<()> {
        let behind = self.read > self.writer.tail().end_lsn;
        if matches!(self.open, OpenTransaction::Idle) && behind && due {
            self.writer.checkpoint(self.read, &self.vector)?;
            self.unsynced = true;
            self.last_checkpoint = Instant::now();
        }
        Ok(())
    }

    /// Whether somebody may wait for other nodes.
    fn hurry(&self) -> bool {
        self.durability.hurry() > Class::Local
    }

    /// Begins to make durable what was spooled, unless that is going on: what comes meanwhile is next.
    fn begin_sync(&mut self) {
        if self.syncing.is_none() {
            self.unsynced = false;
            self.syncing = Some(Box::pin(self.writer.sync()));
        }
    }

    async fn sync(&mut self) -> Result<()> {
        self.writer.show()?;
        let Tail { end_lsn, .. } = self.writer.sync().await?;
        self.confirmed = self.confirmed.max(end_lsn);
        self.confirm(true).await
    }

    /// Tells the server what is safe: if that is news, or if it wants to hear it.
    async fn confirm(&mut self, wanted: bool) -> Result<()> {
        self.recent.node.board.published(self.read, self.confirmed);
        let positions = self.gate.positions(self.confirmed);
        if wanted || positions != self.told {
            self.told = positions;
            let Positions { flush, apply } = positions;
            self.stream.confirm(flush, flush, apply).await?;
        }
        Ok(())
    }
}
