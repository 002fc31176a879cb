//! Queries the agents of a cluster, and requests membership changes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::{Value, json};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Maintenance, MemberStatus};

use super::progress::{Progress, waiting};
use super::wait::ClusterWait;
use super::{api, health};
use crate::layout::{self, Cluster, Node};

/// How often is looked whether something is done.
const POLL: Duration = Duration::from_millis(250);
/// How often a change is tried that no majority has agreed to.
const TRIES: u32 = 5;
/// How long a node that is to be copied may be not ready before the user is told.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operation that needs all members waits for one that does not respond.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the agents may be without a leader before the user is told.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a cluster directory, and adds the nodes that have joined or moved on other hosts.
pub fn load_cluster(data: &Path) -> Result<Cluster> {
    let mut cluster = layout::load(data)?;
    if cluster.is_spread()
        && let Some(state) = Agents::new(&cluster).state_now()
        && (cluster.learn(&state) | cluster.follow_moves(&state))
    {
        // A user who may not write the file learns the members again next time.
        let _ = layout::save(&cluster);
    }
    Ok(cluster)
}

/// The agents of a cluster.
pub struct Agents<'a> {
    cluster: &'a Cluster,
}

impl<'a> Agents<'a> {
    /// A client for the agents of this cluster.
    pub fn new(cluster: &'a Cluster) -> Self {
        Self { cluster }
    }

    /// What each agent that answers has applied of what the cluster agreed.
    pub fn states(&self) -> BTreeMap<NodeId, ClusterState> {
        let ask = |node: &Node| {
            let body = json(node, "/raft/status").ok()?;
            Some((node.id, serde_json::from_value(body.get("state")?.clone()).ok()?))
        };
        self.cluster.nodes.iter().filter_map(ask).collect()
    }

    /// The cluster state, unless no agent has a leader. A follower can lack a change that has already been
    /// acknowledged, so its leader is queried too.
    pub fn state_now(&self) -> Option<ClusterState> {
        let status =
            |node: &Node| json(node, "/raft/status").ok().filter(|body| body["leader"].is_u64());
        let mut nodes = self.local_first().into_iter();
        let first = nodes.find_map(status)?;
        let leader = nodes.find(|node| first["leader"] == node.id.get()).and_then(status);
        let mut newest =
            leader.into_iter().chain([first]).max_by_key(|body| body["applied_index"].as_u64())?;
        serde_json::from_value(newest["state"].take()).ok()
    }

