//! `synapsedb status`: queries the health of every node over HTTP. An unreachable node is reported and is not an error.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;
use serde_json::Value;
use synapsedb_cluster::component::{KEPT_ROWS_WARNING, LAG_WARNING};
use synapsedb_core::zone::Labels;
use synapsedb_external::LinkBody;
use synapsedb_ha::failover::api::TakeoverStatus;
use synapsedb_ops::client::health::{durability_warning, get, lag_warning, reason, warnings};
use synapsedb_ops::layout::{Cluster, Node};
use synapsedb_ops::supervisor;

use super::output::{Options, Output};
use super::{DEGRADED, FAILURE, hints, status_table};

/// The overall health of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    /// Every node is ready and has no warnings.
    Healthy,
    /// There is a problem, but the primary accepts writes.
    Degraded,
    /// No node accepts writes from the write endpoint.
    Down,
}

/// The complete report.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) verdict: Verdict,
    /// The problems, one sentence each.
    pub(super) reasons: Vec<String>,
    /// Risks that do not affect the verdict.
    pub(super) warnings: Vec<String>,
    /// Information that does not affect the verdict and is not a risk to the data.
    pub(super) notes: Vec<String>,
    /// Actions that the operator can take to address the problems.
    pub(super) hints: Vec<String>,
    pub(super) data: String,
    pub(super) cluster_id: String,
    pub(super) leader: Option<u64>,
    pub(super) term: Option<u64>,
    pub(super) primary: Option<u64>,
    pub(super) epoch: Option<u64>,
    /// The estimate of the fastest candidate for the next primary.
    pub(super) failover: Option<TakeoverStatus>,
    pub(super) read_port: u16,
    pub(super) write_port: u16,
    /// The port of the split endpoint, if it is enabled.
    pub(super) split_port: Option<u16>,
    pub(super) nodes: Vec<NodeReport>,
    pub(super) links: Vec<LinkBody>,
    /// The state of background verification, from the node that knows the latest full pass.
    pub(super) verification: Option<Value>,
}

/// The known state of a node.
#[derive(Debug, Serialize)]
pub(super) struct NodeReport {
    pub(super) id: u16,
    /// The zone and priority in the cluster state.
    #[serde(flatten)]
    pub(super) labels: Labels,
    /// The agent's pid, if it runs.
    pub(super) agent_pid: Option<u32>,
    /// Whether the agent responds to HTTP requests.
    pub(super) answers: bool,
    pub(super) ready: bool,
    /// The reason why the node is not ready.
    pub(super) reason: Option<String>,
    pub(super) postgres: Option<String>,
    pub(super) postgres_version: Option<u64>,
    pub(super) postgres_port: u16,
    pub(super) http_port: u16,
    /// The node's state, as the other nodes report it through gossip.
    pub(super) gossip: Option<String>,
    /// The node's replication lag in milliseconds: the maximum over all running origins.
    pub(super) lag_ms: Option<u64>,
    /// Whether the node has not caught up with a running member.
    #[serde(skip)]
    pub(super) lags: bool,
    /// The reasons why replication is blocked, one sentence per origin.
    pub(super) stuck: Vec<String>,
    /// The problems of a node that is nevertheless ready.
    pub(super) warnings: Vec<String>,
    /// Reports of rows that unique conflicts have deleted.
    #[serde(skip)]
    kept_rows: Vec<String>,
    /// Databases that are on this node only.
    pub(super) other_databases: Vec<String>,
    /// The raw responses.
    pub(super) status: Option<Value>,
    pub(super) raft: Option<Value>,
    pub(super) members: Option<Value>,
}

pub(super) fn run(arguments: &Options) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let report = collect(&cluster);
    match arguments.format.get() {
        Output::Json => super::print_line(serde_json::to_string_pretty(&report)?),
        Output::Table => super::print_line(status_table::render(&report)),
    }
    Ok(match report.verdict {
        Verdict::Healthy => ExitCode::SUCCESS,
        Verdict::Degraded => ExitCode::from(DEGRADED),
        Verdict::Down => ExitCode::from(FAILURE),
    })
}

