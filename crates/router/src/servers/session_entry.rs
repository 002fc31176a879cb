//! The part of a client session that its worker can access: its identity, its activity, and requests to end it.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardMap;
use tokio_util::sync::CancellationToken;

use super::baseline::REPLICATION;
use super::cancel_key::CancelKey;
use super::subscriber::Subscriber;
use crate::config::{CONSOLE_DATABASE, Endpoint};
use crate::metrics::EndedBy;
use crate::wire::messages::Failure;

/// Why a session is requested to end or to release its server connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndRequest {
    /// The primary has changed, or there is none, so the transaction on the former primary must end.
    PrimaryChanged(Option<NodeId>),
    /// The node from which the session reads has become suspect, or is about to commit only part of a transaction.
    Unsound,
    /// The agent is stopping.
    Draining,
    /// An operator has ended the session.
    Killed,
    /// The client has canceled a commit that keeps waiting for other members.
    UnconfirmedCommit,
    /// The session's notifications can no longer be delivered.
    Deaf,
    /// The session may have missed notifications. It ends once idle, because notifications are not delivered during
    /// a transaction anyway. Any other request takes precedence.
    Missed,
}

/// How a session ended.
pub(crate) struct Termination {
    pub(crate) by: EndedBy,
    /// The final error for the client.
    pub(crate) last: bytes::Bytes,
    /// The session continues at the next agent.
    pub(crate) moves: bool,
}

impl Termination {
    pub(crate) fn quietly(by: EndedBy) -> Self {
        Self { by, last: bytes::Bytes::new(), moves: false }
    }

    pub(crate) fn telling(by: EndedBy, failure: &Failure) -> Self {
        Self { by, last: failure.fatal(), moves: false }
    }
}

/// The error for a client whose agent is stopping.
pub(crate) fn draining() -> Failure {
    Failure {
        sqlstate: "57P01",
        message: "terminating connection because this agent is stopping".to_owned(),
        hint: LOOK.to_owned(),
    }
}

/// The error for a session that an operator has ended.
pub(crate) fn killed() -> Failure {
    Failure {
        sqlstate: "57P01",
        message: "terminating connection due to administrator command".to_owned(),
        hint: String::new(),
    }
}

/// The error for a request that the client canceled before any server received it.
pub(crate) fn canceled() -> Failure {
    Failure::new(
        "57014",
        "canceling statement due to user request".to_owned(),
        "Nothing was sent to a server.",
    )
}

/// The error for a session that must end because it cannot move after a change of primary.
pub(crate) fn primary_changed(primary: Option<NodeId>) -> Failure {
    let message = match primary {
        Some(primary) => {
            format!("terminating connection because the primary is now node {primary}")
        }
        None => "terminating connection because its node is no longer the primary".to_owned(),
    };
    Failure { sqlstate: "57P01", message, hint: LOOK.to_owned() }
}

/// The advice for a client whose transaction has an unknown outcome.
pub(crate) const LOOK: &str = "Connect again. A transaction in progress was rolled back, unless its COMMIT had been \
     sent: in that case, check whether it took effect.";

/// The advice for a client whose session ends while none of its requests can commit.
pub(crate) const NO_EFFECT: &str = "Connect again. An open transaction was rolled back, \
    and no request without a response has taken effect.";

/// A client's current activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Activity {
    /// The client has no request in progress, and at most an idle backend of its own.
    Idle,
    /// The client waits for a server connection.
    Waiting,
    /// The client has a server connection.
    Active,
}

/// The route of a session's current or last transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// To any node that may be read from, or to the primary; never [`Endpoint::Split`].
    pub(crate) to: Endpoint,
    /// The transaction was classified as a read, so the server rejects writes.
    pub(crate) guarded: bool,
}

impl Route {
    /// The default route of an endpoint, before anything is known about the transaction.
    pub(crate) fn at(endpoint: Endpoint) -> Self {
        let to = match endpoint {
            Endpoint::Read => Endpoint::Read,
            Endpoint::Write | Endpoint::Split => Endpoint::Write,
        };
        Self { to, guarded: false }
    }
}

