//! The blocking operations of `synapsedb cert status`, `cert share` and `cert rotate`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::tls::authority::Authority;
use synapsedb_core::certificates::{Phase, Step};
use synapsedb_core::ids::NodeId;

use super::api::{CertificatesBody, RotateBody};
use crate::client::agents::Agents;
use crate::client::api;
use crate::client::progress::Progress;
use crate::layout::{self, Cluster, Node};

/// How often a step is proposed before the command fails.
const ATTEMPTS_MAX: u32 = 5;
/// How long a join waits for the CA key.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Where [`rotate`] has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationProgress {
    /// All members trust both CAs, and still present their old certificates.
    AwaitingClients,
    /// All members use and trust only the new CA.
    Finished,
}

/// Queries the certificates of all members.
///
/// # Errors
/// No agent of this release responds.
pub fn status(cluster: &Cluster) -> Result<CertificatesBody> {
    query(cluster).map(|(_, body)| body)
}

/// Permits the members to fetch the CA key from this host, and waits until all have it.
///
/// # Errors
/// This host lacks the key or a node, a rotation is in progress, a member runs an earlier release, or the timeout
/// expires.
pub fn share(cluster: &Cluster, timeout: Duration, progress: &mut dyn Progress) -> Result<()> {
    let (agents, directory) = (Agents::new(cluster), cluster.ca_dir());
    let hint = "nothing was changed. Run this command on a member that has the CA key (see `synapsedb cert status`). \
                If only a host without a node has the key, first copy its directory DATA/ca to a member. Replace a \
                lost key with `synapsedb cert rotate`";
    let authority = match Authority::read(&directory.0) {
        Ok(authority) => authority,
        Err(error) => bail!("{error:#}; {hint}"),
    };
    ensure!(
        !cluster.here().is_empty(),
        "cannot share the CA key: no node of the cluster is on this host. Nothing was changed. Copy {} to the same \
         path on a member, preserving owners and modes, and run this command there",
        directory.0.display()
    );
    let (fingerprint, current) = (authority.certificate.fingerprint(), status(cluster)?);
    // Members do not fetch the old key during a rotation.
    ensure!(
        current.rotation.is_none()
            || current.unreachable.is_empty()
                && current.nodes.values().all(|node| node.has_ca_key()),
        "cannot share the CA key while the CA is being rotated. Nothing was changed. Run `synapsedb cert rotate \
         --finish`, which gives all members the key of the new CA"
    );
    ensure!(
        current.nodes.values().any(|node| node.ca == fingerprint),
        "the cluster does not use the CA in {}; {hint}",
        directory.0.display()
    );
    // Other members must not assign the IDs of the tokens that this host has created.
    agents.change(&ChangeBody::Reserve { host: None, earlier: layout::assigned_ids(cluster)? })?;
    directory.share()?;
    let shared = agents.wait(progress, "Waiting for all members to fetch the key", timeout, |_| {
        let body = status(cluster)?;
        if let Some((node, error)) = body.unreachable.first_key_value() {
            bail!("node {node}: {error}");
        }
        for (node, status) in &body.nodes {
            let reason = status.error.as_deref().unwrap_or("it does not have the key yet");
            ensure!(status.has_ca_key(), "node {node}: {reason}");
        }
        Ok(())
    });
    shared.context("the CA key is shared, but some members have yet to fetch it")
}

/// Waits until a new member has fetched the CA key, if another member offers it. A join succeeds without the key too.
pub(crate) fn await_shared_key(cluster: &Cluster, node: NodeId, progress: &mut dyn Progress) {
    let fetched = Agents::new(cluster).wait(progress, "Fetching the CA key", FETCH_TIMEOUT, |_| {
        // Agents of earlier releases share no key, and a rotation distributes its own.
        let Some(body) = status(cluster).ok().filter(|body| body.rotation.is_none()) else {
            return Ok(());
        };
        let Some(own) = body.nodes.get(&node) else { return Ok(()) };
        let is_offered = body.nodes.values().any(|other| other.shares_key && other.ca == own.ca);
        let reason = own.error.as_deref().unwrap_or("the agent keeps trying");
        ensure!(own.has_ca_key() || !is_offered, "{reason}");
        Ok(())
    });
    if let Err(error) = fetched {
        progress.warn(&format!(
            "node {node} does not have the CA key yet: {error:#}; see `synapsedb cert status`"
        ));
    }
}

