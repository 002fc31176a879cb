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
            // This fails only if the loop has ended, and so is not waiting.
            let _ = self.thread.wake();
        }
    }

    /// Moves the ready tasks into `due`, which must be empty, and returns whether there are any. If not, the thread may
    /// wait for its sockets, and any later wakeup interrupts that wait.
    pub(crate) fn take_due(&self, due: &mut Vec<usize>) -> bool {
        let mut all = self.due.lock();
        std::mem::swap(&mut *all, due);
        if due.is_empty() {
            // Under the lock, earlier wakeups have been seen, and later ones see this flag.
            self.asleep.store(true, Ordering::Release);
        }
        !due.is_empty()
    }

    /// The thread is running again, and need not be woken.
    pub(crate) fn is_awake(&self) {
        self.asleep.store(false, Ordering::Release);
    }
}

/// Wakes one task.
pub(crate) struct TaskWaker {
    task: usize,
    /// The task was woken since it last ran.
    is_due: AtomicBool,
    run_queue: Arc<RunQueue>,
}

impl TaskWaker {
    /// Creates a task's state and its waker. The task is ready immediately.
    pub(crate) fn new(task: usize, run_queue: &Arc<RunQueue>) -> (Arc<Self>, Waker) {
        let call = Arc::new(Self {
            task,
            is_due: AtomicBool::new(false),
            run_queue: Arc::clone(run_queue),
        });
        call.wake_by_ref();
        (Arc::clone(&call), Waker::from(call))
    }

    /// The task is running, so later wakeups count as new.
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
