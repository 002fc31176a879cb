//! The queue of tasks that are ready to run. Any thread can add to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The tasks that are ready to run, and the waker of the thread that runs them.
pub(crate) struct RunQueue {
    due: Mutex<Vec<usize>>,
    /// The thread waits for its sockets, or is about to.
    asleep: AtomicBool,
    thread: mio::Waker,
}

impl RunQueue {
    pub(crate) fn new(thread: mio::Waker) -> Self {
        Self { due: Mutex::default(), asleep: AtomicBool::new(false), thread }
    }

    fn ring(&self, task: usize) {
        self.due.lock().push(task);
        if self.asleep.load(Ordering::Acquire) && self.asleep.swap(false, Ordering::AcqRel) {
            // It fails only when the loop has ended: then nobody waits.
            let _ = self.thread.wake();
        }
    }

    /// Moves the tasks that are due into `due`, which must be empty. Whether there are any: if not, the thread may wait
    /// for its sockets, and whoever rings from now on wakes it.
    pub(crate) fn take_due(&self, due: &mut Vec<usize>) -> bool {
        let mut all = self.due.lock();
        std::mem::swap(&mut *all, due);
        if due.is_empty() {
            // Under the lock: who has rung before was seen, and who rings later sees this.
            self.asleep.store(true, Ordering::Release);
        }
        !due.is_empty()
    }

    /// The thread works again, and need not be woken.
    pub(crate) fn is_awake(&self) {
        self.asleep.store(false, Ordering::Release);
    }
}

/// Wakes one task.
pub(crate) struct TaskWaker {
    task: usize,
    /// It was called since it was run last.
    is_due: AtomicBool,
    run_queue: Arc<RunQueue>,
}

impl TaskWaker {
    /// A task's own, and what others call it by. It is due at once.
    pub(crate) fn new(task: usize, run_queue: &Arc<RunQueue>) -> (Arc<Self>, Waker) {
        let call = Arc::new(Self {
            task,
            is_due: AtomicBool::new(false),
            run_queue: Arc::clone(run_queue),
        });
        call.wake_by_ref();
        (Arc::clone(&call), Waker::from(call))
    }

    /// The task runs: calls from now on are new ones.
    pub(crate) fn is_answered(&self) {
        self.is_due.swap(false, Ordering::AcqRel);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_due.swap(true, Ordering::AcqRel) {
            self.run_queue.ring(self.task);
        }
    }
}
