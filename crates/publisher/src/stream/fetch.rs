//! Fetches the spool of one origin, from the origin itself or from a peer that is further ahead.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::{Buf as _, BytesMut};
use synapsedb_cluster::gossip::MemberState;
use synapsedb_cluster::peers::{PeerStream, messages};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::backoff::Backoff;
use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::source::{self, Candidate};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput;
use synapsedb_replica::recent::{RecentWrites, outcome};
use synapsedb_replica::this_node::timing::{self, PollTimer};
use synapsedb_spool::{Frame, LARGE_BYTES, SpoolError, SyncFuture, Tail, Writer, synced};
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

use super::serve::{self, SpoolRequest, SpoolResponse};
use crate::durability::Ack;

/// How long acknowledgments are sent immediately after the sender has requested that.
const HURRY: Duration = Duration::from_secs(10);
/// A node without a direct heartbeat for this long is used only if no other node has the missing transactions.
const HEARD_WITHIN_MS: u64 = 1500;
/// A node that has not received this node's heartbeats for this long is also avoided as a source, because its stream
/// stalls without responses.
const HEARS_WITHIN_MS: u64 = 500;

/// The space that the buffer has for a read.
const READ_BYTES_MIN: usize = 64 << 10;

/// The maximum time for which a failure is recorded; the configuration determines how long it counts.
const FAILURE_REMEMBERED: Duration = Duration::from_secs(60);

/// The fetcher has switched to another source, which is not a failure.
#[derive(Debug, thiserror::Error)]
#[error("switching to node {best} as the source")]
struct BetterSource {
    best: NodeId,
}

/// Fetches one origin for as long as the agent runs.
///
/// A corrupt spool is set aside and fetched again. The sender retains its transactions until all members have applied
/// them.
///
/// # Errors
/// The origin's local spool belongs to another cluster or node, or is in use.
pub async fn run(
    recent: Arc<RecentWrites>,
    origin: NodeId,
    incarnation: Incarnation,
    stop: Shutdown,
) -> Result<()> {
    let mut backoff = timing::backoff(&recent.node.config);
    while !stop.is_cancelled() {
        let ended = tokio::select! {
            () = stop.cancelled() => break,
            ended = life(&recent, origin, incarnation, &mut backoff) => ended,
        };
        let Err(error) = ended;
        match error.downcast_ref::<SpoolError>() {
            Some(SpoolError::OtherSpool { .. } | SpoolError::InUse { .. }) => return Err(error),
            Some(SpoolError::Corrupt { .. }) => {
                recent.node.activity.fetch_failed(origin, origin, &error);
                recent.spools.set_aside(origin, incarnation)?;
            }
            _ => recent.node.activity.fetch_failed(origin, origin, &error),
        }
        timing::pause(&mut backoff, &stop).await;
    }
    Ok(())
}

/// Opens the spool, and fetches into it until it fails.
async fn life(
    recent: &RecentWrites,
    origin: NodeId,
    incarnation: Incarnation,
    backoff: &mut Backoff,
) -> Result<Infallible> {
    let mut writer = open(recent, origin, incarnation).await?;
    let mut failed = BTreeMap::new();
    loop {
        let tail = writer.tail().commit_lsn;
        let source = source::choose(origin, tail, &candidates(recent, origin, &failed));
        let started = Instant::now();
        let Err(error) = receive(recent, &mut writer, origin, incarnation, source, &failed).await;
        writer.abort();
        failed.retain(|_, at: &mut Instant| at.elapsed() < FAILURE_REMEMBERED);
        if !error.is::<BetterSource>() {
            failed.insert(source, Instant::now());
        }
        if started.elapsed() > Duration::from_millis(recent.node.config.retry_max_ms) {
            backoff.succeeded();
        }
        if let Some(SpoolError::Failed { .. } | SpoolError::Corrupt { .. }) = error.downcast_ref() {
            return Err(error);
        }
        recent.node.activity.fetch_failed(origin, source, &error);
        timing::wait(backoff).await;
    }
}

