//! The FIFO queue of clients that are waiting for a connection from a pool.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use super::baseline::Baseline;
use super::connection::Connection;
use super::pool::CheckoutError;
use super::settings::Settings;

/// What a waiting client receives from the pool.
pub(crate) type Grant = Result<Box<Connection>, CheckoutError>;

/// A client that waits.
pub(crate) struct Waiter {
    pub(crate) baseline: Rc<Baseline>,
    pub(crate) wanted: Rc<Settings>,
    pub(crate) guarded: bool,
    pub(crate) since: Instant,
    /// So long it waits.
    pub(crate) patience: Duration,
    got: RefCell<Option<Grant>>,
    waker: RefCell<Option<Waker>>,
    standing: Cell<WaitState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitState {
    Waits,
    /// It waits no more, and its place in the queue is still there.
    Gone,
    /// It has no place in the queue.
    Out,
}

impl Waiter {
    pub(crate) fn new(
        baseline: &Rc<Baseline>,
        (wanted, guarded): (&Rc<Settings>, bool),
        patience: Duration,
    ) -> Rc<Self> {
        Rc::new(Self {
            baseline: Rc::clone(baseline),
            wanted: Rc::clone(wanted),
            guarded,
            since: Instant::now(),
            patience,
            got: RefCell::default(),
            waker: RefCell::default(),
            standing: Cell::new(WaitState::Out),
        })
    }

    pub(crate) fn give(&self, got: Grant) {
        *self.got.borrow_mut() = Some(got);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    pub(crate) fn poll_got(&self, cx: &mut Context<'_>) -> Poll<Grant> {
        match self.got.borrow_mut().take() {
            Some(got) => Poll::Ready(got),
            None => {
                *self.waker.borrow_mut() = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// All who wait for a pool.
#[derive(Default)]
pub(crate) struct Queue {
    places: RefCell<VecDeque<Rc<Waiter>>>,
    /// Places of those who wait no more.
    gone: Cell<usize>,
}

impl Queue {
    /// Whether nobody waits; somebody who has left may count as waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.places.borrow().is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.places.borrow().len() - self.gone.get()
    }

    pub(crate) fn push(&self, waiter: &Rc<Waiter>) {
        waiter.standing.set(WaitState::Waits);
        self.places.borrow_mut().push_back(Rc::clone(waiter));
    }

    /// Who has waited longest, and stays in the queue.
    pub(crate) fn first(&self) -> Option<Rc<Waiter>> {
        loop {
            let first = self.places.borrow().front().cloned()?;
            if first.standing.get() == WaitState::Waits {
                return Some(first);
            }
            self.pop();
        }
    }

    /// Takes the first one out.
    pub(crate) fn pop(&self) {
        if let Some(first) = self.places.borrow_mut().pop_front() {
            self.is_out(&first);
        }
    }

    /// Takes everybody out.
    pub(crate) fn take(&self) -> VecDeque<Rc<Waiter>> {
        let all = std::mem::take(&mut *self.places.borrow_mut());
        all.iter().for_each(|waiter| self.is_out(waiter));
        all
    }

    fn is_out(&self, waiter: &Waiter) {
        if waiter.standing.replace(WaitState::Out) == WaitState::Gone {
            self.gone.set(self.gone.get() - 1);
        }
    }

    /// This one waits no more. What it was given and has not taken.
    pub(crate) fn leave(&self, waiter: &Waiter) -> Option<Grant> {
        if waiter.standing.get() == WaitState::Waits {
            waiter.standing.set(WaitState::Gone);
            self.gone.set(self.gone.get() + 1);
        }
        waiter.got.borrow_mut().take()
    }
}
