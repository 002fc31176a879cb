//! The routes `GET /transactions` and `POST /transactions/resolve`, and their JSON bodies.

mod list;
mod resolve;

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use utoipa::{IntoParams, OpenApi, ToSchema};

use crate::member::Member;

/// The unfinished transactions of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionsBody {
    /// The global transactions, oldest first.
    pub global: Vec<GlobalTransaction>,
    /// The users' own prepared transactions, oldest first.
    pub user: Vec<UserTransaction>,
    /// The members whose transactions are not included.
    pub missing: Vec<MissingNode>,
    /// How many decisions Raft retains.
    pub retained_decisions: usize,
}

/// A transaction that commits on several nodes.
#[derive(Debug, Serialize, ToSchema)]
pub struct GlobalTransaction {
    /// Its name in `pg_prepared_xacts`.
    pub gid: String,
    /// The node on which it ran.
    pub origin: u16,
    /// Its database.
    pub database: String,
    /// The time since the client requested the commit.
    pub age_ms: u64,
    /// Its decision.
    pub decision: TransactionDecision,
    /// The nodes that may publish it in addition to its origin.
    pub substitutes: Vec<u16>,
    /// Its state on each member.
    pub nodes: Vec<TransactionOnNode>,
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransactionDecision {
    /// It can still commit or abort.
    Undecided,
    /// It has committed.
    Committed,
    /// It has aborted.
    Aborted,
    /// Its outcome is final, but is no longer recorded.
    Expired,
}

/// A global transaction on one member.
#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionOnNode {
    /// The member.
    pub node: u16,
    /// What the member is doing with the transaction.
    pub state: TransactionState,
    /// What the member is waiting for.
    pub detail: Option<String>,
}

/// What a member is doing with a global transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransactionState {
    /// It is collecting votes.
    Coordinating,
    /// It must apply earlier transactions before it can vote.
    CatchingUp,
    /// It is validating the changes.
    Voting,
    /// It has prepared the transaction.
    Prepared,
    /// It is committing or rolling back the transaction.
    Finishing,
    /// It has committed the transaction.
    Committed,
    /// It has not received the transaction, has rolled it back, or no longer has a record of it.
    Absent,
    /// It did not respond.
    Unknown,
}

/// A transaction that a client has prepared with `PREPARE TRANSACTION`.
#[derive(Debug, Serialize, ToSchema)]
pub struct UserTransaction {
    /// Its name in `pg_prepared_xacts`.
    pub gid: String,
    /// The node on which it is prepared.
    pub node: u16,
    /// The role that prepared it.
    pub owner: String,
    /// Its database.
    pub database: String,
    /// The time since it was prepared.
    pub age_ms: u64,
}

/// A member that did not report its transactions.
#[derive(Debug, Serialize, ToSchema)]
pub struct MissingNode {
    /// The member.
    pub node: u16,
    /// Why it is missing.
    pub reason: String,
}

/// Restricts the list.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TransactionsQuery {
    /// Lists only this transaction. A global transaction is listed even if it has finished.
    pub gid: Option<String>,
}

/// A request to resolve a transaction.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolveRequest {
    /// The transaction.
    pub gid: String,
    /// Required for a user's transaction. A global transaction accepts only `rollback`, which is its default.
    pub action: Option<ResolveAction>,
    /// The node of a user's transaction. Required if several nodes have a transaction of this name.
    pub node: Option<u16>,
}

/// How to finish a prepared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ResolveAction {
    /// `COMMIT PREPARED`
    Commit,
    /// `ROLLBACK PREPARED`
    Rollback,
}

/// The outcome of a resolved transaction.
#[derive(Debug, Serialize, ToSchema)]
pub struct ResolvedBody {
    /// The transaction.
    pub gid: String,
    /// Its actual outcome, which for a global transaction can be `committed`.
    pub decision: TransactionDecision,
    /// The node on which a user's transaction was finished; null for a global transaction.
    pub node: Option<u16>,
}

#[derive(OpenApi)]
#[openapi(paths(list_transactions, resolve_transaction))]
struct Document;

pub(crate) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

pub(crate) fn routes(member: Arc<Member>) -> Router {
    Router::new()
        .route("/transactions", get(list_transactions))
        .route("/transactions/resolve", post(resolve_transaction))
        .with_state(member)
}

/// Lists the prepared and unfinished transactions of all members.
#[utoipa::path(get, path = "/transactions", tag = "transactions", params(TransactionsQuery), responses(
    (status = 200, description = "The transactions of the members that responded", body = TransactionsBody)
))]
async fn list_transactions(
    State(member): State<Arc<Member>>,
    Query(query): Query<TransactionsQuery>,
) -> Json<TransactionsBody> {
    Json(list::collect(&member, query.gid.as_deref()).await)
}

/// Aborts a global transaction unless it is decided, or finishes a user's prepared transaction.
#[utoipa::path(post, path = "/transactions/resolve", tag = "transactions", request_body = ResolveRequest, responses(
    (status = 200, description = "The outcome of the transaction", body = ResolvedBody),
    (status = 404, description = "No member has the transaction (`not_found`)", body = ErrorBody),
    (status = 409, description = "The request does not fit the transaction (`refused`)", body = ErrorBody),
    (status = 503, description = "The outcome is unknown (`no_majority`, `unavailable`)", body = ErrorBody)
))]
async fn resolve_transaction(
    State(member): State<Arc<Member>>,
    Json(request): Json<ResolveRequest>,
) -> Response {
    match resolve::resolve(&member, request).await {
        Ok(body) => Json(body).into_response(),
        Err((status, error)) => error.with(status),
    }
}
