//! Calls to one peer, multiplexed over one connection that is opened on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;

use super::frame::Frame;
use super::round_trip::{self, RoundTrip};
use super::{CallError, Shared, dial, hello};
use crate::runtime::tick;

/// The maximum number of frames per write.
const WRITE_BATCH: usize = 64;
/// The interval between attempts to open the connection of the data runtime.
const DATA_DIAL_INTERVAL: Duration = Duration::from_secs(10);

/// The connection state for one peer.
pub(super) struct Link {
    node: NodeId,
    address: String,
    state: watch::Sender<State>,
    pub(super) round_trip: RoundTrip,
}

#[derive(Clone)]
enum State {
    /// No connection has been attempted, or the last connection has closed.
    Idle,
    /// A connection attempt is in progress.
    Dialling { failures: u32 },
    /// Calls may be sent.
    Open(Arc<Connection>),
    /// The last attempt failed; the next is allowed at `again`.
    Failed { failures: u32, again: Instant, reason: String },
}

impl Link {
    pub(super) fn new(node: NodeId, address: String) -> Self {
        Self {
            node,
            address,
            state: watch::Sender::new(State::Idle),
            round_trip: RoundTrip::default(),
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Closes the connection, which fails its pending calls.
    pub(super) fn close(&self) {
        if let State::Open(connection) = &*self.state.borrow() {
            connection.close();
        }
    }

    /// Cancels the reconnection backoff, because the peer is known to be alive.
    pub(super) fn peer_is_back(&self) {
        self.state.send_if_modified(|state| {
            let waits = matches!(state, State::Failed { .. });
            if waits {
                *state = State::Idle;
            }
            waits
        });
    }

    pub(super) async fn call(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        service: &'static str,
        database: DatabaseId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let max = shared.config.frame_bytes_max;
        if body.len() > max {
            return Err(CallError::TooLong { bytes: body.len(), max });
        }
        let attempt = async {
            let (mut connection, name) =
                (self.connection(shared).await?, database.qualify(service));
            if shared.is_data_call(&name) {
                connection = self.data_connection(shared, &connection).unwrap_or(connection);
            }
            connection.call(self.node, service, name.into(), body).await
        };
        // One round trip for the call, and one for a call that its handler makes.
        let limit = timeout.saturating_add(2 * self.round_trip.delay());
        match tokio::time::timeout(limit, attempt).await {
            Ok(answer) => answer,
            Err(_) => {
                self.give_up_if_silent(Duration::from_millis(shared.config.silence_max_ms));
                let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                Err(CallError::Timeout { node: self.node, service, timeout_ms })
            }
        }
    }

    /// Returns the open connection, or connects in a separate task, so that a caller that cancels early does not abort
    /// an attempt that the next caller needs.
    async fn connection(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
    ) -> Result<Arc<Connection>, CallError> {
        let mut watch = self.state.subscribe();
        loop {
            let state = watch.borrow_and_update().clone();
            match state {
                State::Open(connection) if !connection.closed.is_cancelled() => {
                    return Ok(connection);
                }
                State::Failed { again, reason, .. } if again > Instant::now() => {
                    return Err(self.unreachable(reason));
                }
                State::Dialling { .. } => {
                    if watch.changed().await.is_err() {
                        return Err(self.unreachable("the agent is stopping".to_owned()));
                    }
                }
                State::Idle | State::Open(_) | State::Failed { .. } => self.start_dialling(shared),
            }
        }
    }

    /// The connection of the data runtime, which is opened in the background and closed together with `main`.
    fn data_connection(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        main: &Arc<Connection>,
    ) -> Option<Arc<Connection>> {
        let mut data = main.data.lock();
        data.open.take_if(|open| open.closed.is_cancelled());
        if data.open.is_none() && data.dialed.is_none_or(|at| at.elapsed() > DATA_DIAL_INTERVAL) {
            data.dialed = Some(Instant::now());
            let (link, shared, main) = (self.clone(), shared.clone(), main.clone());
            tokio::spawn(async move {
                let hello = hello::Hello { is_for_data: true, ..shared.hello(hello::CALLS) };
                if let Ok(stream) = dial::dial(&shared, link.node, &link.address, &hello).await {
                    let start = || Connection::start(&shared, stream.io, Some(&main));
                    main.data.lock().open.get_or_insert_with(start);
                }
            });
        }
        data.open.clone()
    }

    fn unreachable(&self, reason: String) -> CallError {
        CallError::Unreachable { node: self.node, address: self.address.clone(), reason }
    }

    fn start_dialling(self: &Arc<Self>, shared: &Arc<Shared>) {
        let mine = self.state.send_if_modified(|state| {
            let failures = match state {
                State::Dialling { .. } => return false,
                State::Open(connection) if !connection.closed.is_cancelled() => return false,
                State::Failed { failures, .. } => *failures,
                State::Idle | State::Open(_) => 0,
            };
            *state = State::Dialling { failures };
            true
        });
        if !mine {
            return;
        }
        let (link, shared) = (self.clone(), shared.clone());
        shared.main_runtime.clone().spawn(async move {
            let hello = shared.hello(hello::CALLS);
            let dialled = tokio::select! {
                dialled = dial::dial(&shared, link.node, &link.address, &hello) => {
                    dialled.map_err(|error| format!("{error:#}"))
                }
                () = shared.closed.cancelled() => Err("the agent is stopping".to_owned()),
            };
            match dialled {
                Ok(stream) => {
                    let connection = Connection::start(&shared, stream.io, None);
                    link.state.send_replace(State::Open(connection.clone()));
                    connection.closed.run_until_cancelled(link.measure(&shared, &connection)).await;
                }
                Err(reason) => {
                    link.state.send_modify(|state| *state = failed(state, &shared, reason))
                }
            }
        });
    }

    /// Measures the round trip until the connection fails.
    async fn measure(&self, shared: &Shared, connection: &Arc<Connection>) {
        loop {
            let (sent, name) = (Instant::now(), Bytes::from_static(round_trip::SERVICE.as_bytes()));
            let response =
                connection.call(self.node, round_trip::SERVICE, name, Bytes::new()).await;
            if !matches!(response, Ok(_) | Err(CallError::Remote { .. })) {
                return;
            }
            let pause = self.round_trip.record(sent.elapsed());
            shared.metrics.measured(self.node, self.round_trip.estimate());
            tick::rest(pause).await;
        }
    }

    /// Whether a connection is open but has received nothing since `since`.
    pub(super) fn is_silent_since(&self, shared: &Shared, since: Instant) -> bool {
        let is_silent = matches!(&*self.state.borrow(), State::Open(connection)
            if !connection.closed.is_cancelled() && connection.last_received() < since);
        if is_silent {
            self.give_up_if_silent(Duration::from_millis(shared.config.silence_max_ms));
        }
        is_silent
    }

    /// Closes a connection that receives nothing although calls are pending, regardless of its TCP state.
    fn give_up_if_silent(&self, silence_max: Duration) {
        if let State::Open(connection) = &*self.state.borrow()
            && connection.last_received().elapsed() >= silence_max
        {
            connection.close();
        }
    }
}

fn failed(before: &State, shared: &Shared, reason: String) -> State {
    let failures = match before {
        State::Dialling { failures } => failures.saturating_add(1),
        State::Idle | State::Open(_) | State::Failed { .. } => 1,
    };
    let doubled =
        shared.config.backoff_min_ms.saturating_mul(1 << failures.min(16).saturating_sub(1));
    let limit = doubled.clamp(1, shared.config.backoff_max_ms.max(1));
    // Add jitter (50% to 100% of the delay), so that peers do not reconnect simultaneously.
    let delay = Duration::from_millis(rand::random_range(limit / 2..=limit));
    State::Failed { failures, again: Instant::now() + delay, reason }
}

type PendingCalls = BTreeMap<u64, oneshot::Sender<Result<Bytes, Bytes>>>;

/// The caller's side of an open connection for calls.
struct Connection {
    requests: mpsc::Sender<Frame>,
    /// Calls beyond the limit wait here for their turn.
    in_flight: Semaphore,
    pending: Mutex<PendingCalls>,
    next: AtomicU64,
    /// When the last frame was received. Both connections to a peer share this time.
    received: Arc<Mutex<Instant>>,
    closed: CancellationToken,
    data: Mutex<DataConnection>,
}

/// See [`Link::data_connection`].
#[derive(Default)]
struct DataConnection {
    open: Option<Arc<Connection>>,
    dialed: Option<Instant>,
}

impl Connection {
    fn start(shared: &Arc<Shared>, io: TlsStream<TcpStream>, main: Option<&Self>) -> Arc<Self> {
        let (requests, queue) = mpsc::channel(shared.config.calls_in_flight_max);
        let connection = Arc::new(Self {
            requests,
            in_flight: Semaphore::new(shared.config.calls_in_flight_max),
            pending: Mutex::default(),
            next: AtomicU64::new(0),
            received: main
                .map_or_else(|| Arc::new(Instant::now().into()), |it| it.received.clone()),
            closed: main.map_or(&shared.closed, |it| &it.closed).child_token(),
            data: Mutex::default(),
        });
        let (read, write) = tokio::io::split(io);
        tokio::spawn(write_frames(write, queue, connection.closed.clone()));
        tokio::spawn(connection.clone().receive(read, shared.config.frame_bytes_max));
        connection
    }

    async fn receive(self: Arc<Self>, mut read: ReadHalf<TlsStream<TcpStream>>, bytes_max: usize) {
        loop {
            let frame = tokio::select! {
                frame = Frame::read(&mut read, bytes_max) => frame,
                () = self.closed.cancelled() => break,
            };
            *self.received.lock() = Instant::now();
            let (number, answer) = match frame {
                Ok(Some(Frame::Answer { number, body })) => (number, Ok(body)),
                Ok(Some(Frame::Error { number, message })) => (number, Err(message)),
                Ok(Some(Frame::Request { .. })) | Ok(None) | Err(_) => break,
            };
            if let Some(caller) = self.pending.lock().remove(&number) {
                // If the caller has canceled the call, the response is discarded.
                let _ = caller.send(answer);
            }
        }
        self.close();
    }

    async fn call(
        self: &Arc<Self>,
        node: NodeId,
        service: &'static str,
        qualified_name: Bytes,
        body: Bytes,
    ) -> Result<Bytes, CallError> {
        let disconnected = || CallError::Disconnected { node, service };
        let _turn = self.in_flight.acquire().await.map_err(|_| disconnected())?;
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            // Check under the lock: `close` cancels first and then empties the map, so no caller is left waiting.
            if self.closed.is_cancelled() {
                return Err(disconnected());
            }
            pending.insert(number, sender);
        }
        let _guard = PendingCallGuard { connection: self, number };
        let request = Frame::Request { number, service: qualified_name, body };
        self.requests.send(request).await.map_err(|_| disconnected())?;
        match answer.await {
            Ok(Ok(body)) => Ok(body),
            Ok(Err(message)) => {
                let message = String::from_utf8_lossy(&message).into_owned();
                Err(CallError::Remote { node, service, message })
            }
            Err(_) => Err(disconnected()),
        }
    }

    fn close(&self) {
        self.closed.cancel();
        self.pending.lock().clear();
    }

    fn last_received(&self) -> Instant {
        *self.received.lock()
    }
}

/// Removes a call from the pending calls when its caller returns or is canceled.
struct PendingCallGuard<'a> {
    connection: &'a Connection,
    number: u64,
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        self.connection.pending.lock().remove(&self.number);
    }
}

/// Writes queued frames, in batches when possible, until the queue or the connection closes.
pub(super) async fn write_frames(
    mut write: WriteHalf<TlsStream<TcpStream>>,
    mut queue: mpsc::Receiver<Frame>,
    closed: CancellationToken,
) {
    let mut frames = Vec::with_capacity(WRITE_BATCH);
    let mut bytes = BytesMut::new();
    let work = async {
        while queue.recv_many(&mut frames, WRITE_BATCH).await > 0 {
            frames.drain(..).for_each(|frame| frame.encode(&mut bytes));
            if write.write_all(&bytes).await.is_err() || write.flush().await.is_err() {
                break;
            }
            // Release the buffer after a large frame.
            bytes = BytesMut::new();
        }
    };
    tokio::select! {
        () = work => {}
        () = closed.cancelled() => {}
    }
    closed.cancel();
    let _ = tokio::time::timeout(FAREWELL, write.shutdown()).await;
}

/// The timeout for closing a connection.
const FAREWELL: Duration = Duration::from_millis(200);
