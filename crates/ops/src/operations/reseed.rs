//! The task that discards a node's data, and starts a new incarnation from a copy of another node.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::Mode;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;

use super::context::{Journal, LocalNode};
use super::stopped_node::StoppedNode;
use super::task::Reseed;
use crate::client::agents::Agents;
use crate::client::api;
use crate::seed::EarlierIncarnations;
use crate::seed_source::{self, Backup, Seeding};
use crate::voter::{self, StandInVoter};
use crate::{layout, supervisor};

/// How long the agents may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(local: &LocalNode, journal: &mut Journal, options: &Reseed) -> Result<String> {
    let (cluster, node, timeout) =
        (&local.cluster, &local.node, Duration::from_secs(options.timeout_s));
    let has_agent = journal.record.dispatch.job.is_some()
        || supervisor::running(cluster).or(supervisor::running_agent(cluster, node)).is_some();
    let server = local.config.server_control();
    if journal.record.saved.installed.is_none() {
        local.runtime.block_on(server.check_replacement()).context("nothing was changed")?;
        let warnings =
            replace_data(local, journal, options).inspect_err(|_| drop(server.start()))?;
        journal.update(|record| record.saved.installed = Some(warnings))?;
    }
    server.start()?;
    journal.update(|record| record.blocks_agent = false)?;
    let warnings = journal.record.saved.installed.clone().unwrap_or_default();
    Ok(warnings + &seed_source::await_active(cluster, node, has_agent, timeout, journal)?)
}

/// Returns the warnings for the operator.
fn replace_data(local: &LocalNode, journal: &mut Journal, options: &Reseed) -> Result<String> {
    let (cluster, node, id) = (&local.cluster, &local.node, local.node.id);
    let (agents, timeout) = (Agents::new(cluster), Duration::from_secs(options.timeout_s));
    // The voter is declared last, so that it stops before the agent's lock is released.
    let mut stopped = None;
    let mut voter = None;
    // The vote of a stopped node may be the one that is missing.
    if agents.state_now().is_none() && supervisor::running_agent(cluster, node).is_none() {
        stopped = Some(StoppedNode::new(local, journal)?);
        voter = Some(stand_in(local, journal)?);
    }
    let state = agents.state()?;
    let known =
        state.present().find(|(member, _)| *member == id).map(|(_, known)| known.incarnation);
    let known = known.with_context(|| format!("node {id} is not a member; nothing was changed"))?;
    agents.check_dispensable(id)?;
    let (source, backup) = choose_source(local, journal, options, &state)?;
    if state.primary == Some(id) {
        // A failover follows if the node is too damaged for a switchover.
        let _ =
            api::post_within(node, "/switchover", &serde_json::json!({ "leader": id }), api::LONG);
    }
    if stopped.is_none() {
        stopped = Some(StoppedNode::new(local, journal)?);
    }
    if local.config.postgres.mode == Mode::Managed {
        local.config.server_control().stop()?;
    }
    if voter.is_none() && agents.few_without(id, &state) {
        voter = Some(stand_in(local, journal)?);
    }
    // All nodes must have the same transactions of the old incarnation before a new one starts.
    let mut through = Lsn::ZERO;
    let what = format!("Replicating the remaining transactions of node {id}");
    agents.wait(journal, &what, timeout, |agents| {
        agents.equal(id, Lsn::ZERO).map(|lsn| through = lsn)
    })?;
    let old = layout::identity(cluster, id)?;
    let earlier = Some(EarlierIncarnations { last: old.incarnation, through });
    let identity = &Identity { incarnation: Incarnation(known.0 + 1), ..old };
    let short = (agents.admit(node, identity))
        .and_then(|()| Seeding { cluster, identity, source, backup, earlier, timeout }.run(journal))
        .with_context(|| {
            format!(
                "could not reseed node {id}; the other nodes remain available. Run `synapsedb node reseed {id}` to \
                 retry"
            )
        })?;
    layout::write_identity(cluster, identity)?;
    drop((voter, stopped));
    Ok(match short.is_empty() {
        true => String::new(),
        false => format!(
            "nextval() might return duplicates on node {id}, because its old server could not be queried and these \
             sequences have too few values to skip a range: {}. Advance them with setval() if necessary.\n",
            short.join(", ")
        ),
    })
}

fn choose_source(
    local: &LocalNode,
    journal: &mut Journal,
    options: &Reseed,
    state: &ClusterState,
) -> Result<(NodeId, Option<Backup>)> {
    let (agents, id) = (Agents::new(&local.cluster), local.node.id);
    let timeout = ELECTION_TIMEOUT.min(Duration::from_secs(options.timeout_s));
    let all_respond = agents.wait(journal, "Contacting the other nodes", timeout, |agents| {
        let responding = agents.states();
        let missing =
            state.present().find(|(other, _)| *other != id && !responding.contains_key(other));
        missing.map_or(Ok(()), |(other, _)| Err(anyhow::anyhow!("node {other} does not respond")))
    });
    all_respond.with_context(|| {
        format!(
            "cannot reseed node {id} while another member is down, which may have received more of its transactions. \
             Nothing was changed. Start or remove that member"
        )
    })?;
    let backup = options
        .store
        .as_deref()
        .map(|store| Backup::latest(store, &local.cluster, state))
        .transpose()?;
    let copied = backup.as_ref().map(|backup| backup.record.copy.node);
    ensure!(
        copied != Some(id),
        "cannot reseed node {id} from the newest backup, which was taken of the same node; nothing was changed. Back \
         up another node: synapsedb backup now --node N"
    );
    let source = agents.source(state, copied.map(NodeId::get).or(options.source), id, journal)?;
    Ok((source.id, backup))
}

/// Votes in place of the stopped agent, without which the other nodes have no quorum.
fn stand_in(local: &LocalNode, journal: &mut Journal) -> Result<StandInVoter> {
    let voter = voter::start(local.config.clone()).with_context(|| {
        format!(
            "could not vote on behalf of node {}, without which the other nodes have no quorum; its data is unchanged",
            local.node.id
        )
    })?;
    let what = "Restoring quorum with the vote of the stopped node";
    Agents::new(&local.cluster).wait(journal, what, ELECTION_TIMEOUT, |agents| {
        agents.state_now().map(drop).context("no agent has a Raft leader")
    })?;
    Ok(voter)
}
