//! The requests that the coordinator of a comparison sends, and their transport. The coordinator's own node receives
//! the same requests as any other node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers::CallError;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::Level;
use synapsedb_core::verify::RowState;
use synapsedb_core::version::VersionVector;
use uuid::Uuid;

use super::{Comparisons, Job, local};
use crate::api::sql_words;

/// The name of the peer service.
pub(super) const SERVICE: &str = "replication.verify";

/// The time that a call may take in addition to its statement.
const CALL_MARGIN_MS: u64 = 5000;

/// A primary key: the text of each of its columns.
pub(super) type Key = Vec<String>;

/// The rows after one key, through another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Range {
    pub(super) after: Option<Key>,
    pub(super) through: Option<Key>,
}

/// A table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct TableName {
    pub(super) schema: String,
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) part: Option<Part>,
}

impl TableName {
    pub(super) fn table(&self) -> synapsedb_replica::this_node::gaps::Table {
        (self.schema.clone(), self.name.clone())
    }

    pub(super) fn is_stored_on(&self, node: NodeId) -> bool {
        self.part.as_ref().is_none_or(|part| part.nodes.contains(&node))
    }

    pub(super) fn quoted(&self) -> String {
        synapsedb_pg::quote::qualified(&self.schema, &self.name)
    }
}

/// The shards of a partially stored table that have the same replicas.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) nodes: Vec<NodeId>,
    /// SQL that selects their rows `t`.
    pub(super) condition: String,
}

/// A column with its type as SQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TypedColumn {
    pub(super) name: String,
    pub(super) r#type: String,
}

/// The definition of a table on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableDefinition {
    pub(super) table: TableName,
    /// In the order of their names, without generated ones.
    pub(super) columns: Vec<TypedColumn>,
    /// The stored generated columns, which are compared but not copied.
    #[serde(default)]
    pub(super) generated: Vec<TypedColumn>,
    /// The primary key, in its order; empty if there is none.
    pub(super) key: Vec<TypedColumn>,
    #[serde(default)]
    pub(super) kind: TableKind,
    /// Whether the table is compared only if an operator names it.
    #[serde(default)]
    pub(super) is_excluded: bool,
}

impl TableDefinition {
    /// Whether a difference makes a node suspect or keeps a gap open. Otherwise it causes at most a warning.
    pub(super) fn must_be_equal(&self) -> bool {
        self.kind == TableKind::Ordinary && !self.is_excluded
    }
}

/// The kinds of compared relations. Agents below protocol level 5 compare only ordinary tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TableKind {
    #[default]
    Ordinary,
    ExtensionMember,
    MaterializedView,
}

/// A request from the coordinator to a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// The tables, all or those of a name: `Vec<TableDefinition>`.
    Tables { wanted: Option<String> },
    /// `Digest` of a range.
    Digest { table: TableName, range: Range },
    /// The key at a row offset in the range, if it has enough rows: `Option<Key>`.
    NextBound { table: TableName, range: Range, rows: u64 },
    /// Every n-th key of the range: `Vec<Key>`.
    Bounds { table: TableName, range: Range, rows: u64 },
    /// The rows of a range: `Vec<(Key, RowState)>`.
    Rows { table: TableName, range: Range, limit: u64 },
    /// The digests of a keyless table's hash buckets: `BTreeMap<i64, Digest>`.
    Buckets { table: TableName },
    /// The distinct rows of some buckets: `Vec<(Key, RowState)>`.
    BucketRows { table: TableName, buckets: Vec<i64> },
    /// The rows of some keys, in their order: `Vec<Option<RowState>>`.
    Look { table: TableName, keys: Vec<Key> },
    /// The positions that the node has committed and applied so far: [`BarrierPosition`].
    Position,
    /// Waits until these positions are applied, or returns why they are not: `Option<String>`.
    Await { target: VersionVector },
    /// The values of the rows of some keys, in their order: `Vec<Option<FetchedRow>>`.
    Fetch { table: TableName, keys: Vec<Key> },
    /// Overwrites rows with those of another node: `Vec<SetOutcome>`.
    Set { table: TableName, from: NodeId, rows: Vec<SetRow> },
    /// The comparison is over.
    End,
}

impl Request {
    /// The table that the request reads without changing it.
    pub(super) fn read_table(&self) -> Option<&TableName> {
        match self {
            Self::Digest { table, .. }
            | Self::NextBound { table, .. }
            | Self::Bounds { table, .. }
            | Self::Rows { table, .. }
            | Self::Buckets { table }
            | Self::BucketRows { table, .. }
            | Self::Look { table, .. }
            | Self::Fetch { table, .. } => Some(table),
            Self::Tables { .. }
            | Self::Position
            | Self::Await { .. }
            | Self::Set { .. }
            | Self::End => None,
        }
    }
}

/// A [`Request`] of a comparison.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Call {
    #[serde(default)]
    pub(super) is_automatic: bool,
    /// The lowest level of the participants, which determines the compared columns.
    #[serde(default)]
    pub(super) level: Level,
    pub(super) job: Uuid,
    pub(super) ask: Request,
}

/// A node's position for a barrier.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BarrierPosition {
    /// All its commits are published with a commit LSN up to this one.
    pub(super) published: Lsn,
    /// The node's applied positions for the other nodes.
    pub(super) visible: VersionVector,
}

/// A row with its values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FetchedRow {
    pub(super) state: RowState,
    /// In the order of the columns.
    pub(super) values: Vec<Option<String>>,
    /// The commit time of its writer, if the server still has it.
    pub(super) commit_time: Option<String>,
}

/// A row to repair.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SetRow {
    pub(super) key: Key,
    /// The expected state. The row is left unchanged if its state differs.
    pub(super) seen: Option<RowState>,
    /// The new values.
    pub(super) row: Option<FetchedRow>,
}

