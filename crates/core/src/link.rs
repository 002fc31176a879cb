//! Decides whether the two sides of a pglogical link differ, or can generate the same keys.

use std::collections::BTreeMap;

/// A difference that stays the same in this many rounds is not caused by changes in transit.
const STABLE_ROUNDS: u32 = 5;
const ROUNDS_MAX: u32 = 16;
/// Two sequences are separate if they do not meet within this many values, or within a quarter of their range.
const SEPARATION: i128 = 100_000_000;

/// The checksums of a table's rows, by hash bucket. Empty buckets are omitted.
pub type Checksums = BTreeMap<i32, i64>;

/// The result of a [`Comparison`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every bucket was equal in some round.
    Equal,
    /// A bucket kept its difference.
    Different,
    /// Too many changes were in transit.
    Undecided,
}

/// Compares a table that both sides may be writing, so that they have no common snapshot. A change in transit affects
/// its bucket in one round, whereas a lost change shifts the checksum by the same amount in every round.
#[derive(Default)]
pub struct Comparison {
    rounds: u32,
    /// The buckets that have never been equal, with their last difference and the number of rounds that it has lasted.
    suspects: BTreeMap<i32, (i64, u32)>,
}

impl Comparison {
    /// Compares the checksums of one round. `None` requests another round, before which the link must deliver all
    /// changes that this round has seen.
    pub fn round(&mut self, one: &Checksums, other: &Checksums) -> Option<Verdict> {
        if self.rounds == 0 {
            self.suspects =
                one.keys().chain(other.keys()).map(|&bucket| (bucket, (0, 0))).collect();
        }
        self.rounds += 1;
        self.suspects.retain(|bucket, (last, rounds)| {
            let [one, other] = [one, other].map(|side| side.get(bucket).copied().unwrap_or(0));
            let difference = one.wrapping_sub(other);
            (*last, *rounds) = (difference, if difference == *last { *rounds + 1 } else { 1 });
            difference != 0
        });
        match self.suspects.values().map(|&(_, rounds)| rounds).max() {
            None => Some(Verdict::Equal),
            Some(STABLE_ROUNDS..) => Some(Verdict::Different),
            Some(_) => (self.rounds >= ROUNDS_MAX).then_some(Verdict::Undecided),
        }
    }
}

/// A sequence on one side.
#[derive(Clone, Copy, Debug)]
pub struct Sequence {
    /// `last_value`.
    pub value: i64,
    /// Whether `value` has been returned.
    pub is_called: bool,
    /// `INCREMENT`.
    pub increment: i64,
    /// `MINVALUE`.
    pub min: i64,
    /// `MAXVALUE`.
    pub max: i64,
}

impl Sequence {
    /// Whether the ranges that the two sequences will use next intersect.
    pub fn overlaps(&self, other: &Self) -> bool {
        let (one, other) = (self.next_range(), other.next_range());
        one.0 <= other.1 && other.0 <= one.1
    }

    fn next_range(&self) -> (i128, i128) {
        let [value, increment, min, max] =
            [self.value, self.increment, self.min, self.max].map(i128::from);
        let length = (SEPARATION * increment.abs()).min((max - min) / 4);
        let end = (value + length * increment.signum()).clamp(min, max);
        (value.min(end), value.max(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares an empty table with one whose checksums depend on the round.
    fn verdict<const N: usize>(side: impl Fn(i32) -> [(i32, i64); N]) -> Option<Verdict> {
        let mut comparison = Comparison::default();
        (1..100).find_map(|round| comparison.round(&Checksums::new(), &side(round).into()))
    }

    #[test]
    fn only_a_persistent_difference_is_reported() {
        assert_eq!(verdict(|_| []), Some(Verdict::Equal));
        assert_eq!(verdict(|round| [(round, 7)]), Some(Verdict::Equal));
        assert_eq!(verdict(|round| [(0, i64::from(round < 5))]), Some(Verdict::Equal));
        assert_eq!(verdict(|round| [(0, round.into())]), Some(Verdict::Undecided));
        assert_eq!(verdict(|round| [(0, round.into()), (1, 7)]), Some(Verdict::Different));
        assert_eq!(verdict(|round| [(0, 7 + i64::from(round == 3))]), Some(Verdict::Different));
    }

    #[test]
    fn sequences_overlap_unless_they_are_far_apart_or_diverge() {
        let at =
            |value, increment, min, max| Sequence { value, is_called: true, increment, min, max };
        let serial = |value| at(value, 1, 1, i64::MAX);
        for (one, other, expected) in [
            (serial(500), serial(500), true),
            (serial(500), serial(2_000_000), true),
            (serial(500), serial(1_000_000_000), false),
            (serial(500), at(-1, -1, i64::MIN, -1), false),
            (serial(500), at(9_000, -1, 1, 9_000), true),
            (serial(500), at(399, 1, 1, 400), false),
            (at(1, 1, 1, 32_767), at(16_000, 1, 1, 32_767), false),
        ] {
            assert_eq!(
                [one.overlaps(&other), other.overlaps(&one)],
                [expected; 2],
                "{one:?} {other:?}"
            );
        }
    }
}
