//! Queries the agents of a cluster, and requests membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use reqwest::Method;
use serde_json::{Value, json};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Maintenance, MemberStatus};

use super::http::Request;
use super::progress::{Progress, waiting};
use super::wait::ClusterWait;
use super::{api, health};
use crate::layout::{self, Cluster, Node};

/// The route that waits until a node has decoded its earlier commits.
pub(crate) const DECODED_ROUTE: &str = "/operations/decoded";
/// Longer than the wait of [`DECODED_ROUTE`].
const DECODED_TIMEOUT: Duration = Duration::from_secs(8);
/// The polling interval of waits.
const POLL: Duration = Duration::from_millis(250);
/// The number of attempts for a change that a majority has not accepted.
const TRIES: u32 = 5;
/// How long a source node may be unready before that is reported to the user.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operation that needs all members waits for one that does not respond.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the agents may be without a leader before that is reported to the user.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a cluster directory, and adds the nodes that have joined or moved on other hosts.
pub fn load_cluster(data: &Path) -> Result<Cluster> {
    let mut cluster = layout::load(data)?;
    if cluster.is_spread()
        && let Some(state) = Agents::new(&cluster).state_now()
        && cluster.refresh(&state)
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

    /// The cluster state that each responding agent has applied.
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

    /// Like [`Agents::state_now`], but waits for the next leader during a leader change.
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

    /// Admits a node with this identity to the cluster, before its data is copied.
    pub fn admit(&self, node: &Node, identity: &Identity) -> Result<()> {
        self.change(&ChangeBody::Admit {
            node: node.id,
            uuid: identity.uuid.to_string(),
            incarnation: identity.incarnation,
            addresses: node.addresses(),
        })
    }

    /// Commits a membership change.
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
        check: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        self.wait_with(progress, what, ClusterWait::new(self.cluster, timeout.into()), check)
    }

    /// Like [`Self::wait`], with a wait that the caller has prepared.
    pub(crate) fn wait_with(
        &self,
        progress: &mut dyn Progress,
        what: &str,
        mut wait: ClusterWait,
        mut check: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        let started = Instant::now();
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

    /// Whether every member except `not` has recorded this status for `node`.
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

    /// Whether the responding voters other than `gone` are not a majority.
    pub fn few_without(&self, gone: NodeId, state: &ClusterState) -> bool {
        let voters: Vec<NodeId> = state
            .present()
            .filter(|(_, member)| !member.is_unfinished_join())
            .filter(|(_, member)| member.status != MemberStatus::Leaving)
            .map(|(node, _)| node)
            .collect();
        let answers = self.states();
        let others = voters.iter().filter(|node| **node != gone && answers.contains_key(node));
        others.count() <= voters.len() / 2
    }

    /// The nodes whose transactions are in the data of a restored cluster, but which the cluster does not know. A new
    /// node must not take such an ID, because the members would resume its stream at the former node's position.
    pub(crate) fn former_nodes(&self, state: &ClusterState) -> Result<BTreeSet<NodeId>> {
        if self.cluster.restored.is_none() {
            return Ok(BTreeSet::new());
        }
        let active = self.cluster.nodes.iter().filter(|node| state.active(node.id).is_some());
        let status = active
            .filter_map(|node| json(node, "/replication/status").ok())
            .find(|status| status["prepared"] == true)
            .context(
                "could not choose a node ID, because no member has started replication. Nothing was changed. Check \
                 `synapsedb status`",
            )?;
        let origins = status["applied"].as_object().into_iter().flat_map(serde_json::Map::keys);
        let is_unknown =
            |id: &NodeId| !state.members.contains_key(id) && self.cluster.node(id.get()).is_err();
        Ok(origins.filter_map(|origin| origin.parse().ok()).filter(is_unknown).collect())
    }

    /// Checks that all members except `gone` have received and applied its transactions up to the same position, which
    /// must be at least `through`. Returns that position.
    pub fn equal(&self, gone: NodeId, through: Lsn) -> Result<Lsn> {
        let others = self.others(&self.states(), gone)?;
        self.equal_among(others.into_iter().map(|(member, _)| member), gone, through)
    }

    /// As [`Agents::equal`], for a removal.
    pub(crate) fn equal_among_remaining(&self, gone: NodeId, through: Lsn) -> Result<Lsn> {
        self.equal_among(self.remaining(gone)?.into_iter(), gone, through)
    }

    /// Waits until the members that the removal of `gone` needs respond.
    pub(crate) fn await_remaining(
        &self,
        gone: NodeId,
        timeout: Timeout,
        progress: &mut dyn Progress,
    ) -> Result<()> {
        self.wait(
            progress,
            "Contacting the other nodes",
            timeout.at_most(CONTACT_TIMEOUT),
            |agents| agents.remaining(gone).map(drop),
        )
    }

    /// The members that the removal of `gone` needs, if all respond. It omits unresponsive members that are being
    /// removed too, because the removals of two lost nodes would otherwise wait for each other.
    fn remaining(&self, gone: NodeId) -> Result<Vec<NodeId>> {
        let (states, mut remaining) = (self.states(), Vec::new());
        for (member, status) in self.others(&states, gone)? {
            let problem = match status {
                _ if states.contains_key(&member) => {
                    remaining.push(member);
                    continue;
                }
                MemberStatus::Leaving | MemberStatus::Removed => continue,
                MemberStatus::Joining => "has not finished its copy; if it cannot finish",
                MemberStatus::Active => "does not respond; start it or, if it is lost",
            };
            bail!("node {member} {problem}, run `synapsedb node part {member}`");
        }
        Ok(remaining)
    }

    /// Like [`Agents::equal`], for the given members.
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
            // After a failed reseed, the spool belongs to an incarnation without any transaction.
            let applied = at("applied_lsn")?;
            all.push((member, at("received_lsn")?.max(applied), applied));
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

    /// The position up to which a node's WAL has been read; `None` if its agent does not respond.
    pub fn published(&self, node: NodeId) -> Option<Lsn> {
        let body = json(self.cluster.node(node.get()).ok()?, "/replication/status").ok()?;
        let publisher = body.get("publisher")?;
        publisher.get("running")?.as_bool().filter(|running| *running)?;
        publisher.get("read_lsn")?.as_str()?.parse().ok()
    }

    /// A position after all earlier commits of a node, or `None` if its agent or its publisher is not running.
    ///
    /// # Errors
    /// The node is still decoding those commits.
    pub(crate) fn decoded(&self, id: NodeId) -> Result<Option<Lsn>> {
        let Ok(node) = self.cluster.node(id.get()) else { return Ok(None) };
        match Request::new(Method::GET, node, node.ports.raft, DECODED_ROUTE).send(DECODED_TIMEOUT)
        {
            Ok((200, body)) => {
                let body: Value = serde_json::from_str(&body)?;
                Ok(Some(body["lsn"].as_str().unwrap_or_default().parse()?))
            }
            // The agent of an earlier release.
            Ok((404, _)) => Ok(self.published(id)),
            Ok((_, body)) => {
                let status = health::get(node, node.ports.raft, "/replication/status")?.1;
                let status: Value = serde_json::from_str(&status).unwrap_or_default();
                ensure!(status["publisher"]["running"] != true, "node {id}: {}", message(&body));
                Ok(None)
            }
            Err(_) => Ok(None),
        }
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

    /// The source node of a copy: the requested node, or else the first ready node. Waits briefly for a node that is
    /// not ready, because on a heavily loaded host every node is occasionally unready.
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

    /// Refuses to take a working node out of service if no other node could be the primary.
    pub(crate) fn check_successor(&self, state: &ClusterState, node: NodeId) -> Result<()> {
        let others = || state.active_nodes().filter(|other| *other != node);
        if let Some(fenced) = others().next()
            && others().all(|other| state.is_fenced(other))
            && state.active(node).is_some()
            && self.cluster.node(node.get()).is_ok_and(health::serves)
        {
            bail!(
                "only node {node} can serve clients, because all other nodes are fenced; nothing was changed. Run \
                 `synapsedb node resume {fenced}` first"
            );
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
