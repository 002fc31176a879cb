//! Decides whether this node archives WAL. On the Raft leader, starts the automatic backups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use time::OffsetDateTime;

use super::body::ArchiveBody;
use super::config::Config;
use super::context::BackupContext;
use super::create::{self, Trigger};
use super::peer_calls;
use super::status::BackupStatus;
use super::timestamps::TimeOfDay;

const INTERVAL: Duration = Duration::from_secs(3);
/// How long the archiving node may be unavailable. A takeover costs a full backup, which a restart should not cause.
const TAKEOVER_AFTER: Duration = Duration::from_secs(17);
/// How long archiving may fail while another node can write. The delay lets the archiver retry after a store outage.
const HANDOVER_AFTER: Duration = Duration::from_secs(5);
/// The delay from agent startup to the first scheduled backup, so that all nodes have reported their backups.
const STARTUP_DELAY: Duration = Duration::from_secs(15);
/// The pause after a failed backup. It doubles with each further failure.
const RETRY_DELAY: Duration = Duration::from_secs(15);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The reason for an automatic backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    ArchiverLost,
    /// The archiving node cannot write to the store, but the given node can.
    ArchiverFailing(NodeId),
    /// The archive of the given node has a gap.
    Gap(NodeId),
    Schedule,
}

/// The last automatic backup, as long as its reason persists.
struct Attempt {
    reason: Reason,
    active_at: Instant,
    retry_delay: Duration,
}

struct Scheduler {
    context: Arc<BackupContext>,
    started_at: Instant,
    attempt: Option<Attempt>,
    has_substitute_since: Option<Instant>,
}

pub(super) async fn run(context: Arc<BackupContext>) -> Result<()> {
    let mut scheduler = Scheduler {
        context: context.clone(),
        started_at: Instant::now(),
        attempt: None,
        has_substitute_since: None,
    };
    let (mut available, mut unlisted) = (context.peers.others(), None);
    loop {
        let _ = tokio::time::timeout(INTERVAL, context.listed.notified()).await;
        if available.iter().any(|node| !context.is_available(*node)) {
            // The node may have completed a backup since its last report.
            context.list_requested.notify_one();
        }
        available = context.peers.others();
        available.retain(|node| context.is_available(*node));
        peer_calls::refresh(&context).await;
        let previous = std::mem::replace(&mut unlisted, context.status.lock().unlisted());
        if unlisted != previous && !context.sees_all_stores() {
            // The listing shows whether the hosts share the store.
            context.list_requested.notify_one();
        }
        watch_archiver(&context);
        update_archiving(&context).await;
        context.update_metrics();
        if context.raft.is_leader() {
            scheduler.start_if_needed().await;
        }
    }
}

fn watch_archiver(context: &BackupContext) {
    let mut status = context.status.lock();
    let is_lost = status.newest().is_some_and(|newest| !context.can_archive(newest.source));
    status.archiver_lost_at = is_lost.then(|| status.archiver_lost_at.unwrap_or_else(Instant::now));
}

/// The source of the newest backup archives its WAL. A backup in progress starts archiving itself.
async fn update_archiving(context: &BackupContext) {
    let decide = |status: &BackupStatus| {
        let is_source = status.newest().is_some_and(|newest| newest.source == context.source());
        (status.is_listed && status.running.is_none()).then_some(is_source)
    };
    let Some(is_wanted) = decide(&context.status.lock()) else { return };
    // The old archive must reach the start of the new one, or the time in between would not be recoverable.
    if !is_wanted && !context.archive_now().await {
        return;
    }
    let mut status = context.status.lock();
    if decide(&status) == Some(is_wanted) {
        context.set_wanted(is_wanted);
        if !is_wanted {
            (status.gap, status.archive_error) = (None, None);
        }
    }
}

impl Scheduler {
    async fn start_if_needed(&mut self) {
        let status = self.context.status();
        if status.running.is_some() {
            if let Some(attempt) = &mut self.attempt {
                attempt.active_at = Instant::now();
            }
            return;
        }
        let reason = self.reason(&status.archive).await;
        self.attempt.take_if(|attempt| Some(attempt.reason) != reason);
        let Some(reason) = reason else { return };
        let retry_delay = match &self.attempt {
            Some(attempt) if attempt.active_at.elapsed() < attempt.retry_delay => return,
            Some(attempt) => (attempt.retry_delay * 2).min(RETRY_DELAY_MAX),
            None => RETRY_DELAY,
        };
        let (node, why) = match reason {
            Reason::ArchiverLost => (None, "the archiving node is unavailable"),
            Reason::ArchiverFailing(node) => {
                (Some(node), "the archiving node cannot write to the store")
            }
            Reason::Gap(node) => (Some(node), "the WAL archive has a gap"),
            Reason::Schedule => (None, "a scheduled backup is due"),
        };
        let retry_delay = match create::start_on_any(&self.context, node, Trigger::Automatic).await
        {
            Ok((id, node)) => {
                tracing::info!(id, %node, "taking a backup: {why}");
                retry_delay
            }
            Err(error) => {
                tracing::warn!("could not start a backup although {why}: {error:#}");
                RETRY_DELAY
            }
        };
        self.attempt = Some(Attempt { reason, active_at: Instant::now(), retry_delay });
    }

