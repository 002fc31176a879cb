//! Buffers a client's notifications from a shared listener until they can be sent.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use synapsedb_core::ids::NodeId;

use super::session_entry::{EndRequest, SessionEntry, Termination};
use super::shared_listener::SharedListener;
use crate::metrics::EndedBy;
use crate::wire::messages::Failure;

/// The number of bytes written at a time, but at least one notification.
const PART_BYTES: usize = 64 * 1024;

/// The notification state of a session, created at its first LISTEN.
pub(crate) struct Subscriber {
    entry: Weak<SessionEntry>,
    pid: u32,
    /// The listener for the client's channels; `None` if the client has none, or they are on its own server connection.
    listener: RefCell<Option<Rc<SharedListener>>>,
    /// The undelivered notifications.
    mail: RefCell<VecDeque<Rc<[u8]>>>,
    /// The total size of the undelivered notifications.
    bytes: Cell<usize>,
    bytes_max: usize,
    /// The channels could not be moved to the connection of the current transaction.
    pub(crate) passed: Cell<bool>,
    /// Why the session must end.
    deaf: RefCell<Option<(EndedBy, Failure)>>,
}

impl Subscriber {
    pub(crate) fn new(entry: &Rc<SessionEntry>, bytes_max: usize) -> Rc<Self> {
        Rc::new(Self {
            entry: Rc::downgrade(entry),
            pid: entry.client.pid,
            listener: RefCell::default(),
            mail: RefCell::default(),
            bytes: Cell::new(0),
            bytes_max,
            passed: Cell::new(false),
            deaf: RefCell::default(),
        })
    }

    /// The client's number.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// The listener that has the channels.
    pub(crate) fn listener(&self) -> Option<Rc<SharedListener>> {
        self.listener.borrow().clone()
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.listener.borrow().is_some()
    }

    pub(crate) fn set_listener(&self, listener: Option<Rc<SharedListener>>) {
        *self.listener.borrow_mut() = listener;
    }

    /// The number of channels that the client has on the listener.
    pub(crate) fn channels(&self) -> usize {
        self.listener.borrow().as_ref().map_or(0, |listener| listener.count_of(self.pid))
    }

    /// Whether a channel is delivered through the listener.
    pub(crate) fn delivers(&self, channel: &str) -> bool {
        self.listener.borrow().as_ref().is_some_and(|listener| listener.delivers(self.pid, channel))
    }

    /// Queues a notification for the client, as a complete message.
    pub(crate) fn tell(&self, message: &Rc<[u8]>) {
        if self.deaf.borrow().is_some() {
            return;
        }
        let bytes = self.bytes.get() + message.len();
        if bytes > self.bytes_max {
            self.end(EndedBy::Deaf, overrun(self.bytes_max));
            return;
        }
        self.bytes.set(bytes);
        self.mail.borrow_mut().push_back(Rc::clone(message));
        if let Some(entry) = self.entry.upgrade() {
            entry.wake();
        }
    }

    pub(crate) fn has_mail(&self) -> bool {
        !self.mail.borrow().is_empty()
    }

    /// Moves some of the queued notifications to the output.
    pub(crate) fn take_some(&self, out: &mut Vec<u8>) {
        let mut mail = self.mail.borrow_mut();
        while out.len() < PART_BYTES
            && let Some(message) = mail.pop_front()
        {
            self.bytes.set(self.bytes.get() - message.len());
            out.extend_from_slice(&message);
        }
        if mail.is_empty() {
            *mail = VecDeque::new();
        }
    }

    /// Moves all queued notifications to the output.
    pub(crate) fn take_all(&self, out: &mut Vec<u8>) {
        for message in std::mem::take(&mut *self.mail.borrow_mut()) {
            out.extend_from_slice(&message);
        }
        self.bytes.set(0);
    }

    /// Ends the session, because it no longer receives the notifications that it should.
    pub(crate) fn end(&self, by: EndedBy, failure: Failure) {
        self.tell_end(EndRequest::Deaf, by, failure);
    }

    /// Handles the loss of the shared connection.
    pub(crate) fn has_lost(&self, node: NodeId, why: &str) {
        self.tell_end(EndRequest::Missed, EndedBy::Deaf, lost(node, why));
    }

    fn tell_end(&self, end: EndRequest, by: EndedBy, failure: Failure) {
        self.deaf.borrow_mut().get_or_insert((by, failure));
        if let Some(entry) = self.entry.upgrade() {
            entry.tell(end);
        }
    }

    /// How the session ends.
    pub(crate) fn ended(&self) -> Termination {
        match &*self.deaf.borrow() {
            Some((by, failure)) => Termination::telling(*by, failure),
            None => Termination::quietly(EndedBy::Deaf),
        }
    }

    /// Unsubscribes from the listener when the session ends.
    pub(crate) fn leave(&self) {
        if let Some(listener) = self.listener.take() {
            listener.leave(self.pid);
        }
    }
}

const MISSED: &str =
    "Connect again, LISTEN again, and then check for changes that might have been missed.";

/// The error for a lost listening connection.
pub(crate) fn lost(node: NodeId, why: &str) -> Failure {
    Failure {
        sqlstate: "57P01",
        message: format!(
            "terminating connection because its shared LISTEN connection to node {node} was lost: {why}"
        ),
        hint: MISSED.to_owned(),
    }
}

/// The error for a session that has started to listen on another node.
pub(crate) fn elsewhere(from: NodeId, to: NodeId) -> Failure {
    Failure {
        sqlstate: "57P01",
        message: format!(
            "terminating connection because the session was listening on node {from} and has started to listen on \
             node {to}"
        ),
        hint: MISSED.to_owned(),
    }
}

fn overrun(bytes_max: usize) -> Failure {
    Failure {
        sqlstate: "53400",
        message: format!(
            "terminating connection because more than {bytes_max} bytes of notifications are queued for the client"
        ),
        hint: format!(
            "Read notifications faster, end transactions sooner, or raise router.notifications_bytes_max. {MISSED}"
        ),
    }
}
