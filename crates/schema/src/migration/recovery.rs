//! Establishes what earlier attempts and earlier jobs have committed, before a node runs or reports on a migration.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::version::VersionVector;
use synapsedb_jobs::Liveness;

use super::history::History;
use super::member::{Member, Request};
use super::server::{IndexBuild, Leftover};
use super::submission::JOB_KIND;

const POSITION_TIMEOUT: Duration = Duration::from_secs(5);

/// Announces that a node is about to commit a part of a file.
#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) file: String,
    /// The progress that the history will show afterwards.
    pub(super) statements: usize,
    pub(super) is_complete: bool,
    /// The index of the statement, if it runs outside a transaction block and so commits before it is recorded.
    pub(super) standalone: Option<usize>,
    pub(super) build: Option<IndexBuild>,
}

/// The state of the cluster when no migration is running.
pub(super) struct Recovered {
    pub(super) history: History,
    /// The standalone statement of this job that was started but not recorded.
    pub(super) interrupted: Option<Interrupted>,
}

pub(super) struct Interrupted {
    pub(super) file: String,
    pub(super) index: usize,
    pub(super) node: NodeId,
    pub(super) leftover: Leftover,
}

/// Stops what is left of earlier attempts, and returns a history that includes everything they committed. If the
/// caller has `recovered_before`, only this job's own work is examined.
///
/// # Errors
/// A node that may have committed something does not respond, or this node has not caught up.
pub(super) async fn recover(
    member: &Member,
    job: &str,
    recovered_before: bool,
) -> Result<Recovered> {
    member.server.quiesce(None).await?;
    let mut sources = Liveness::default().observe(&member.cluster.gossip.view()).running;
    let (state, jobs) = (member.cluster.raft.state(), member.jobs.table());
    sources.retain(|node| !recovered_before && state.active(*node).is_some());
    let (history, mut interrupted) = (member.history().await?, None);
    for other in jobs.all().filter(|other| {
        other.definition.kind == JOB_KIND && other.definition.parameters == member.job_parameters()
    }) {
        let checkpoint = other.checkpoint.as_deref().filter(|data| !data.is_empty());
        let Some(checkpoint) = checkpoint else { continue };
        let Checkpoint { node, incarnation, file, statements, is_complete, standalone, build } =
            serde_json::from_str(checkpoint)?;
        if history.includes(&file, statements, is_complete) || (recovered_before && other.id != job)
        {
            continue;
        }
        let mut leftover = Leftover::Nothing;
        // The unreplicated commits of a removed or reseeded node are lost.
        if state.present().any(|(id, known)| (id, known.incarnation) == (node, incarnation)) {
            let request = Request::Quiesce(build.filter(|_| other.id == job));
            leftover = member.call(node, &request).await.with_context(|| {
                format!(
                    "node {node} may have committed a part of {file} that has not been replicated. Start that node, \
                     or remove it with `synapsedb node part {node}`"
                )
            })?;
            sources.insert(node);
        }
        if let Some(index) = standalone.filter(|_| other.id == job) {
            interrupted = Some(Interrupted { file, index, node, leftover });
        }
    }
    catch_up(member, &sources).await.context("this node has not caught up with the other nodes")?;
    let history = member.history().await?;
    let interrupted = interrupted.filter(|one| !history.includes(&one.file, one.index + 1, false));
    Ok(Recovered { history, interrupted })
}

/// Waits until this node has applied everything that `sources` have committed or applied.
async fn catch_up(member: &Member, sources: &BTreeSet<NodeId>) -> Result<()> {
    let (me, mut target) = (member.cluster.identity.node, VersionVector::new());
    for &node in sources.iter().filter(|node| **node != me) {
        let position = member.replication.position_of(node, POSITION_TIMEOUT).await;
        let position = position.with_context(|| format!("node {node}"))?;
        target.advance(node, position.published);
        target.merge(&position.applied);
    }
    target.remove(me);
    Ok(member.replication.wait_for_position(me, target, POSITION_TIMEOUT).await?)
}
