//! Informs the local server whether it is the primary, for `synapsedb.is_primary()` and dependent schedulers.
//!
//! **Runs on:** the primary. **Invariant:** a server reports the write lease only while its agent holds it, apart from
//! one polling interval, or the session's timeout if the agent is frozen.
//!
//! The state is the `application_name` of a session, so it is visible in all databases and ends with the agent.

use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::component::Component;
use synapsedb_cluster::postgres;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client;
use synapsedb_router::Permit;
use tokio::sync::watch;

use crate::dependencies::Dependencies;

/// How often the lease is examined.
const POLL: Duration = Duration::from_millis(250);
/// How often the session is used, so that only a frozen agent reaches its `idle_session_timeout`.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// Creates the component.
pub fn new(dependencies: Dependencies<'_>, postgres: &postgres::Handle) -> Component<()> {
    let Dependencies { cluster, router, .. } = dependencies;
    let (node, mut states, permit) =
        (cluster.identity.node, cluster.raft.watch(), router.permit().clone());
    let server = postgres.local().named("synapsedb lease awaited");
    let (warnings, current) = watch::channel(Vec::new());
    let run = async move {
        while states.wait_for(|state| state.primary == Some(node)).await.is_ok() {
            let replaced =
                async { drop(states.wait_for(|state| state.primary != Some(node)).await) };
            tokio::select! {
                () = replaced => {}
                Err(error) = announce(&server, &permit, node, &warnings) => {
                    tracing::debug!("could not announce the lease to the server: {error:#}");
                }
            }
            warnings.send_replace(Vec::new());
        }
        std::future::pending::<()>().await;
    };
    Component::new(())
        .with_warnings("schedulers", move || current.borrow().clone())
        .with_loop("schedulers", run)
}

/// Informs the local server while this node holds the write lease. Returns only with an error.
async fn announce(
    server: &synapsedb_pg::Config,
    permit: &Permit,
    node: NodeId,
    warnings: &watch::Sender<Vec<String>>,
) -> Result<()> {
    while !permit.allows(node) {
        tick::rest(POLL).await;
    }
    // The previous primary notices the end of its lease within this time.
    tokio::time::sleep(POLL).await;
    let client = client::connect(server).await?;
    let rows = client.query(include_str!("warnings.sql"), &[]).await?;
    warnings.send_replace(rows.iter().map(|row| row.get(0)).collect());
    loop {
        let (is_held, announced) = (permit.allows(node), Instant::now());
        client.query_again(include_str!("announce.sql"), &[&is_held]).await?;
        while permit.allows(node) == is_held && announced.elapsed() < KEEPALIVE {
            tick::rest(POLL).await;
        }
    }
}
