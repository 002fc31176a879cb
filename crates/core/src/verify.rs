//! Decides whether the nodes hold the same rows: compares the digests of a range, and confirms that a row differs.
//!
//! Reading a row on several nodes does not give a consistent snapshot, because a change might be in flight. The row is
//! therefore checked again after every node has applied what the others had committed at the previous check, and it
//! differs only if nothing has changed in between.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::database::DatabaseId;
use crate::ids::NodeId;

/// The row count of a range, and the sum of its row hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Rows in the range.
    pub rows: u64,
    /// The sum of the rows' hashes, in decimal.
    pub sum: String,
}

/// The next step for a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeVerdict {
    /// All nodes hold the same rows.
    Equal,
    /// The nodes differ, and there are too many rows to list: compare subranges.
    Split,
    /// The nodes differ in few rows: compare row by row.
    List,
}

/// Compares the digests of one range; a range of up to `listed_max` rows is listed.
pub fn judge_range(digests: &BTreeMap<NodeId, Digest>, listed_max: u64) -> RangeVerdict {
    let mut all = digests.values();
    let Some(first) = all.next() else { return RangeVerdict::Equal };
    if all.all(|digest| digest == first) {
        RangeVerdict::Equal
    } else if digests.values().all(|digest| digest.rows <= listed_max) {
        RangeVerdict::List
    } else {
        RangeVerdict::Split
    }
}

/// A row on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowState {
    /// The hash of its values: the same on every node that holds the same row.
    pub content: String,
    /// The row's version on that node, which changes with every write.
    pub version: String,
}

/// The state of a row on every node at one check; `None` where the row does not exist.
pub type RowSample = BTreeMap<NodeId, Option<RowState>>;

/// How many times a differing row is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecheckLimits {
    /// How many checks after the first must have an identical result.
    pub confirmations: usize,
    /// After how many checks a row that keeps changing is skipped.
    pub looks_max: usize,
}

/// The verdict on a row after one or more checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowVerdict {
    /// All nodes hold the same row.
    Equal,
    /// Check again, after all nodes have applied what the others have committed until now.
    Again,
    /// The nodes differ, and no change that could resolve the difference is in flight.
    Different,
    /// The row changed at every check, because it is being written continuously.
    InFlight,
}

fn content(look: &RowSample, node: NodeId) -> Option<&str> {
    look.get(&node)?.as_ref().map(|row| row.content.as_str())
}

/// Evaluates the checks of a row. Between two checks, every node has applied everything that any node had committed at
/// the earlier check.
pub fn judge_row(looks: &[RowSample], limits: RecheckLimits) -> RowVerdict {
    let Some(last) = looks.last() else { return RowVerdict::Again };
    let mut contents = last.keys().map(|node| content(last, *node));
    let first = contents.next();
    if contents.all(|other| Some(other) == first) {
        return RowVerdict::Equal;
    }
    let since = looks.len().checked_sub(limits.confirmations + 1);
    if since.is_some_and(|since| looks[since..].iter().all(|look| look == last)) {
        return RowVerdict::Different;
    }
    if looks.len() < limits.looks_max.max(2) {
        return RowVerdict::Again;
    }
    // A node whose row never changes and never matches another node's changing row is not receiving those writes.
    let stands = |node: &NodeId| looks.iter().all(|look| look.get(node) == last.get(node));
    let never_met = |still: NodeId, moving: NodeId| {
        looks.iter().all(|look| content(look, still) != content(look, moving))
    };
    let left_behind = last
        .keys()
        .filter(|node| stands(node))
        .any(|still| last.keys().any(|moving| moving != still && never_met(*still, *moving)));
    if left_behind { RowVerdict::Different } else { RowVerdict::InFlight }
}

/// How a row on one node differs from the majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// Most nodes have the row, but this node does not.
    Missing,
    /// This node has the row, but most nodes do not.
    Extra,
    /// The row's values differ from those on most nodes.
    Different,
}

