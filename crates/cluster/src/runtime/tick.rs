//! Timer coalescing for the loops of this process. Work that is due at about the same time shares one wake-up.
//! Otherwise an idle agent would wake up separately for each loop, and a wake-up costs more than most checks.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, Sleep, sleep_until};

/// The interval between shared wake-up times.
const STEP: Duration = Duration::from_millis(50);

/// The clock of leases, in milliseconds. It is never set, and keeps running while the machine is suspended.
pub fn lease_clock_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// Sleeps for about `pause`, until the nearest shared wake-up time. A pause shorter than a step is exact.
pub fn rest(pause: Duration) -> Sleep {
    sleep_until(after(Instant::now(), pause))
}

/// The shared wake-up time nearest to `now + pause`, or exactly that time if `pause` is shorter than a step.
pub fn after(now: Instant, pause: Duration) -> Instant {
    let due = now + pause;
    if pause < STEP {
        return due;
    }
    let clock = clock_gettime(ClockId::Monotonic);
    let clock = Duration::new(clock.tv_sec as u64, clock.tv_nsec as u32);
    let at = clock + due.saturating_duration_since(Instant::now()) + phase();
    let over = Duration::from_nanos((at.as_nanos() % STEP.as_nanos()) as u64);
    if over < STEP / 2 { due - over } else { due + (STEP - over) }
}

/// This process's offset of the wake-up times, so that the agents on a host do not all wake up simultaneously.
fn phase() -> Duration {
    Duration::from_millis(u64::from(std::process::id()) * 17 % STEP.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_loops_align_their_wakeups_and_keep_their_average_period() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let mut ends = Vec::new();
        for phase in 0..50 {
            let mut at = now + ms(phase);
            for _ in 0..10 {
                // Each iteration also takes time.
                at = after(at + ms(2), ms(250));
            }
            let took = at - (now + ms(phase));
            assert!((ms(2_470)..=ms(2_530)).contains(&took), "ten times 250 ms took {took:?}");
            ends.push(at);
        }
        ends.sort();
        let apart = ends.windows(2).filter(|pair| pair[1] - pair[0] > ms(5)).count();
        assert!(apart <= 1, "fifty loops end at {} moments", apart + 1);
    }

    #[test]
    fn a_short_pause_is_exact_and_an_aligned_pause_never_ends_immediately() {
        let now = Instant::now();
        assert_eq!(after(now, Duration::from_millis(7)), now + Duration::from_millis(7));
        assert!(after(now, STEP) > now + STEP / 3);
    }
}