/// Queries all nodes concurrently.
pub(super) fn collect(cluster: &Cluster) -> Report {
    let nodes: Vec<NodeReport> = std::thread::scope(|scope| {
        let asked: Vec<_> =
            cluster.nodes.iter().map(|node| scope.spawn(|| query_node(cluster, node))).collect();
        asked.into_iter().filter_map(|thread| thread.join().ok()).collect()
    });
    summarize(cluster, nodes)
}

fn query_node(cluster: &Cluster, node: &Node) -> NodeReport {
    let json = |port, path| {
        get(node, port, path).ok().and_then(|(_, body)| serde_json::from_str(&body).ok())
    };
    let ready = get(node, node.ports.raft, "/ready");
    let answers = ready.is_ok();
    // If the first request gets no response, further requests would only cost time.
    let json = |port, path| if answers { json(port, path) } else { None };
    let status: Option<Value> = json(node.ports.raft, "/status");
    let raft: Option<Value> = json(node.ports.raft, "/raft/status");
    let members: Option<Value> = json(node.ports.gossip, "/gossip/members");
    let process = supervisor::running_agent(cluster, node);
    let postgres = status.as_ref().and_then(|status| component(status, "postgres"));
    let lanes = status.as_ref().map(lanes).unwrap_or_default();
    // The figure for an origin that is down measures its downtime. Such a stream has no `lag_bytes`.
    let running = lanes.iter().filter(|lane| number(lane, &["lag_bytes"]).is_some());
    let body = ready.as_ref().map_or("", |(_, body)| body);
    let is_ready = matches!(ready, Ok((200, _)));
    let (kept_rows, warnings): (Vec<_>, Vec<_>) =
        warnings(body).into_iter().partition(|(name, _)| name == KEPT_ROWS_WARNING);
    NodeReport {
        id: node.id.get(),
        labels: Labels::default(),
        agent_pid: process.map(|process| process.pid()),
        answers,
        ready: is_ready,
        reason: match &ready {
            Ok((200, _)) => None,
            Ok((_, body)) => Some(reason(body)),
            Err(error) if process.is_some() => {
                Some(format!("its agent does not respond ({error})"))
            }
            Err(error) if node.host.is_some() => {
                Some(format!("its agent at {} does not respond ({error})", node.host_name()))
            }
            Err(_) => Some("its agent is not running".to_owned()),
        },
        postgres: postgres.and_then(|p| text(p.get("state")?)),
        postgres_version: postgres.and_then(|p| p.get("version")?.as_u64()),
        postgres_port: node.server().1,
        http_port: node.ports.raft,
        gossip: None,
        lag_ms: running.filter_map(|lane| number(lane, &["lag_ms"])).max(),
        lags: lag_warning(body).is_some(),
        stuck: lanes.iter().filter_map(stuck).collect(),
        other_databases: status.as_ref().map(other_databases).unwrap_or_default(),
        kept_rows: kept_rows.iter().map(|(_, text)| format!("node {}: {text}", node.id)).collect(),
        warnings: warnings
            .into_iter()
            // On a node that is not ready, lag is either the cause or a consequence of that state.
            .filter(|(name, _)| is_ready || name != LAG_WARNING)
            .map(|(_, text)| text)
            .collect(),
        status,
        raft,
        members,
    }
}

/// A component's entry in `/status`.
fn component<'s>(status: &'s Value, name: &str) -> Option<&'s Value> {
    status.get("components")?.get(name)?.get("status")
}

/// The replication streams from the other nodes to a node.
fn lanes(status: &Value) -> Vec<Value> {
    let lanes = component(status, "replication").and_then(|status| status.get("lanes")?.as_array());
    lanes.cloned().unwrap_or_default()
}

/// The databases that are not replicated.
fn other_databases(status: &Value) -> Vec<String> {
    let told = component(status, "replication")
        .and_then(|status| status.get("not_replicated")?.get("databases")?.as_array());
    let names = told.into_iter().flatten().filter_map(Value::as_str);
    names.map(str::to_owned).collect()
}

/// Describes why replication from an origin is blocked, or returns `None` if it is not blocked.
fn stuck(lane: &Value) -> Option<String> {
    let origin = number(lane, &["origin"])?;
    let state = text(lane.get("state")?)?;
    let detail = ["detail", "fetch_error"].iter().find_map(|key| lane.get(key)?.as_str());
    let detail = detail.map_or(String::new(), |detail| format!(": {detail}"));
    matches!(state.as_str(), "blocked" | "clock_skew")
        .then(|| format!("rows of node {origin} do not arrive ({state}){detail}"))
}

