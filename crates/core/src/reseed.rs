//! When the cluster state permits the automatic reseed of a former primary that contains orphaned DDL.

use std::time::Duration;

use crate::ids::NodeId;
use crate::state::{ClusterState, Level, MemberStatus};

/// The reasons why `node` must not be reseeded automatically, a phrase each. The node's own gaps are no obstacle,
/// because orphaned DDL causes them, and the other members have the missing changes.
pub fn obstacles(state: &ClusterState, node: NodeId) -> Vec<String> {
    let conditions = [
        // An older coordinator would dispatch an ordinary reseed, which discards the old data.
        (state.level < Level::CONTAINMENT, "the cluster has not reached protocol level 5"),
        (state.paused, "failover is paused"),
        (state.active(node).is_none(), "the node is not an active member"),
        (state.primary.is_none_or(|primary| primary == node), "no other node is the primary"),
        (state.maintenance.contains_key(&node), "the node is drained or fenced"),
        (state.suspects.of(node).next().is_some(), "the node has a corrupt or differing table"),
    ];
    let own = conditions.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.to_owned());
    let others =
        state.present().filter(|(other, _)| *other != node).filter_map(|(other, member)| {
            if member.status != MemberStatus::Active {
                return Some(format!("node {other} is joining or leaving"));
            }
            (!state.is_sound(other)).then(|| format!("node {other} is suspect or incomplete"))
        });
    own.chain(others).collect()
}

/// The time from the start of the last of `attempts` to the next attempt. The interval grows, because each attempt
/// restarts the node.
pub fn retry_interval(attempts: usize) -> Duration {
    Duration::from_secs(15 << attempts.min(8))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::database::DatabaseId;
    use crate::gap::Gap;
    use crate::ids::Incarnation;
    use crate::state::{Addresses, Command, Maintenance};
    use crate::suspect::Suspicion;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn cluster() -> ClusterState {
        let mut state = ClusterState::default();
        for number in 1..=3 {
            state.apply(&Command::RegisterMember {
                node: node(number),
                uuid: number.to_string(),
                incarnation: Incarnation::FIRST,
                addresses: Addresses::default(),
                system_identifier: String::new(),
                postgres_version: 0,
            });
        }
        ClusterState { level: Level::CONTAINMENT, primary: Some(node(2)), ..state }
    }

    #[test]
    fn each_failed_precondition_prevents_a_reseed_but_a_gap_on_the_node_itself_does_not() {
        let (database, cause) = (DatabaseId::MAIN, String::new);
        let gap = |node| Command::SetGap {
            node,
            database,
            gap: Some(Gap { cause: cause(), is_serving: false }),
        };
        let suspicion = || Some(Suspicion { cause: cause(), is_corrupt: false });
        let suspect = |node| Command::SetSuspicion { node, database, suspicion: suspicion() };
        for (command, count) in [
            (gap(node(1)), 0),
            (gap(node(3)), 1),
            (suspect(node(1)), 1),
            (suspect(node(3)), 1),
            (Command::Pause { paused: true }, 1),
            (Command::DismissMember { node: node(1) }, 1),
            (Command::DismissMember { node: node(3) }, 1),
            (Command::SetMaintenance { node: node(1), maintenance: Some(Maintenance::Fenced) }, 1),
        ] {
            let mut state = cluster();
            state.apply(&command);
            assert_eq!(obstacles(&state, node(1)).len(), count, "{command:?}");
        }
        assert_eq!(obstacles(&cluster(), node(2)), ["no other node is the primary"]);
        assert_eq!(obstacles(&ClusterState { level: Level::GAPS, ..cluster() }, node(1)).len(), 1);
    }
}