    async fn reason(&mut self, archive: &ArchiveBody) -> Option<Reason> {
        let (lost_at, is_listed, newest_at) = {
            let status = self.context.status.lock();
            (
                status.archiver_lost_at,
                status.is_listed,
                status.newest().map(|newest| newest.point_at),
            )
        };
        let since = self.has_substitute_since.take();
        if let Some(lost_at) = lost_at {
            return (lost_at.elapsed() >= TAKEOVER_AFTER).then_some(Reason::ArchiverLost);
        }
        if let Some(archiver) = archive.node.and_then(NodeId::new) {
            if archive.problem.is_some()
                && let Some(node) = substitute(&self.context, archiver).await
            {
                let since = self.has_substitute_since.insert(since.unwrap_or_else(Instant::now));
                return (since.elapsed() >= HANDOVER_AFTER)
                    .then_some(Reason::ArchiverFailing(node));
            }
            if archive.problem.is_none() && archive.gap.is_some() && archive.archived_lsn.is_some()
            {
                return Some(Reason::Gap(archiver));
            }
        }
        let is_informed =
            (is_listed || newest_at.is_some()) && self.started_at.elapsed() >= STARTUP_DELAY;
        (is_informed && is_due(&self.context.config, newest_at, OffsetDateTime::now_utc()))
            .then_some(Reason::Schedule)
    }
}

/// A node that can write to the store, if the archiving node cannot.
async fn substitute(context: &BackupContext, archiver: NodeId) -> Option<NodeId> {
    if peer_calls::can_write(context, archiver).await {
        return None;
    }
    for node in create::candidates(context) {
        if node != archiver
            && context.is_available(node)
            && peer_calls::can_write(context, node).await
        {
            return Some(node);
        }
    }
    None
}

/// Whether the schedule requires a backup. The first backup and a missed backup are due immediately.
fn is_due(config: &Config, newest_at: Option<OffsetDateTime>, now: OffsetDateTime) -> bool {
    let hours = i64::try_from(config.every_hours).unwrap_or(i64::MAX);
    let Some(newest_at) = newest_at.filter(|_| hours > 0) else { return hours > 0 };
    let days_back = (config.every_hours / 24).saturating_sub(1);
    match TimeOfDay::parse(&config.start_time).and_then(|time| time.latest(now, days_back)) {
        Ok(start) if hours >= 24 => newest_at < start,
        Ok(start) => {
            newest_at < start + time::Duration::hours((now - start).whole_hours() / hours * hours)
        }
        Err(_) => (now - newest_at).whole_hours() >= hours,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn backups_are_due_at_the_time_of_day() {
        let at = |text| {
            crate::timestamps::parse(&format!("2026-{text}"), OffsetDateTime::UNIX_EPOCH).unwrap()
        };
        for (every_hours, start_time, newest, due) in [
            (24, "", "01-01 15:00", "01-02 15:00"),
            (24, "02:00", "01-01 15:00", "01-02 02:00"),
            (168, "2:00", "01-01 02:40", "01-08 02:00"),
            (6, "02:00+01", "01-01 07:10", "01-01 13:00"),
            (24, "04:00 Europe/Berlin", "03-28 03:10", "03-29 02:00"),
            (24, "04:00 Europe/Berlin", "10-24 02:10", "10-25 03:00"),
        ] {
            let config =
                Config { every_hours, start_time: start_time.to_owned(), ..Config::default() };
            assert_eq!(config.problems(), []);
            assert!(!is_due(&config, Some(at(newest)), at(due) - Duration::from_secs(1)), "{due}");
            assert!(is_due(&config, Some(at(newest)), at(due)), "{due}");
            assert!(is_due(&config, None, at(newest)));
            assert!(!is_due(&Config::default(), None, at(due)));
        }
    }
}
