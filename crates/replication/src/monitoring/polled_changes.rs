//! Publishes changes of roles and sequences for a client that waits, and confirms that a quorum has stored them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::replication_service::PolledChanges;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::Client;
use tokio::runtime;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use super::Subsystems;

const SERVICE: &str = "replication.publish";
/// How long a client waits, which it cannot cancel.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a response may take in addition.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The lock's holder can be an open transaction of the application that is waiting.
const SETTINGS: &[(&str, &str)] = &[("lock_timeout", "2s")];
const PUBLISH_GLOBALS: &str = "select synapsedb.settle_globals_if_changed(true, false, false)";
const APPLY_GLOBALS: &str = "select synapsedb.settle_globals(false, true)";

/// The session that confirms commits, and the runtime that drives it, since callers may run on other event loops.
pub(crate) struct Publication {
    session: Mutex<Option<Session>>,
    runtime: runtime::Handle,
}

struct Session {
    client: Client,
    /// A quorum has the commits before this time, so concurrent callers share one confirmation.
    confirmed: Option<Instant>,
    /// The same for the changes of global objects.
    confirmed_globals: Option<Instant>,
    /// The start of the last attempt that timed out on a lock. Earlier callers do not repeat the wait.
    blocked_globals: Option<Instant>,
}

impl Publication {
    pub(crate) fn new() -> Self {
        Self { session: Mutex::new(None), runtime: runtime::Handle::current() }
    }
}

/// Responds to the routers of the other members.
pub(crate) fn serve(parts: &Arc<Subsystems>) {
    parts.recent.node.peers.serve_json(SERVICE, parts, async |parts, _, changes: PolledChanges| {
        let here = parts.recent.node.identity.node;
        publish(&parts, here, changes).await.map_err(|error| format!("{error:#}"))
    });
}

/// Publishes the changes of `node`, and waits for the quorum.
pub(super) async fn publish(
    parts: &Arc<Subsystems>,
    node: NodeId,
    changes: PolledChanges,
) -> Result<()> {
    let this_node = &parts.recent.node;
    if node != this_node.identity.node {
        return this_node.peers.call_json(node, SERVICE, &changes, TIMEOUT + RESPONSE_MARGIN).await;
    }
    let shared = Arc::clone(parts);
    let task = parts.publication.runtime.spawn(async move {
        let published = timeout(TIMEOUT, publish_locally(&shared, &changes)).await;
        published.context("no quorum has confirmed the change in time")?
    });
    task.await.context("the agent is stopping")?
}

async fn publish_locally(parts: &Subsystems, changes: &PolledChanges) -> Result<()> {
    let selected = (!changes.any_sequence).then(|| changes.sequences.iter().copied().collect());
    let announced =
        if changes.has_sequences() { parts.sequences.announce(selected).await } else { Ok(()) };
    // One locked sequence must not keep the other changes from being confirmed.
    confirm(parts, changes.globals).await.and(announced)
}

/// Waits until a quorum has all earlier commits, and optionally the current global objects.
async fn confirm(parts: &Subsystems, with_globals: bool) -> Result<()> {
    let (asked, mut session) = (Instant::now(), parts.publication.session.lock().await);
    let Session { client, confirmed, confirmed_globals, blocked_globals } = match &mut *session {
        Some(open) if !open.client.is_closed() => open,
        closed => closed.insert(Session {
            client: parts.recent.node.sql_with("publication", SETTINGS).await?,
            confirmed: None,
            confirmed_globals: None,
            blocked_globals: None,
        }),
    };
    if Some(asked) < if with_globals { *confirmed_globals } else { *confirmed } {
        return Ok(());
    }
    let started = Instant::now();
    if with_globals {
        ensure!(Some(asked) >= *blocked_globals, "another transaction has locked the roles");
        let published = client.batch_execute(PUBLISH_GLOBALS).await;
        if published.as_ref().is_err_and(|it| it.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)) {
            *blocked_globals = Some(started);
        }
        published.context("could not publish the roles")?;
    }
    parts.durability.expect_waiting();
    let row = client.query_one_again(include_str!("sql/confirm_commits.sql"), &[]).await?;
    let is_confirmed = parts.durability.is_confirmed(row.get::<_, &str>(0).parse()?);
    ensure!(is_confirmed, "the wait for the quorum has ended without a confirmation");
    *confirmed = Some(started);
    if with_globals {
        *confirmed_globals = Some(started);
    }
    Ok(())
}

/// Applies the changes of roles that this node has received, without waiting for the next poll.
pub(super) async fn apply_globals(parts: &Subsystems) -> Result<()> {
    let client = parts.recent.node.sql_with("publication", SETTINGS).await?;
    Ok(client.batch_execute(APPLY_GLOBALS).await?)
}
