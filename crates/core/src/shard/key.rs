//! Computes the shard of a key as PostgreSQL's hash partitioning does for modulus 64. The hash function is a variant
//! of Bob Jenkins's lookup3, for little-endian servers.

use serde::{Deserialize, Serialize};

use super::{COUNT, Shard};

const SEED: u64 = 0x7A5B_2236_7996_DCFD;
/// The constant that hash partitioning adds to the hash of the first column, modulo [`COUNT`].
const OFFSET: u32 = 35;

/// The types of keys. Tables with keys of one type are co-located.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyType {
    /// `smallint`, `integer` and `bigint`.
    Integer,
    /// `text` and `varchar`.
    Text,
    /// `uuid`.
    Uuid,
}

impl KeyType {
    /// The shard of a value in text format, if it is valid.
    pub fn shard_of_text(self, value: &[u8]) -> Option<Shard> {
        let text = || std::str::from_utf8(value).ok().map(str::trim);
        Some(match self {
            Self::Integer => of_integer(text()?.parse().ok()?),
            Self::Text => of_bytes(value),
            Self::Uuid => {
                let digits = Some(text()?.replace(['-', '{', '}'], ""))
                    .filter(|digits| digits.len() == 32)?;
                of_bytes(&u128::from_str_radix(&digits, 16).ok()?.to_be_bytes())
            }
        })
    }

    /// The shard of a value in binary format, if it is valid.
    pub fn shard_of_binary(self, value: &[u8]) -> Option<Shard> {
        Some(match (self, value) {
            (Self::Integer, &[a, b]) => of_integer(i16::from_be_bytes([a, b]).into()),
            (Self::Integer, &[a, b, c, d]) => of_integer(i32::from_be_bytes([a, b, c, d]).into()),
            (Self::Integer, _) => of_integer(i64::from_be_bytes(value.try_into().ok()?)),
            (Self::Text | Self::Uuid, _) => of_bytes(value),
        })
    }
}

/// The shard of an integer. Equal integers of all sizes must hash alike, so the high half is folded into the low half.
fn of_integer(value: i64) -> Shard {
    let high = (value >> 32) as u32;
    of_bytes(&(value as u32 ^ if value < 0 { !high } else { high }).to_le_bytes())
}

fn of_bytes(key: &[u8]) -> Shard {
    let mut state = [(0x9E37_79B9_u32 + 3_923_095).wrapping_add(key.len() as u32); 3];
    add(&mut state, [(SEED >> 32) as u32, SEED as u32, 0]);
    mix(&mut state);
    let blocks = key.chunks_exact(12);
    let [a, b, c] = words(blocks.remainder());
    for block in blocks {
        add(&mut state, words(block));
        mix(&mut state);
    }
    add(&mut state, [a, b, c << 8]);
    for (round, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let (target, source) = ((round + 2) % 3, state[(round + 1) % 3]);
        state[target] = (state[target] ^ source).wrapping_sub(source.rotate_left(bits));
    }
    Shard(state[2].wrapping_add(OFFSET) as u8 % COUNT)
}

fn words(block: &[u8]) -> [u32; 3] {
    let byte = |at: usize| block.get(at).copied().unwrap_or(0);
    std::array::from_fn(|word| u32::from_le_bytes(std::array::from_fn(|at| byte(4 * word + at))))
}

fn add(state: &mut [u32; 3], words: [u32; 3]) {
    *state = std::array::from_fn(|at| state[at].wrapping_add(words[at]));
}

fn mix(state: &mut [u32; 3]) {
    for (round, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
        let (target, next, last) = (round % 3, (round + 1) % 3, (round + 2) % 3);
        state[target] = state[target].wrapping_sub(state[last]) ^ state[last].rotate_left(bits);
        state[last] = state[last].wrapping_add(state[next]);
    }
}
