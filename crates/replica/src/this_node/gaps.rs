//! Tracks the parts of endpoint and global transactions that this node lacks, and reports these gaps to the cluster.
//!
//! `synapsedb.gap` is authoritative. The cluster state has a summary, by which routers and failover avoid the node. A
//! gap is reported before it commits, so no reader sees part of a transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_core::gap::{Gap, READER_GRACE_MS};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Command, Level};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::ThisNode;

/// Responds once the cluster state on that member lists the caller as incomplete.
const AWAIT_REPORT: &str = "replication.await_gap";
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The names of a schema and a table.
pub type Table = (String, String);

/// The committed gaps in one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableGap {
    /// `None` if any table can be affected.
    pub table: Option<Table>,
    /// A description of the first gap.
    pub cause: String,
    /// The ID of the last gap.
    pub last_id: i64,
    /// Whether the table may be repaired automatically.
    pub may_repair: bool,
    /// Whether the table existed on this node when the gaps were recorded.
    pub existed: bool,
}

/// The gaps that have committed, and those that are about to.
#[derive(Default)]
pub struct KnownGaps {
    /// `None` until the server has been queried.
    stored: Option<Vec<TableGap>>,
    /// The last transaction of each origin that has a gap which `stored` may not include yet.
    pending: BTreeMap<NodeId, (Lsn, String)>,
    /// The last direct transaction of each origin that had a change quarantined.
    direct: BTreeMap<NodeId, Lsn>,
}

/// See the [module](self).
#[derive(Default)]
pub struct GapTracker {
    known: watch::Sender<KnownGaps>,
    loading: Mutex<()>,
    reporting: Mutex<()>,
}

impl GapTracker {
    /// Follows the known gaps.
    pub fn watch(&self) -> watch::Receiver<KnownGaps> {
        self.known.subscribe()
    }

    /// The committed gaps by table; empty until the server has been queried.
    pub fn stored(&self) -> Vec<TableGap> {
        self.known.borrow().stored.clone().unwrap_or_default()
    }

    /// Whether no gap is known.
    pub fn is_empty(&self) -> bool {
        let known = self.known.borrow();
        known.pending.is_empty() && known.stored.as_ref().is_none_or(Vec::is_empty)
    }

    /// The cause of the oldest gap, or `None` if the node is complete.
    pub fn cause(&self) -> Option<String> {
        let known = self.known.borrow();
        let stored = known.stored.iter().flatten().map(|gap| &gap.cause);
        stored.chain(known.pending.values().map(|(_, cause)| cause)).next().cloned()
    }

    /// Whether a gap may concern a table.
    pub fn concerns(&self, table: &Table) -> bool {
        let known = self.known.borrow();
        let is_match = |gap: &TableGap| gap.table.as_ref().is_none_or(|name| name == table);
        !known.pending.is_empty() || known.stored.iter().flatten().any(is_match)
    }

    /// Whether an announced transaction has a gap; `None` if the transaction was not announced.
    pub fn classified(&self, origin: NodeId, lsn: Lsn) -> Option<bool> {
        let known = self.known.borrow();
        let is_gap = known.pending.get(&origin).is_some_and(|(pending, _)| *pending == lsn);
        (is_gap || known.direct.get(&origin) == Some(&lsn)).then_some(is_gap)
    }
}

/// Describes a row of `synapsedb.gap`. The server's message is omitted, because it can quote row values.
pub fn cause(kind: &str, table: Option<&Table>, sqlstate: Option<&str>) -> String {
    let table =
        table.map_or("the database".to_owned(), |(schema, name)| format!("table {schema}.{name}"));
    let code = sqlstate.map(|code| format!(" (SQLSTATE {code})")).unwrap_or_default();
    match kind {
        "different" => format!("{table} differs from the primary's"),
        "retried" => format!("{table} has not been verified since a change was retried"),
        "ddl" => format!("a schema change could not be applied{code}"),
        _ => format!("a change to {table} could not be applied{code}"),
    }
}

