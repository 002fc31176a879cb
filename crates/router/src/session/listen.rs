//! Moves a client's notification channels to a shared listener when its transaction ends, and back to its server
//! connection when a statement refers to them.
//!
//! PostgreSQL itself determines the effect of LISTEN, UNLISTEN, DISCARD and their rollback: the transaction runs on a
//! connection that listens on all of the client's channels, and the channels that remain afterwards are the client's.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::wire::backend;
use tokio::time::timeout;

use super::client::ClientStream;
use super::context::SessionContext;
use super::downstream::Action;
use crate::metrics::EndedBy;
use crate::servers::account::add;
use crate::servers::channels::{self, split_at};
use crate::servers::connection::{Connection, QueryError};
use crate::servers::session_entry::Termination;
use crate::servers::shared_listener::{SharedListener, SubscribeError};
use crate::servers::subscriber::{self, Subscriber};
use crate::wire::messages;

/// The pin reason that lasts only for the current transaction.
pub(super) const BORROWED: &str = "LISTEN, for the current transaction";
/// The pin reasons for channels that a shared listener cannot serve.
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
    /// The shared listener; the server connection no longer has any of the client's channels.
    Shared,
    /// The server connection, which is pinned for this reason.
    Kept(&'static str),
}

/// Transfers a client's channels between its server connection and a shared listener.
pub(crate) struct ChannelTransfer<'a> {
    pub(super) context: &'a SessionContext,
    /// The client's encoding.
    pub(super) encoding: Option<&'a String>,
    /// Whether the session uses a shared listener.
    pub(super) listens: &'a mut bool,
    pub(super) out: &'a mut Vec<u8>,
}

