//! A shared listener: one server connection per role, database and node that listens on the channels of all its clients
//! on this worker. It delivers notifications to those clients in commit order.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_pg::wire::{backend, frontend};
use tokio::sync::{mpsc, oneshot};

use super::Servers;
use super::account::Account;
use super::baseline::Baseline;
use super::cancel_key::CancelKey;
use super::channels::{self, Registry, Token, TokenEffect};
use super::connect_error::ConnectError;
use super::connection::{self, Connection};
use super::pool::Pool;
use super::subscriber::Subscriber;
use crate::wire::messages;

/// The number of channels per statement. The statement must fit into the socket buffer, or both sides could block.
const STEP_MAX: usize = 100;
/// The maximum length of a message from the server; a notification has fewer than 8,000 bytes.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// A command for the task of a shared listener.
enum ListenerCommand {
    /// Makes the server session listen on the registry's channels, and responds when that is done.
    Follow(oneshot::Sender<()>),
}

/// Why a shared listener cannot take over a client's channels.
#[derive(Debug)]
pub(crate) enum SubscribeError {
    /// The listener would have too many channels.
    Full,
    /// The listener's connection was lost.
    Lost,
}

/// The clients' handle to a shared listener. Dropping the listener closes its connection.
pub(crate) struct SharedListener {
    key: Rc<CancelKey>,
    /// The channel for this listener's tokens, which no other listener uses.
    pub(crate) post: String,
    /// The `client_encoding` of its notifications.
    pub(crate) encoding: Option<String>,
    registry: RefCell<Registry<u32>>,
    subscribers: RefCell<HashMap<u32, Rc<Subscriber>>>,
    ends: RefCell<HashMap<Token, oneshot::Sender<()>>>,
    orders: mpsc::UnboundedSender<ListenerCommand>,
    tokens: Cell<Token>,
    channels_max: usize,
    lost: Cell<bool>,
}

impl SharedListener {
    /// Opens the connection.
    ///
    /// # Errors
    /// The server cannot be reached, or refuses.
    pub(crate) async fn open(
        servers: &Rc<Servers>,
        account: &Rc<Account>,
        pool: &Pool,
    ) -> Result<Rc<Self>, ConnectError> {
        let baseline = Baseline::plain(servers, account);
        let opened =
            connection::open_for(account, &pool.address, &baseline.parameters, servers).await;
        let mut server = match opened {
            Ok(opened) => opened.server,
            Err(error) => {
                servers.failed_to_reach(pool.address.node, &error);
                servers.make_room(&account.user, &error);
                return Err(error);
            }
        };
        let post = format!("synapsedb_{:032x}", rand::random::<u128>());
        let begin =
            quote::fill(include_str!("shared_listener.sql"), &[("post", &quote::ident(&post))]);
        if let Err(error) = server.ask(&begin).await {
            let (address, why) = (pool.address.tcp.clone(), error.to_string());
            return Err(ConnectError::Unreachable { address, why });
        }
        let (orders, todo) = mpsc::unbounded_channel();
        let listener = Rc::new(Self {
            key: server.cancel.clone(),
            post,
            encoding: server.reported.get("client_encoding").cloned(),
            registry: RefCell::default(),
            subscribers: RefCell::default(),
            ends: RefCell::default(),
            orders,
            tokens: Cell::new(0),
            channels_max: servers.config().listener_channels_max,
            lost: Cell::new(false),
        });
        servers.events.spawn(run(Rc::downgrade(&listener), server, todo));
        Ok(listener)
    }

    /// The listener's cancel key, with the process ID of its backend.
    pub(crate) fn key(&self) -> &CancelKey {
        &self.key
    }

    pub(crate) fn node(&self) -> NodeId {
        self.key.address.node
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.get()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.registry.borrow().is_empty()
    }

