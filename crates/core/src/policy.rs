//! Conflict resolution policies: one per table, each a pure function of the writes to a row.
//!
//! Two writes to a row are *concurrent* when neither had seen the other; a write that had seen another write *covers*
//! it. The *heads* are the writes that no other write covers. Every policy is a function of the set of all writes to
//! the row ([`settle`]), so nodes that know the same writes have the same row, regardless of arrival order. A policy
//! does not depend on the local row: a write that is discovered late counts as if it had arrived in time.
//!
//! This module relies on two guarantees: [`crate::delivery`] delivers in causal order, and the commit wait makes the
//! order of [`RowVersion`] consistent with causality.
//!
//! | policy | resulting row |
//! |---|---|
//! | `last_write_wins` | the result of the latest write |
//! | `first_write_wins` | the result of the earliest head |
//! | `origin_wins(2)` | the result of the latest head from node 2, or else of the latest head |
//! | `merge_columns` | the latest write decides whether the row exists; each column has its latest changed value |
//! | `function(f)` | `f(f(first, second), third)` over the rows of the heads, earliest first |
//! | delta columns | the latest write's row, with new − old of every update it had not seen added to these columns |
//!
//! A policy can change while nodes are writing: see [`Epochs`].

mod epochs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use epochs::{Change, Epochs, PolicyDecision};

use crate::ids::NodeId;
use crate::version::{RowVersion, VersionVector};

/// The rule that resolves concurrent writes to the rows of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Policy {
    /// The latest write wins.
    #[default]
    LastWriteWins,
    /// The earliest head wins.
    FirstWriteWins,
    /// Heads from this node take precedence; otherwise the latest head wins.
    OriginWins(NodeId),
    /// Every column has its own latest write. Needs REPLICA IDENTITY FULL, to know what an update changed.
    MergeColumns,
    /// The named user-defined function merges two rows into one.
    Function(String),
}

/// The conflict policy of a table, and the columns whose updates are added up instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TablePolicy {
    /// The policy for entire rows or columns.
    pub policy: Policy,
    /// Names of columns in which every update counts. Only with [`Policy::LastWriteWins`]; needs REPLICA IDENTITY FULL.
    pub delta: BTreeSet<String>,
}

/// A string that is not a valid policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{0}\" is not a policy (last_write_wins, first_write_wins, origin_wins(NODE), merge_columns, function(NAME), \
     or last_write_wins with delta(COLUMN, …))"
)]
pub struct InvalidPolicy(pub String);

/// A write's effect on its row. A change of the primary key is a delete of the old row and an insert of the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Effect {
    /// The row was inserted: every column counts as changed.
    Insert,
    /// The row was changed.
    Update,
    /// The row was removed.
    Delete,
}

/// A write to one row, as input for a policy. All changes of one row by one transaction count as one write.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The writer and its commit time.
    pub version: RowVersion,
    /// The node on which the transaction ran. That is the origin of `version`, unless a substitute has published it.
    pub ran_on: NodeId,
    /// The transactions of other nodes that the writer had seen.
    pub seen: &'a VersionVector,
    /// The kind of write.
    pub effect: Effect,
    /// The columns that an update changed, or all columns for an insert, in any numbering that all writes share.
    /// Columns of one unique index belong together ([`with_groups`]). Only [`Policy::MergeColumns`] uses this.
    pub changed: &'a BTreeSet<u16>,
}

/// The row that results from all its writes. The row is absent if it comes from a delete, or from a write that was
/// truncated or lost a unique value to a later write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The row of this write.
    As(RowVersion),
    /// The row of the latest write, with some columns from other writes.
    Merged {
        /// The latest write.
        latest: RowVersion,
        /// The writers of the columns whose changes the latest write had not seen.
        columns: BTreeMap<u16, RowVersion>,
    },
    /// The row of the latest write, with new − old of other updates added to its delta columns.
    Added {
        /// The latest write.
        latest: RowVersion,
        /// The updates that it had not seen, earliest first.
        updates: Vec<RowVersion>,
    },
    /// The user's function applied to the rows of these writes, in this order. The row of a delete is NULL.
    Folded(Vec<RowVersion>),
}

impl Outcome {
    /// The write that determines whether the row exists; none under a function policy.
    pub fn decider(&self) -> Option<RowVersion> {
        match self {
            Self::As(version) => Some(*version),
            Self::Merged { latest, .. } | Self::Added { latest, .. } => Some(*latest),
            Self::Folded(_) => None,
        }
    }
}

