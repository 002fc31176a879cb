//! Attributes the rows that a physically copied server inherited from its source.
//!
//! A locally written row has no replication origin. After a physical copy, such a row may have been written by another
//! node: rows from before the copy belong to the source server, and are recognized by their transaction IDs.

use std::fmt::Write as _;

use synapsedb_core::ids::NodeId;

/// The number of transactions after which a boundary is ignored. It is the maximum of `autovacuum_freeze_max_age`.
const BOUNDARY_AGE_MAX: u64 = 2_000_000_000;

/// The boundaries that attribute rows without an origin: such a row belongs to `node` if its transaction is older than
/// `before_xid`. If several boundaries match, the oldest applies. Stored in `synapsedb.inherited`, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InheritedRows(Vec<(u64, NodeId)>);

impl InheritedRows {
    /// From the rows of `sql/inherited.sql`: the boundary as a 64-bit transaction ID, and the node.
    pub fn new(boundaries: Vec<(u64, NodeId)>) -> Self {
        Self(boundaries)
    }

    /// SQL for the number of the node that wrote the row `target`, whose transaction had no origin. `here` is this
    /// node.
    pub fn node_sql(&self, target: &str, here: NodeId) -> String {
        if self.0.is_empty() {
            return here.to_string();
        }
        let mut sql = "(case".to_owned();
        for (before_xid, node) in &self.0 {
            // The age of the boundary overflows after 2^31 transactions, which an apply worker can outlive.
            let (before_xid, expiry) = (*before_xid as u32, before_xid + BOUNDARY_AGE_MAX);
            let _ = write!(
                sql,
                " when pg_catalog.age({target}.xmin) > pg_catalog.age('{before_xid}'::pg_catalog.xid) \
                 and pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) < '{expiry}' then {node}"
            );
        }
        let _ = write!(sql, " else {here} end)");
        sql
    }

    /// Whether rows without an origin may have been inherited from `node`.
    pub fn may_be(&self, node: NodeId) -> bool {
        self.0.iter().any(|(_, inherited)| *inherited == node)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn rows_without_an_origin_are_attributed_by_age() {
        let node = |number| NodeId::new(number).unwrap();
        assert_eq!(InheritedRows::default().node_sql("t", node(3)), "3");
        let twice = InheritedRows::new(vec![(100, node(1)), (200, node(2))]);
        assert_eq!(
            twice.node_sql("t", node(3)),
            "(case when pg_catalog.age(t.xmin) > pg_catalog.age('100'::pg_catalog.xid) \
             and pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) < '2000000100' then 1 \
             when pg_catalog.age(t.xmin) > pg_catalog.age('200'::pg_catalog.xid) \
             and pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) < '2000000200' then 2 else 3 end)"
        );
        assert!(twice.may_be(node(2)) && !twice.may_be(node(3)));
    }
}
