//! Moves a client's notification channels to a shared listener when its transaction ends, and back to its server
//! connection when a statement refers to them.
//!
//! PostgreSQL itself determines the effect of LISTEN, UNLISTEN, DISCARD and their rollback: the transaction runs on a
//! connection that listens on all of the client's channels, and the channels that remain afterwards are the client's.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::traits::Flags;
use tokio::time::timeout;

use super::{Checkout, Session, downstream};
use crate::metrics::EndedBy;
use crate::servers::account::add;
use crate::servers::channels::{self, split_at};
use crate::servers::connection::{Connection, QueryError};
use crate::servers::session_entry::Termination;
use crate::servers::shared_listener::{SharedListener, SubscribeError};
use crate::servers::subscriber::{self, Subscriber};
use crate::wire::messages::{HEADER_BYTES, header, second_text};

/// Why a session keeps its connection for the transaction at hand.
pub(super) const BORROWED: &str = "LISTEN, for the current transaction";
/// Why a session keeps its connection that listens to what a shared listener is not for.
const OTHER_ENCODING: &str = "LISTEN with a client_encoding other than the database encoding";
const TOO_MANY: &str = "LISTEN on more than router.listen_channels_max channels";
const FULL: &str = "LISTEN while the shared listener is at router.listener_channels_max";
const NO_LISTENER: &str = "LISTEN while no shared listener can be opened";

const NO_TOKEN: &str = "the handover notification did not arrive";
const NOT_TRANSFERRED: &str = "could not transfer the session's channels";

/// A session's membership in a shared listener.
struct Subscription {
    subscriber: Rc<Subscriber>,
    listener: Rc<SharedListener>,
}

/// Which connection listens on a client's channels after a transaction.
enum ChannelOwner {
    /// Nothing on it is the client's any more.
    Shared,
    /// It stays with the client.
    Kept(&'static str),
}

/// A transaction of these traits must run where its client's channels are.
fn needs_channels(flags: Flags) -> bool {
    flags.has(Flags::BEGIN.with(Flags::CHANNELS))
}

impl Session {
    /// Whether the request at hand needs the client's channels on the connection that it was just lent.
    pub(super) fn must_take_channels(&self) -> bool {
        let Some(subscriber) = self.entry.subscriber.get() else { return false };
        subscriber.passed.set(false);
        if !subscriber.is_shared() || self.keeps_server() {
            return false;
        }
        let mut rest = &self.inbox[..];
        while let Ok(Some((tag, length))) = header(rest) {
            let whole = HEADER_BYTES + length;
            let body = rest.get(HEADER_BYTES..whole);
            if self.needs_channels(tag, length, body) {
                return true;
            }
            rest = rest.get(whole..).unwrap_or_default();
        }
        false
    }

    /// Whether a message, as far as it is there, needs the client's channels.
    fn needs_channels(&self, tag: u8, length: usize, body: Option<&[u8]>) -> bool {
        if matches!(tag, b'Q' | b'P') && length > self.worker.query_bytes_max() {
            return true;
        }
        let Some(body) = body else { return false };
        match tag {
            b'Q' => needs_channels(self.worker.traits(body.strip_suffix(b"\0").unwrap_or(body))),
            b'P' => second_text(body).is_some_and(|text| needs_channels(self.worker.traits(text))),
            b'B' => second_text(body).is_some_and(|name| match self.prepared.get(name) {
                Some(statement) => needs_channels(statement.traits),
                None => name.is_empty() && needs_channels(self.unnamed.traits()),
            }),
            _ => false,
        }
    }

    /// Whether a message must wait for a transaction of its own, in which the client's channels are where it runs.
    pub(super) fn must_wait(
        &self,
        subscriber: &Subscriber,
        server: &Connection,
        (tag, length): (u8, usize),
        body: Option<&[u8]>,
    ) -> bool {
        if !subscriber.is_shared()
            || subscriber.passed.get()
            || !self.needs_channels(tag, length, body)
        {
            return false;
        }
        let is_between = self.is_between_requests(server) && !server.expected.is_copying();
        // Else it is in the middle of something that it must not be kept from.
        let waits = is_between && server.expected.cycles() > 0;
        subscriber.passed.set(!waits);
        waits
    }

    /// Has the connection that the client is lent listen to the client's channels.
    ///
    /// # Errors
    /// The connection was lost on the way: what was notified meanwhile may be, too.
    pub(super) async fn take_channels(
        &mut self,
        mut checkout: Checkout,
    ) -> Result<Checkout, Termination> {
        let Some(Subscription { subscriber, listener }) = self.subscription() else {
            return Ok(checkout);
        };
        if checkout.server.node() != listener.node() {
            subscriber.passed.set(true);
            return Ok(checkout);
        }
        match self.channels_to(&mut checkout.server, &subscriber, &listener).await {
            Ok(true) => {
                self.entry.pin.set(Some(BORROWED));
                Ok(checkout)
            }
            Ok(false) => Ok(checkout),
            Err(why) => {
                let failure = subscriber::lost(checkout.server.node(), &why.to_string());
                self.close_checkout(checkout);
                Err(Termination::telling(EndedBy::Deaf, &failure))
            }
        }
    }