    /// The number of clients and the number of channels.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.subscribers.borrow().len(), self.registry.borrow().channels())
    }

    /// A new token for the notification queue.
    pub(crate) fn token(&self) -> Token {
        self.tokens.set(self.tokens.get() + 1);
        self.tokens.get()
    }

    /// The statements that put a token into the queue and make a connection listen on these channels from then on.
    pub(crate) fn handover(&self, token: Token, channels: &BTreeSet<String>) -> String {
        let post = quote::ident(&self.post);
        let mut listens = format!("listen {post};\n");
        for channel in channels {
            listens.push_str(&format!("listen {};\n", quote::ident(channel)));
        }
        let token = quote::literal(&token.to_string());
        let parts = [("post", &*post), ("listens", &*listens), ("token", &*token)];
        quote::fill(include_str!("handover.sql"), &parts)
    }

    /// Listens to a client's channels, which are delivered to it from the token on.
    ///
    /// # Errors
    /// There are too many channels, or the connection is lost; nothing is changed.
    pub(crate) async fn join(
        &self,
        subscriber: &Rc<Subscriber>,
        channels: &BTreeSet<String>,
        from: Token,
    ) -> Result<(), SubscribeError> {
        if self.lost.get() {
            return Err(SubscribeError::Lost);
        }
        let member = subscriber.pid();
        self.registry.borrow_mut().join(member, channels, from);
        self.subscribers.borrow_mut().insert(member, Rc::clone(subscriber));
        if self.registry.borrow().channels() > self.channels_max {
            self.give_up(member, from);
            return Err(SubscribeError::Full);
        }
        let (done, listens) = oneshot::channel();
        let told = self.orders.send(ListenerCommand::Follow(done)).is_ok();
        if told && listens.await.is_ok() {
            return Ok(());
        }
        self.give_up(member, from);
        Err(SubscribeError::Lost)
    }

    /// Removes the channels that a client joined with this token.
    pub(crate) fn give_up(&self, member: u32, from: Token) {
        self.registry.borrow_mut().leave(member, Some(from));
        if self.registry.borrow().count_of(member) == 0 {
            self.subscribers.borrow_mut().remove(&member);
        }
    }

    /// Unsubscribes a client.
    pub(crate) fn leave(&self, member: u32) {
        self.registry.borrow_mut().leave(member, None);
        self.subscribers.borrow_mut().remove(&member);
        // Unused channels are dropped without waiting for the result.
        let _ = self.orders.send(ListenerCommand::Follow(oneshot::channel().0));
    }

    /// Ends a client's delivery at this token. The result arrives when all earlier notifications are delivered.
    pub(crate) fn end_at(&self, member: u32, token: Token) -> oneshot::Receiver<()> {
        let (ended, end) = oneshot::channel();
        self.registry.borrow_mut().end_at(member, Some(token));
        self.ends.borrow_mut().insert(token, ended);
        end
    }

    /// Cancels the end of a client's delivery, because the token will not arrive.
    pub(crate) fn end_not_at(&self, member: u32, token: Token) {
        self.registry.borrow_mut().end_at(member, None);
        self.ends.borrow_mut().remove(&token);
    }

    /// A client's channels.
    pub(crate) fn channels_of(&self, member: u32) -> BTreeSet<String> {
        self.registry.borrow().of(member)
    }

    pub(crate) fn count_of(&self, member: u32) -> usize {
        self.registry.borrow().count_of(member)
    }

    /// Whether this listener delivers the channel to a client.
    pub(crate) fn delivers(&self, member: u32, channel: &str) -> bool {
        self.registry.borrow().delivers(member, channel)
    }

    /// Handles a notification from the server.
    fn heard(&self, body: &[u8]) {
        let Some((_, channel, payload)) = channels::parse(body) else { return };
        if channel == self.post {
            let token = std::str::from_utf8(payload).ok().and_then(|text| text.parse().ok());
            if let Some(token) = token {
                self.passed(token);
            }
            return;
        }
        let mut message = None;
        let registry = self.registry.borrow();
        let subscribers = self.subscribers.borrow();
        for subscriber in registry.heard(channel).filter_map(|member| subscribers.get(&member)) {
            let message: &Rc<[u8]> = message.get_or_insert_with(|| {
                let mut whole = Vec::new();
                messages::put_message(&mut whole, backend::NOTIFICATION_RESPONSE, &[body]);
                whole.into()
            });
            subscriber.tell(message);
        }
    }

    fn passed(&self, token: Token) {
        let passed = self.registry.borrow_mut().token(token);
        if let Some(TokenEffect::Ended(member)) = passed {
            self.subscribers.borrow_mut().remove(&member);
            let _ = self.orders.send(ListenerCommand::Follow(oneshot::channel().0));
        }
        if let Some(ended) = self.ends.borrow_mut().remove(&token) {
            let _ = ended.send(());
        }
    }

    /// Handles the loss of the connection, after which subscribers may have missed notifications.
    fn is_gone(&self, why: &str) {
        self.lost.set(true);
        tracing::warn!(node = %self.node(), "router: a shared LISTEN connection was lost: {why}");
        self.ends.borrow_mut().clear();
        for subscriber in std::mem::take(&mut *self.subscribers.borrow_mut()).into_values() {
            subscriber.has_lost(self.node(), why);
        }
    }
}

