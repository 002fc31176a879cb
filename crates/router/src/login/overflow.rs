//! Serves connections beyond `router.startups_max`, so that silent connections block no login or cancel request.
//!
//! Such a connection has little time to send its first packet, and less while others wait in the listen queue.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use super::Acceptor;
use super::capacity::Capacity;
use super::limits::{Slot, Slots};
use crate::wire::event_loop::Tcp;
use crate::wire::messages::Failure;
use crate::wire::socket::Socket;

/// The timeout for the first byte while other connections wait.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout for the TLS handshake and the first packet while other connections wait.
const FIRST_PACKET_TIMEOUT: Duration = Duration::from_millis(500);
/// The factor by which the timeouts are longer while no connection waits.
const UNCONTENDED_FACTOR: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The slot of a connection that has not sent its first packet.
pub(crate) enum StartupSlot {
    Regular(Slot),
    Overflow(Slot),
}

/// The overflow connections of all workers.
#[derive(Default)]
pub(super) struct Overflow {
    slots: Slots,
    /// Advances while no slot is free.
    contention: AtomicU64,
}

impl Acceptor {
    /// Waits until a slot is free. New connections remain in the listen queue, where they need no file descriptor.
    pub(crate) async fn wait_for_slot(&self) {
        let (startups, overflow) = (&self.admission.startups, &self.admission.overflow);
        loop {
            let capacity = Capacity::of(&self.worker.config());
            if startups.taken() < capacity.startups || overflow.slots.taken() < capacity.overflow {
                return;
            }
            overflow.contention.fetch_add(1, Ordering::Relaxed);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The slot for an accepted connection; `None` if the connection must be closed.
    pub(crate) fn take_slot(&self) -> Option<StartupSlot> {
        let capacity = Capacity::of(&self.worker.config());
        // Several listeners can have seen the same free slot.
        let overflow =
            || self.admission.overflow.slots.take(2 * capacity.overflow).map(StartupSlot::Overflow);
        self.admission.startups.take(capacity.startups).map(StartupSlot::Regular).or_else(overflow)
    }
}

impl Overflow {
    /// Runs `negotiate` on a connection; `None` if the client is too slow.
    pub(super) async fn serve<T>(
        &self,
        stream: Tcp,
        negotiate: impl AsyncFnOnce(Tcp) -> T,
    ) -> Option<T> {
        if self.within(FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await.is_none() {
            let hint =
                "Too many connections have not sent a startup packet. See router.startups_max.";
            let failure = Failure::new("53300", "sorry, too many clients already", hint);
            Socket::Tcp(stream).part(&failure.fatal(), Duration::ZERO).await;
            return None;
        }
        self.within(FIRST_PACKET_TIMEOUT, negotiate(stream)).await
    }

    async fn within<T>(&self, timeout: Duration, step: impl Future<Output = T>) -> Option<T> {
        let expired = async {
            let before = self.contention.load(Ordering::Relaxed);
            for _ in 0..UNCONTENDED_FACTOR {
                sleep(timeout).await;
                if self.contention.load(Ordering::Relaxed) != before {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            outcome = step => Some(outcome),
            () = expired => None,
        }
    }
}
