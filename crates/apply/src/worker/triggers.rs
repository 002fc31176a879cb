//! Tracks whether a trigger can fail when an applied transaction commits. If so, every transaction is applied row by
//! row, which fires the trigger earlier.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::session::{ApplySession, text};

/// The delay between a catalog change and the next check. The check reads all triggers, which is too expensive for
/// each statement of a migration. Until then, such a trigger fails at the commit.
const CHECK_DELAY: Duration = Duration::from_secs(1);

/// The result of the last check, and when the next check is due.
#[derive(Default)]
pub(super) struct DeferredTriggers {
    exist: bool,
    due: Option<Instant>,
}

impl DeferredTriggers {
    pub(super) fn exist(&self) -> bool {
        self.exist
    }

    pub(super) fn schedule_check(&mut self) {
        self.due.get_or_insert_with(|| Instant::now() + CHECK_DELAY);
    }

    pub(super) fn is_check_due(&self) -> bool {
        self.due.is_some_and(|due| due <= Instant::now())
    }

    /// Queries the triggers. A check that is not due yet remains scheduled.
    pub(super) async fn check(&mut self, session: &mut ApplySession) -> Result<()> {
        let rows = session.query(include_str!("sql/deferred_triggers.sql")).await?;
        let row = rows.first().context("the query for deferred triggers returned no row")?;
        self.exist = text(row, 0)? == "true";
        self.due.take_if(|due| *due <= Instant::now());
        Ok(())
    }
}