/// The nodes that differ from the most common row. A tie is decided in favor of the node with the lowest ID.
pub fn faults(look: &RowSample) -> BTreeMap<NodeId, Fault> {
    let votes = |of: Option<&str>| look.keys().filter(|node| content(look, **node) == of).count();
    let mut right: Option<(usize, Option<&str>)> = None;
    for node in look.keys() {
        let held = content(look, *node);
        if right.is_none_or(|(most, _)| votes(held) > most) {
            right = Some((votes(held), held));
        }
    }
    let Some((_, right)) = right else { return BTreeMap::new() };
    let fault = |held: Option<&str>| match (right, held) {
        (Some(_), None) => Some(Fault::Missing),
        (None, Some(_)) => Some(Fault::Extra),
        (right, held) => (right != held).then_some(Fault::Different),
    };
    look.keys().filter_map(|node| Some((*node, fault(content(look, *node))?))).collect()
}

/// How a differing row divides the nodes: the nodes of each group have the same values, or all lack the row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disagreement(BTreeSet<BTreeSet<NodeId>>);

impl Disagreement {
    /// Groups the nodes by their version of a row.
    pub fn of(sample: &RowSample) -> Self {
        let mut groups: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
        for node in sample.keys() {
            groups.entry(content(sample, *node)).or_default().insert(*node);
        }
        Self(groups.into_values().collect())
    }

    /// The disagreement among some of the nodes, or `None` if those nodes agree.
    pub fn among(&self, is_included: impl Fn(NodeId) -> bool) -> Option<Self> {
        let included = |group: &BTreeSet<NodeId>| -> BTreeSet<NodeId> {
            group.iter().copied().filter(|node| is_included(*node)).collect()
        };
        let groups: BTreeSet<_> =
            self.0.iter().map(included).filter(|group| !group.is_empty()).collect();
        (groups.len() > 1).then_some(Self(groups))
    }

    /// The nodes whose version is not that of a majority of the `members` that store the row.
    pub fn minority(&self, members: usize) -> BTreeSet<NodeId> {
        self.0.iter().filter(|group| 2 * group.len() <= members).flatten().copied().collect()
    }

    /// The nodes that become [suspect](crate::suspect): those that differ from a majority that includes the primary.
    pub fn outvoted(&self, primary: NodeId, members: usize) -> BTreeSet<NodeId> {
        let is_decisive =
            |group: &BTreeSet<NodeId>| group.contains(&primary) && 2 * group.len() > members;
        if self.0.iter().any(is_decisive) { self.minority(members) } else { BTreeSet::new() }
    }
}

/// The suspended database to verify next: the most overdue in proportion to its interval. Each candidate has the
/// milliseconds since its last pass, and whether it is urgent because clients read it or a node is suspect in it.
pub fn next_suspended(
    candidates: &[(DatabaseId, u64, bool)],
    interval_ms: u64,
) -> Option<DatabaseId> {
    /// How much longer the interval of the other databases is.
    const UNUSED_FACTOR: u64 = 120;
    let weighted = candidates.iter().map(|&(id, age_ms, is_urgent)| {
        (if is_urgent { age_ms } else { age_ms / UNUSED_FACTOR }, id)
    });
    weighted.filter(|(age_ms, _)| *age_ms >= interval_ms).max().map(|(_, id)| id)
}

/// Limits background verification to a share of the time. All times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    percent: u64,
    /// The time at which the work done so far no longer exceeds the permitted share.
    balanced_at_ms: u64,
}

impl Budget {
    /// How much urgent work may be done in advance.
    const ADVANCE_MS: u64 = 2_000;

    /// A budget of 1 to 100 percent.
    pub fn new(percent: u64) -> Self {
        Self { percent: percent.clamp(1, 100), balanced_at_ms: 0 }
    }