    fn subscription(&self) -> Option<Subscription> {
        let subscriber = self.entry.subscriber.get()?;
        Some(Subscription { subscriber: Rc::clone(subscriber), listener: subscriber.listener()? })
    }

    /// Hands the client's channels from the shared listener to a connection; whether that was done.
    async fn channels_to(
        &mut self,
        server: &mut Connection,
        subscriber: &Rc<Subscriber>,
        listener: &Rc<SharedListener>,
    ) -> Result<bool> {
        let (member, token) = (subscriber.pid(), listener.token());
        let channels = listener.channels_of(member);
        let ended = listener.end_at(member, token);
        let only_here = |body: &bytes::Bytes| {
            channels::parse(body).is_none_or(|(_, channel, _)| !channels.contains(channel))
        };
        match server.ask(&listener.handover(token, &channels)).await {
            Ok(_) => {}
            Err(QueryError::Refused(why)) => {
                // Nothing has changed: the client goes on to hear what it hears.
                tracing::debug!(
                    pid = member,
                    "could not move channels from the shared listener: {why}"
                );
                listener.end_not_at(member, token);
                subscriber.passed.set(true);
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        let patience = Duration::from_millis(self.worker.config().connect_timeout_ms);
        match timeout(patience, ended).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => bail!("the shared listener has stopped"),
            Err(_) => bail!("no response within {patience:?}"),
        }
        subscriber.set_listener(None);
        subscriber.take_all(&mut self.unsent);
        let heard = std::mem::take(&mut server.heard);
        let (before, behind) = split_at(heard, &listener.post, token).context(NO_TOKEN)?;
        let unlisten = format!("unlisten {}", synapsedb_pg::quote::ident(&listener.post));
        server.ask(&unlisten).await?;
        // Others' tokens came meanwhile, and what was notified.
        let more = std::mem::take(&mut server.heard);
        let no_token = |body: &bytes::Bytes| {
            channels::parse(body).is_none_or(|(_, channel, _)| channel != listener.post)
        };
        let before = before.into_iter().filter(only_here);
        server.heard = before.chain(behind).chain(more).filter(no_token).collect();
        downstream::forward_notifications(self, server);
        Ok(true)
    }

    /// A transaction has ended on a connection that listens to `found` in the end; `pin` keeps it with the client
    /// anyway. What keeps it now.
    ///
    /// # Errors
    /// A connection was lost on the way, or the session would have to listen on two nodes.
    pub(super) async fn place_channels(
        &mut self,
        checkout: &mut Checkout,
        found: BTreeSet<String>,
        pin: Option<&'static str>,
    ) -> Result<Option<&'static str>, Termination> {
        let shared = self.subscription();
        if found.is_empty() && (shared.is_none() || pin.is_none() && self.fits_encoding(&shared)) {
            self.reading.listens = shared.is_some();
            return Ok(pin);
        }
        let deaf = |subscriber: &Subscriber, node, why: &str| {
            let failure = subscriber::lost(node, why);
            subscriber.end(EndedBy::Deaf, failure);
            subscriber.ended()
        };
        let (node, server) = (checkout.server.node(), &mut checkout.server);
        if let Some(Subscription { subscriber, listener }) = &shared {
            if listener.node() != node {
                subscriber.end(EndedBy::Deaf, subscriber::elsewhere(listener.node(), node));
                return Err(subscriber.ended());
            }
            if pin.is_some() || !self.fits_encoding(&shared) {
                // It stays with the client, and so do the channels.
                return match self.channels_to(server, subscriber, listener).await {
                    Ok(true) => Ok(pin.or(Some(OTHER_ENCODING))),
                    Ok(false) => Err(deaf(subscriber, node, NOT_TRANSFERRED)),
                    Err(why) => Err(deaf(subscriber, node, &why.to_string())),
                };
            }
        }
        if pin.is_some() {
            return Ok(pin);
        }
        let max = self.worker.config().notifications_bytes_max;
        let subscriber =
            Rc::clone(self.entry.subscriber.get_or_init(|| Subscriber::new(&self.entry, max)));
        match self
            .share_channels(&mut checkout.server, &subscriber, found, checkout.pool.is_some())
            .await
        {
            Ok(ChannelOwner::Shared) => {
                self.reading.listens = true;
                Ok(None)
            }
            Ok(ChannelOwner::Kept(why)) => match self.subscription() {
                None => Ok(Some(why)),
                Some(Subscription { subscriber, listener }) => {
                    match self.channels_to(&mut checkout.server, &subscriber, &listener).await {
                        Ok(true) => Ok(Some(why)),
                        Ok(false) => Err(deaf(&subscriber, node, NOT_TRANSFERRED)),
                        Err(why) => Err(deaf(&subscriber, node, &why.to_string())),
                    }
                }
            },
            Err(why) => Err(deaf(&subscriber, node, &why.to_string())),
        }
    }

