//! Passes a client's cancel request to its server, unless that would expose a commit that lacks its quorum.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::worker::Worker;
use crate::route::quorum_waits::{QuorumWait, waiting_commit};
use crate::servers::session_entry::{EndRequest, SessionEntry};

/// How long a commit may keep waiting for other members after a cancel request before its session ends.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The same while it is unknown whether the session waits.
const UNKNOWN_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Cancels the session's running statement, if any.
pub(crate) async fn cancel_statement(worker: &Worker, entry: &SessionEntry) {
    let Some(target) = entry.current.borrow().clone() else { return };
    let (started, responses) = (Instant::now(), entry.responses.get());
    let (mut first_wait, mut is_first) = (None, true);
    while entry.may_commit.get() {
        let wait = waiting_commit(&worker.routes.cluster, &target).await;
        let is_assigned = entry.current.borrow().as_ref().is_some_and(|it| Rc::ptr_eq(it, &target));
        if !is_assigned || entry.responses.get() != responses {
            return;
        }
        let limit = if wait == QuorumWait::Unknown { UNKNOWN_MAX } else { WAIT_MAX };
        let is_running = match wait {
            // A short request would reach its commit before the signal, so only a second look counts.
            QuorumWait::No if std::mem::take(&mut is_first) => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            QuorumWait::No => true,
            // A procedure that commits in a loop is usually waiting, but not for the same transaction.
            QuorumWait::For(id) => *first_wait.get_or_insert_with(|| id.clone()) != id,
            QuorumWait::Unknown => false,
        };
        if is_running {
            break;
        }
        if started.elapsed() >= limit {
            return entry.tell(EndRequest::UnconfirmedCommit);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if entry.responses.get() != responses {
        return;
    }
    entry.has_sent_cancel.set(true);
    if let Err(error) = target.send(&worker.servers).await {
        tracing::debug!("could not send a cancel request to {}: {error}", target.address.tcp);
    }
}
