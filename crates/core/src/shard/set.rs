//! Shards, and sets of them.

use serde::{Deserialize, Serialize};

/// The number of shards.
pub const COUNT: u8 = 64;

/// One shard of all distributed tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard(pub(super) u8);

/// A set of shards, with one bit for each. The server stores it in the same form.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ShardSet(pub u64);

/// The owners that must vote for a transaction, in addition to a majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Votes {
    /// The owners of these shards.
    pub shards: ShardSet,
    /// The owner of the undistributed tables.
    pub primary: bool,
}

impl Shard {
    /// The shard with this number, if it is below [`COUNT`].
    pub fn new(number: u8) -> Option<Self> {
        (number < COUNT).then_some(Self(number))
    }

    /// The shard's number.
    pub fn get(self) -> u8 {
        self.0
    }
}

impl ShardSet {
    /// Every shard.
    pub const ALL: Self = Self(u64::MAX);

    /// Whether the shard is in the set.
    pub fn contains(self, shard: Shard) -> bool {
        self.0 >> shard.0 & 1 == 1
    }

    /// The shards in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Shard> {
        (0..COUNT).map(Shard).filter(move |shard| self.contains(*shard))
    }

    /// The number of shards.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set contains no shards.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The shards that are not in `other`.
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The shards that are also in `other`.
    pub fn within(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The shards that are in either set.
    pub fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl FromIterator<Shard> for ShardSet {
    fn from_iter<I: IntoIterator<Item = Shard>>(shards: I) -> Self {
        Self(shards.into_iter().fold(0, |bits, shard| bits | 1 << shard.0))
    }
}

impl Votes {
    /// Every owner.
    pub const ALL: Self = Self { shards: ShardSet::ALL, primary: true };

    /// Parses the server's bit string: one bit for each shard, then one for the primary.
    pub fn parse(bits: &str) -> Self {
        let is_set = |place: u8| bits.as_bytes().get(usize::from(place)) == Some(&b'1');
        Self {
            shards: ShardSet::ALL.iter().filter(|shard| is_set(shard.0)).collect(),
            primary: is_set(COUNT),
        }
    }
}