impl Write<'_> {
    /// Whether this write had seen `other`, or is the same write.
    pub fn covers(&self, other: RowVersion) -> bool {
        match self.version.origin == other.origin {
            true => self.version.lsn >= other.lsn,
            false => self.seen.includes(other.origin, other.lsn),
        }
    }

    /// Whether neither of the two had seen the other.
    pub fn is_concurrent_with(&self, other: &Write<'_>) -> bool {
        !self.covers(other.version) && !other.covers(self.version)
    }
}

/// The columns that a write changed, plus all columns of every unique index that contains one of them. Combining the
/// columns of one index from two writes would produce a value that no write has claimed.
pub fn with_groups(changed: &BTreeSet<u16>, unique_indexes: &[BTreeSet<u16>]) -> BTreeSet<u16> {
    let mut whole = changed.clone();
    loop {
        let before = whole.len();
        for index in unique_indexes {
            if !index.is_disjoint(&whole) {
                whole.extend(index);
            }
        }
        if whole.len() == before {
            return whole;
        }
    }
}

/// The writes that no other one covers, earliest first.
pub fn heads<'w, 'a>(writes: &'w [Write<'a>]) -> Vec<&'w Write<'a>> {
    let covered = |write: &Write<'_>| {
        writes.iter().any(|other| other.version != write.version && other.covers(write.version))
    };
    let mut heads: Vec<_> = writes.iter().filter(|write| !covered(write)).collect();
    heads.sort_by_key(|write| write.version);
    heads
}

/// The resulting row if exactly these writes are known; `None` if there are none. `sums` means that the table has delta
/// columns.
///
/// Pruning writes as [`forgettable`] allows does not change the result.
pub fn settle(policy: &Policy, sums: bool, writes: &[Write<'_>]) -> Option<Outcome> {
    let latest = writes.iter().max_by_key(|write| write.version)?;
    let as_latest = Outcome::As(latest.version);
    Some(match policy {
        Policy::LastWriteWins if sums && latest.effect != Effect::Delete => add(latest, writes),
        Policy::LastWriteWins => as_latest,
        Policy::FirstWriteWins => {
            heads(writes).first().map_or(as_latest, |head| Outcome::As(head.version))
        }
        Policy::OriginWins(node) => {
            let heads = heads(writes);
            let of_node = heads.iter().rfind(|write| write.ran_on == *node);
            of_node.or(heads.last()).map_or(as_latest, |head| Outcome::As(head.version))
        }
        Policy::MergeColumns if latest.effect != Effect::Delete => merge(latest, writes),
        Policy::MergeColumns => as_latest,
        Policy::Function(_) => {
            let heads: Vec<_> = heads(writes).iter().map(|write| write.version).collect();
            match heads[..] {
                [only] => Outcome::As(only),
                _ => Outcome::Folded(heads),
            }
        }
    })
}

/// How many of the earliest writes to a row, given in version order, can be pruned without changing the result,
/// regardless of future writes.
///
/// A write is stable when every future transaction has seen it. That is not enough: a retained write may not have seen
/// it, and would then appear to have no conflict. Earlier writes are therefore pruned once every write that can still
/// be the latest has seen them, or else all together.
pub fn forgettable(
    writes: &[Write<'_>],
    is_stable: impl Fn(RowVersion) -> bool,
    is_applied: impl Fn(RowVersion) -> bool,
) -> usize {
    if writes.iter().all(|write| is_stable(write.version)) {
        return writes.len();
    }
    let Some(latest) = writes.iter().rposition(|write| is_applied(write.version)) else { return 0 };
    let (earlier, latest) = writes.split_at(latest);
    let is_past = |write: &&Write<'_>| {
        is_stable(write.version) && latest.iter().all(|later| later.covers(write.version))
    };
    earlier.iter().take_while(is_past).count()
}

fn add(latest: &Write<'_>, writes: &[Write<'_>]) -> Outcome {
    let unseen = writes.iter().filter(|write| !latest.covers(write.version));
    let updates = unseen.filter(|write| write.effect == Effect::Update);
    let mut updates: Vec<_> = updates.map(|write| write.version).collect();
    updates.sort_unstable();
    match updates.is_empty() {
        true => Outcome::As(latest.version),
        false => Outcome::Added { latest: latest.version, updates },
    }
}