impl ChannelTransfer<'_> {
    /// Makes the checked-out connection listen on the client's channels.
    ///
    /// # Errors
    /// The connection was lost, and notifications may have been lost with it.
    pub(super) async fn take_channels(
        &mut self,
        server: &mut Connection,
    ) -> Result<(), Termination> {
        let Some(Subscription { subscriber, listener }) = subscription(self.context) else {
            return Ok(());
        };
        if server.node() != listener.node() {
            subscriber.passed.set(true);
            return Ok(());
        }
        match self.channels_to(server, &subscriber, &listener).await {
            Ok(true) => {
                self.context.entry.pin.set(Some(BORROWED));
                Ok(())
            }
            Ok(false) => Ok(()),
            Err(why) => {
                let failure = subscriber::lost(server.node(), &why.to_string());
                Err(Termination::telling(EndedBy::Deaf, &failure))
            }
        }
    }

    /// Transfers the client's channels from the shared listener to a connection, and returns whether it did.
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
                // The shared listener continues to serve the client.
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
        let patience = self.context.worker.servers.connect_timeout();
        match timeout(patience, ended).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => bail!("the shared listener has stopped"),
            Err(_) => bail!("no response within {patience:?}"),
        }
        subscriber.set_listener(None);
        subscriber.take_all(self.out);
        let heard = std::mem::take(&mut server.heard);
        let (before, behind) = split_at(heard, &listener.post, token).context(NO_TOKEN)?;
        let unlisten = format!("unlisten {}", synapsedb_pg::quote::ident(&listener.post));
        server.ask(&unlisten).await?;
        // Notifications and the tokens of other sessions may have arrived meanwhile.
        let more = std::mem::take(&mut server.heard);
        let no_token = |body: &bytes::Bytes| {
            channels::parse(body).is_none_or(|(_, channel, _)| channel != listener.post)
        };
        let before = before.into_iter().filter(only_here);
        server.heard = before.chain(behind).chain(more).filter(no_token).collect();
        forward_notifications(self.context, self.out, server);
        Ok(true)
    }

    /// Handles the end of a transaction on a connection that now listens on `found`. `pin` is any other reason to pin
    /// it. Returns the resulting pin reason.
    ///
    /// # Errors
    /// A connection was lost during the transfer, or the session would have to listen on two nodes.
    pub(super) async fn place_channels(
        &mut self,
        server: &mut Connection,
        is_pooled: bool,
        found: BTreeSet<String>,
        pin: Option<&'static str>,
    ) -> Result<Option<&'static str>, Termination> {
        let shared = subscription(self.context);
        if found.is_empty() && (shared.is_none() || pin.is_none() && self.fits_encoding(&shared)) {
            *self.listens = shared.is_some();
            return Ok(pin);
        }
        let deaf = |subscriber: &Subscriber, node, why: &str| {
            let failure = subscriber::lost(node, why);
            subscriber.end(EndedBy::Deaf, failure);
            subscriber.ended()
        };
        let node = server.node();
        if let Some(Subscription { subscriber, listener }) = &shared {
            if listener.node() != node {
                subscriber.end(EndedBy::Deaf, subscriber::elsewhere(listener.node(), node));
                return Err(subscriber.ended());
            }
            if pin.is_some() || !self.fits_encoding(&shared) {
                // A pinned connection takes over all of the client's channels.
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
        let max = self.context.worker.config().notifications_bytes_max;
        let subscriber = Rc::clone(
            self.context.entry.subscriber.get_or_init(|| Subscriber::new(&self.context.entry, max)),
        );
        match self.share_channels(server, &subscriber, found, is_pooled).await {
            Ok(ChannelOwner::Shared) => {
                *self.listens = true;
                Ok(None)
            }
            Ok(ChannelOwner::Kept(why)) => match subscription(self.context) {
                None => Ok(Some(why)),
                Some(Subscription { subscriber, listener }) => {
                    match self.channels_to(server, &subscriber, &listener).await {
                        Ok(true) => Ok(Some(why)),
                        Ok(false) => Err(deaf(&subscriber, node, NOT_TRANSFERRED)),
                        Err(why) => Err(deaf(&subscriber, node, &why.to_string())),
                    }
                }
            },
            Err(why) => Err(deaf(&subscriber, node, &why.to_string())),
        }
    }

    /// Whether the shared listener uses the client's encoding.
    fn fits_encoding(&self, shared: &Option<Subscription>) -> bool {
        shared.as_ref().is_none_or(|shared| shared.listener.encoding.as_ref() == self.encoding)
    }

    /// Hands channels from a connection to the shared listener.
    async fn share_channels(
        &mut self,
        server: &mut Connection,
        subscriber: &Rc<Subscriber>,
        found: BTreeSet<String>,
        pooled: bool,
    ) -> Result<ChannelOwner> {
        let config = &self.context.worker.config();
        if found.len() + subscriber.channels() > config.listen_channels_max {
            return Ok(ChannelOwner::Kept(TOO_MANY));
        }
        // A name that is not valid UTF-8 cannot be reproduced.
        if !pooled || found.iter().any(|name| name.contains('\u{fffd}')) {
            return Ok(ChannelOwner::Kept(OTHER_ENCODING));
        }
        let pool = self.context.account.pool(&self.context.worker.servers, &server.cancel.address);
        let Ok(listener) = pool.listener(&self.context.worker.servers, &self.context.account).await
        else {
            return Ok(ChannelOwner::Kept(NO_LISTENER));
        };
        if listener.encoding.as_ref() != self.encoding {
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
        // The listener has already delivered the notifications of the client's earlier channels.
        before.retain(|body| {
            channels::parse(body).is_none_or(|(_, channel, _)| !had.contains(channel))
        });
        server.heard = before;
        forward_notifications(self.context, self.out, server);
        subscriber.set_listener(Some(listener));
        server.ask("unlisten *").await?;
        server.heard.clear();
        // The cluster state may have changed meanwhile.
        self.context
            .worker
            .routes
            .interrupt_if_misrouted(&self.context.entry, &self.context.cluster().state.borrow());
        Ok(ChannelOwner::Shared)
    }
}

/// A client recognizes its own notifications by its process ID, which differs from the backend's.
pub(super) fn own_notification(
    context: &SessionContext,
    server: &Connection,
    body: &[u8],
) -> Action {
    let pid = body.first_chunk::<4>();
    if context.baseline.dedicated.is_some() || pid != server.cancel.data.first_chunk() {
        return Action::Pass;
    }
    let own = context.entry.client.pid.to_be_bytes();
    Action::Replace(messages::message(backend::NOTIFICATION_RESPONSE, &[&own, &body[4..]]))
}

/// Forwards the notifications that arrived during a query of the router's own.
pub(super) fn forward_notifications(
    context: &SessionContext,
    out: &mut Vec<u8>,
    server: &mut Connection,
) {
    for body in std::mem::take(&mut server.heard) {
        match own_notification(context, server, &body) {
            Action::Replace(message) => out.extend_from_slice(&message),
            Action::Pass | Action::Drop => {
                let tag = backend::NOTIFICATION_RESPONSE;
                messages::put_message(out, tag, &[&body]);
            }
        }
    }
}

fn subscription(context: &SessionContext) -> Option<Subscription> {
    let subscriber = context.entry.subscriber.get()?;
    Some(Subscription { subscriber: Rc::clone(subscriber), listener: subscriber.listener()? })
}

/// Whether notifications are queued for the client.
pub(super) fn has_notifications(context: &SessionContext) -> bool {
    context.entry.subscriber.get().is_some_and(|subscriber| subscriber.has_mail())
}

/// Moves queued notifications to the client's output, if the protocol state permits it.
pub(super) fn deliver_notifications(context: &SessionContext, client: &mut ClientStream) {
    let Some(subscriber) = context.entry.subscriber.get() else { return };
    if !subscriber.has_mail() || !client.unsent.is_empty() || client.responder.is_in_error() {
        return;
    }
    subscriber.take_some(&mut client.unsent);
    add(&context.account.counters.sent, client.unsent.len() as u64);
}

/// The channels of the session's pinned connection could not be determined.
pub(super) fn note_unknown_channels(context: &SessionContext, node: NodeId, why: &str) {
    if let Some(Subscription { subscriber, .. }) = subscription(context) {
        subscriber.has_lost(node, why);
    }
}

/// The termination of a session that has lost notifications.
pub(super) fn termination(context: &SessionContext) -> Termination {
    let subscriber = context.entry.subscriber.get();
    subscriber.map_or_else(|| Termination::quietly(EndedBy::Deaf), |subscriber| subscriber.ended())
}

/// Whether the shared listener also delivers this notification of the session's own connection.
pub(super) fn is_delivered_elsewhere(context: &SessionContext, body: &[u8]) -> bool {
    let subscriber = context.entry.subscriber.get();
    subscriber
        .zip(channels::parse(body))
        .is_some_and(|(subscriber, (_, channel, _))| subscriber.delivers(channel))
}
