//! Resolves a transaction at an operator's request: a global one through Raft, and a user's own on its node.

use std::time::Duration;

use axum::http::StatusCode;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::{Command, Gid, Status};

use super::{
    ResolveAction, ResolveRequest, ResolvedBody, TransactionDecision, TransactionState,
    TransactionsBody, list,
};
use crate::member::{Finish, Member};

/// How long a request waits for Raft's decision.
const DECISION_TIMEOUT: Duration = Duration::from_secs(5);

type Failure = (StatusCode, ErrorBody);

pub(super) async fn resolve(
    member: &Member,
    request: ResolveRequest,
) -> Result<ResolvedBody, Failure> {
    let found = list::collect(member, Some(&request.gid)).await;
    let (decision, node) = match request.gid.parse::<Gid>() {
        Ok(gid) => (resolve_global(member, gid, &request, &found).await?, None),
        Err(_) => {
            let (decision, node) = resolve_user(member, &request, &found).await?;
            (decision, Some(node.get()))
        }
    };
    Ok(ResolvedBody { gid: request.gid, decision, node })
}

async fn resolve_global(
    member: &Member,
    gid: Gid,
    request: &ResolveRequest,
    found: &TransactionsBody,
) -> Result<TransactionDecision, Failure> {
    if request.action == Some(ResolveAction::Commit) || request.node.is_some() {
        return Err(refused(format!(
            "\"{gid}\" is a global transaction, which can be neither forced to commit nor resolved on a single node. \
             Nothing was changed. Resolve it without options to abort it unless it is already decided"
        )));
    }
    let transaction = found.global.first().ok_or_else(|| not_found(request, found))?;
    if transaction.decision != TransactionDecision::Undecided {
        return Ok(transaction.decision);
    }
    if transaction.nodes.iter().all(|one| one.state == TransactionState::Absent) {
        return Err(not_found(request, found));
    }
    let raft = &member.cluster.raft;
    raft.propose_decision(Command::Abort { gid: gid.clone() }.into());
    let mut decisions = raft.decisions();
    let decided = async {
        let log = decisions.wait_for(|log| log.status(&gid) != Status::Undecided).await;
        log.ok().map(|log| list::decision(log.status(&gid)))
    };
    tokio::time::timeout(DECISION_TIMEOUT, decided).await.ok().flatten().ok_or_else(|| {
        let message = format!(
            "could not decide transaction \"{gid}\": no majority agreed within {} s. It may still commit or abort. \
             Start a majority of the nodes, which then decide it automatically",
            DECISION_TIMEOUT.as_secs()
        );
        (StatusCode::SERVICE_UNAVAILABLE, ErrorBody::new("no_majority", message))
    })
}

async fn resolve_user(
    member: &Member,
    request: &ResolveRequest,
    found: &TransactionsBody,
) -> Result<(TransactionDecision, NodeId), Failure> {
    let gid = &request.gid;
    let holders = found.user.iter().filter(|one| request.node.is_none_or(|node| node == one.node));
    let holders: Vec<NodeId> = holders.filter_map(|one| NodeId::new(one.node)).collect();
    let node = match holders[..] {
        [] => return Err(not_found(request, found)),
        [node] => node,
        _ => {
            return Err(refused(format!(
                "{} nodes have a prepared transaction \"{gid}\". Nothing was changed. Specify the node with --node",
                holders.len()
            )));
        }
    };
    let Some(action) = request.action else {
        return Err(refused(format!(
            "\"{gid}\" is a user's prepared transaction, whose outcome only its transaction manager knows. Nothing was \
             changed. Specify --commit or --rollback"
        )));
    };
    let commit = action == ResolveAction::Commit;
    member.finish(node, &Finish { gid: gid.clone(), commit }).await.map_err(|error| {
        let message = format!(
            "could not finish transaction \"{gid}\" on node {node}: {error:#}. Check with `synapsedb txn ls` whether \
             it is still prepared"
        );
        (StatusCode::SERVICE_UNAVAILABLE, ErrorBody::new("unavailable", message))
    })?;
    Ok((if commit { TransactionDecision::Committed } else { TransactionDecision::Aborted }, node))
}

fn refused(message: String) -> Failure {
    (StatusCode::CONFLICT, ErrorBody::new("refused", message))
}

fn not_found(request: &ResolveRequest, found: &TransactionsBody) -> Failure {
    let place = request.node.map(|node| format!(" on node {node}")).unwrap_or_default();
    let mut message =
        format!("could not find transaction \"{}\"{place}. Nothing was changed", request.gid);
    for missing in &found.missing {
        message += &format!(". Node {} did not respond: {}", missing.node, missing.reason);
    }
    (StatusCode::NOT_FOUND, ErrorBody::new("not_found", message))
}
