//! Merges the members' reports into the cluster's list of unfinished transactions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::future::join_all;
use synapsedb_cluster::transaction_service::BranchActivity;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::{Gid, Status};

use super::{
    GlobalTransaction, MissingNode, TransactionDecision, TransactionOnNode, TransactionState,
    TransactionsBody, UserTransaction,
};
use crate::member::{self, Member, Progress};
use crate::server::Prepared;

/// The activity in a global transaction of each member that has not finished it.
type Activities = BTreeMap<NodeId, BranchActivity>;

/// The transactions of all members, or only those named `only`.
pub(super) async fn collect(member: &Member, only: Option<&str>) -> TransactionsBody {
    let nodes: Vec<NodeId> = member.cluster.raft.state().present().map(|(node, _)| node).collect();
    let calls: Vec<_> = nodes.iter().map(|node| member.inventory(*node)).collect();
    let mut global: BTreeMap<Gid, Activities> = BTreeMap::new();
    let (mut user, mut missing, mut reachable) = (Vec::new(), Vec::new(), Vec::new());
    for (&node, inventory) in nodes.iter().zip(join_all(calls).await) {
        let inventory = match inventory {
            Ok(inventory) => inventory,
            Err(error) => {
                missing.push(MissingNode { node: node.get(), reason: format!("{error:#}") });
                continue;
            }
        };
        reachable.push(node);
        for prepared in inventory.prepared {
            if let Some(gid) = prepared.global() {
                global.entry(gid).or_default().insert(node, BranchActivity::Prepared);
            } else {
                let Prepared { gid, owner, database, age_ms, .. } = prepared;
                user.push(UserTransaction { gid, node: node.get(), owner, database, age_ms });
            }
        }
        for branch in inventory.branches {
            global.entry(branch.gid).or_default().insert(node, branch.activity);
        }
    }
    if let Some(only) = only {
        user.retain(|one| one.gid == only);
        let named = only
            .parse::<Gid>()
            .ok()
            .filter(|gid| DatabaseId::of_gid(gid) == member.cluster.raft.database())
            .map(|gid| {
                let activities = global.remove(&gid).unwrap_or_default();
                (gid, activities)
            });
        global = named.into_iter().collect();
    }
    user.sort_by_key(|one| Reverse(one.age_ms));
    let progress = progress(member, reachable, global.keys().cloned().collect()).await;
    let global = global.into_iter().enumerate().map(|(index, (gid, activities))| {
        let on_node = |node: &NodeId| {
            let has_committed = progress.get(node).map(|progress| progress.committed[index]);
            on_node(*node, has_committed, activities.get(node))
        };
        describe(member, &gid, nodes.iter().map(on_node).collect())
    });
    let retained_decisions = member.cluster.raft.decisions().borrow().retained();
    TransactionsBody { global: global.collect(), user, missing, retained_decisions }
}

/// The decision in a status.
pub(super) fn decision(status: Status<'_>) -> TransactionDecision {
    match status {
        Status::Undecided => TransactionDecision::Undecided,
        Status::Committed(_) => TransactionDecision::Committed,
        Status::Aborted => TransactionDecision::Aborted,
        Status::Expired => TransactionDecision::Expired,
    }
}

/// The progress of those of `nodes` that respond.
async fn progress(
    member: &Member,
    nodes: Vec<NodeId>,
    gids: Vec<Gid>,
) -> BTreeMap<NodeId, Progress> {
    if gids.is_empty() {
        return BTreeMap::new();
    }
    let calls: Vec<_> = nodes.iter().map(|node| member.progress(*node, &gids)).collect();
    let reports = join_all(calls).await;
    nodes.into_iter().zip(reports).filter_map(|(node, report)| Some((node, report.ok()?))).collect()
}

fn describe(member: &Member, gid: &Gid, nodes: Vec<TransactionOnNode>) -> GlobalTransaction {
    let decisions = member.cluster.raft.decisions();
    let log = decisions.borrow();
    let status = log.status(gid);
    let substitutes = match status {
        Status::Committed(commit) => commit.substitutes.iter().map(|node| node.get()).collect(),
        Status::Undecided | Status::Aborted | Status::Expired => Vec::new(),
    };
    // A member's commit proves the decision, which this node's log may not have yet or may have pruned.
    let is_committed = nodes.iter().any(|one| one.state == TransactionState::Committed);
    GlobalTransaction {
        gid: gid.to_string(),
        origin: gid.origin().get(),
        database: member.server.database_name().to_owned(),
        age_ms: member::age_ms(gid),
        decision: if is_committed { TransactionDecision::Committed } else { decision(status) },
        substitutes,
        nodes,
    }
}

fn on_node(
    node: NodeId,
    has_committed: Option<bool>,
    activity: Option<&BranchActivity>,
) -> TransactionOnNode {
    let (state, detail) = match (has_committed, activity) {
        (Some(true), _) => (TransactionState::Committed, None),
        (_, Some(BranchActivity::Coordinating { accepted, refused, .. })) => {
            let detail = format!("accepted by {}; refused by {}", names(accepted), names(refused));
            (TransactionState::Coordinating, Some(detail))
        }
        (_, Some(BranchActivity::CatchingUp { origin })) => {
            let detail = format!("waiting for transactions of node {origin}");
            (TransactionState::CatchingUp, Some(detail))
        }
        (_, Some(BranchActivity::Voting { pid })) => {
            (TransactionState::Voting, pid.map(|pid| format!("process {pid}")))
        }
        (_, Some(BranchActivity::Prepared)) => (TransactionState::Prepared, None),
        (_, Some(BranchActivity::Finishing)) => (TransactionState::Finishing, None),
        (Some(false), None) => (TransactionState::Absent, None),
        (None, None) => (TransactionState::Unknown, None),
    };
    TransactionOnNode { node: node.get(), state, detail }
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    if names.is_empty() { "no node".to_owned() } else { names.join(", ") }
}
