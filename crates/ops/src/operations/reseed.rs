//! The task that replaces a node's data with a copy of another node, and starts a new incarnation.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::Mode;
use synapsedb_cluster::postgres::copy::PrivateServer;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_replication::reseed::check_stopped;

use super::context::{Journal, LocalNode};
use super::stopped_node::StoppedNode;
use super::task::{Clearance, Reseed};
use crate::client::agents::Agents;
use crate::client::progress::Progress as _;
use crate::client::{api, health};
use crate::config::AgentConfig;
use crate::seed::EarlierIncarnations;
use crate::seed_source::{self, Backup, Seeding};
use crate::voter::{self, StandInVoter};
use crate::workspace::Workspace;
use crate::{layout, retained, supervisor};

/// How long the agents may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an automatic reseed may fail to copy while all other members are ready.
const FAILURES_MAX: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Stands in for the stopped agent. The voter is declared first, so that it stops before the agent's lock is released.
#[derive(Default)]
struct Outage<'a> {
    voter: Option<StandInVoter>,
    stopped: Option<StoppedNode<'a>>,
}

pub(super) fn run(local: &LocalNode, journal: &mut Journal, options: &Reseed) -> Result<String> {
    let (cluster, node, timeout) = (&local.cluster, &local.node, options.timeout());
    let has_agent = journal.record.dispatch.job.is_some()
        || supervisor::running(cluster).or(supervisor::running_agent(cluster, node)).is_some();
    let server = local.config.server_control();
    if journal.record.saved.installed.is_none() {
        local.runtime.block_on(server.check_replacement()).context("nothing was changed")?;
        let replaced = match options.automatic {
            Some(clearance) => replace_automatically(local, journal, options, clearance),
            None => replace_data(local, journal, options, &mut Outage::default()),
        };
        let warnings = replaced.inspect_err(|_| drop(server.start()))?;
        journal.update(|record| record.saved.installed = Some(warnings))?;
    }
    server.start()?;
    journal.update(|record| record.blocks_agent = false)?;
    let warnings = journal.record.saved.installed.clone().unwrap_or_default();
    Ok(warnings + &seed_source::await_active(cluster, node, has_agent, timeout, journal)?)
}

/// Fails with the obstacles to an automatic reseed that do not depend on the contents of a server.
pub(super) fn check_automatic(
    config: &AgentConfig,
    cluster: &layout::Cluster,
    state: &ClusterState,
    id: NodeId,
) -> Result<()> {
    ensure!(config.replication.auto_reseed, "replication.auto_reseed is off");
    let obstacles = synapsedb_core::reseed::obstacles(state, id);
    ensure!(obstacles.is_empty(), "{}", obstacles.join("; "));
    retained::check(config)?;
    check_others_ready(cluster, state, id)?;
    Agents::new(cluster).check_dispensable(id)
}

fn check_others_ready(cluster: &layout::Cluster, state: &ClusterState, id: NodeId) -> Result<()> {
    for (other, _) in state.present().filter(|(other, _)| *other != id) {
        ensure!(health::serves(cluster.node(other.get())?), "node {other} is not ready");
    }
    Ok(())
}

/// Runs an automatic reseed. No operator is watching, so the node votes throughout, and a failed copy is repeated.
fn replace_automatically(
    local: &LocalNode,
    journal: &mut Journal,
    options: &Reseed,
    clearance: Clearance,
) -> Result<String> {
    let (config, agents) = (&local.config, Agents::new(&local.cluster));
    let mut outage = Outage { voter: None, stopped: Some(StoppedNode::new(local, journal)?) };
    config.server_control().stop(|text| journal.report(text))?;
    outage.voter = Some(voter::start(config.clone())?);
    if !journal.record.saved.is_replaceable {
        journal.report("Checking that no data would be lost");
        check_again(local, clearance)
            .context("cannot reseed the node automatically; its data is unchanged")?;
        journal.update(|record| record.saved.is_replaceable = true)?;
    }
    let mut failures = 0;
    let warnings = loop {
        let error = match replace_data(local, journal, options, &mut outage) {
            Ok(warnings) => break warnings,
            Err(error) => error,
        };
        // While another member is down, the cluster may depend on this node's vote.
        let are_ready = |state| check_others_ready(&local.cluster, &state, local.node.id).is_ok();
        failures += u32::from(agents.state_now().is_some_and(are_ready));
        if failures == FAILURES_MAX {
            return Err(error);
        }
        journal.report(&format!("Retrying after an error: {}", error.root_cause()));
        std::thread::sleep(RETRY_INTERVAL);
    };
    Ok(format!(
        "{warnings}The old data remains in {} and {}. Delete both directories to permit another automatic reseed.\n",
        retained::path(&config.postgres.data_dir).display(),
        retained::path(&config.replication.spool_dir).display()
    ))
}

