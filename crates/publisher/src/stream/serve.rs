//! Serves spools to peers: any origin that this node has, from any position.
//!
//! A stream starts with a [`SpoolRequest`] and a [`SpoolResponse`]. The sender then sends length-prefixed frames,
//! interspersed with control codes in place of a length: [`ALIVE`], [`HURRY_DURABLE`], [`HURRY_VISIBLE`],
//! [`DEFER_SYNC`] or [`CONFIRMED`]. The receiver sends acknowledgments of two LSNs each: the last commit on its disk,
//! and the last commit that is visible to its readers.
//!
//! A large transaction is forwarded while it is still being written. If it is rolled back, the stream ends.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers::{PeerStream, messages};
use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::terms::TermTracker;
use synapsedb_spool::{Piece, Reader, Spool, SpoolError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::time::Instant;

use crate::durability::{Ack, AckStream, Durability};

/// The service under which the streams are opened.
pub(crate) const SERVICE: &str = "spool";

/// The version of the request, the response and the frames. Other versions are rejected.
pub(crate) const FORMAT: u16 = 2;

/// In place of a frame's length: a keepalive.
pub(crate) const ALIVE: u32 = 0;

/// In place of a frame's length: a commit waits until the preceding frames are durable on the receiver.
pub(crate) const HURRY_DURABLE: u32 = u32::MAX;

/// In place of a frame's length: a commit waits until the preceding transactions are visible on the receiver.
pub(crate) const HURRY_VISIBLE: u32 = u32::MAX - 1;

/// In place of a frame's length, followed by a term and an LSN: the term's transactions up to there cannot become
/// orphans.
pub(crate) const CONFIRMED: u32 = u32::MAX - 2;

/// In place of a frame's length: other peers complete the quorum, so the preceding frames need no sync until the
/// next [`HURRY_DURABLE`].
pub(crate) const DEFER_SYNC: u32 = u32::MAX - 3;

/// The maximum size of a request or response; both are a few hundred bytes.
pub(crate) const GREETING_BYTES_MAX: u32 = 64 << 10;

/// A request for an origin's transactions after a position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SpoolRequest {
    pub(crate) format: u16,
    pub(crate) origin: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) after: Lsn,
    /// Whether the peer understands [`CONFIRMED`].
    #[serde(default)]
    pub(crate) confirmations: bool,
    /// Whether the peer understands [`DEFER_SYNC`].
    #[serde(default)]
    pub(crate) defers_syncs: bool,
}

/// The response to a [`SpoolRequest`], sent before any frames.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "answer")]
pub(crate) enum SpoolResponse {
    /// The frames follow, with an occasional empty frame as a keepalive.
    Frames,
    /// The position has been trimmed, so the requesting node must be reseeded.
    Gone { first_available: Lsn },
    /// This node does not have the spool yet, or cannot serve it.
    Unavailable { reason: String },
}

/// Starts responding to the peers.
pub fn offer(recent: &Arc<RecentWrites>, durability: &Arc<Durability>) {
    let (serving, acknowledged) = (recent.clone(), durability.clone());
    recent.node.peers.serve_stream(SERVICE, move |stream| {
        let (recent, durability) = (serving.clone(), acknowledged.clone());
        Box::pin(async move { run(&recent, &durability, stream).await })
    });
}

/// Serves one stream until the peer disconnects.
async fn run(recent: &RecentWrites, durability: &Durability, stream: PeerStream) {
    let peer = stream.peer;
    match serve(recent, durability, stream).await {
        Ok(()) => {}
        Err(error) => tracing::info!(%peer, "spool stream ended: {error:#}"),
    }
}

