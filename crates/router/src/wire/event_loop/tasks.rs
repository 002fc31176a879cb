//! The tasks of one thread.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::run_queue::{RunQueue, TaskWaker};

struct Task {
    work: Pin<Box<dyn Future<Output = ()>>>,
    call: Arc<TaskWaker>,
    waker: Waker,
}

pub(crate) struct Tasks {
    /// By their numbers; the one that runs is not in its place.
    all: RefCell<Slab<Option<Task>>>,
    run_queue: Arc<RunQueue>,
}

impl Tasks {
    pub(crate) fn new(run_queue: Arc<RunQueue>) -> Self {
        Self { all: RefCell::default(), run_queue }
    }

    pub(crate) fn add(&self, work: Pin<Box<dyn Future<Output = ()>>>) {
        let mut all = self.all.borrow_mut();
        let place = all.vacant_entry();
        let (call, waker) = TaskWaker::new(place.key(), &self.run_queue);
        place.insert(Some(Task { work, call, waker }));
    }

    /// Lets a task go on until it waits again. Its number may be that of one that has ended, or of its successor, which
    /// then looks once for nothing.
    pub(crate) fn step(&self, number: usize) {
        let place = self.all.borrow_mut().get_mut(number).and_then(Option::take);
        let Some(mut task) = place else { return };
        task.call.is_answered();
        let mut context = Context::from_waker(&task.waker);
        // A panic is told by the process's hook. What the task held is given back, and the others go on.
        let outcome = catch_unwind(AssertUnwindSafe(|| task.work.as_mut().poll(&mut context)));
        let mut all = self.all.borrow_mut();
        if matches!(outcome, Ok(Poll::Pending)) {
            all[number] = Some(task);
        } else {
            all.remove(number);
            // What it drops may begin other tasks.
            drop(all);
            drop(task);
        }
    }

    /// Ends them all.
    pub(crate) fn end(&self) {
        loop {
            let all = std::mem::take(&mut *self.all.borrow_mut());
            if all.is_empty() {
                return;
            }
        }
    }
}