/// Repeats the agent's check after the server has stopped, because clients could still connect after the first check.
fn check_again(local: &LocalNode, clearance: Clearance) -> Result<()> {
    let (config, identity) = (&local.config, local.config.identity()?);
    ensure!(identity.incarnation == clearance.incarnation, "the node has already been reseeded");
    let private = Workspace::of(config).for_own_data(config)?;
    local.runtime.block_on(async {
        let server = PrivateServer::start(private).await?;
        let checked =
            check_stopped(server.target(), &identity, &config.replication, clearance.held).await;
        server.stop().await;
        checked
    })?;
    check_automatic(config, &local.cluster, &Agents::new(&local.cluster).state()?, identity.node)
}

/// Replaces the node's data with a copy of another node. Returns the warnings for the operator.
fn replace_data<'a>(
    local: &'a LocalNode,
    journal: &mut Journal,
    options: &Reseed,
    outage: &mut Outage<'a>,
) -> Result<String> {
    let (cluster, node, id) = (&local.cluster, &local.node, local.node.id);
    let (agents, timeout) = (Agents::new(cluster), options.timeout());
    // The vote of a stopped node may be the one that is missing, even if the leader has not noticed that yet.
    if outage.stopped.is_none()
        && agents.state_now().is_none_or(|state| agents.few_without(id, &state))
        && supervisor::running_agent(cluster, node).is_none()
    {
        outage.stopped = Some(StoppedNode::new(local, journal)?);
        outage.voter = Some(stand_in(local, journal)?);
    }
    let state = agents.state()?;
    let known =
        state.present().find(|(member, _)| *member == id).map(|(_, known)| known.incarnation);
    let known = known.with_context(|| format!("node {id} is not a member; nothing was changed"))?;
    agents.check_dispensable(id)?;
    agents.check_successor(&state, id)?;
    let (source, backup) = choose_source(local, journal, options, &state)?;
    if state.primary == Some(id) {
        // A failover follows if the node is too damaged for a switchover.
        let _ =
            api::post_within(node, "/switchover", &serde_json::json!({ "leader": id }), api::LONG);
    }
    if outage.stopped.is_none() {
        outage.stopped = Some(StoppedNode::new(local, journal)?);
    }
    if local.config.postgres.mode == Mode::Managed {
        local.config.server_control().stop(|text| journal.report(text))?;
    }
    if outage.voter.is_none() && agents.few_without(id, &state) {
        outage.voter = Some(stand_in(local, journal)?);
    }
    // All nodes must have the same transactions of the old incarnation before a new one starts.
    let mut through = journal.record.saved.through;
    let what = format!("Replicating the remaining transactions of node {id}");
    agents.wait(journal, &what, timeout, |agents| {
        agents.equal(id, Lsn::ZERO).map(|lsn| through = through.max(lsn))
    })?;
    journal.update(|record| record.saved.through = through)?;
    let old = layout::identity(cluster, id)?;
    let earlier = Some(EarlierIncarnations {
        last: old.incarnation,
        through,
        keeps_data: options.automatic.is_some(),
    });
    let identity = &Identity { incarnation: Incarnation(known.0 + 1), ..old };
    let short = (agents.admit(node, identity))
        .and_then(|()| Seeding { cluster, identity, source, backup, earlier, timeout }.run(journal))
        .with_context(|| {
            format!(
                "could not reseed node {id}; the other nodes remain available. Run `synapsedb node reseed {id}` to \
                 retry"
            )
        })?;
    journal.report("Recording the new incarnation");
    layout::write_identity(cluster, identity)?;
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
    agents.await_others(state, id, options.timeout(), journal).with_context(|| {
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