fn summarize(cluster: &Cluster, mut nodes: Vec<NodeReport>) -> Report {
    let first = |key: &[&str]| {
        nodes.iter().filter_map(|node| node.raft.as_ref()).find_map(|raft| number(raft, key))
    };
    let (leader, term) = (first(&["leader", "leader_id"]), first(&["term"]));
    // The highest epoch is authoritative: a node that was partitioned may report an old primary.
    let told = nodes.iter().filter_map(|node| node.raft.as_ref()).filter_map(|raft| {
        let state = raft.get("state").filter(|state| state.is_object()).unwrap_or(raft);
        Some((number(state, &["epoch"])?, number(state, &["primary"])))
    });
    let newest = told.max_by_key(|(epoch, _)| *epoch);
    let (primary, epoch) =
        (newest.and_then(|(_, primary)| primary), newest.map(|(epoch, _)| epoch));
    let seen: Vec<Option<String>> =
        nodes.iter().map(|node| seen_by_others(&nodes, node.id)).collect();
    for (node, seen) in nodes.iter_mut().zip(seen) {
        node.gossip = seen;
    }
    add_labels(&mut nodes);
    let mut reasons: Vec<String> = nodes
        .iter()
        .filter_map(|node| Some(format!("node {}: {}", node.id, node.reason.as_ref()?)))
        .collect();
    for node in &nodes {
        let wrong = node.stuck.iter().chain(&node.warnings);
        reasons.extend(wrong.map(|wrong| format!("node {}: {wrong}", node.id)));
    }
    if leader.is_none() {
        reasons.push("there is no raft leader".to_owned());
    }
    if primary.is_none() {
        reasons.push("there is no primary: the write endpoint is unavailable".to_owned());
    }
    let verdict = if reasons.is_empty() {
        Verdict::Healthy
    } else if primary.is_some_and(|primary| accepts_writes(cluster, &nodes, primary)) {
        Verdict::Degraded
    } else {
        let refusal = primary.map(|id| format!("the primary, node {id}, does not accept writes"));
        reasons.splice(..0, refusal);
        Verdict::Down
    };
    Report {
        verdict,
        reasons,
        warnings: nodes
            .iter()
            .find_map(unshared_backups)
            .into_iter()
            .chain(nodes.iter().find_map(|node| durability_warning(node.status.as_ref()?)))
            .chain(nodes.iter().filter_map(missing_heartbeats))
            .chain(nodes.iter().flat_map(|node| node.kept_rows.clone()))
            .collect(),
        notes: unoptimized_agents(&nodes).into_iter().collect(),
        hints: hints::collect(cluster, &nodes),
        data: cluster.data.display().to_string(),
        cluster_id: cluster.cluster_id.to_string(),
        leader,
        term,
        primary,
        epoch,
        failover: nodes.iter().filter_map(takeover).min_by_key(|status| status.expected_ms),
        read_port: cluster.read_port,
        write_port: cluster.write_port,
        split_port: super::endpoints::split_port(cluster),
        verification: verification(&nodes),
        links: links(cluster, &nodes).unwrap_or_default(),
        nodes,
    }
}

/// Takes the labels from the most recent cluster state, which also covers the nodes that are down.
fn add_labels(nodes: &mut [NodeReport]) {
    let responses = nodes.iter().filter_map(|node| node.raft.as_ref());
    let newest = responses.max_by_key(|raft| number(raft, &["applied_index"]));
    let labels = newest.map(|raft| raft["state"]["labels"].clone()).unwrap_or_default();
    for node in nodes {
        node.labels =
            serde_json::from_value(labels[node.id.to_string()].clone()).unwrap_or_default();
    }
}

/// A candidate's estimate for taking over as the primary.
fn takeover(node: &NodeReport) -> Option<TakeoverStatus> {
    let status = component(node.status.as_ref()?, "takeover")?.clone();
    let status: TakeoverStatus = serde_json::from_value(status).ok()?;
    status.expected_ms.is_some().then_some(status)
}

fn unshared_backups(node: &NodeReport) -> Option<String> {
    component(node.status.as_ref()?, "backup")?["unshared"].as_str().map(str::to_owned)
}

