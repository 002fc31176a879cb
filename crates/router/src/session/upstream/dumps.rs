//! Gives `pg_dump` sequence positions above the values of all nodes. A server knows only its own position.

use synapsedb_core::state::Level;

use super::Planner;

/// The start of the query with which `pg_dump` reads one sequence. The sequence's name follows.
const ONE: &[u8] = b"SELECT last_value, is_called FROM ";
/// The end of the query with which `pg_dump` reads all sequences on PostgreSQL 18.
const ALL: &[u8] =
    b"last_value, is_called FROM pg_catalog.pg_sequence, pg_get_sequence_data(seqrelid) ORDER BY seqrelid;";

impl Planner<'_, '_> {
    /// Rewrites a query of `pg_dump` that reads sequences.
    pub(super) fn with_cluster_positions(&self, text: &[u8]) -> Option<Vec<u8>> {
        if self.context.entry.client.application != "pg_dump" {
            return None;
        }
        let (cluster, node) = (self.context.cluster(), self.server.node());
        // A node that runs an earlier release lacks the function.
        let is_older =
            cluster.peers.as_ref()?.level_of(node).is_some_and(|level| level < Level::TERMS);
        rewrite(text).filter(|_| !is_older && self.context.database_id().is_some())
    }
}

fn rewrite(text: &[u8]) -> Option<Vec<u8>> {
    if let Some(name) = text.strip_prefix(ONE) {
        let position = b" s, synapsedb.dumped_position(s.tableoid, s.last_value, s.is_called) p";
        return Some([b"SELECT p.* FROM ", name, position].concat());
    }
    let positions = b"p.* FROM pg_catalog.pg_sequence, pg_get_sequence_data(seqrelid) s, \
        synapsedb.dumped_position(seqrelid, s.last_value, s.is_called) p ORDER BY seqrelid";
    Some([text.strip_suffix(ALL)?, positions].concat())
}
