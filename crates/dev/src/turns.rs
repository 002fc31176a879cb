//! How many tests with servers run at a time, and how long each has taken.
//!
//! The test runner may start more tests than the machine can handle, so tests that wait for their module's cluster do
//! not block others. A test holds its turn from the start of its first server until its thread ends.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// How many tests with servers run at a time. The default is the number of processors: the tests keep them busy, and
/// each further cluster adds its heartbeats and polling to the load. It is at least 2.
const TURNS: &str = "SYNAPSEDB_TEST_CLUSTERS";
/// The file that gets a line `SECONDS NAME` for each of these tests when it has ended.
const TIMES: &str = "SYNAPSEDB_TEST_TIMES";

static TESTS: Mutex<Tests> = Mutex::new(Tests { running: 0, waiting: BTreeSet::new() });
static CHANGED: Condvar = Condvar::new();

thread_local! {
    static TURN: Turn = Turn::wait();
}

/// The running and the waiting tests. Tests start in name order, so the tests of one module run consecutively and few
/// shared clusters exist at a time.
struct Tests {
    running: usize,
    waiting: BTreeSet<String>,
}

/// Waits until this thread may run servers. The thread then keeps its turn.
pub(crate) fn take() {
    TURN.with(|_| ());
}

/// The turn of one test.
struct Turn {
    name: String,
    began: Instant,
}

impl Turn {
    fn wait() -> Self {
        let max = at_most();
        // The test runner names a test's thread after the test. The names of other threads need not be unique.
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("a test without a name").to_owned();
        let place = format!("{name} {:?}", thread.id());
        let mut tests = TESTS.lock();
        tests.waiting.insert(place.clone());
        let waits =
            |tests: &mut Tests| tests.running >= max || tests.waiting.first() != Some(&place);
        CHANGED.wait_while(&mut tests, waits);
        tests.waiting.remove(&place);
        tests.running += 1;
        // Another waiting test may be able to start too.
        CHANGED.notify_all();
        Self { name, began: Instant::now() }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        TESTS.lock().running -= 1;
        CHANGED.notify_all();
        let Some(file) = std::env::var_os(TIMES) else { return };
        let line = format!("{:.1} {}\n", self.began.elapsed().as_secs_f64(), self.name);
        // A single write, because other threads also append to the file.
        let file = OpenOptions::new().create(true).append(true).open(file);
        if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
            eprintln!("the time of {} is not noted: {error}", self.name);
        }
    }
}

fn at_most() -> usize {
    let given = std::env::var(TURNS).ok().and_then(|text| text.parse().ok());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    given.unwrap_or(processors.max(2)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_acquires_at_most_one_turn() {
        let running = || TESTS.lock().running;
        let in_turn = std::thread::spawn(move || {
            take();
            let first = running();
            take();
            (first, running())
        });
        assert!(matches!(in_turn.join(), Ok((first, second)) if first == second && first > 0));
    }
}
