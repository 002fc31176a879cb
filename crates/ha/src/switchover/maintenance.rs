//! The routes by which an operator pauses failover, and takes a node out of service.

use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_cluster::raft::api::{ChangedBody, answer};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Command, Maintenance, Outcome};
use utoipa::{OpenApi, ToSchema};

use super::{Switchover, SwitchoverRequest};

/// The service that returns the number of transactions that an agent's clients have on a node.
pub(super) const WORKING: &str = "switchover.working";
/// How long the transactions of a drained node are waited for, and how often they are counted.
const DRAINED_WITHIN: Duration = Duration::from_secs(10);
const COUNTED_EVERY: Duration = Duration::from_millis(100);

/// Whether a primary that fails stays the primary.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseBody {
    /// It stays.
    pub paused: bool,
}

/// What a node is to be.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceBody {
    /// Its number.
    #[schema(value_type = u16)]
    pub node: NodeId,
    /// `drained`, `fenced`, or null for in service.
    #[schema(value_type = Option<String>)]
    pub maintenance: Option<Maintenance>,
}

/// What came of it.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct MaintainedBody {
    /// Whether anything had to be changed.
    pub changed: bool,
    /// Transactions of the endpoints that a drained node still has after ten seconds.
    pub transactions: u64,
}

#[derive(OpenApi)]
#[openapi(paths(pause, maintenance))]
pub(super) struct Document;

pub(super) fn routes(component: Switchover) -> Router {
    Router::new()
        .route("/pause", post(pause))
        .route("/maintenance", post(maintenance))
        .with_state(component)
}

/// Switches automatic failover off or on.
#[utoipa::path(post, path = "/pause", tag = "failover", request_body = PauseBody, responses(
    (status = 200, description = "The cluster has agreed", body = ChangedBody),
    (status = 409, description = "An agent is too old for it (`refused`)", body = ErrorBody),
    (status = 503, description = "No majority has agreed in time (`no_majority`)", body = ErrorBody)
))]
async fn pause(
    State(this): State<Switchover>,
    Json(PauseBody { paused }): Json<PauseBody>,
) -> Response {
    let news = format!("failover is {}", if paused { "paused" } else { "resumed" });
    answer(this.order(Command::Pause { paused }, news).await)
}

/// Drains a node, fences it, or puts it back into service.
#[utoipa::path(post, path = "/maintenance", tag = "failover", request_body = MaintenanceBody, responses(
    (status = 200, description = "The cluster has agreed", body = MaintainedBody),
    (status = 409, description = "It is not allowed (`refused`)", body = ErrorBody),
    (status = 412, description = "No other node can be the primary (`refused`)", body = ErrorBody),
    (status = 503, description = "It may work another time (`failed`, `no_majority`)", body = ErrorBody)
))]
async fn maintenance(
    State(this): State<Switchover>,
    Json(body): Json<MaintenanceBody>,
) -> Response {
    let MaintenanceBody { node, maintenance } = body;
    let drains = maintenance == Some(Maintenance::Drained);
    if drains
        && this.raft.state().primary == Some(node)
        && let Err(error) = this
            .switch(SwitchoverRequest { from: Some(node), ..SwitchoverRequest::default() })
            .await
    {
        return error.into_response();
    }
    let news =
        format!("node {node} is {}", maintenance.map_or("in service again", Maintenance::word));
    match this.order(Command::SetMaintenance { node, maintenance }, news).await {
        Ok(outcome @ (Outcome::Applied | Outcome::Unchanged)) => {
            let transactions = if drains { this.wait_idle(node).await } else { 0 };
            Json(MaintainedBody { changed: outcome == Outcome::Applied, transactions })
                .into_response()
        }
        failed => answer(failed),
    }
}

impl Switchover {
    /// Warnings about temporary states that an operator has set and might forget to undo.
    pub(super) fn warnings(&self) -> Vec<String> {
        let (state, me) = (self.raft.state(), self.me);
        let own = state
            .maintenance
            .get(&me)
            .map(|how| format!("it is {} (synapsedb node resume {me})", how.word()));
        let paused = state.paused && self.raft.is_leader();
        let paused = paused.then(|| {
            "failover is paused: a primary that fails is not replaced (synapsedb resume)".to_owned()
        });
        own.into_iter().chain(paused).collect()
    }

    async fn order(&self, command: Command, news: String) -> Result<Outcome, ProposeError> {
        let outcome = self.raft.propose(command).await?;
        if outcome == Outcome::Applied {
            self.failover.note(news);
        }
        Ok(outcome)
    }

    /// Waits until no router has a transaction on a node; returns how many remain.
    async fn wait_idle(&self, node: NodeId) -> u64 {
        let begun = Instant::now();
        loop {
            // Sleep first, so that the other agents have learned of the drain.
            tokio::time::sleep(COUNTED_EVERY).await;
            let others = self.count_at_others(WORKING, &node, 10 * COUNTED_EVERY).await;
            let open = self.router.working_at(node).await + others.as_ref().unwrap_or(&0);
            let is_owner = self.raft.state().all_owners().contains(&node);
            if open == 0 && others.is_ok() && !is_owner || begun.elapsed() > DRAINED_WITHIN {
                return open;
            }
        }
    }
}
