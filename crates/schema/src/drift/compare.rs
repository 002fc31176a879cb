//! Coordinates a comparison of the schemas.
//!
//! In a round, every node applies what the others had committed and then scans its catalogs. Equal digests end the
//! comparison. Otherwise the differing objects are read again in a second round, which counts only if no node has
//! published or applied DDL between its beginning and its end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use synapsedb_cluster::gossip::MemberState;
use synapsedb_cluster::peers::CallError;
use synapsedb_core::drift::{self, Definition, Difference, Inventory};
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;

use super::agent::Agent;
use super::local;
use super::protocol::{NodeState, PAGE_OBJECTS_MAX, Report, Request, SERVICE};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A scan takes about half a millisecond for each object.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// The time between the two rounds.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of objects that the second round selects by name. If more differ, it scans all objects.
const NAMED_OBJECTS_MAX: usize = 1_000;
/// The number of objects that a warning names.
const EXAMPLES_MAX: usize = 5;
/// The number of objects whose definitions are fetched.
const DEFINITIONS_MAX: usize = 100;

/// The initiator of a comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The agent, which needs only the names of the differing objects.
    Monitoring,
    /// An operator, who also needs their definitions.
    Request,
}

/// The result of a comparison.
pub(super) struct Outcome {
    /// The compared nodes.
    pub(super) nodes: Vec<NodeId>,
    /// The other active members.
    pub(super) skipped: BTreeMap<NodeId, Skip>,
    /// `None` if DDL was committed or a node dropped out, so that no conclusion is possible.
    pub(super) differences: Option<Vec<Difference>>,
    /// The definitions of the first differing objects, on the nodes that have them.
    pub(super) definitions: BTreeMap<String, BTreeMap<NodeId, Definition>>,
}

impl Outcome {
    /// Whether the comparison has a result for this node.
    pub(super) fn includes(&self, node: NodeId) -> bool {
        self.differences.is_some() && self.nodes.contains(&node)
    }
}

/// Why a node was not compared.
pub(super) struct Skip {
    pub(super) reason: String,
    /// Whether the cause can disappear without a restart of that node's agent. A restart starts a new comparison.
    pub(super) is_temporary: bool,
    /// Whether the reason can end within seconds, like a lock or the start of a suspended database.
    pub(super) is_brief: bool,
}

struct Comparison<'a> {
    agent: &'a Agent,
    outcome: Outcome,
    /// The result for the nodes, apart from the objects in which each of them deviates.
    report: Report,
}

/// Compares the schemas of the active members, and sends each node its result.
pub(super) async fn compare(agent: &Agent, purpose: Purpose) -> Outcome {
    let _only_one = agent.coordinating.lock().await;
    let mut comparison = Comparison::new(agent);
    let states = comparison.states().await;
    comparison.outcome.differences = comparison.run(&states, purpose).await;
    comparison.finish(&states).await;
    comparison.outcome
}

impl<'a> Comparison<'a> {
    fn new(agent: &'a Agent) -> Self {
        let outcome = Outcome {
            nodes: agent.members(),
            skipped: BTreeMap::new(),
            differences: None,
            definitions: BTreeMap::new(),
        };
        let mut comparison = Self { agent, outcome, report: Report::default() };
        let view = agent.cluster.gossip.view();
        for node in agent.members().into_iter().filter(|node| *node != agent.node) {
            let state = view.members.get(&node).map(|member| member.state);
            if matches!(state, Some(MemberState::Down | MemberState::Left)) {
                // A network partition ends without a restart.
                let skip = Skip::temporary("its agent does not respond");
                comparison.skip(node, Skip { is_brief: false, ..skip });
            }
        }
        comparison
    }

