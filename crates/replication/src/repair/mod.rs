//! Background checks and repairs: conflicts with local writes that were decoded late, foreign key violations,
//! quarantined changes, divergent rows, sequences and roles.

pub(crate) mod api;
pub(crate) mod foreign_keys;
pub(crate) mod gaps;
pub(crate) mod globals;
pub(crate) mod obsolete;
pub(crate) mod quarantine;
pub(crate) mod recheck;
pub(crate) mod sequences;
pub(crate) mod verify;

use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use super::apply::is_passing;

/// How often is told of what the upkeep cannot do.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The least pause between two looks at what PostgreSQL tells nobody of.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How many times as long as a look has taken the pause is: where there are tens of thousands of objects, the server
/// has other things to do.
const PAUSE: u32 = 20;
/// The longest pause: a single look may have met a machine that stood still.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long to wait after a look that took so long. What was done about it does not count: a tablespace waits for a
/// checkpoint, and there may be thousands of new sequences.
fn pause_after(looked: Duration) -> Duration {
    (looked * PAUSE).clamp(LOOK_EVERY, PAUSE_MAX)
}

/// What the server answered; `None` if it refused, such as for a lock that somebody holds: that is tried again.
fn unless_refused<T>(answer: Result<T, tokio_postgres::Error>) -> Result<Option<T>> {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let error = match answer {
        Ok(answer) => return Ok(Some(answer)),
        Err(error) => error,
    };
    let Some(refusal) = error.as_db_error() else { return Err(error.into()) };
    let mut warned_at = WARNED_AT.lock();
    if !is_passing(refusal.code().code())
        && warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL)
    {
        *warned_at = Some(Instant::now());
        tracing::warn!("could not run a maintenance statement, retrying: {refusal}");
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_look_does_not_stop_the_upkeep_for_minutes() {
        assert_eq!(pause_after(Duration::ZERO), LOOK_EVERY);
        assert_eq!(pause_after(Duration::from_millis(100)), Duration::from_secs(2));
        assert_eq!(pause_after(Duration::from_secs(15)), PAUSE_MAX);
    }
}
