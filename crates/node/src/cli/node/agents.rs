//! Queries the agents of a cluster, and requests membership changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::Value;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Member, MemberStatus};
use synapsedb_ops::layout::{Cluster, Node};

use crate::cli::progress::Progress;
use crate::cli::{api, status};

/// How often is looked whether something is done.
const POLL: Duration = Duration::from_millis(250);
/// How often a change is tried that no majority has agreed to.
const TRIES: u32 = 5;
/// How long a node that is to be copied may be not ready before the user is told.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the agents may be without a leader before the user is told.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The agents of a cluster.
pub(in crate::cli) struct Agents<'a> {
    cluster: &'a Cluster,
}

impl<'a> Agents<'a> {
    pub(in crate::cli) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster }
    }

    /// What each agent that answers has applied of what the cluster agreed.
    pub(super) fn states(&self) -> BTreeMap<NodeId, ClusterState> {
        let ask = |node: &Node| {
            let body = json(node, "/raft/status").ok()?;
            Some((node.id, serde_json::from_value(body.get("state")?.clone()).ok()?))
        };
        self.cluster.nodes.iter().filter_map(ask).collect()
    }

    /// What the cluster has agreed, as an agent knows it that follows a leader; nothing if none does now.
    pub(in crate::cli) fn state_now(&self) -> Option<ClusterState> {
        let follows = |node: &Node| {
            let body = json(node, "/raft/status").ok()?;
            body.get("leader")?.as_u64()?;
            serde_json::from_value(body.get("state")?.clone()).ok()
        };
        self.cluster.nodes.iter().find_map(follows)
    }

    /// [`Agents::state_now`], after a change of the leader as soon as there is the next one.
    pub(in crate::cli) fn state(&self) -> Result<ClusterState> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            if let Some(state) = self.state_now() {
                return Ok(state);
            }
            if Instant::now() > deadline {
                bail!(
                    "no agent of the cluster in {} has a Raft leader; nothing was changed. `synapsedb status` shows \
                     what is wrong",
                    self.cluster.data.display()
                );
            }
            std::thread::sleep(POLL);
        }
    }

    /// Has the cluster expect a node with this identity, whose data is about to be copied.
    pub(super) fn admit(&self, node: &Node, identity: &Identity) -> Result<()> {
        self.change(&ChangeBody::Admit {
            node: node.id,
            uuid: identity.uuid.to_string(),
            incarnation: identity.incarnation,
            addresses: node.addresses(),
        })
    }

    /// Has the cluster agree to a change of its members.
    pub(in crate::cli) fn change(&self, change: &ChangeBody) -> Result<()> {
        let body = serde_json::to_value(change)?;
        let mut failed = anyhow!("no agent responds");
        for _ in 0..TRIES {
            for node in &self.cluster.nodes {
                match status::post(node, node.ports.raft, "/raft/members", &body) {
                    Ok((200, _)) => return Ok(()),
                    Ok((409, answer)) => {
                        bail!("the cluster rejected the change: {}", message(&answer))
                    }
                    Ok((_, answer)) => failed = anyhow!("node {}: {}", node.id, message(&answer)),
                    Err(_) => {}
                }
            }
            std::thread::sleep(POLL);
        }
        Err(failed.context("could not change the cluster membership"))
    }

    /// Polls `check` until it succeeds, showing its latest error as progress.
    pub(in crate::cli) fn wait(
        &self,
        progress: &mut Progress,
        what: &str,
        timeout: Duration,
        mut check: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            let Err(why) = check(self) else { return Ok(()) };
            progress.set_message(&format!("{what}: {why:#}"));
            if Instant::now() > deadline {
                bail!("{what}: {why:#} (timed out after {timeout:?})");
            }
            std::thread::sleep(POLL);
        }
    }

    /// Whether every member but `not` knows `node` in this status.
    pub(super) fn all_know(&self, node: NodeId, status: MemberStatus, not: NodeId) -> Result<()> {
        let states = self.states();
        for (member, _) in self.others(&states, not)? {
            let known =
                states.get(&member).with_context(|| format!("node {member} does not respond"))?;
            if known.members.get(&node).is_none_or(|known| known.status != status) {
                bail!("node {member} has not applied the membership change");
            }
        }
        Ok(())
    }

    /// Whether the other agents that answer are no majority of those that vote.
    pub(super) fn few_without(&self, gone: NodeId, state: &ClusterState) -> bool {
        // A node that is joining for the first time does not vote yet.
        let votes = |member: &Member| {
            member.status != MemberStatus::Joining || member.incarnation > Incarnation::FIRST
        };
        let voters: Vec<NodeId> =
            state.present().filter(|(_, member)| votes(member)).map(|(node, _)| node).collect();
        let answers = self.states();
        let others = voters.iter().filter(|node| **node != gone && answers.contains_key(node));
        others.count() <= voters.len() / 2
    }

    /// Whether all members but `gone` have received and applied the same of it; answers up to where. With `through`
    /// that must reach at least so far.
    pub(super) fn equal(&self, gone: NodeId, through: Lsn) -> Result<Lsn> {
        let others = self.others(&self.states(), gone)?;
        self.equal_among(others.into_iter().map(|(member, _)| member), gone, through)
    }

    /// As [`Agents::equal`], of these members.
    pub(in crate::cli) fn equal_among(
        &self,
        members: impl Iterator<Item = NodeId>,
        gone: NodeId,
        through: Lsn,
    ) -> Result<Lsn> {
        let mut all = Vec::new();
        for member in members {
            let node = self.cluster.node(member.get())?;
            let body = json(node, "/replication/status")?;
            let lanes = body.get("lanes").and_then(Value::as_array).cloned().unwrap_or_default();
            let lane = lanes
                .into_iter()
                .find(|lane| {
                    lane.get("origin").and_then(Value::as_u64) == Some(u64::from(gone.get()))
                })
                .with_context(|| {
                    format!("node {member} has no replication stream from node {gone}")
                })?;
            let at = |key: &str| -> Result<Lsn> {
                let text = lane.get(key).and_then(Value::as_str).unwrap_or_default();
                text.parse().map_err(|_| anyhow!("node {member} did not report {key}"))
            };
            all.push((member, at("received_lsn")?, at("applied_lsn")?));
        }
        let most = all.iter().map(|(_, received, _)| *received).max().unwrap_or_default();
        if most < through {
            bail!("no node has received its transactions up to {through} yet");
        }
        let goal = if through > Lsn::ZERO { through } else { most };
        match all.iter().find(|(_, _, applied)| *applied < goal) {
            Some((member, _, applied)) => {
                bail!("node {member} has applied its transactions up to {applied} of {goal}")
            }
            None => Ok(most),
        }
    }

    /// Where the WAL of a node has been read; nothing when its agent does not answer.
    pub(super) fn published(&self, node: NodeId) -> Option<Lsn> {
        let body = json(self.cluster.node(node.get()).ok()?, "/replication/status").ok()?;
        let publisher = body.get("publisher")?;
        publisher.get("running")?.as_bool().filter(|running| *running)?;
        publisher.get("read_lsn")?.as_str()?.parse().ok()
    }

    /// Whether every global transaction that `node` takes part in is aborted, or committed on another node.
    pub(super) fn global_transactions_survive(&self, node: NodeId) -> Result<()> {
        let mut others = self.cluster.nodes.iter().filter(|other| other.id != node);
        let body = others.find_map(|other| api::get(other, "/transactions", &[]).ok());
        let body = body.context("no other agent listed the global transactions")?;
        let is_node = |on: &&Value| on["node"] == node.get();
        for transaction in body["global"].as_array().into_iter().flatten() {
            let nodes = transaction["nodes"].as_array().into_iter().flatten();
            let (own, others): (Vec<&Value>, Vec<&Value>) = nodes.partition(is_node);
            if matches!(transaction["decision"].as_str(), Some("undecided" | "committed"))
                && own.iter().any(|on| on["state"] != "absent" && on["state"] != "unknown")
                && others.iter().all(|on| on["state"] != "committed")
            {
                bail!("no other node has committed transaction {} yet", transaction["gid"]);
            }
        }
        Ok(())
    }

    /// Waits until everything that the server of a node committed before `lsn` is in its spool.
    pub(super) fn await_spooled(&self, node: NodeId, lsn: Lsn, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while self.published(node).is_none_or(|read| read < lsn) {
            if Instant::now() > deadline {
                bail!("node {node} did not decode its WAL up to {lsn} within {timeout:?}");
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// The node whose server is copied: the one that was asked for, else the first that is ready. One that is not
    /// ready just now is waited for, for a short time: on a full machine every node is that now and then.
    pub(super) fn source(
        &self,
        state: &ClusterState,
        asked: Option<u16>,
        not: NodeId,
        progress: &mut Progress,
    ) -> Result<&'a Node> {
        let unchanged = "nothing was changed; `synapsedb status` shows what is wrong";
        let asked = asked.map(|asked| self.cluster.node(asked)).transpose()?;
        let fit: Vec<&Node> = (self.cluster.nodes.iter())
            .filter(|node| asked.is_none_or(|asked| asked.id == node.id))
            .filter(|node| node.id != not && state.active(node.id).is_some())
            .collect();
        if fit.is_empty() {
            match asked {
                Some(node) => bail!(
                    "cannot copy node {}: the source must be another active member; {unchanged}",
                    node.id
                ),
                None => bail!("no other member is active; {unchanged}"),
            }
        }
        let mut source = fit[0];
        self.wait(progress, "Selecting a source node", SOURCE_TIMEOUT, |_| {
            let mut reasons = Vec::new();
            for node in &fit {
                match status::ready(node) {
                    Ok(()) => {
                        source = node;
                        return Ok(());
                    }
                    Err(why) => reasons.push(format!("node {} is not ready: {why}", node.id)),
                }
            }
            bail!(reasons.join("; "))
        })
        .context(unchanged)?;
        Ok(source)
    }

    /// The members that are neither removed nor `not`.
    fn others(
        &self,
        states: &BTreeMap<NodeId, ClusterState>,
        not: NodeId,
    ) -> Result<Vec<(NodeId, MemberStatus)>> {
        let newest = states.values().max_by_key(|state| state.members.len());
        let newest = newest.context("no agent responds")?;
        let others = newest.present().filter(|(node, _)| *node != not);
        Ok(others.map(|(node, member)| (node, member.status)).collect())
    }
}

fn json(node: &Node, path: &str) -> Result<Value> {
    let answer = status::get(node, node.ports.raft, path);
    let (code, body) = answer.map_err(|_| anyhow!("node {} does not respond", node.id))?;
    if code != 200 {
        bail!("node {}: {}", node.id, message(&body));
    }
    serde_json::from_str(&body).map_err(|error| anyhow!("node {}: {error}", node.id))
}

fn message(body: &str) -> String {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    json.get("message").and_then(Value::as_str).map_or_else(|| body.to_owned(), str::to_owned)
}
