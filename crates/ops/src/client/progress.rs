//! Progress reports of blocking operations.

use std::time::{Duration, Instant};

/// Errors are expected for this long, for example while a server restarts.
const QUIET_PERIOD: Duration = Duration::from_secs(15);

/// The receiver of progress messages.
pub trait Progress {
    /// Replaces the description of the current activity.
    fn report(&mut self, activity: &str);

    /// Reports something that must remain visible after the operation.
    fn warn(&mut self, message: &str) {
        tracing::warn!("{message}");
    }
}

/// Describes a wait, and adds its reason once it takes unusually long.
pub(crate) fn waiting(what: &str, reason: &anyhow::Error, since: Instant) -> String {
    if since.elapsed() < QUIET_PERIOD { what.to_owned() } else { format!("{what}: {reason:#}") }
}