/// Begins or resumes a rotation of the CA, and continues it up to `goal`. `timeout` limits each phase.
///
/// # Errors
/// There is no rotation to finish, or a member has an external CA or does not complete a phase in time.
pub fn rotate(
    cluster: &Cluster,
    goal: RotationProgress,
    timeout: Duration,
    progress: &mut dyn Progress,
) -> Result<RotationProgress> {
    let mut phase = status(cluster)?.rotation.map(|rotation| rotation.phase);
    // A repeated command must not replace the CA that the clients have just been given.
    ensure!(
        goal == RotationProgress::AwaitingClients
            || phase.is_some()
            || Agents::new(cluster).state()?.ca_rotation.is_some(),
        "no rotation is in progress; nothing was changed. Start one with `synapsedb cert rotate`"
    );
    let (mut has_begun, mut failures, mut goal) = (phase.is_some(), 0, goal);
    loop {
        let (node, body) = await_members(cluster, phase, timeout, progress)?;
        let step = body.next_step();
        // An agent that lags behind does not know the rotation yet.
        if has_begun
            && body.rotation.is_none()
            && Agents::new(cluster).state()?.ca_rotation.is_none()
        {
            return Ok(RotationProgress::Finished);
        }
        if step == Step::Enter(Phase::Reissue) && goal == RotationProgress::AwaitingClients {
            return Ok(goal);
        }
        if step == Step::Begin && body.rotation.is_some() {
            progress.warn("no member has the key of the new CA, so the rotation starts again");
            goal = RotationProgress::AwaitingClients;
        }
        has_begun |= body.rotation.is_some();
        let request = json!(RotateBody { expected: body.rotation });
        match (api::post_within(node, "/certificates/rotate", &request, api::LONG), step) {
            (Ok(_), Step::Enter(next)) => phase = Some(next),
            (Ok(_), Step::Begin) => phase = Some(Phase::Trust),
            (Ok(_), Step::End | Step::Wait(..) | Step::Refuse(_)) => {}
            (Err(error), step) => {
                failures += 1;
                if failures == ATTEMPTS_MAX || matches!(step, Step::Refuse(_)) {
                    return Err(error);
                }
            }
        }
    }
}

fn await_members<'c>(
    cluster: &'c Cluster,
    phase: Option<Phase>,
    timeout: Duration,
    progress: &mut dyn Progress,
) -> Result<(&'c Node, CertificatesBody)> {
    let activity = match phase {
        None => "Contacting all members",
        Some(Phase::Trust) => "Adding the new CA to the trust files",
        Some(Phase::Reissue) => "Replacing the node certificates",
        Some(Phase::Retire) => "Removing the old CA",
    };
    let mut ready = None;
    let waited = Agents::new(cluster).wait(progress, activity, timeout, |_| {
        let (queried, body) = query(cluster)?;
        if let Step::Wait(node, reason) = body.next_step() {
            bail!("node {node}: {reason}");
        }
        ready = Some((queried, body));
        Ok(())
    });
    if let Err(error) = waited {
        bail!(
            "could not rotate the CA: {error:#}. The cluster remains available. Correct the problem, or remove the \
             node with `synapsedb node part`, then repeat this command"
        );
    }
    ready.context(api::NO_AGENT_RESPONDS)
}

fn query(cluster: &Cluster) -> Result<(&Node, CertificatesBody)> {
    let (node, body) = api::get_first(cluster, "/certificates")?;
    Ok((node, serde_json::from_value(body)?))
}