    async fn run(
        &mut self,
        states: &BTreeMap<NodeId, NodeState>,
        purpose: Purpose,
    ) -> Option<Vec<Difference>> {
        if purpose == Purpose::Monitoring && !self.outcome.nodes.contains(&self.agent.node) {
            return None;
        }
        if purpose == Purpose::Monitoring && states.values().any(|state| state.is_pausing) {
            return None;
        }
        if self.outcome.nodes.len() < 2 {
            return (!self.is_partial()).then(Vec::new);
        }
        let digests = self.scan(states, None).await?;
        let compared = states.iter().filter(|(node, _)| self.outcome.nodes.contains(node));
        self.report.position = compared.map(|(node, state)| (*node, state.published)).collect();
        if digests.len() == 1 {
            self.report.is_identical = self.outcome.skipped.is_empty();
            return Some(Vec::new());
        }
        let suspected = self.differences().await?;
        if suspected.is_empty() {
            return Some(suspected);
        }
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        self.confirm(&suspected, purpose).await?;
        Some(suspected)
    }

    /// The second round. Returns `None` unless it finds exactly the same differences.
    async fn confirm(&mut self, suspected: &[Difference], purpose: Purpose) -> Option<()> {
        let nodes = self.outcome.nodes.clone();
        let objects: Vec<_> = suspected.iter().map(|found| found.object.clone()).collect();
        let named = (objects.len() <= NAMED_OBJECTS_MAX).then(|| objects.clone());
        let before = self.states().await;
        self.scan(&before, named).await?;
        if self.differences().await? != suspected {
            return None;
        }
        if purpose == Purpose::Request {
            for object in objects.into_iter().take(DEFINITIONS_MAX) {
                let request = Request::Define { object: object.clone() };
                let found = self.call_all::<Option<Definition>>(&request).await;
                let found = found.into_iter().filter_map(|(node, found)| Some((node, found?)));
                self.outcome.definitions.insert(object, found.collect());
            }
        }
        let after = self.states().await;
        let had_no_ddl = after.iter().all(|(node, state)| {
            before.get(node).is_some_and(|before| before.ddl_before == state.ddl_after)
        });
        (had_no_ddl && self.outcome.nodes == nodes).then_some(())
    }

    /// Returns the states of the nodes that can be compared. Major versions print definitions differently.
    async fn states(&mut self) -> BTreeMap<NodeId, NodeState> {
        let mut states = self.call_all::<NodeState>(&Request::State).await;
        let reference = states.get(&self.agent.node).or(states.values().next());
        let wanted = reference.map(|state| state.version);
        states.retain(|node, state| {
            if Some(state.version) != wanted {
                let reason =
                    format!("it runs another major version of PostgreSQL ({})", state.version);
                self.skip(*node, Skip { reason, is_temporary: false, is_brief: false });
            }
            Some(state.version) == wanted
        });
        states
    }

    /// Returns the distinct digests, or `None` if fewer than two nodes remain.
    async fn scan(
        &mut self,
        states: &BTreeMap<NodeId, NodeState>,
        objects: Option<Vec<String>>,
    ) -> Option<BTreeSet<i64>> {
        let position = self.position(states);
        let digests = self.call_all::<i64>(&Request::Scan { position, objects }).await;
        (digests.len() > 1).then(|| digests.into_values().collect())
    }

    /// The positions to reach before a scan: the last commit of each compared node and, for every other member, the
    /// last of its transactions that any compared node has applied.
    fn position(&self, states: &BTreeMap<NodeId, NodeState>) -> VersionVector {
        let cluster = self.agent.cluster.raft.state();
        let last = |origin: NodeId| match states.get(&origin) {
            Some(state) => Some(state.published),
            None => states.values().map(|state| state.applied.get(origin)).max(),
        };
        cluster.present().filter_map(|(origin, _)| Some((origin, last(origin)?))).collect()
    }

    /// Fetches and compares the inventories of the last scan.
    async fn differences(&mut self) -> Option<Vec<Difference>> {
        let agent = self.agent;
        let fetched = join_all(self.outcome.nodes.iter().map(|node| inventory(agent, *node))).await;
        let inventories = self.successful(fetched);
        (inventories.len() > 1).then(|| drift::differences(&inventories))
    }

