//! Identifies the writer of a row and tests whether a transaction had seen that write. This is how the fast path
//! detects possible conflicts.

use std::fmt::Write as _;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_replica::recent::inherited::InheritedRows;

/// Maps the replication origin of a row to the node that wrote the row.
#[derive(Clone, Debug)]
pub(crate) struct VersionCheck {
    /// The writer's node.
    pub(crate) origin: NodeId,
    /// This node: rows without an origin are its own.
    pub(crate) here: NodeId,
    /// The local number of each node's replication origin.
    pub(crate) origins: Vec<(u32, NodeId)>,
    /// Rows without an origin that are not this node's own.
    pub(crate) inherited: InheritedRows,
    /// The replication origin of a restored stream. Such a stream continues that of the backed-up node, but contains
    /// the transactions of the other nodes, which may not have seen that node's own writes.
    pub(crate) restored: Option<u32>,
}

impl VersionCheck {
    pub(crate) fn new(origin: NodeId, here: NodeId, inherited: InheritedRows) -> Self {
        Self { origin, here, origins: Vec::new(), inherited, restored: None }
    }

    /// SQL that is true if the transaction has certainly seen the writer of the row `target` of `table` (quoted): the
    /// writer has the same origin or committed by `bound`, and the table was not rewritten since. An unknown writer is
    /// either very old or the transaction itself, and counts as seen.
    pub(crate) fn seen(&self, table: &str, target: &str, bound: &str) -> String {
        let writer = format!("(pg_catalog.pg_xact_commit_timestamp_origin({target}.xmin)).roident");
        // A reseeded node has one replication origin per incarnation.
        let mine = self.origins.iter().filter(|(identifier, node)| {
            *node == self.origin && self.restored.is_none_or(|own| own == *identifier)
        });
        let mine: Vec<_> = mine.map(|(identifier, _)| identifier.to_string()).collect();
        // The timestamp is the cheapest test, and suffices for most rows.
        let mut sql = format!("(pg_catalog.pg_xact_commit_timestamp({target}.xmin) <= {bound}");
        match mine.as_slice() {
            [] => {}
            [only] => drop(write!(sql, " or {writer} = {only}")),
            many => drop(write!(sql, " or {writer} in ({})", many.join(", "))),
        }
        if self.restored.is_none() && self.inherited.may_be(self.origin) {
            let node = self.without_origin(target);
            let _ = write!(sql, " or ({writer} = 0 and {node} = {})", self.origin);
        }
        let table = quote::literal(table);
        let _ = write!(
            sql,
            ") is not false and {target}.xmin <> all (synapsedb.rewriters({table}::pg_catalog.regclass))"
        );
        sql
    }

    /// SQL for the number of the node that wrote the row `target`, whose transaction had no origin.
    pub(crate) fn without_origin(&self, target: &str) -> String {
        self.inherited.node_sql(target, self.here)
    }

    /// The node whose replication origin has this local number.
    pub(crate) fn node(&self, roident: u32) -> Option<NodeId> {
        self.origins.iter().find(|(known, _)| *known == roident).map(|(_, node)| *node)
    }
}