/// Opens an origin's spool. An empty spool begins after the transactions that this server has already applied.
async fn open(recent: &RecentWrites, origin: NodeId, incarnation: Incarnation) -> Result<Writer> {
    let mut writer = recent.spools.open(origin, incarnation)?;
    if writer.tail().commit_lsn == Lsn::ZERO {
        let mut durable = recent.node.applied.watch_durable();
        durable.wait_for(Option::is_some).await.context("apply progress tracking has stopped")?;
        let applied = recent.node.durable_of(origin, incarnation).await?;
        if applied > Lsn::ZERO {
            let vector = VersionVector::new();
            writer.start_at(&Tail { commit_lsn: applied, end_lsn: applied, vector })?;
        }
    }
    Ok(writer)
}

/// The state of every node that could supply the origin's transactions.
fn candidates(
    recent: &RecentWrites,
    origin: NodeId,
    failed: &BTreeMap<NodeId, Instant>,
) -> BTreeMap<NodeId, Candidate> {
    let view = recent.node.gossip.view();
    let patience = Duration::from_millis(recent.node.config.stream_timeout_ms);
    let candidate = |node: NodeId| {
        let member = view.members.get(&node);
        let alive = member.is_none_or(|member| match member.state {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Down | MemberState::Left => false,
        });
        let heard = member.and_then(|member| member.heartbeat_age_ms);
        let failed = failed.get(&node).is_some_and(|at| at.elapsed() < patience);
        let reported = member.and_then(|member| member.reported_age_ms(recent.node.identity.node));
        let is_deaf = reported.is_some_and(|age_ms| age_ms > view.age_limit_ms(HEARS_WITHIN_MS));
        let facts = member.and_then(|member| member.facts.as_ref()).filter(|_| !is_deaf);
        Candidate {
            alive,
            reached: !failed
                && !is_deaf
                && heard.is_none_or(|age_ms| age_ms < view.age_limit_ms(HEARD_WITHIN_MS)),
            received: facts.map_or(Lsn::ZERO, |facts| facts.received.get(origin)),
        }
    };
    recent.node.peers.others().into_iter().map(|node| (node, candidate(node))).collect()
}

fn better_source(
    recent: &RecentWrites,
    source: NodeId,
    origin: NodeId,
    tail: Lsn,
    failed: &BTreeMap<NodeId, Instant>,
) -> Option<NodeId> {
    // The usual case needs no current view, whose size is quadratic in the number of members.
    let view = recent.node.gossip.watch().borrow().clone();
    let is_in_contact = view.members.get(&origin).is_some_and(|member| {
        let hears_ms = member.hears.get(&recent.node.identity.node);
        member.state == MemberState::Alive
            && hears_ms.is_some_and(|age_ms| *age_ms < view.age_limit_ms(HEARS_WITHIN_MS) / 2)
    });
    if source == origin && is_in_contact {
        return None;
    }
    source::should_leave(source, origin, tail, &candidates(recent, origin, failed))
}

/// Opens a stream of the transactions after the end of the spool.
async fn open_stream(
    recent: &RecentWrites,
    writer: &Writer,
    origin: NodeId,
    incarnation: Incarnation,
    source: NodeId,
) -> Result<PeerStream> {
    let timeout = Duration::from_millis(recent.node.config.stream_timeout_ms);
    let mut stream = recent.node.peers.open(source, serve::SERVICE).await?;
    let after = writer.tail().commit_lsn;
    let request = SpoolRequest {
        format: serve::FORMAT,
        origin,
        incarnation,
        after,
        confirmations: true,
        defers_syncs: true,
    };
    let greeting = async {
        messages::write_json(&mut stream.io, &request).await?;
        messages::read_json(&mut stream.io, serve::GREETING_BYTES_MAX).await
    };
    match tokio::time::timeout(timeout, greeting).await.context("spool request timed out")?? {
        SpoolResponse::Frames => Ok(stream),
        SpoolResponse::Unavailable { reason } => {
            bail!("node {source} cannot serve the spool: {reason}")
        }
        SpoolResponse::Gone { first_available } => bail!(
            "node {source} no longer has the transactions after {after} (its spool starts after {first_available}): \
             this node was offline for too long and must be re-seeded"
        ),
    }
}