fn merge(latest: &Write<'_>, writes: &[Write<'_>]) -> Outcome {
    let mut columns: BTreeMap<u16, RowVersion> = BTreeMap::new();
    for write in writes.iter().filter(|write| write.effect != Effect::Delete) {
        for &column in write.changed {
            let changer = columns.entry(column).or_insert(write.version);
            *changer = write.version.max(*changer);
        }
    }
    // The row of the latest write already reflects the writes that it had seen.
    columns.retain(|_, changer| !latest.covers(*changer));
    match columns.is_empty() {
        true => Outcome::As(latest.version),
        false => Outcome::Merged { latest: latest.version, columns },
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LastWriteWins => f.write_str("last_write_wins"),
            Self::FirstWriteWins => f.write_str("first_write_wins"),
            Self::OriginWins(node) => write!(f, "origin_wins({node})"),
            Self::MergeColumns => f.write_str("merge_columns"),
            Self::Function(name) => write!(f, "function({name})"),
        }
    }
}

/// The text between `name(` and the last `)`, without the spaces around it.
fn argument<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    let inner = text.strip_prefix(name)?.trim_start().strip_prefix('(')?.strip_suffix(')')?.trim();
    (!inner.is_empty()).then_some(inner)
}

impl FromStr for Policy {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        let trimmed = text.trim();
        match trimmed {
            "last_write_wins" => return Ok(Self::LastWriteWins),
            "first_write_wins" => return Ok(Self::FirstWriteWins),
            "merge_columns" => return Ok(Self::MergeColumns),
            _ => {}
        }
        let node = argument(trimmed, "origin_wins").and_then(|node| node.parse().ok());
        let function = || argument(trimmed, "function").map(|name| Self::Function(name.to_owned()));
        node.map(Self::OriginWins).or_else(function).ok_or_else(|| InvalidPolicy(text.to_owned()))
    }
}

impl TablePolicy {
    /// Whether the table has delta columns.
    pub fn sums(&self) -> bool {
        !self.delta.is_empty()
    }
}

impl fmt::Display for TablePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.policy)?;
        for (index, column) in self.delta.iter().enumerate() {
            f.write_str(if index == 0 { ", delta(\"" } else { "\", \"" })?;
            f.write_str(&column.replace('"', "\"\""))?;
        }
        f.write_str(if self.sums() { "\")" } else { "" })
    }
}

impl FromStr for TablePolicy {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        let error = || InvalidPolicy(text.to_owned());
        let trimmed = text.trim();
        let Some(rest) = trimmed.strip_prefix("last_write_wins").map(str::trim_start) else {
            return trimmed.parse().map(|policy| Self { policy, delta: BTreeSet::new() });
        };
        let delta = match rest.strip_prefix(',').map(str::trim_start) {
            Some(list) => argument(list, "delta").and_then(columns).ok_or_else(error)?,
            None if rest.is_empty() => BTreeSet::new(),
            None => return Err(error()),
        };
        Ok(Self { policy: Policy::LastWriteWins, delta })
    }
}

/// The column names of a list: bare, or in double quotes with embedded double quotes doubled.
fn columns(list: &str) -> Option<BTreeSet<String>> {
    let mut columns = BTreeSet::new();
    let mut rest = list.trim();
    loop {
        let mut name = String::new();
        if let Some(quoted) = rest.strip_prefix('"') {
            rest = quoted;
            loop {
                let (before, after) = rest.split_once('"')?;
                name.push_str(before);
                let Some(more) = after.strip_prefix('"') else {
                    rest = after.trim_start();
                    break;
                };
                name.push('"');
                rest = more;
            }
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            name.push_str(rest[..end].trim());
            rest = &rest[end..];
            if name.contains('"') {
                return None;
            }
        }
        if name.is_empty() {
            return None;
        }
        columns.insert(name);
        if rest.is_empty() {
            return Some(columns);
        }
        rest = rest.strip_prefix(',')?.trim_start();
    }
}

impl TryFrom<String> for Policy {
    type Error = InvalidPolicy;

    fn try_from(text: String) -> Result<Self, InvalidPolicy> {
        text.parse()
    }
}

impl From<Policy> for String {
    fn from(policy: Policy) -> Self {
        policy.to_string()
    }
}

impl TryFrom<String> for TablePolicy {
    type Error = InvalidPolicy;

    fn try_from(text: String) -> Result<Self, InvalidPolicy> {
        text.parse()
    }
}

impl From<TablePolicy> for String {
    fn from(policy: TablePolicy) -> Self {
        policy.to_string()
    }
}

#[cfg(test)]
mod tests;
