//! Chooses shard keys from foreign keys, unique indexes and sizes.
//!
//! Columns that foreign keys connect form a group. The group that covers the most data becomes the key of its tables.
//! Those tables' other parents and children stay undistributed, and the choice is repeated for the remaining tables.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// A table that no foreign key connects to its group is distributed only from this size.
const LONE_BYTES_MIN: u64 = 1 << 20;
/// How many times less a table counts if each of its inserts would need a vote.
const VOTE_PENALTY: u64 = 4;

/// A table and one of its columns.
pub type Column = (String, String);

/// A column that can be a key.
#[derive(Clone, Debug, Deserialize)]
pub struct Candidate {
    /// The column.
    pub column: Column,
    /// The size of its table.
    pub bytes: u64,
    /// Whether a unique constraint would need a vote for every insert.
    pub needs_votes: bool,
    /// Whether the column is already its table's key.
    pub is_key: bool,
}

/// The key for each table that should be distributed. `references` pairs the columns of all foreign keys.
pub fn keys(candidates: &[Candidate], references: &[(Column, Column)]) -> BTreeMap<String, String> {
    let mut groups = groups(candidates, references);
    let weight = |one: &&Candidate| one.bytes / if one.needs_votes { VOTE_PENALTY } else { 1 };
    let rank = |group: &Vec<&Candidate>| {
        (group.iter().any(|one| one.is_key), group.iter().map(weight).sum::<u64>())
    };
    groups.sort_by_cached_key(|group| std::cmp::Reverse(rank(group)));
    let (mut keys, mut decided) = (BTreeMap::new(), BTreeSet::new());
    for mut group in groups {
        group.retain(|one| one.is_key || !decided.contains(&one.column.0));
        if matches!(group[..], [one] if !one.is_key && (one.bytes < LONE_BYTES_MIN || one.needs_votes))
        {
            continue;
        }
        let tables: BTreeSet<_> = group.iter().map(|one| &one.column.0).collect();
        for ((child, _), (parent, _)) in references {
            if tables.contains(child) || tables.contains(parent) {
                decided.extend([child, parent]);
            }
        }
        decided.extend(tables);
        keys.extend(group.iter().map(|one| one.column.clone()));
    }
    keys
}

/// The groups, each with the best column of each of its tables.
fn groups<'a>(
    candidates: &'a [Candidate],
    references: &[(Column, Column)],
) -> Vec<Vec<&'a Candidate>> {
    let mut neighbors = BTreeMap::<&Column, Vec<&Column>>::new();
    for (child, parent) in references {
        neighbors.entry(child).or_default().push(parent);
        neighbors.entry(parent).or_default().push(child);
    }
    let mut left: BTreeMap<_, _> = candidates.iter().map(|one| (&one.column, one)).collect();
    let mut groups = Vec::new();
    while let Some((_, first)) = left.pop_first() {
        let (mut group, mut pending) = (Vec::new(), vec![first]);
        while let Some(one) = pending.pop() {
            pending.extend(
                neighbors
                    .get(&one.column)
                    .into_iter()
                    .flatten()
                    .filter_map(|next| left.remove(next)),
            );
            group.push(one);
        }
        group.sort_by_key(|one| (&one.column.0, one.needs_votes));
        group.dedup_by(|one, other| one.column.0 == other.column.0);
        groups.push(group);
    }
    groups
}