/// Responds to the members that wait until this node knows of their gaps.
pub fn serve(node: &Arc<ThisNode>) {
    node.peers.serve_json(AWAIT_REPORT, node, async |node, from, (): ()| {
        let mut states = node.raft.watch();
        let listed = states.wait_for(|state| state.gaps.get(from, node.database()).is_some());
        Ok(timeout(CALL_TIMEOUT, listed).await.is_ok())
    });
}

/// Reads the gaps from the server.
pub async fn load(node: &ThisNode) -> Result<()> {
    let _loading = node.gaps.loading.lock().await;
    let visible = node.applied.visible();
    let rows = node.shared_sql().await?.query(include_str!("sql/gaps.sql"), &[]).await?;
    let gaps = rows.iter().map(|row| {
        let (table, kind) = (row.get::<_, Option<String>>(0).zip(row.get(1)), row.get(2));
        TableGap {
            cause: cause(kind, table.as_ref(), row.get(3)),
            table,
            last_id: row.get(4),
            may_repair: row.get(5),
            existed: row.get(6),
        }
    });
    node.gaps.known.send_modify(|known| {
        known.stored = Some(gaps.collect());
        known.pending.retain(|origin, (lsn, _)| visible.get(*origin) < *lsn);
    });
    Ok(())
}

/// Announces a transaction with quarantined changes before it commits. `cause` is `None` for a direct write.
pub async fn announce(node: &ThisNode, origin: NodeId, lsn: Lsn, cause: Option<String>) {
    // Replication must continue without a majority, so in that case only the first gap waits for its report. The report
    // is repeated later.
    let must_report = cause.is_some() && (node.gaps.cause().is_none() || sees_majority(node));
    node.gaps.known.send_modify(|known| match cause {
        Some(cause) => drop(known.pending.insert(origin, (lsn, cause))),
        None => drop(known.direct.insert(origin, lsn)),
    });
    while must_report && let Err(error) = report(node).await {
        tracing::warn!("could not report that this node is incomplete, retrying: {error:#}");
        if !sees_majority(node) {
            break;
        }
        sleep(CALL_TIMEOUT).await;
    }
}

fn sees_majority(node: &ThisNode) -> bool {
    let state = node.raft.state();
    2 * state.active_nodes().filter(|member| node.is_up(*member)).count()
        > state.active_nodes().count()
}

/// Updates the cluster state. After a new gap, waits until the running routers have stopped reading from this node.
pub async fn report(node: &ThisNode) -> Result<()> {
    let _reporting = node.gaps.reporting.lock().await;
    let (state, here, database) = (node.raft.state(), node.identity.node, node.database());
    let is_loaded = node.gaps.known.borrow().stored.is_some();
    let (cause, reported) = (node.gaps.cause(), state.gaps.get(here, database));
    // A rolling update may still return the drained node to a version that cannot read the command.
    let is_updating = state.level < Level::GAPS && !state.maintenance.is_empty();
    if cause.as_ref() == reported.map(|gap| &gap.cause)
        || cause.is_none() && !is_loaded
        || is_updating
    {
        return Ok(());
    }
    let is_serving = reported.is_none() && node.is_serving_primary();
    let gap = cause.clone().map(|cause| Gap { cause, is_serving });
    match node.raft.propose(Command::SetGap { node: here, database, gap }).await {
        Err(ProposeError::OlderMember { .. }) => return Ok(()),
        outcome => outcome?,
    };
    match cause {
        None => tracing::info!("this node is complete again"),
        Some(cause) if reported.is_none() => {
            tracing::error!("this node is incomplete: {cause}");
            let members = node.other_members().into_keys();
            join_all(members.map(|member| {
                node.peers.call_json::<bool>(member, AWAIT_REPORT, &(), CALL_TIMEOUT)
            }))
            .await;
            sleep(Duration::from_millis(2 * READER_GRACE_MS)).await;
        }
        Some(_) => {}
    }
    Ok(())
}