impl SetRow {
    /// The original commit time of the new values.
    pub(super) fn commit_time(&self) -> Option<&str> {
        self.row.as_ref()?.commit_time.as_deref()
    }
}

/// The outcome of a row's repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SetOutcome {
    /// The row was repaired.
    Done,
    /// The row has changed since it was compared.
    Moved,
    /// The server refused.
    Refused(String),
}

/// The reason why the coordinator received no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// The node cannot be reached.
    #[error("{reason}")]
    Lost { node: NodeId, reason: String },
    /// The node could not execute the request.
    #[error("{0}")]
    Failed(String),
    /// The comparison was canceled.
    #[error("the comparison was canceled")]
    Cancelled,
}

/// The nodes that take part in a comparison.
pub(super) struct Participants<'a> {
    pub(super) comparisons: &'a Comparisons,
    pub(super) job: &'a Job,
    pub(super) nodes: Vec<NodeId>,
    pub(super) level: Level,
}

impl<'a> Participants<'a> {
    /// This node and `others`.
    pub(super) fn new(comparisons: &'a Comparisons, job: &'a Job, mut others: Vec<NodeId>) -> Self {
        let node = &comparisons.node;
        let level = |other: &NodeId| node.peers.level_of(*other).unwrap_or(node.raft.state().level);
        let level = others.iter().map(level).fold(Level::OWN, Level::min);
        others.push(node.identity.node);
        others.sort_unstable();
        Self { comparisons, job, nodes: others, level }
    }

    /// This node.
    pub(super) fn here(&self) -> NodeId {
        self.comparisons.node.identity.node
    }

    /// Sends a request to one node.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        ask: Request,
    ) -> Result<T, RequestError> {
        let answer = tokio::select! {
            biased;
            () = self.job.cancelled.cancelled() => return Err(RequestError::Cancelled),
            answer = self.call(node, ask) => answer?,
        };
        let understood = serde_json::from_slice(&answer);
        understood.map_err(|error| {
            RequestError::Failed(format!("invalid response from node {node}: {error}"))
        })
    }

    async fn call(&self, node: NodeId, ask: Request) -> Result<Bytes, RequestError> {
        let call =
            Call { job: self.job.id, is_automatic: self.job.is_automatic, level: self.level, ask };
        if node == self.here() {
            let answer = local::answer(self.comparisons, node, call).await;
            return answer.map_err(|error| {
                RequestError::Failed(format!("node {node}: {}", sql_words(&error)))
            });
        }
        let body =
            serde_json::to_vec(&call).map_err(|error| RequestError::Failed(error.to_string()))?;
        let limit = self.limit(&call.ask);
        let answer =
            self.comparisons.node.peers.call_within(node, SERVICE, Bytes::from(body), limit).await;
        answer.map_err(|error| match error {
            CallError::Remote { message, .. } => {
                RequestError::Failed(format!("node {node}: {message}"))
            }
            CallError::TooLong { .. } => RequestError::Failed(error.to_string()),
            CallError::UnknownPeer { .. }
            | CallError::Unreachable { .. }
            | CallError::Disconnected { .. }
            | CallError::Timeout { .. } => RequestError::Lost { node, reason: error.to_string() },
        })
    }

    /// The timeout for the response.
    fn limit(&self, ask: &Request) -> Duration {
        let config = &self.comparisons.node.config.verify;
        let limit_ms = match ask {
            Request::Tables { .. } | Request::Position | Request::End => config.barrier_timeout_ms,
            Request::Await { .. } => {
                config.barrier_timeout_ms.saturating_mul(u64::from(local::BARRIER_LIMITS))
            }
            Request::Digest { .. }
            | Request::Buckets { .. }
            | Request::BucketRows { .. }
            | Request::NextBound { .. }
            | Request::Bounds { .. }
            | Request::Rows { .. }
            | Request::Look { .. }
            | Request::Fetch { .. }
            | Request::Set { .. } => config.statement_timeout_ms,
        };
        Duration::from_millis(limit_ms.saturating_add(CALL_MARGIN_MS))
    }

    /// Sends a request to all nodes concurrently.
    pub(super) async fn ask_all<T: DeserializeOwned>(
        &self,
        ask: Request,
    ) -> Result<BTreeMap<NodeId, T>, RequestError> {
        let asked = self.nodes.iter().map(|node| {
            let ask = ask.clone();
            async { Ok((*node, self.ask(*node, ask).await?)) }
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Waits until every node has applied all commits of all nodes so far. Returns the reason if a node cannot.
    pub(super) async fn barrier(&self) -> Result<Option<String>, RequestError> {
        let started = Instant::now();
        let result = self.await_positions().await;
        *self.job.waited.lock() += started.elapsed();
        result
    }

    async fn await_positions(&self) -> Result<Option<String>, RequestError> {
        let positions: BTreeMap<NodeId, BarrierPosition> = self.ask_all(Request::Position).await?;
        let mut target = VersionVector::new();
        for (node, position) in &positions {
            target.advance(*node, position.published);
            target.merge(&position.visible);
        }
        let behind: BTreeMap<NodeId, Option<String>> =
            self.ask_all(Request::Await { target }).await?;
        let first = behind.into_iter().find_map(|(node, behind)| Some((node, behind?)));
        Ok(first.map(|(node, reason)| format!("node {node} {reason}")))
    }

    /// Notifies all nodes that the comparison has ended. A node that misses this ends it after a timeout.
    pub(super) async fn end(&self) {
        let told = self.nodes.iter().map(|node| self.call(*node, Request::End));
        let _ = tokio::time::timeout(Duration::from_secs(1), join_all(told)).await;
    }
}