/// Keeps the connection until the listener is dropped or the connection is lost.
async fn run(
    listener: Weak<SharedListener>,
    mut server: Connection,
    mut todo: mpsc::UnboundedReceiver<ListenerCommand>,
) {
    let mut buffer = BytesMut::new();
    let mut step = Step::default();
    loop {
        let event = tokio::select! {
            order = todo.recv(), if step.is_done() => Event::Order(order),
            message = connection::next_message(&mut server.io, &mut buffer, MESSAGE_BYTES_MAX) => {
                Event::Message(message)
            }
        };
        let Some(listener) = listener.upgrade() else {
            let _ = server.io.say(&[b'X', 0, 0, 0, 4]).await;
            return;
        };
        let gone = match event {
            Event::Order(None) => return,
            Event::Order(Some(ListenerCommand::Follow(done))) => {
                step.waiting.push(done);
                while let Ok(ListenerCommand::Follow(done)) = todo.try_recv() {
                    step.waiting.push(done);
                }
                step.advance(&listener, &mut server).await
            }
            Event::Message(Ok((tag, body))) => {
                step.message(&listener, &mut server, tag, &body).await
            }
            Event::Message(Err(error)) => Err(error.into()),
        };
        if let Err(why) = gone {
            listener.is_gone(&why.to_string());
            return;
        }
    }
}

enum Event {
    /// `None` when the listener was dropped.
    Order(Option<ListenerCommand>),
    Message(std::io::Result<(u8, Bytes)>),
}

/// A change of the server session that is in progress.
#[derive(Default)]
struct Step {
    in_progress: Option<(Vec<String>, Vec<String>)>,
    failed: Option<String>,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Step {
    fn is_done(&self) -> bool {
        self.in_progress.is_none()
    }

    /// Starts the next step, or responds to the waiters.
    async fn advance(
        &mut self,
        listener: &SharedListener,
        server: &mut Connection,
    ) -> anyhow::Result<()> {
        let (begins, ends) = listener.registry.borrow().difference(STEP_MAX);
        if begins.is_empty() && ends.is_empty() {
            for waiting in self.waiting.drain(..) {
                let _ = waiting.send(());
            }
            return Ok(());
        }
        let of = |verb: &str, channels: &[String]| -> String {
            channels.iter().map(|channel| format!("{verb} {};", quote::ident(channel))).collect()
        };
        let sql = of("listen", &begins) + &of("unlisten", &ends);
        let mut request = BytesMut::new();
        frontend::query(&mut request, &sql)?;
        self.in_progress = Some((begins, ends));
        Ok(server.io.say(&request).await?)
    }

    async fn message(
        &mut self,
        listener: &SharedListener,
        server: &mut Connection,
        tag: u8,
        body: &[u8],
    ) -> anyhow::Result<()> {
        match tag {
            backend::NOTIFICATION_RESPONSE => listener.heard(body),
            backend::ERROR_RESPONSE => {
                let said = messages::error_field(body, b'M').unwrap_or_default().to_owned();
                self.failed = Some(said);
            }
            backend::READY_FOR_QUERY => {
                if let Some(failed) = self.failed.take() {
                    return Err(anyhow::Error::msg(failed));
                }
                if let Some(done) = self.in_progress.take() {
                    listener.registry.borrow_mut().listens(done);
                    return self.advance(listener, server).await;
                }
            }
            _ => {}
        }
        // The server's final error before it closes the connection.
        match self.failed.take() {
            Some(failed) if tag == backend::ERROR_RESPONSE && self.in_progress.is_none() => {
                Err(anyhow::Error::msg(failed))
            }
            failed => {
                self.failed = failed;
                Ok(())
            }
        }
    }
}
