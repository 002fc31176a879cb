//! A server that shuts down asks again and again until everything is confirmed, which may wait for lost members.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::Instant;

/// How many times within [`WITHIN`] a server asks for a confirmation that only wants to shut down.
const MAX: u32 = 100;

/// See [`MAX`].
const WITHIN: Duration = Duration::from_secs(1);

/// Questions of a server that has nothing else to say.
pub(super) struct Pings {
    since: Instant,
    count: u32,
}

impl Pings {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), count: 0 }
    }

    /// It has something else to say.
    pub(super) fn clear(&mut self) {
        self.count = 0;
    }

    /// One more.
    ///
    /// # Errors
    /// The server wants to shut down.
    pub(super) fn add(&mut self) -> Result<()> {
        if self.count == 0 || self.since.elapsed() > WITHIN {
            *self = Self::new();
        }
        self.count += 1;
        if self.count > MAX {
            bail!("the server shuts down: it is let go");
        }
        Ok(())
    }
}