async fn receive(
    recent: &RecentWrites,
    writer: &mut Writer,
    origin: NodeId,
    incarnation: Incarnation,
    source: NodeId,
    failed: &BTreeMap<NodeId, Instant>,
) -> Result<Infallible> {
    let mut stream = open_stream(recent, writer, origin, incarnation, source).await?;
    recent.node.activity.fetching(origin, source);
    let timeout = Duration::from_millis(recent.node.config.stream_timeout_ms);
    let mut tick = PollTimer::due_now();
    let mut silent_since = Instant::now();
    let mut buffer = BytesMut::with_capacity(256 << 10);
    let mut visible = recent.node.applied.watch_visible();
    let mut answers = AckState::default();
    // Transactions that are already in the spool are acknowledged too.
    let mut syncing: Option<SyncFuture> = Some(Box::pin(writer.sync()));
    let sync_interval = Duration::from_millis(recent.node.config.sync_interval_ms);
    let (mut dirty, mut synced_at) = (false, Instant::now());
    let mut marks = Vec::new();
    loop {
        tokio::select! {
            read = stream.io.read_buf(&mut buffer) => {
                if read.context("could not read the spool stream")? == 0 {
                    bail!("node {source} closed the stream");
                }
                let taken = append(recent, writer, &mut buffer, &mut marks, origin)?;
                silent_since = Instant::now();
                answers.received(&taken, dirty);
                dirty |= taken.frames;
                if !recent.node.writes.is_idle() { tick.stir(); }
            }
            tail = synced(&mut syncing) => {
                answers.synced(recent, origin, &tail?);
                answers.send(recent, &mut stream).await?;
            }
            _ = visible.changed(), if answers.hurry() == Class::Applied => {
                answers.now.visible = visible.borrow_and_update().get(origin);
                answers.send(recent, &mut stream).await?;
            }
            () = tick.due() => {
                if dirty && syncing.is_none() && synced_at.elapsed() >= sync_interval {
                    (dirty, synced_at) = (false, Instant::now());
                    syncing = Some(Box::pin(writer.sync()));
                }
                answers.now.visible = visible.borrow().get(origin);
                recent.node.activity.set_awaited(origin, answers.hurry());
                tick.looked(!dirty && syncing.is_none() && answers.now == answers.sent);
                answers.send(recent, &mut stream).await?;
                if let Some(corrupt) = recent.spools.take_corruption(origin) {
                    return Err(corrupt.into());
                }
                if let Some(best) = better_source(recent, source, origin, writer.tail().commit_lsn, failed) {
                    return Err(BetterSource { best }.into());
                }
                if silent_since.elapsed() > timeout {
                    bail!("no data received from node {source} for {} ms", timeout.as_millis());
                }
            }
        }
        if dirty && syncing.is_none() && answers.needs_sync() {
            dirty = false;
            // In class `applied`, the commit also waits for the apply worker, which may need this thread.
            let is_quorum = answers.hurry() == Class::Quorum;
            syncing =
                Some(if is_quorum { writer.sync_urgently() } else { Box::pin(writer.sync()) });
        }
    }
}

/// The acknowledgments for the sender, and how urgently the sender needs them.
#[derive(Default)]
struct AckState {
    now: Ack,
    sent: Ack,
    wanted: Option<(Class, Instant)>,
    /// The sender has deferred the sync of all frames that still need one.
    is_deferred: bool,
}

impl AckState {
    fn synced(&mut self, recent: &RecentWrites, origin: NodeId, tail: &Tail) {
        self.now.durable = tail.commit_lsn;
        recent.outcomes.note_synced(origin, tail.commit_lsn);
        recent.node.metrics.spool_syncs.inc();
    }

    /// Updates the urgency from a received buffer. `was_dirty` means that earlier frames still need a sync.
    fn received(&mut self, buffer: &BufferSummary, was_dirty: bool) {
        if let Some(class) = buffer.hurry {
            (self.wanted, self.is_deferred) = (Some((class, Instant::now())), false);
        } else if buffer.frames {
            self.is_deferred = buffer.defers_sync && (self.is_deferred || !was_dirty);
        }
    }

    fn needs_sync(&self) -> bool {
        !self.is_deferred && self.hurry() > Class::Local
    }

