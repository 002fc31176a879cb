//! Reads what a coordinator needs from its server before the votes, in one query.

use std::collections::BTreeMap;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::two_phase::Gid;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::origin::parse_origin_in;

use super::TwoPhase;

/// The visible position of every other origin, and the ID of a transaction if it is still prepared.
type Positions = (VersionVector, Option<u32>);

/// Reads the positions for a transaction of this node. The query starts after the call.
pub(super) async fn read(two_phase: &TwoPhase, gid: &Gid) -> Result<Positions> {
    let name = gid.to_string();
    let (visible, xids) = query(&two_phase.recent.node, std::slice::from_ref(&name)).await?;
    Ok((visible, xids.get(&name).copied()))
}

async fn query(node: &ThisNode, gids: &[String]) -> Result<(VersionVector, BTreeMap<String, u32>)> {
    let (mut visible, mut xids) = (VersionVector::new(), BTreeMap::new());
    let client = node.shared_sql().await?;
    for row in client.query_again(include_str!("sql/positions.sql"), &[&gids]).await? {
        let (is_transaction, name, value): (bool, &str, &str) =
            (row.get(0), row.get(1), row.get(2));
        if is_transaction {
            xids.insert(name.to_owned(), value.parse::<u32>()?);
        } else if let Some((origin, _)) = parse_origin_in(node.database(), name) {
            visible.advance(origin, value.parse::<Lsn>()?);
        }
    }
    Ok((visible, xids))
}
