//! A worker's event loop: its tasks, their sockets, and the thread that drives both.
//!
//! The loop does only what forwarding a query requires: a readable socket wakes the one task that waits for it. Timers,
//! name resolution and other rare work are left to the agent's runtime, in whose context a worker runs.
//! `docs/decisions/032-router-event-loop.md` has the measurements.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mio::{Events, Registry, Token};
use slab::Slab;

mod run_queue;
mod sockets;
mod tasks;
#[cfg(test)]
mod tests;

use run_queue::{RunQueue, TaskWaker};
use sockets::Readiness;
pub(crate) use sockets::{Listener, Tcp, Unix};
use tasks::Tasks;

/// The maximum number of socket events per poll.
const EVENTS_MAX: usize = 1024;
/// The number of tasks that run before the sockets are polled again.
const STEPS_MAX: usize = 64;
/// The number of reads that a task may perform before it yields.
const READS_MAX: u32 = 128;
/// The token with which other threads wake the loop.
const BELL: Token = Token(usize::MAX);
/// The number of the main task.
const MAIN: usize = usize::MAX;

/// The state that the tasks of one thread share.
pub(crate) struct EventLoop {
    registry: Registry,
    sockets: RefCell<Slab<Rc<Readiness>>>,
    tasks: Tasks,
    /// The reads that the current task has left in its turn.
    reads_left: Cell<u32>,
}

/// Runs the future that `begin` returns to completion on this thread. The tasks that it spawned end with it.
///
/// # Errors
/// The event queue cannot be created, or fails.
pub(crate) fn run<F: Future>(begin: impl FnOnce(Rc<EventLoop>) -> F) -> io::Result<F::Output> {
    let mut poll = mio::Poll::new()?;
    let run_queue = Arc::new(RunQueue::new(mio::Waker::new(poll.registry(), BELL)?));
    let shared = Rc::new(EventLoop {
        registry: poll.registry().try_clone()?,
        sockets: RefCell::default(),
        tasks: Tasks::new(Arc::clone(&run_queue)),
        reads_left: Cell::new(0),
    });
    let mut main = pin!(begin(Rc::clone(&shared)));
    let (call, waker) = TaskWaker::new(MAIN, &run_queue);
    let mut events = Events::with_capacity(EVENTS_MAX);
    let mut due = Vec::new();
    let output = 'running: loop {
        let mut steps = 0;
        let patience = loop {
            if !run_queue.take_due(&mut due) {
                break None;
            }
            steps += due.len();
            for task in due.drain(..) {
                shared.reads_left.set(READS_MAX);
                if task != MAIN {
                    shared.tasks.step(task);
                    continue;
                }
                call.is_answered();
                if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&waker)) {
                    break 'running output;
                }
            }
            if steps >= STEPS_MAX {
                break Some(Duration::ZERO);
            }
        };
        match poll.poll(&mut events, patience) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            Ok(()) | Err(_) => run_queue.is_awake(),
        }
        let sockets = shared.sockets.borrow();
        for event in &events {
            if let Some(readiness) = sockets.get(event.token().0) {
                readiness.is_told(event);
            }
        }
    };
    shared.tasks.end();
    Ok(output)
}

impl EventLoop {
    /// Spawns a task. A panic ends only that task.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.add(Box::pin(task));
    }
}
