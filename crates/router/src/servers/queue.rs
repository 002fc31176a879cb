//! The FIFO queue of clients that are waiting for a connection from a pool.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::isolation::Claim;
use super::pool::CheckoutError;

/// The checkout result that a waiting client receives from the pool.
pub(crate) type Grant = Result<Box<Connection>, CheckoutError>;

/// A client that is waiting for a connection.
pub(crate) struct Waiter {
    pub(crate) claim: Claim,
    pub(crate) since: Instant,
    pub(crate) timeout: Duration,
    /// How many later clients have received a connection that this one could not use.
    pub(crate) overtaken: Cell<usize>,
    grant: RefCell<Option<Grant>>,
    waker: RefCell<Option<Waker>>,
    is_queued: Cell<bool>,
}

/// All clients that wait for a pool.
#[derive(Default)]
pub(crate) struct Queue(RefCell<VecDeque<Rc<Waiter>>>);

impl Waiter {
    pub(crate) fn poll_grant(&self, cx: &mut Context<'_>) -> Poll<Grant> {
        match self.grant.take() {
            Some(grant) => Poll::Ready(grant),
            None => {
                self.waker.replace(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }

    fn give(&self, grant: Grant) {
        self.is_queued.set(false);
        self.grant.replace(Some(grant));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.borrow().len()
    }

    pub(crate) fn push(&self, claim: Claim, timeout: Duration) -> Rc<Waiter> {
        let (overtaken, grant, waker) = Default::default();
        let (since, is_queued) = (Instant::now(), Cell::new(true));
        let waiter = Rc::new(Waiter { claim, since, timeout, overtaken, grant, waker, is_queued });
        self.0.borrow_mut().push_back(Rc::clone(&waiter));
        waiter
    }

    pub(crate) fn get(&self, position: usize) -> Option<Rc<Waiter>> {
        self.0.borrow().get(position).cloned()
    }

    /// Removes the client at this position, and gives it a connection.
    pub(crate) fn serve(&self, position: usize, server: Box<Connection>) {
        if let Some(waiter) = self.0.borrow_mut().remove(position) {
            waiter.give(Ok(server));
        }
    }

    /// Removes the clients for which there is an error, in order of arrival.
    pub(crate) fn fail(&self, mut error: impl FnMut(&Waiter) -> Option<CheckoutError>) {
        self.0.borrow_mut().retain(|waiter| {
            let Some(error) = error(waiter) else { return true };
            waiter.give(Err(error));
            false
        });
    }

    /// Removes a client that no longer waits. Returns a grant that it has not taken.
    pub(crate) fn leave(&self, waiter: &Rc<Waiter>) -> Option<Grant> {
        if waiter.is_queued.take() {
            self.0.borrow_mut().retain(|other| !Rc::ptr_eq(other, waiter));
        }
        waiter.grant.take()
    }
}