    /// [`Agents::state_now`], after a change of the leader as soon as there is the next one.
    pub fn state(&self) -> Result<ClusterState> {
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
    pub fn admit(&self, node: &Node, identity: &Identity) -> Result<()> {
        self.change(&ChangeBody::Admit {
            node: node.id,
            uuid: identity.uuid.to_string(),
            incarnation: identity.incarnation,
            addresses: node.addresses(),
        })
    }

    /// Has the cluster agree to a change of its members.
    pub fn change(&self, change: &ChangeBody) -> Result<()> {
        let body = serde_json::to_value(change)?;
        let mut failed = anyhow!("no agent responds");
        for _ in 0..TRIES {
            for node in self.local_first() {
                match health::post(node, node.ports.raft, "/raft/members", &body) {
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

    /// Drains, fences or resumes a node. Returns how many transactions a drained node still has.
    pub fn set_maintenance(&self, node: NodeId, maintenance: Option<Maintenance>) -> Result<u64> {
        let body = json!({ "node": node, "maintenance": maintenance });
        Ok(api::post_to_any(self.cluster, "/maintenance", &body)?["transactions"]
            .as_u64()
            .unwrap_or(0))
    }

    /// Has the agents that respond archive their latest WAL.
    pub fn archive_now(&self) {
        for node in self.cluster.nodes.iter().filter(|node| health::runs(node)) {
            let _ = api::post(node, "/backup/archive", &json!({}));
        }
    }

    /// Polls `check` until it succeeds, and reports the work of the nodes meanwhile.
    pub fn wait(
        &self,
        progress: &mut dyn Progress,
        what: &str,
        timeout: impl Into<Timeout>,
        mut check: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let (started, mut wait) = (Instant::now(), ClusterWait::new(self.cluster, timeout.into()));
        loop {
            let Err(why) = check(self) else { return Ok(()) };
            progress.report(&wait.progress(&waiting(what, &why, started)));
            if let Err(expired) = wait.check() {
                bail!(wait.describe(&format!("{what}: {why:#} ({expired})")));
            }
            std::thread::sleep(POLL);
        }
    }

    /// Waits until the agents of all members except `id` respond.
    pub(crate) fn await_others(
        &self,
        state: &ClusterState,
        id: NodeId,
        timeout: Timeout,
        progress: &mut dyn Progress,
    ) -> Result<()> {
        self.wait(progress, "Contacting the other nodes", timeout.at_most(CONTACT_TIMEOUT), |_| {
            let mut others = state.present().filter(|(other, _)| *other != id);
            others.try_for_each(|(other, _)| {
                json(self.cluster.node(other.get())?, "/raft/status").map(drop)
            })
        })
    }

    /// Whether every member but `not` knows `node` in this status.
    pub fn all_know(&self, node: NodeId, status: MemberStatus, not: NodeId) -> Result<()> {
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
    pub fn few_without(&self, gone: NodeId, state: &ClusterState) -> bool {
        let voters: Vec<NodeId> = state
            .present()
            .filter(|(_, member)| !member.is_unfinished_join())
            .map(|(node, _)| node)
            .collect();
        let answers = self.states();
        let others = voters.iter().filter(|node| **node != gone && answers.contains_key(node));
        others.count() <= voters.len() / 2
    }

    /// Whether all members but `gone` have received and applied the same of it; answers up to where. With `through`
    /// that must reach at least so far.
    pub fn equal(&self, gone: NodeId, through: Lsn) -> Result<Lsn> {
        let others = self.others(&self.states(), gone)?;
        self.equal_among(others.into_iter().map(|(member, _)| member), gone, through)
    }

    /// As [`Agents::equal`], of these members.
    pub fn equal_among(
        &self,
        members: impl Iterator<Item = NodeId>,
        gone: NodeId,
        through: Lsn,
    ) -> Result<Lsn> {
        let mut additional = Lsn::ZERO;
        let mut all = Vec::new();
        for member in members {
            let node = self.cluster.node(member.get())?;
            additional = additional.max(self.catch_up_databases(member, gone)?);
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
            None => Ok(most.max(additional)),
        }
    }

    /// Has a member catch up in its additional databases. Returns the last position of `origin` in any of them.
    fn catch_up_databases(&self, member: NodeId, origin: NodeId) -> Result<Lsn> {
        let node = self.cluster.node(member.get())?;
        match health::post(node, node.ports.raft, "/databases/catch-up", &Value::Null)? {
            // The agent of an earlier release.
            (404, _) => Ok(Lsn::ZERO),
            (200, body) => Ok(serde_json::from_str::<Value>(&body)?["positions"]
                [origin.to_string()]
            .as_str()
            .unwrap_or("0/0")
            .parse()?),
            (_, body) => bail!("node {member}: {}", message(&body)),
        }
    }

    /// Where the WAL of a node has been read; nothing when its agent does not answer.
    pub fn published(&self, node: NodeId) -> Option<Lsn> {
        let body = json(self.cluster.node(node.get()).ok()?, "/replication/status").ok()?;
        let publisher = body.get("publisher")?;
        publisher.get("running")?.as_bool().filter(|running| *running)?;
        publisher.get("read_lsn")?.as_str()?.parse().ok()
    }

    /// Whether every global transaction that `node` takes part in is aborted, or committed on another node.
    pub fn global_transactions_survive(&self, node: NodeId) -> Result<()> {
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
    pub fn await_spooled(
        &self,
        node: NodeId,
        lsn: Lsn,
        timeout: Timeout,
        progress: &mut dyn Progress,
    ) -> Result<()> {
        self.wait(progress, "Copying the spools", timeout, |agents| {
            if agents.published(node).is_none_or(|read| read < lsn) {
                bail!("node {node} has not decoded its WAL up to {lsn}");
            }
            agents.catch_up_databases(node, node).map(drop)
        })
    }

    /// The node whose server is copied: the one that was asked for, else the first that is ready. One that is not
    /// ready just now is waited for, for a short time: on a full machine every node is that now and then.
    pub fn source(
        &self,
        state: &ClusterState,
        asked: Option<u16>,
        not: NodeId,
        progress: &mut dyn Progress,
    ) -> Result<&'a Node> {
        let unchanged = "nothing was changed; `synapsedb status` shows what is wrong";
        let asked = asked.map(|asked| self.cluster.node(asked)).transpose()?;
        let mut fit: Vec<&Node> = (self.cluster.nodes.iter())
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
        fit.sort_by_key(|node| state.soundness(node.id));
        let mut source = fit[0];
        self.wait(progress, "Selecting a source node", SOURCE_TIMEOUT, |_| {
            let mut reasons = Vec::new();
            for node in &fit {
                match health::ready(node) {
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

    /// Refuses to discard the data of a node that has the last copy of a shard.
    pub fn check_dispensable(&self, node: NodeId) -> Result<()> {
        for status in self.cluster.nodes.iter().filter_map(|asked| json(asked, "/status").ok()) {
            let nodes = status["components"]["shards"]["status"]["last_copies"].as_array();
            if nodes.is_some_and(|nodes| nodes.contains(&node.get().into())) {
                bail!(
                    "node {node} stores shards that no other running node has; nothing was changed. Start the other \
                     replicas, or wait until `synapsedb job ls` shows that the shards have moved"
                );
            }
        }
        Ok(())
    }

    /// All nodes, starting with those of this host. A request to a host that is powered off lasts until its timeout.
    fn local_first(&self) -> Vec<&'a Node> {
        let mut nodes: Vec<&'a Node> = self.cluster.nodes.iter().collect();
        let here = self.cluster.here();
        nodes.sort_by_key(|node| !here.contains(node));
        nodes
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
    let answer = health::get(node, node.ports.raft, path);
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
