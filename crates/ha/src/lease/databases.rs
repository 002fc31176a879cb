//! The part of a takeover that concerns additional databases. It needs only their spools, so a suspended database
//! stays suspended unless the new primary lacks one of its transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_core::database::{DatabaseId, DatabasePositions};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::may_end_at;
use synapsedb_core::version::VersionVector;

use super::member::Member;

/// The positions that each member had received after the previous lease had ended.
pub(super) struct DatabaseReports(BTreeMap<NodeId, DatabasePositions>);

impl DatabaseReports {
    pub(super) async fn collect(
        member: &Member,
        mut nodes: Vec<NodeId>,
        origins: &[NodeId],
        limit: Duration,
    ) -> Result<Self> {
        let mut reports = BTreeMap::new();
        // A running origin keeps publishing, so it is queried before the nodes that must have reached its position.
        nodes.sort_by_key(|node| (*node == member.me, !origins.contains(node)));
        for node in nodes {
            let report = if origins.contains(&node)
                && !member.router.server_has_failed(node)
                && let Ok(report) = member.databases.committed(node, limit / 3).await
            {
                report
            } else {
                member.databases.received(node, limit).await?
            };
            reports.insert(node, report);
        }
        Ok(Self(reports))
    }

    /// The end positions of the terms of `origins`, once this node and a majority have received the streams that far.
    pub(super) fn ends(&self, member: &Member, origins: Vec<NodeId>) -> Result<DatabasePositions> {
        let (state, mut ends) = (member.raft.state(), DatabasePositions::new());
        let voters: Vec<_> = state.active_nodes().collect();
        for (id, database) in &state.databases.existing {
            for term in database.terms.open().filter(|term| origins.contains(&term.node)) {
                let (positions, end) = self.of(*id, term.node);
                if positions.get(&member.me) < Some(&end)
                    || !may_end_at(end, term.node, &voters, &positions)
                {
                    member.databases.request(*id);
                    bail!(
                        "a majority has not yet received node {} up to {end} in database \"{}\"",
                        term.node,
                        database.name
                    );
                }
                ends.entry(*id).or_default().advance(term.node, end);
            }
        }
        Ok(ends)
    }

    /// The new primary's apply target for `origins`: the ends of their terms, or else everything that was reported.
    pub(super) fn target(&self, member: &Member, origins: &[NodeId]) -> DatabasePositions {
        let (state, mut all) = (member.raft.state(), DatabasePositions::new());
        for (id, database) in &state.databases.existing {
            let mut target: VersionVector =
                origins.iter().map(|origin| (*origin, self.of(*id, *origin).1)).collect();
            for term in database.terms.ended().filter(|term| member.replication.follows(term)) {
                if database.terms.has_open() {
                    target.remove(term.node);
                }
                target.advance(term.node, term.end.unwrap_or_default());
            }
            all.insert(*id, target);
        }
        all
    }

    /// Each member's position in one stream, and the highest of them.
    fn of(&self, id: DatabaseId, origin: NodeId) -> (BTreeMap<NodeId, Lsn>, Lsn) {
        let position = |report: &DatabasePositions| {
            report.get(&id).map_or(Lsn::ZERO, |received| received.get(origin))
        };
        (
            self.0.iter().map(|(node, report)| (*node, position(report))).collect(),
            self.0.values().map(position).max().unwrap_or_default(),
        )
    }
}
