//! The audit log: one line for each administrative action or failed authentication, under the log target `audit`.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The log target of all entries.
pub const TARGET: &str = "audit";
/// The length at which an escaped value is truncated.
const VALUE_BYTES_MAX: usize = 256;
/// A [`Limiter`] logs this many entries per interval.
const ENTRIES_MAX: u32 = 30;
const INTERVAL: Duration = Duration::from_secs(10);

/// An event with its fields, formatted as `event key="value" …`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Entry {
    event: &'static str,
    fields: String,
}

/// Limits the rate of one kind of entry, and logs the number of suppressed entries at the end of each interval.
#[derive(Clone, Debug, Default)]
pub struct Limiter(Arc<Mutex<Window>>);

#[derive(Debug, Default)]
struct Window {
    ends_at: Option<Instant>,
    logged: u32,
    suppressed: u64,
    is_report_scheduled: bool,
}

impl Entry {
    /// An entry without fields.
    pub fn new(event: &'static str) -> Self {
        Self { event, fields: String::new() }
    }

    /// Appends a field. The value can come from a client, but must not be a secret.
    pub fn field(mut self, key: &'static str, value: impl Display) -> Self {
        self.fields.extend([" ", key, "=\""]);
        let start = self.fields.len();
        for letter in value.to_string().chars() {
            if self.fields.len() - start >= VALUE_BYTES_MAX {
                self.fields.push_str("...");
                break;
            }
            match letter {
                '\'' => self.fields.push(letter),
                _ => self.fields.extend(letter.escape_debug()),
            }
        }
        self.fields.push('"');
        self
    }

    /// Appends a field if it has a value.
    pub fn optional(self, key: &'static str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.field(key, value),
            None => self,
        }
    }

    /// Writes the entry to the agent's log.
    pub fn log(self) {
        tracing::info!(target: TARGET, "{self}");
    }
}

impl Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.event, self.fields)
    }
}

impl Limiter {
    /// Logs the entry, or only counts it if the limit has been reached.
    pub fn log(&self, entry: Entry) {
        let mut window = self.0.lock();
        let Some(remaining) = window.count(Instant::now()) else {
            drop(window);
            return entry.log();
        };
        if !window.is_report_scheduled {
            let (limiter, event) = (self.clone(), entry.event);
            // Not every caller has a runtime with timers. At most one thread exists at a time.
            let thread = std::thread::Builder::new().name("audit".to_owned()).spawn(move || {
                std::thread::sleep(remaining);
                limiter.report(event);
            });
            window.is_report_scheduled = thread.is_ok();
        }
    }

    fn report(&self, event: &str) {
        let count = {
            let mut window = self.0.lock();
            window.is_report_scheduled = false;
            std::mem::take(&mut window.suppressed)
        };
        Entry::new("entries suppressed").field("event", event).field("count", count).log();
    }
}

impl Window {
    /// Counts an entry. Returns the rest of the interval if the entry must be suppressed.
    fn count(&mut self, now: Instant) -> Option<Duration> {
        if self.ends_at.is_none_or(|end| end <= now) {
            (self.ends_at, self.logged) = (Some(now + INTERVAL), 0);
        }
        if self.logged < ENTRIES_MAX {
            self.logged += 1;
            return None;
        }
        self.suppressed += 1;
        self.ends_at.map(|end| end - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_escaped_and_truncated() {
        let entry = Entry::new("event").field("role", "ö'\" a=\\\r\n\u{1b}\u{2028}\u{202e}");
        assert_eq!(entry.to_string(), r#"event role="ö'\" a=\\\r\n\u{1b}\u{2028}\u{202e}""#);
        let long = Entry::new("event").field("role", "\"".repeat(10_000));
        assert_eq!(long.to_string(), format!("event role=\"{}...\"", "\\\"".repeat(128)));
    }

    #[test]
    fn each_interval_has_its_own_limit() {
        let (mut window, start) = (Window::default(), Instant::now());
        let logged = [start, start + INTERVAL / 2, start + INTERVAL]
            .map(|now| (0..100).filter(|_| window.count(now).is_none()).count());
        assert_eq!((logged, window.suppressed), ([30, 0, 30], 240));
    }
}
