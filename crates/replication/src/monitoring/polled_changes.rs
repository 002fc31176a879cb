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
/// How long a client waits for the publication. The client cannot cancel the wait.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The extra time allowed for a response.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// Limits lock waits, because the lock may be held by an open transaction of the waiting application.
const SETTINGS: &[(&str, &str)] = &[("lock_timeout", "2s")];
const PUBLISH_GLOBALS: &str = "select synapsedb.settle_globals_if_changed(true, false, false)";
const OWNERS_MARK: &str = "select synapsedb.owners_mark()";
const PUBLISH_OWNERS: &str = "select synapsedb.tell_owners()";
const APPLY_GLOBALS: &str = "select synapsedb.settle_globals(false, true)";

/// The sessions, and the runtime that drives them, since callers may run on other event loops.
pub(crate) struct Publication {
    confirming: Mutex<Option<Session>>,
    /// This session can wait for a client's lock, which must not delay the confirmation of other changes.
    publishing: Mutex<Option<Session>>,
    runtime: runtime::Handle,
}

/// Concurrent callers share the result of one attempt.
struct Session {
    client: Client,
    /// The start of the last attempt that succeeded.
    succeeded: Option<Instant>,
    /// The start of the last attempt that timed out on a lock.
    blocked: Option<Instant>,
    /// The fingerprint of the published owners.
    owners: String,
}

impl Publication {
    pub(crate) fn new() -> Self {
        let (confirming, publishing) = Default::default();
        Self { confirming, publishing, runtime: runtime::Handle::current() }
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
    let sequences = &parts.sequences;
    let selected =
        (!changes.any_sequence).then(|| Vec::from_iter(changes.sequences.iter().copied()));
    if let Some(oids) = selected.as_ref().filter(|_| !changes.globals)
        && sequences.are_confirmed(oids).await
    {
        return Ok(());
    }
    let announced = match changes.has_sequences() {
        true => sequences.announce(selected).await.map(Some),
        false => Ok(None),
    };
    let published =
        if changes.globals { publish_globals(parts, changes.owners).await } else { Ok(()) };
    // One locked object must not keep the other changes from being confirmed.
    confirm(parts).await.and(published)?;
    if let Some(reserved) = announced? {
        sequences.note_confirmed(reserved).await;
    }
    Ok(())
}

async fn publish_globals(parts: &Subsystems, with_owners: bool) -> Result<()> {
    let (asked, mut guard) = (Some(Instant::now()), parts.publication.publishing.lock().await);
    let session = open(parts, &mut guard).await?;
    if asked < session.succeeded && !with_owners {
        return Ok(());
    }
    ensure!(asked >= session.blocked, "another transaction has locked the roles");
    let started = Some(Instant::now());
    let published = session.client.batch_execute(PUBLISH_GLOBALS).await;
    if published.as_ref().is_err_and(|it| it.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)) {
        session.blocked = started;
    }
    published.context("could not publish the roles")?;
    session.succeeded = started;
    if with_owners {
        let mark: String = session.client.query_one_again(OWNERS_MARK, &[]).await?.get(0);
        if mark != session.owners {
            let published = session.client.batch_execute(PUBLISH_OWNERS).await;
            published.context("could not publish the owners")?;
            session.owners = mark;
        }
    }
    Ok(())
}

/// Waits until a quorum has all earlier commits.
async fn confirm(parts: &Subsystems) -> Result<()> {
    let (asked, mut guard) = (Some(Instant::now()), parts.publication.confirming.lock().await);
    let Session { client, succeeded, .. } = open(parts, &mut guard).await?;
    if asked < *succeeded {
        return Ok(());
    }
    let started = Some(Instant::now());
    parts.durability.expect_waiting();
    let row = client.query_one_again(include_str!("sql/confirm_commits.sql"), &[]).await?;
    let is_confirmed = parts.durability.is_confirmed(row.get::<_, &str>(0).parse()?);
    ensure!(is_confirmed, "the wait for the quorum has ended without a confirmation");
    *succeeded = started;
    Ok(())
}

async fn open<'s>(parts: &Subsystems, session: &'s mut Option<Session>) -> Result<&'s mut Session> {
    let open = match session.take().filter(|open| !open.client.is_closed()) {
        Some(open) => open,
        None => Session {
            client: parts.recent.node.sql_with("publication", SETTINGS).await?,
            succeeded: None,
            blocked: None,
            owners: String::new(),
        },
    };
    Ok(session.insert(open))
}

/// Applies the changes of roles that this node has received, without waiting for the next poll.
pub(super) async fn apply_globals(parts: &Subsystems) -> Result<()> {
    let client = parts.recent.node.sql_with("publication", SETTINGS).await?;
    Ok(client.batch_execute(APPLY_GLOBALS).await?)
}