    async fn finish(&self, states: &BTreeMap<NodeId, NodeState>) {
        let finish = |(node, state): (&NodeId, &NodeState)| {
            let (node, request) = (*node, Request::Finish(self.report_for(*node, state)));
            // A node that misses its result starts a comparison of its own.
            async move { call::<()>(self.agent, node, &request).await.is_ok() }
        };
        let calls: Vec<_> = states.iter().map(finish).collect();
        join_all(calls).await;
    }

    fn report_for(&self, node: NodeId, state: &NodeState) -> Option<Report> {
        let differences = self.outcome.differences.as_ref()?;
        let deviations = differences.iter().filter(|found| found.deviating().contains(&node));
        let objects: Vec<_> = deviations.map(|found| &found.object).collect();
        self.outcome.includes(node).then(|| Report {
            last_ddl: state.ddl_before.clone(),
            count: objects.len() as u64,
            examples: objects.into_iter().take(EXAMPLES_MAX).cloned().collect(),
            is_partial: self.is_partial(),
            ..self.report.clone()
        })
    }

    fn is_partial(&self) -> bool {
        self.outcome.skipped.values().any(|skip| skip.is_temporary)
    }

    async fn call_all<T: DeserializeOwned>(&mut self, request: &Request) -> BTreeMap<NodeId, T> {
        let agent = self.agent;
        let calls: Vec<_> =
            self.outcome.nodes.iter().map(|node| call(agent, *node, request)).collect();
        let responses = join_all(calls).await;
        self.successful(responses)
    }

    /// Takes one response for each remaining node, and removes the nodes that have failed from the comparison.
    fn successful<T>(&mut self, responses: Vec<Result<T, Skip>>) -> BTreeMap<NodeId, T> {
        let mut successful = BTreeMap::new();
        for (node, response) in self.outcome.nodes.clone().into_iter().zip(responses) {
            match response {
                Ok(response) => _ = successful.insert(node, response),
                Err(skip) => self.skip(node, skip),
            }
        }
        successful
    }

    fn skip(&mut self, node: NodeId, skip: Skip) {
        tracing::debug!(%node, "the node's schema is not compared: {}", skip.reason);
        self.outcome.nodes.retain(|other| *other != node);
        self.outcome.skipped.insert(node, skip);
    }
}

impl Skip {
    fn temporary(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), is_temporary: true, is_brief: true }
    }
}

async fn inventory(agent: &Agent, node: NodeId) -> Result<Inventory, Skip> {
    let mut inventory = Inventory::new();
    loop {
        let request = Request::List { after: inventory.keys().next_back().cloned() };
        let page: Inventory = call(agent, node, &request).await?;
        let is_last = page.len() < PAGE_OBJECTS_MAX;
        inventory.extend(page);
        if is_last {
            return Ok(inventory);
        }
    }
}

async fn call<T: DeserializeOwned>(
    agent: &Agent,
    node: NodeId,
    request: &Request,
) -> Result<T, Skip> {
    let is_scan = matches!(request, Request::Scan { .. });
    let timeout = if is_scan { SCAN_TIMEOUT } else { CALL_TIMEOUT };
    let response = if node == agent.node {
        let response = local::respond(agent, node, request.clone());
        let response = tokio::time::timeout(timeout, response).await;
        response.map_err(|_| Skip::temporary("its server does not respond"))?
    } else {
        let response = agent.cluster.peers.call_json(node, SERVICE, request, timeout).await;
        response.map_err(|error| match error.downcast_ref() {
            Some(CallError::Remote { .. }) => Skip {
                reason: "its agent is of an earlier release, or is still starting".to_owned(),
                is_temporary: false,
                is_brief: true,
            },
            _ => Skip::temporary(error),
        })?
    };
    serde_json::from_value(response.map_err(Skip::temporary)?).map_err(Skip::temporary)
}