    /// The class that commits recently waited for. A transaction may be applied some time after its arrival.
    fn hurry(&self) -> Class {
        let lately = self.wanted.filter(|(_, at)| at.elapsed() < HURRY);
        lately.map_or(Class::Local, |(class, _)| class)
    }

    async fn send(&mut self, recent: &RecentWrites, stream: &mut PeerStream) -> Result<()> {
        if self.now != self.sent {
            self.sent = self.now;
            recent.node.metrics.stream_messages.inc();
            serve::write_ack(&mut stream.io, self.now).await.context("acknowledge")?;
        }
        Ok(())
    }
}

/// The contents of a receive buffer that has been processed.
#[derive(Default)]
struct BufferSummary {
    frames: bool,
    defers_sync: bool,
    hurry: Option<Class>,
}

/// Rejects an undecodable frame, which would block all later transactions here and on nodes that it is forwarded to.
fn readable(frame: &Frame) -> Result<(), SpoolError> {
    for message in frame.message_slices() {
        pgoutput::check(message).map_err(|error| SpoolError::FrameRefused(error.to_string()))?;
    }
    Ok(())
}

/// Appends every complete frame of the buffer.
fn append(
    recent: &RecentWrites,
    writer: &mut Writer,
    buffer: &mut BytesMut,
    marks: &mut Vec<outcome::Mark>,
    origin: NodeId,
) -> Result<BufferSummary> {
    let refused = || format!("could not append a frame of node {origin} to the spool");
    let mut taken = BufferSummary::default();
    while let Some(prefix) = buffer.first_chunk::<4>() {
        let prefix = u32::from_le_bytes(*prefix);
        if prefix == serve::CONFIRMED {
            if buffer.len() < 4 + 16 {
                break;
            }
            buffer.advance(4);
            recent.terms.confirmed_by_peer(Epoch(buffer.get_u64_le()), Lsn(buffer.get_u64_le()));
            continue;
        }
        let sign = match prefix {
            serve::ALIVE | serve::DEFER_SYNC => Some(None),
            serve::HURRY_DURABLE => Some(Some(Class::Quorum)),
            serve::HURRY_VISIBLE => Some(Some(Class::Applied)),
            _ => None,
        };
        if let Some(hurry) = sign {
            buffer.advance(4);
            taken.hurry = hurry.or(taken.hurry);
            taken.defers_sync |= prefix == serve::DEFER_SYNC;
            continue;
        }
        let rest = prefix as usize;
        let limit = usize::try_from(recent.node.config.spool.frame_bytes_max).unwrap_or(usize::MAX);
        if rest > limit {
            return Err(anyhow!("frame size of {rest} bytes exceeds the limit of {limit} bytes"));
        }
        if buffer.len() < 4 + rest {
            buffer.reserve((4 + rest - buffer.len()).max(READ_BYTES_MIN));
            break;
        }
        let frame = buffer.split_to(4 + rest).freeze();
        if frame.len() >= LARGE_BYTES {
            // The memory of a large frame is released with the frame.
            *buffer = BytesMut::from(&buffer[..]);
        }
        recent.node.metrics.fetched_bytes.inc_by(frame.len() as u64);
        let check = |frame: &Frame| {
            readable(frame)?;
            outcome::collect(frame, marks);
            Ok(())
        };
        if let Some(lsn) = writer.append_frame(&frame, check).with_context(refused)? {
            recent.outcomes.note(lsn, marks);
        }
        taken.frames = true;
    }
    if buffer.is_empty() {
        buffer.reserve(READ_BYTES_MIN);
    }
    writer.show().with_context(refused)?;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferral_never_cancels_a_requested_sync() {
        let mut state = AckState::default();
        let mut receive = |frames, defers_sync, is_urgent: bool, was_dirty| {
            let hurry = is_urgent.then_some(Class::Quorum);
            state.received(&BufferSummary { frames, defers_sync, hurry }, was_dirty);
            state.needs_sync()
        };
        assert!(receive(true, true, true, false), "both codes in one buffer");
        assert!(receive(true, true, false, true), "the requested sync has not started");
        assert!(!receive(true, true, false, false) && !receive(true, true, false, true));
        assert!(!receive(false, false, false, true), "a keepalive");
        assert!(receive(false, false, true, true), "the end of the deferral");
    }
}
