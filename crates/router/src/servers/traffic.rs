//! Traffic counters by endpoint and node, updated by one worker and read for monitoring.
//!
//! The counters are plain cells in arrays and never read the clock, so a transaction costs only a few additions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;

use super::account::add;
use crate::config::Endpoint;

/// The number of histogram buckets, excluding the last, which is unbounded.
pub(crate) const BUCKETS: usize = 24;
/// The bound of the first bucket; each further bound is twice the previous one.
const FIRST_BOUND_US: u64 = 16;

/// A histogram of durations.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [Cell<u64>; BUCKETS + 1],
    sum_us: Cell<u64>,
}

/// A snapshot of a histogram.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    pub(crate) counts: [u64; BUCKETS + 1],
    pub(crate) sum_us: u64,
}

impl Histogram {
    pub(crate) fn note(&self, took: Duration) {
        let us = took.as_micros() as u64;
        add(&self.counts[bucket(us)], 1);
        add(&self.sum_us, us);
    }

    fn times(&self) -> Times {
        let mut counts = [0; BUCKETS + 1];
        for (count, cell) in counts.iter_mut().zip(&self.counts) {
            *count = cell.get();
        }
        Times { counts, sum_us: self.sum_us.get() }
    }
}

/// The bucket of a duration: the first whose bound is not shorter.
fn bucket(us: u64) -> usize {
    let doublings = u64::BITS - (us.saturating_sub(1) / FIRST_BOUND_US).leading_zeros();
    (doublings as usize).min(BUCKETS)
}

/// The bound of a bucket in seconds. The last bound is infinite, as in the metrics exposition format.
pub(crate) fn bound_seconds(bucket: usize) -> f64 {
    if bucket < BUCKETS { (FIRST_BOUND_US << bucket) as f64 / 1e6 } else { f64::MAX }
}

impl Times {
    pub(crate) fn add(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.sum_us += other.sum_us;
    }
}

/// The transactions of one endpoint on one node.
#[derive(Debug)]
pub(crate) struct Flow {
    endpoint: Endpoint,
    node: NodeId,
    current: Cell<u64>,
    current_max: Cell<u64>,
    total: Cell<u64>,
    received: Cell<u64>,
    sent: Cell<u64>,
    durations: Histogram,
}

impl Flow {
    /// Records the checkout of a server connection.
    pub(crate) fn begin(&self) {
        add(&self.total, 1);
        add(&self.current, 1);
        self.current_max.set(self.current_max.get().max(self.current.get()));
    }

    /// Records the release of a server connection, with the bytes received from and sent to the client.
    pub(crate) fn end(&self, received: u64, sent: u64) {
        self.current.set(self.current.get().saturating_sub(1));
        add(&self.received, received);
        add(&self.sent, sent);
    }

    /// Records how long a transaction held a server connection.
    pub(crate) fn note(&self, took: Duration) {
        self.durations.note(took);
    }

    fn totals(&self) -> FlowTotals {
        FlowTotals {
            endpoint: self.endpoint,
            node: self.node,
            counts: FlowCounts {
                current: self.current.get(),
                current_max: self.current_max.get(),
                total: self.total.get(),
                received: self.received.get(),
                sent: self.sent.get(),
            },
            durations: self.durations.times(),
        }
    }
}

/// A snapshot of a flow.
#[derive(Clone, Debug)]
pub(crate) struct FlowTotals {
    pub(crate) endpoint: Endpoint,
    pub(crate) node: NodeId,
    pub(crate) counts: FlowCounts,
    pub(crate) durations: Times,
}

/// The counters of a flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FlowCounts {
    /// Clients that have a server connection now.
    pub(crate) current: u64,
    /// The peak number; for several workers, the sum of their peaks.
    pub(crate) current_max: u64,
    /// The number of checkouts.
    pub(crate) total: u64,
    /// Bytes from clients, in completed checkouts.
    pub(crate) received: u64,
    /// Bytes to clients, in completed checkouts.
    pub(crate) sent: u64,
}

impl FlowCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.current += other.current;
        self.current_max += other.current_max;
        self.total += other.total;
        self.received += other.received;
        self.sent += other.sent;
    }
}

/// All traffic of a worker.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    flows: RefCell<Vec<Rc<Flow>>>,
    waits: [Histogram; Endpoint::COUNT],
}

impl Traffic {
    /// Each node has one flow per endpoint.
    pub(crate) fn flow(&self, endpoint: Endpoint, node: NodeId) -> Rc<Flow> {
        let mut flows = self.flows.borrow_mut();
        let known = flows.iter().find(|flow| flow.node == node && flow.endpoint == endpoint);
        if let Some(flow) = known {
            return Rc::clone(flow);
        }
        let flow = Rc::new(Flow {
            endpoint,
            node,
            current: Cell::default(),
            current_max: Cell::default(),
            total: Cell::default(),
            received: Cell::default(),
            sent: Cell::default(),
            durations: Histogram::default(),
        });
        flows.push(Rc::clone(&flow));
        flow
    }

    /// Records how long a client has waited for a server connection.
    pub(crate) fn waited(&self, endpoint: Endpoint, took: Duration) {
        self.waits[endpoint as usize].note(took);
    }

    pub(crate) fn flows(&self) -> Vec<FlowTotals> {
        self.flows.borrow().iter().map(|flow| flow.totals()).collect()
    }

    /// How long clients have waited, by endpoint.
    pub(crate) fn waits(&self) -> [Times; Endpoint::COUNT] {
        std::array::from_fn(|place| self.waits[place].times())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_in_the_first_bucket_that_holds_it() {
        for (us, expected) in
            [(0, 0), (1, 0), (16, 0), (17, 1), (32, 1), (33, 2), (1_000, 6), (u64::MAX, BUCKETS)]
        {
            let place = bucket(us);
            assert_eq!(place, expected, "{us}");
            assert!(bound_seconds(place) >= us as f64 / 1e6);
        }
        let histogram = Histogram::default();
        histogram.note(Duration::from_millis(1));
        histogram.note(Duration::from_secs(3_600));
        let mut times = histogram.times();
        times.add(&histogram.times());
        assert_eq!((times.counts[6], times.counts[BUCKETS]), (2, 2));
        assert_eq!(times.sum_us, 2 * 3_600_001_000);
    }
}