async fn serve(recent: &RecentWrites, durability: &Durability, stream: PeerStream) -> Result<()> {
    let (peer, incarnation) = (stream.peer, stream.peer_incarnation);
    let (mut from, to) = tokio::io::split(stream.io);
    let mut io = BufWriter::with_capacity(256 << 10, to);
    let request: SpoolRequest = messages::read_json(&mut from, GREETING_BYTES_MAX)
        .await
        .context("could not read the spool request")?;
    let reader = match find(recent, &request) {
        Ok(reader) => {
            messages::write_json(&mut io, &SpoolResponse::Frames).await?;
            reader
        }
        Err(answer) => return messages::write_json(&mut io, &answer).await,
    };
    // Only local commits wait for acknowledgments.
    let own = request.origin == recent.node.identity.node;
    let acknowledged = own.then(|| durability.connect(peer, incarnation));
    let spool = own.then(|| recent.spools.get(request.origin)).flatten().map(|(_, spool)| spool);
    // Both run concurrently: a sender that stopped reading acknowledgments while writing could deadlock with the peer.
    let replicated = || recent.terms.own_stream_replicated(durability.majority_position());
    tokio::select! {
        ended = send(recent, &mut io, reader, (peer, &request), own.then_some(durability)) => ended,
        ended = receive_acks(&mut from, acknowledged, spool.as_ref(), replicated) => ended,
    }
}

/// Sends the requested transactions; `durability` is given if commits may wait for the peer's acknowledgments.
async fn send<W>(
    recent: &RecentWrites,
    io: &mut BufWriter<W>,
    mut reader: Reader,
    (peer, request): (NodeId, &SpoolRequest),
    durability: Option<&Durability>,
) -> Result<()>
where
    W: tokio::io::AsyncWrite + Unpin,
{
    // When the stream ends, the peer discards its incomplete transaction.
    reader.read_open(Duration::MAX);
    let alive = Duration::from_millis(recent.node.config.stream_timeout_ms / 5 + 1);
    let (mut sent, mut confirmed) = (false, recent.terms.watch_confirmed());
    let mut sent_confirmed = Default::default();
    let (gather, mut next_batch) =
        (Duration::from_millis(recent.node.config.gather_max_ms), Instant::now());
    let is_outside_quorum = || durability.is_some_and(|it| it.is_outside_quorum(peer));
    let (applied, mut sent_awaited, mut sync_due) = (&recent.node.applied, Lsn::ZERO, None);
    loop {
        // Shard owners and voters wait for the rows, so only their syncs are batched.
        let needs_rows = recent.node.has_shard_owners() || recent.branches.are_in_use();
        if Instant::now() < next_batch && !needs_rows && is_outside_quorum() {
            let awaited = applied.awaited_after(request.origin, sent_awaited);
            let _ = tokio::time::timeout_at(next_batch, awaited).await;
        }
        (next_batch, sent_awaited) = (Instant::now() + gather, applied.awaited(request.origin));
        while let Some(piece) = reader.try_next_piece()? {
            write_piece(recent, io, piece).await?;
            sent = true;
        }
        let is_overdue = sync_due.is_some_and(|due| due <= Instant::now());
        if let Some(durability) = durability.filter(|_| std::mem::take(&mut sent) || is_overdue) {
            let defers = needs_rows && request.defers_syncs && !is_overdue && is_outside_quorum();
            sync_due = defers.then_some(sync_due.unwrap_or(next_batch));
            write_urgency(io, durability.hurry(), defers).await?;
        }
        let state = recent.node.raft.state();
        let term = state.terms.open_of(request.origin).map(|term| term.id).unwrap_or_default();
        let lsn = confirmed.borrow_and_update().get(&term).copied().unwrap_or_default();
        let of_writer =
            request.confirmations && state.is_writer(recent.node.database(), request.origin);
        if of_writer && std::mem::replace(&mut sent_confirmed, (term, lsn)) != (term, lsn) {
            io.write_u32_le(CONFIRMED).await?;
            io.write_u64_le(term.0).await?;
            io.write_u64_le(lsn.0).await?;
        }
        recent.node.metrics.stream_messages.inc_by(u64::from(!io.buffer().is_empty()));
        io.flush().await?;
        // A peer that confirms the primary's stream independently gets the position with the next frame.
        let is_awaited =
            of_writer && (durability.is_none() || !TermTracker::confirms_alone(&state, peer));
        tokio::select! {
            piece = tokio::time::timeout(alive, reader.next_piece()) => match piece {
                Ok(piece) => {
                    write_piece(recent, io, piece?).await?;
                    sent = true;
                }
                Err(_) => io.write_u32_le(ALIVE).await?,
            },
            Ok(()) = confirmed.changed(), if is_awaited => {}
            () = tokio::time::sleep_until(sync_due.unwrap_or(next_batch)), if sync_due.is_some() => {}
        }
    }
}

