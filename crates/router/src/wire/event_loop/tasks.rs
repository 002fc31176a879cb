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
    /// Indexed by task number. The running task is removed from its slot.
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

    /// Runs a task until it waits again. The number can belong to a finished task, or to its successor, which then gets
    /// a spurious poll.
    pub(crate) fn step(&self, number: usize) {
        let place = self.all.borrow_mut().get_mut(number).and_then(Option::take);
        let Some(mut task) = place else { return };
        task.call.is_answered();
        let mut context = Context::from_waker(&task.waker);
        // The process's hook reports a panic. The task's resources are released, and the other tasks continue.
        let outcome = catch_unwind(AssertUnwindSafe(|| task.work.as_mut().poll(&mut context)));
        let mut all = self.all.borrow_mut();
        if matches!(outcome, Ok(Poll::Pending)) {
            all[number] = Some(task);
        } else {
            all.remove(number);
            // Dropping the task may spawn other tasks.
            drop(all);
            drop(task);
        }
    }

    /// Drops all tasks.
    pub(crate) fn end(&self) {
        loop {
            let all = std::mem::take(&mut *self.all.borrow_mut());
            if all.is_empty() {
                return;
            }
        }
    }
}