/// Prints the warning of [`durability_warning`], if the newest node of this host has it.
pub(super) fn warn_of_durability(cluster: &Cluster) {
    let warning = cluster.here().last().and_then(|node| {
        let (_, body) = get(node, node.ports.raft, "/status").ok()?;
        durability_warning(&serde_json::from_str(&body).ok()?)
    });
    if let Some(warning) = warning {
        super::eprint_line(format_args!("warning: {warning}"));
    }
}

fn missing_heartbeats(node: &NodeReport) -> Option<String> {
    (node.ready && node.gossip.as_deref() == Some("down")).then(|| {
        format!(
            "node {} runs, but another node receives no heartbeats from it, which can prevent failover; check \
             gossip.listen, and that UDP passes on the port for peer connections",
            node.id
        )
    })
}

/// Names the agents that report an unoptimized build, which need not be the build of this command.
fn unoptimized_agents(nodes: &[NodeReport]) -> Option<String> {
    let is_unoptimized = |node: &&NodeReport| {
        let build = node.status.as_ref().and_then(|status| component(status, "build"));
        build.is_some_and(|build| build["optimized"] == false)
    };
    let ids: Vec<_> = nodes.iter().filter(is_unoptimized).map(|node| node.id.to_string()).collect();
    (!ids.is_empty()).then(|| {
        format!("unoptimized build, not for benchmarks or production (agents: {})", ids.join(", "))
    })
}

fn verification(nodes: &[NodeReport]) -> Option<Value> {
    let all = nodes
        .iter()
        .filter_map(|node| component(node.status.as_ref()?, "replication")?.get("verification"));
    all.min_by_key(|state| state["last_pass_age_s"].as_u64().unwrap_or(u64::MAX)).cloned()
}

fn links(cluster: &Cluster, reports: &[NodeReport]) -> Option<Vec<LinkBody>> {
    let (node, _) = cluster.nodes.iter().zip(reports).find(|(_, report)| report.answers)?;
    serde_json::from_value(super::api::get(node, "/links", &[]).ok()?["links"].take()).ok()
}

/// Whether the primary has a running server, its lease, and the quorum that its commits wait for.
fn accepts_writes(cluster: &Cluster, reports: &[NodeReport], primary: u64) -> bool {
    let mut nodes = cluster.nodes.iter().zip(reports);
    let Some((node, report)) = nodes.find(|(_, report)| u64::from(report.id) == primary) else {
        return false;
    };
    let replication = report.status.as_ref().and_then(|status| component(status, "replication"));
    if replication.is_some_and(|status| status["durability"]["state"] == "lost") {
        return false;
    }
    let gap = format!("/state/gaps/{primary}/0/is_serving");
    if report.raft.as_ref().and_then(|raft| raft.pointer(&gap)?.as_bool()) == Some(false) {
        return false;
    }
    match report.answers.then(|| get(node, node.ports.raft, "/primary")) {
        Some(Ok((200, _))) => true,
        Some(Ok((503, _))) => false,
        // Agents of the first release do not have this route.
        Some(Ok(_)) => report.ready,
        // The agent may be unreachable from this host only.
        Some(Err(_)) | None => report.gossip.as_deref() == Some("alive"),
    }
}

/// The worst state that another node's gossip reports for a node.
fn seen_by_others(nodes: &[NodeReport], id: u16) -> Option<String> {
    let rank =
        |state: &str| ["alive", "left", "suspect", "down"].iter().position(|known| *known == state);
    let others = nodes.iter().filter(|node| node.id != id).filter_map(|node| node.members.as_ref());
    let states = others.filter_map(|members| member_state(members, id));
    states.max_by_key(|state| rank(state))
}

/// The state of a member in a response of `/gossip/members`: a list of members, or an object keyed by number.
fn member_state(members: &Value, id: u16) -> Option<String> {
    let members = members.get("members").unwrap_or(members);
    let member = match members {
        Value::Array(list) => {
            list.iter().find(|member| number(member, &["node", "id"]) == Some(u64::from(id)))?
        }
        other => other.get(id.to_string())?,
    };
    text(member.get("state").or_else(|| member.get("status"))?)
}

fn number(value: &Value, keys: &[&str]) -> Option<u64> {
    keys.iter().find_map(|key| value.get(key)?.as_u64())
}

fn text(value: &Value) -> Option<String> {
    Some(value.as_str()?.to_lowercase())
}