    /// Accounts for work that began at `started_ms`. Unused time is not saved up.
    pub fn spend(&mut self, started_ms: u64, work_ms: u64) {
        self.balanced_at_ms = self.balanced_at_ms.max(started_ms) + work_ms * 100 / self.percent;
    }

    /// Whether routine work may begin.
    pub fn allows(&self, now_ms: u64) -> bool {
        self.balanced_at_ms <= now_ms
    }

    /// Whether urgent work may begin.
    pub fn allows_urgent(&self, now_ms: u64) -> bool {
        self.allows(now_ms + Self::ADVANCE_MS * 100 / self.percent)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LIMITS: RecheckLimits = RecheckLimits { confirmations: 2, looks_max: 6 };

    /// Parses a check: one word per node, either `-` for no row or the content, a dot and the version.
    fn look(text: &str) -> RowSample {
        let row = |word: &str| {
            let (content, version) = word.split_once('.').unwrap_or((word, ""));
            (word != "-").then(|| RowState { content: content.into(), version: version.into() })
        };
        let rows = text.split(' ').enumerate();
        rows.map(|(index, word)| {
            (NodeId::new(u16::try_from(index).unwrap() + 1).unwrap(), row(word))
        })
        .collect()
    }

    fn judge(looks: &[&str]) -> RowVerdict {
        judge_row(&looks.iter().map(|text| look(text)).collect::<Vec<_>>(), LIMITS)
    }

    fn digests(digests: &[(u64, &str)]) -> BTreeMap<NodeId, Digest> {
        let digest = |(index, (rows, sum)): (usize, &(u64, &str))| {
            let node = NodeId::new(u16::try_from(index).unwrap() + 1).unwrap();
            (node, Digest { rows: *rows, sum: (*sum).to_owned() })
        };
        digests.iter().enumerate().map(digest).collect()
    }

    #[test]
    fn background_verification_stays_within_its_time_budget() {
        for (allows, expected) in
            [(Budget::allows as fn(&Budget, u64) -> bool, 100), (Budget::allows_urgent, 120)]
        {
            let (mut budget, mut rounds) = (Budget::new(1), 0);
            for now_ms in (0..1_000_000).step_by(100) {
                if allows(&budget, now_ms) {
                    budget.spend(now_ms, 100);
                    rounds += 1;
                }
            }
            assert_eq!(rounds, expected);
        }
    }

    #[test]
    fn a_range_is_split_until_it_can_be_listed() {
        assert_eq!(judge_range(&digests(&[(9, "x"), (9, "x")]), 5), RangeVerdict::Equal);
        assert_eq!(judge_range(&digests(&[(9, "x"), (9, "y")]), 5), RangeVerdict::Split);
        assert_eq!(judge_range(&digests(&[(5, "x"), (6, "y")]), 5), RangeVerdict::Split);
        assert_eq!(judge_range(&digests(&[(5, "x"), (0, "0")]), 5), RangeVerdict::List);
    }

    #[test]
    fn a_row_that_is_replicated_late_is_not_a_difference() {
        assert_eq!(judge(&["a.1 - a.7"]), RowVerdict::Again);
        assert_eq!(judge(&["a.1 - a.7", "a.1 a.4 a.7"]), RowVerdict::Equal);
    }

    #[test]
    fn a_row_differs_only_after_its_versions_stop_changing() {
        assert_eq!(judge(&["a.1 b.2 a.3", "a.1 b.2 a.3"]), RowVerdict::Again);
        assert_eq!(judge(&["a.1 b.2 a.3"; 3]), RowVerdict::Different);
        // The row arrived and was deleted in between, so the confirmations start over.
        assert_eq!(judge(&["a.1 - a.3", "a.1 - a.4", "a.1 - a.4"]), RowVerdict::Again);
    }

    #[test]
    fn equal_values_with_different_versions_are_equal() {
        assert_eq!(judge(&["a.1 a.2 a.3"]), RowVerdict::Equal);
        assert_eq!(judge(&["- - -"]), RowVerdict::Equal);
    }

    #[test]
    fn a_continuously_updated_row_is_in_flight() {
        let looks = ["a.1 b.1", "c.2 b.2", "d.3 c.3", "e.4 d.4", "f.5 e.5", "g.6 f.6"];
        for shown in 1..looks.len() {
            assert_eq!(judge(&looks[..shown]), RowVerdict::Again);
        }
        assert_eq!(judge(&looks), RowVerdict::InFlight);
    }

    #[test]
    fn a_row_that_never_reaches_a_node_differs_despite_continuous_updates() {
        assert_eq!(
            judge(&["a.1 -", "b.2 -", "c.3 -", "d.4 -", "e.5 -", "f.6 -"]),
            RowVerdict::Different
        );
        // The node matched once, so it does receive the row, and the current version is in flight.
        assert_eq!(
            judge(&["a.1 a.9", "b.2 a.9", "c.3 a.9", "d.4 a.9", "e.5 a.9", "f.6 a.9"]),
            RowVerdict::InFlight
        );
    }

    #[test]
    fn faults_are_determined_relative_to_the_majority() {
        let found = |text: &str| {
            faults(&look(text))
                .into_iter()
                .map(|(node, fault)| (node.get(), fault))
                .collect::<Vec<_>>()
        };
        assert_eq!(found("a.1 a.2 a.3"), []);
        assert_eq!(found("a.1 b.2 a.3"), [(2, Fault::Different)]);
        assert_eq!(found("a.1 a.2 -"), [(3, Fault::Missing)]);
        assert_eq!(found("a.1 - -"), [(1, Fault::Extra)]);
        assert_eq!(found("a.1 b.2"), [(2, Fault::Different)]);
        assert_eq!(found("b c c"), [(1, Fault::Different)]);
        assert_eq!(found("a b -"), [(2, Fault::Different), (3, Fault::Missing)]);
    }

    proptest::proptest! {
        #[test]
        fn the_number_of_checks_per_row_is_bounded(states in proptest::collection::vec((0u8..3, 0u8..3), 1..12)) {
            let looks: Vec<_> = states.iter().map(|(a, b)| look(&format!("{a}.{a} {b}.{b}"))).collect();
            let verdict = judge_row(&looks, LIMITS);
            let equal = states.last().is_some_and(|(a, b)| a == b);
            proptest::prop_assert_eq!(verdict == RowVerdict::Equal, equal);
            proptest::prop_assert!(looks.len() < LIMITS.looks_max || verdict != RowVerdict::Again);
        }
    }

    #[test]
    fn only_a_majority_with_the_primary_outvotes_a_node() {
        let outvoted = |values: &str, members| -> Vec<u16> {
            let state =
                |value: char| Some(RowState { content: value.into(), version: String::new() });
            let sample = (1..).map_while(NodeId::new).zip(values.chars().map(state)).collect();
            let nodes = Disagreement::of(&sample).outvoted(NodeId::new(1).unwrap(), members);
            nodes.into_iter().map(NodeId::get).collect()
        };
        assert_eq!(outvoted("aba", 3), [2]);
        assert_eq!(outvoted("abaca", 5), [2, 4]);
        for (values, members) in [("abb", 3), ("abc", 3), ("ab", 2), ("ab", 3), ("aab", 4)] {
            assert!(outvoted(values, members).is_empty(), "{values} of {members}");
        }
    }

    #[test]
    fn databases_in_use_are_verified_first_without_starving_the_others() {
        let [read, unused] = [1, 2].map(DatabaseId);
        let next =
            |first, second| next_suspended(&[(read, first, true), (unused, second, false)], 10);
        assert_eq!(next(9, 1_000), None);
        assert_eq!(next(20, 2_000), Some(read));
        assert_eq!(next(20, 3_000), Some(unused));
    }
}
