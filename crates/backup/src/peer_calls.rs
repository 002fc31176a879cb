//! The calls by which nodes learn of each other's backups and access to the store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_core::ids::NodeId;
use tokio::time::timeout;
use uuid::Uuid;

use super::body::ArchiveBody;
use super::context::BackupContext;
use super::status::NodeReport;

const REPORT: &str = "backup.report";
const CANCEL: &str = "backup.cancel";
/// Writes the caller's token to the store.
const PROBE: &str = "backup.probe";
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn serve(context: &Arc<BackupContext>) {
    context.peers.serve_json(
        REPORT,
        context,
        |context, _, (): ()| async move { Ok(context.report()) },
    );
    context.peers.serve_json(
        CANCEL,
        context,
        |context, _, (): ()| async move { Ok(context.cancel()) },
    );
    context.peers.serve_json(PROBE, context, |context, _, token: Uuid| async move {
        write_probe(&context, token).await.map_err(|error| format!("{error:#}"))
    });
}

/// Updates the reports of the other nodes.
pub(super) async fn refresh(context: &BackupContext) {
    let mut nodes = context.peers.others();
    nodes.retain(|node| context.is_reachable(*node));
    let calls = nodes
        .clone()
        .into_iter()
        .map(|node| context.peers.call_json::<NodeReport>(node, REPORT, &(), TIMEOUT));
    let responses = join_all(calls).await;
    let mut status = context.status.lock();
    for (node, report) in &mut status.peers {
        // Without a response, the state of an archive is unknown. A backup continues as long as its agent runs.
        report.archive = ArchiveBody::default();
        if !nodes.contains(node) {
            (report.running, report.failure) = (None, None);
            report.missing = None;
        }
    }
    status.peers.extend(
        nodes.into_iter().zip(responses).filter_map(|(node, report)| Some((node, report.ok()?))),
    );
}

/// Cancels the backup that the status shows, and returns its ID.
pub(super) async fn cancel(context: &BackupContext) -> Result<Option<String>> {
    refresh(context).await;
    match context.status().running.and_then(|running| NodeId::new(running.node)) {
        Some(node) if node != context.identity.node => {
            context.peers.call_json(node, CANCEL, &(), TIMEOUT).await
        }
        _ => Ok(context.cancel()),
    }
}

/// Whether a node can write to its store.
pub(super) async fn can_write(context: &BackupContext, node: NodeId) -> bool {
    probe(context, node).await.is_ok()
}

/// Whether this node can read the backups that another node writes.
pub(super) async fn shares_store(context: &BackupContext, node: NodeId) -> bool {
    let shared = async {
        let token = probe(context, node).await?;
        let read = timeout(TIMEOUT, context.store()?.get(&probe_name(node))).await??;
        anyhow::Ok(read.is_some_and(|read| read == token.to_string()))
    };
    node == context.identity.node || context.sees_all_stores() || shared.await.unwrap_or(false)
}

async fn probe(context: &BackupContext, node: NodeId) -> Result<Uuid> {
    let token = Uuid::new_v4();
    match node == context.identity.node {
        true => write_probe(context, token).await?,
        false => context.peers.call_json::<()>(node, PROBE, &token, TIMEOUT).await?,
    }
    Ok(token)
}

async fn write_probe(context: &BackupContext, token: Uuid) -> Result<()> {
    timeout(TIMEOUT, context.store()?.put(&probe_name(context.identity.node), token.to_string()))
        .await?
}

fn probe_name(node: NodeId) -> String {
    format!("probes/{node}")
}
