//! Queries the agents until their reports prove the outcome of an interrupted commit.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::replication_service::{OutcomeQuery, ReplicationService};
use synapsedb_core::ids::NodeId;
use synapsedb_core::outcome::CommitStatus;
use synapsedb_core::outcome::report::Evidence;

use super::outcome::PendingCommit;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::worker::Worker;

/// The initial and the maximum delay before a node is queried again.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// How long the other nodes may take to respond once the transaction's node has been given up.
const LAST_ASKED_FOR: Duration = Duration::from_millis(100);

/// Why the outcome of an interrupted commit is unknown. The text is part of the client's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Doubt {
    #[error("its commit has no outcome marker")]
    NoMarker,
    #[error("its request can commit more than once")]
    SeveralCommits,
    #[error("it may have changed a role or another global object")]
    Globals,
    #[error("it may have set a sequence")]
    Sequences,
    #[error("it may have run code during its commit")]
    DeferredCode,
    #[error("it may have changed a definition or its durability, and its node is unreachable")]
    Definitions,
    #[error("its durability class is below quorum, and its node is unreachable")]
    WeakClass,
    #[error("its commit may not have required a majority, and its node is unreachable")]
    NotEnforced,
    #[error("its node or database is no longer part of the cluster")]
    Removed,
    #[error("the nodes did not report its outcome within router.resolve_wait_ms")]
    Timeout,
    #[error("the router is shutting down")]
    Draining,
}

/// The query for the outcome of one commit.
pub(crate) struct Resolution {
    worker: Rc<Worker>,
    replication: Arc<dyn ReplicationService>,
    query: OutcomeQuery,
    sent: Instant,
    /// Why only the transaction's own node can prove an abort, if that is so.
    replay: Option<Doubt>,
    /// Whether a missing marker proves that nothing was committed.
    is_proof: bool,
    /// Whether the marker's transaction is the last one of its request.
    is_all: bool,
}

impl Resolution {
    /// The query for a commit on this connection, unless its node is no longer a member.
    pub(super) fn new(
        context: &SessionContext,
        server: &Connection,
        pending: &PendingCommit,
    ) -> Result<Self, Doubt> {
        let (cluster, origin) = (context.cluster(), server.node());
        let query = OutcomeQuery {
            id: pending.id,
            origin,
            incarnation: cluster
                .state
                .borrow()
                .members
                .get(&origin)
                .ok_or(Doubt::Removed)?
                .incarnation,
            pid: server.cancel.pid(),
            age_ms: 0,
            sent_in: pending.sent_in.ok(),
            is_visible: false,
            needs_relay: false,
        };
        Ok(Self {
            worker: Rc::clone(&context.worker),
            replication: cluster.replication_of(&context.account.database).ok_or(Doubt::Removed)?,
            query,
            sent: pending.sent,
            replay: pending.sent_in.err(),
            is_proof: pending.is_proof,
            is_all: pending.is_all,
        })
    }

    /// Whether the success of the commit is that of its whole request.
    pub(crate) fn is_all(&self) -> bool {
        self.is_all
    }

    /// Whether the end of the term decides the outcome, even if the transaction's session still exists.
    pub(crate) fn is_final(&self) -> bool {
        self.query.id.forbids_replay()
    }

    /// Whether a commit whose wait was canceled has reached its quorum nevertheless.
    pub(super) async fn confirms_canceled_wait(mut self) -> bool {
        self.query.is_visible = true;
        matches!(self.run(false).await, Ok(CommitStatus::Committed(_)))
    }

    /// Waits for the outcome. If the server `hangs`, it cannot prove anything.
    ///
    /// # Errors
    /// The outcome is unknown.
    pub(crate) async fn run(self, hangs: bool) -> Result<CommitStatus, Doubt> {
        let (routes, origin) = (&self.worker.routes, self.query.origin);
        let needed = self.replication.quorum_size();
        let evidence = RefCell::new(Evidence::new(self.query.id, origin, needed));
        let nodes: Vec<_> = routes.cluster.state.borrow().present().map(|(node, _)| node).collect();
        let mut polls: FuturesUnordered<_> =
            nodes.into_iter().map(|node| self.poll(node, &evidence)).collect();
        // Only the transaction's own node could prove the abort of a transaction that may be replayed.
        let given_up = async {
            let doubt = self.replay?;
            if !hangs {
                routes.given_up(origin).await;
            }
            tokio::time::sleep(LAST_ASKED_FOR).await;
            Some(doubt)
        };
        let limit = Duration::from_millis(self.worker.config().resolve_wait_ms);
        tokio::select! {
            status = polls.next() => match status.ok_or(Doubt::Removed)? {
                CommitStatus::Aborted if !self.is_proof => Err(Doubt::DeferredCode),
                status @ (CommitStatus::Committed(_) | CommitStatus::Aborted | CommitStatus::Unknown) => Ok(status),
            },
            () = tokio::time::sleep(limit) => Err(Doubt::Timeout),
            Some(doubt) = given_up => Err(doubt),
            () = routes.cluster.draining.cancelled() => Err(Doubt::Draining),
        }
    }

    /// Polls a node until the evidence is conclusive.
    async fn poll(&self, node: NodeId, evidence: &RefCell<Evidence>) -> CommitStatus {
        let (mut query, mut pause) = (self.query.clone(), PAUSE_MIN);
        loop {
            query.age_ms = self.sent.elapsed().as_millis() as u64;
            query.needs_relay = node != self.worker.routes.cluster.own
                && !self.worker.routes.answers(query.origin)
                && self.worker.routes.cluster.state.borrow().is_any_writer(query.origin);
            match self.replication.outcome(node, &query).await {
                Ok(report) => match evidence.borrow_mut().add(node, report) {
                    CommitStatus::Unknown => {}
                    known @ (CommitStatus::Committed(_) | CommitStatus::Aborted) => return known,
                },
                Err(error) => tracing::debug!(%node, "could not query a commit outcome: {error}"),
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }
}