/// The identity of a session's client, known from login.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Client {
    pub(crate) pid: u32,
    pub(crate) endpoint: Endpoint,
    pub(crate) user: String,
    pub(crate) database: String,
    pub(crate) application: String,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) tls: bool,
    pub(crate) since: SystemTime,
}

/// One session.
pub(crate) struct SessionEntry {
    pub(crate) client: Arc<Client>,
    pub(crate) secret: [u8; 4],
    pub(crate) activity: Cell<Activity>,
    pub(crate) route: Cell<Route>,
    /// The cancel key of the session's current server connection.
    pub(crate) current: RefCell<Option<Rc<CancelKey>>>,
    /// The BackendKeyData body of the session's first dedicated connection, with which the client cancels.
    pub(crate) backend_key: OnceCell<bytes::Bytes>,
    /// The endpoint whose rules route the session. Those of the read endpoint apply only on request.
    pub(crate) policy: Cell<Endpoint>,
    /// Why the session cannot continue on another server connection.
    pub(crate) pin: Cell<Option<&'static str>>,
    /// The session's server connection is dedicated, and not part of a pool.
    pub(crate) dedicated: Cell<bool>,
    /// When the session last requested a server connection.
    pub(crate) asked: Cell<Option<Instant>>,
    /// When the session, holding a server connection, began to wait for the primary's lease.
    pub(crate) stalled: Cell<Option<Instant>>,
    /// The agent is stopping, so the session's next transaction is its last.
    pub(crate) is_leaving: Cell<bool>,
    /// The agent is being replaced. The session moves to the next agent when its transaction has ended.
    pub(crate) is_moving: Cell<bool>,
    /// The number of the session's named prepared statements.
    pub(crate) prepared: Cell<usize>,
    /// The session's subscription to shared listeners, if it has ever listened.
    pub(crate) subscriber: OnceCell<Rc<Subscriber>>,
    /// Cancels the session's global commit or its wait for the catalog of effects, while either is in progress.
    pub(crate) commit: RefCell<Option<CancellationToken>>,
    /// The session's transaction has specified a shard key, locked rows, or started a global commit.
    pub(crate) uses_shard_map: Cell<bool>,
    /// A request in progress may commit a write.
    pub(crate) may_commit: Cell<bool>,
    /// A cancel request of the client has been passed on during the current request.
    pub(crate) has_sent_cancel: Cell<bool>,
    /// The number of requests that have ended.
    pub(crate) responses: Cell<u64>,
    end: Cell<Option<EndRequest>>,
    missed: Cell<bool>,
    /// A cancel request has arrived since the session began to wait for a server connection.
    is_canceled: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl SessionEntry {
    pub(crate) fn new(client: Client, secret: [u8; 4]) -> Self {
        Self {
            route: Cell::new(Route::at(client.endpoint)),
            policy: Cell::new(client.endpoint),
            client: Arc::new(client),
            secret,
            activity: Cell::new(Activity::Idle),
            current: RefCell::default(),
            backend_key: OnceCell::new(),
            pin: Cell::new(None),
            dedicated: Cell::new(false),
            asked: Cell::new(None),
            stalled: Cell::new(None),
            is_leaving: Cell::new(false),
            is_moving: Cell::new(false),
            prepared: Cell::new(0),
            subscriber: OnceCell::new(),
            commit: RefCell::default(),
            uses_shard_map: Cell::new(false),
            may_commit: Cell::new(false),
            has_sent_cancel: Cell::new(false),
            responses: Cell::new(0),
            end: Cell::new(None),
            missed: Cell::new(false),
            is_canceled: Cell::new(false),
            waker: RefCell::default(),
        }
    }

    /// Requests the session to end. A request to terminate the session takes precedence over one to end its
    /// transaction.
    pub(crate) fn tell(&self, end: EndRequest) {
        match self.end.get() {
            Some(
                EndRequest::Draining
                | EndRequest::Killed
                | EndRequest::UnconfirmedCommit
                | EndRequest::Deaf,
            ) => {}
            _ if end == EndRequest::Missed => self.missed.set(true),
            Some(EndRequest::PrimaryChanged(_) | EndRequest::Unsound | EndRequest::Missed)
            | None => self.end.set(Some(end)),
        }
        self.wake();
    }

    /// Records the end of a request.
    pub(crate) fn note_response(&self) {
        self.responses.set(self.responses.get() + 1);
        self.has_sent_cancel.set(false);
    }

    /// Cancels the session's global commit or its wait for a server connection, if one is in progress.
    pub(crate) fn cancel_wait(&self) {
        if let Some(commit) = &*self.commit.borrow() {
            commit.cancel();
        }
        self.is_canceled.set(true);
        self.wake();
    }

    /// Completes at the next cancel request.
    pub(crate) fn canceled(&self) -> impl Future<Output = ()> {
        self.is_canceled.set(false);
        std::future::poll_fn(|cx| {
            self.register(cx);
            if self.is_canceled.get() { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    fn register(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    /// Wakes the session to check for pending work.
    pub(crate) fn wake(&self) {
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Whether another agent could continue the session, because all its state can be restored.
    pub(crate) fn can_move(&self) -> bool {
        self.pin.get().is_none()
            && self.subscriber.get().is_none_or(|subscriber| subscriber.listener().is_none())
            && self.client.database != CONSOLE_DATABASE
    }

    /// Whether the session's connection stays checked out between transactions, so that they are not routed.
    pub(crate) fn keeps_checkout(&self) -> bool {
        self.pin.get().is_some_and(|pin| !self.dedicated.get() || pin == REPLICATION)
    }

    /// The node of the session's current server connection.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.current.borrow().as_ref().map(|key| key.address.node)
    }

    /// Whether the session has a transaction on a node that was chosen because it accepts writes.
    pub(crate) fn is_writing_at(&self, node: NodeId) -> bool {
        self.route.get().to == Endpoint::Write && self.is_working_at(node)
    }

    /// Whether the session has a transaction on a node. A session that keeps its checkout between transactions cannot
    /// move and is not waited for, so it counts only during a global commit.
    pub(crate) fn is_working_at(&self, node: NodeId) -> bool {
        self.activity.get() == Activity::Active
            && (!self.keeps_checkout() || self.commit.borrow().is_some())
            && self.node() == Some(node)
    }

    /// Whether a shard move could make the session's transaction fail.
    pub(crate) fn blocks_move(&self, map: &ShardMap) -> bool {
        self.node().is_some_and(|node| {
            self.uses_shard_map.get() || map.is_owner(node) && self.is_writing_at(node)
        })
    }

    /// Interrupts a session that writes on a node that no longer accepts writes, or that listens on a former primary.
    pub(crate) fn interrupt_unless(
        &self,
        primary: Option<NodeId>,
        is_writer: impl FnOnce(NodeId) -> bool,
    ) {
        if self.route.get().to == Endpoint::Write && !self.node().is_none_or(is_writer) {
            self.tell(EndRequest::PrimaryChanged(primary));
        }
        let listener =
            self.subscriber.get().and_then(|subscriber| Some((subscriber, subscriber.listener()?)));
        if self.policy.get() != Endpoint::Read
            && let Some((subscriber, listener)) = listener
            && Some(listener.node()) != primary
        {
            // The write and split endpoints promise the primary's notifications, which that node no longer has.
            subscriber.end(EndedBy::PrimaryChanged, primary_changed(primary));
        }
    }

    /// Returns the pending end request, and arranges for the session to be woken when another request arrives.
    pub(crate) fn told(&self, cx: &mut Context<'_>) -> Option<EndRequest> {
        self.register(cx);
        self.end.get().or(self.missed.get().then_some(EndRequest::Missed))
    }

    /// Clears a request to leave a node, after the session has released its connection to that node.
    pub(crate) fn settled(&self) {
        if let Some(EndRequest::PrimaryChanged(_) | EndRequest::Unsound) = self.end.get() {
            self.end.set(None);
        }
    }

    /// How long the session has waited for a server connection.
    pub(crate) fn waited(&self) -> Duration {
        match (self.activity.get(), self.asked.get()) {
            (Activity::Waiting, Some(asked)) => asked.elapsed(),
            (Activity::Idle | Activity::Waiting | Activity::Active, _) => Duration::ZERO,
        }
    }
}