/// Notifies the peer of the durability class that commits are waiting for.
async fn write_urgency<W>(io: &mut W, class: Class, defers_sync: bool) -> std::io::Result<()>
where
    W: tokio::io::AsyncWrite + Unpin,
{
    match class {
        Class::Local => Ok(()),
        Class::Quorum if defers_sync => io.write_u32_le(DEFER_SYNC).await,
        Class::Quorum => io.write_u32_le(HURRY_DURABLE).await,
        Class::Applied => io.write_u32_le(HURRY_VISIBLE).await,
    }
}

async fn write_piece<W>(recent: &RecentWrites, io: &mut W, piece: Piece) -> Result<()>
where
    W: tokio::io::AsyncWrite + Unpin,
{
    let served = &recent.node.metrics.served_bytes;
    match piece {
        Piece::Frame(frame) => {
            io.write_all(&frame.raw).await?;
            served.inc_by(frame.raw.len() as u64);
        }
        Piece::Large(mut frame) => {
            while let Some(part) = frame.next_part().context("could not read the spool")? {
                io.write_all(&part).await?;
                served.inc_by(part.len() as u64);
            }
        }
    }
    Ok(())
}

async fn receive_acks<R>(
    from: &mut R,
    to: Option<AckStream<'_>>,
    spool: Option<&Spool>,
    on_acknowledged: impl Fn(),
) -> Result<()>
where
    R: tokio::io::AsyncRead + Unpin,
{
    loop {
        let durable = match from.read_u64_le().await {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
            read => Lsn(read.context("could not read an acknowledgment")?),
        };
        let visible = Lsn(from.read_u64_le().await.context("could not read an acknowledgment")?);
        // Acknowledgments release commits, so they must not exceed the end of the spool.
        if let Some(last) = spool.map(|spool| *spool.tail_watch().borrow())
            && durable.max(visible) > last
        {
            bail!("the peer acknowledged {}, but the spool ends at {last}", durable.max(visible));
        }
        if let Some(stream) = &to {
            stream.acknowledged(Ack { durable, visible });
            on_acknowledged();
        }
    }
}

/// Writes what [`receive_acks`] reads, and flushes.
pub(crate) async fn write_ack<W>(io: &mut W, ack: Ack) -> Result<()>
where
    W: tokio::io::AsyncWrite + Unpin,
{
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&ack.durable.0.to_le_bytes());
    bytes[8..].copy_from_slice(&ack.visible.0.to_le_bytes());
    io.write_all(&bytes).await?;
    Ok(io.flush().await?)
}

fn find(recent: &RecentWrites, request: &SpoolRequest) -> Result<Reader, SpoolResponse> {
    let unavailable = |reason: String| SpoolResponse::Unavailable { reason };
    if request.format != FORMAT {
        return Err(unavailable(format!(
            "spool format {} was requested, but this node supports format {FORMAT}: update the older agent",
            request.format
        )));
    }
    let (incarnation, spool) = recent.spools.get(request.origin).ok_or_else(|| {
        unavailable(format!("the spool of node {} does not exist yet", request.origin))
    })?;
    if incarnation != request.incarnation {
        return Err(unavailable(format!(
            "the spool of node {} has incarnation {incarnation}, but incarnation {} was requested",
            request.origin, request.incarnation
        )));
    }
    spool.reader_after(request.after).map_err(|error| match error {
        SpoolError::Gone { first_available } => SpoolResponse::Gone { first_available },
        other => unavailable(other.to_string()),
    })
}