    /// Whether what a shared listener hears is in the encoding of the client.
    fn fits_encoding(&self, shared: &Option<Subscription>) -> bool {
        shared.as_ref().is_none_or(|shared| shared.listener.encoding.as_ref() == self.encoding())
    }

    fn encoding(&self) -> Option<&String> {
        self.reported.values().get("client_encoding")
    }

    /// Hands channels from a connection to the shared listener.
    async fn share_channels(
        &mut self,
        server: &mut Connection,
        subscriber: &Rc<Subscriber>,
        found: BTreeSet<String>,
        pooled: bool,
    ) -> Result<ChannelOwner> {
        let config = &self.worker.config();
        if found.len() + subscriber.channels() > config.listen_channels_max {
            return Ok(ChannelOwner::Kept(TOO_MANY));
        }
        // A name that is not in UTF-8 is not known well enough to be asked for again.
        if !pooled || found.iter().any(|name| name.contains('\u{fffd}')) {
            return Ok(ChannelOwner::Kept(OTHER_ENCODING));
        }
        let pool = self.account.pool(&self.worker.servers, &server.cancel.address);
        let Ok(listener) = pool.listener(&self.worker.servers, &self.account).await else {
            return Ok(ChannelOwner::Kept(NO_LISTENER));
        };
        if listener.encoding.as_ref() != self.encoding() {
            return Ok(ChannelOwner::Kept(OTHER_ENCODING));
        }
        if subscriber.listener().is_some_and(|other| !Rc::ptr_eq(&other, &listener)) {
            bail!("the shared listener was replaced");
        }
        let (member, token) = (subscriber.pid(), listener.token());
        let had = listener.channels_of(member);
        match listener.join(subscriber, &found, token).await {
            Ok(()) => {}
            Err(SubscribeError::Full) => return Ok(ChannelOwner::Kept(FULL)),
            Err(SubscribeError::Lost) => return Ok(ChannelOwner::Kept(NO_LISTENER)),
        }
        match server.ask(&listener.handover(token, &BTreeSet::new())).await {
            Ok(_) => {}
            Err(QueryError::Refused(why)) => {
                tracing::debug!(
                    pid = member,
                    "could not move channels to the shared listener: {why}"
                );
                listener.give_up(member, token);
                return Ok(ChannelOwner::Kept(NO_LISTENER));
            }
            Err(error) => return Err(error.into()),
        }
        let heard = std::mem::take(&mut server.heard);
        let (mut before, _) = split_at(heard, &listener.post, token).context(NO_TOKEN)?;
        // What the client had before, the listener has delivered.
        before.retain(|body| {
            channels::parse(body).is_none_or(|(_, channel, _)| !had.contains(channel))
        });
        server.heard = before;
        downstream::forward_notifications(self, server);
        subscriber.set_listener(Some(listener));
        server.ask("unlisten *").await?;
        server.heard.clear();
        // It may have changed meanwhile.
        self.worker
            .routes
            .interrupt_if_misrouted(&self.entry, &self.worker.routes.cluster.state.borrow());
        Ok(ChannelOwner::Shared)
    }

    /// Whether the client has heard what it was not told yet.
    pub(super) fn has_mail(&self) -> bool {
        self.entry.subscriber.get().is_some_and(|subscriber| subscriber.has_mail())
    }

    /// Puts out what the client has heard, if that may stand here.
    pub(super) fn take_mail(&mut self) {
        let Some(subscriber) = self.entry.subscriber.get() else { return };
        if !subscriber.has_mail()
            || !self.unsent.is_empty()
            || self.responder.is_in_error()
            || self.token_report.keeps_ready()
        {
            return;
        }
        subscriber.take_some(&mut self.unsent);
        add(&self.account.counters.sent, self.unsent.len() as u64);
    }

    /// The session keeps a connection of which nobody knows what it listens to.
    pub(super) fn must_hear(&self, node: NodeId, why: &str) {
        if let Some(Subscription { subscriber, .. }) = self.subscription() {
            subscriber.has_lost(node, why);
        }
    }

    /// How a session ends that does not hear any more.
    pub(super) fn deafened(&self) -> Termination {
        let subscriber = self.entry.subscriber.get();
        subscriber
            .map_or_else(|| Termination::quietly(EndedBy::Deaf), |subscriber| subscriber.ended())
    }

    /// Whether a notification that its own connection has heard comes from the shared listener, too.
    pub(super) fn is_delivered_elsewhere(&self, body: &[u8]) -> bool {
        let subscriber = self.entry.subscriber.get();
        subscriber
            .zip(channels::parse(body))
            .is_some_and(|(subscriber, (_, channel, _))| subscriber.delivers(channel))
    }
}
