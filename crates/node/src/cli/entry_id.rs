//! Identifiers of conflicts and quarantined changes, which each node numbers separately.

use anyhow::{Result, bail};
use synapsedb_ops::layout::{Cluster, Node};

/// The node and number of an entry: `2/17`, or `17` if `--node` specifies the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryId {
    node: Option<u16>,
    number: i64,
}

/// A string that is not an [`EntryId`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid entry identifier \"{0}\": expected NODE/NUMBER, such as 2/17 for entry 17 of node 2"
)]
pub(super) struct InvalidEntryId(String);

impl std::str::FromStr for EntryId {
    type Err = InvalidEntryId;

    fn from_str(text: &str) -> Result<Self, InvalidEntryId> {
        let wrong = |_| InvalidEntryId(text.to_owned());
        let (node, number) = match text.split_once('/') {
            Some((node, number)) => (Some(node.parse().map_err(wrong)?), number),
            None => (None, text),
        };
        Ok(Self { node, number: number.parse().map_err(wrong)? })
    }
}

impl EntryId {
    /// Returns the node that stores the entry, and the number of the entry on that node.
    pub(super) fn of(self, cluster: &Cluster, node: Option<u16>) -> Result<(&Node, i64)> {
        match (self.node, node) {
            (Some(one), Some(other)) if one != other => {
                bail!(
                    "entry {one}/{} belongs to node {one}, but --node specifies node {other}",
                    self.number
                )
            }
            (Some(node), _) | (None, Some(node)) => Ok((cluster.node(node)?, self.number)),
            (None, None) => bail!(
                "entry {number} is ambiguous, because each node numbers its own entries. Specify N/{number} or --node \
                 N",
                number = self.number
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_id_is_parsed_with_an_optional_node() {
        assert_eq!("2/17".parse(), Ok(EntryId { node: Some(2), number: 17 }));
        assert_eq!("17".parse(), Ok(EntryId { node: None, number: 17 }));
        for text in ["", "/", "2/", "/17", "a/1", "1/2/3"] {
            assert!(text.parse::<EntryId>().is_err(), "{text}");
        }
    }
}
