//! Caches the traits of recent query strings, because clients repeat the same statements with different numbers.

use super::traits::{Flags, Traits};

/// The number of cached query strings.
const TEXTS_MAX: usize = 64;
/// Longer texts are not found by their prefixes.
const REMEMBERED_BYTES_MAX: usize = 1024;
/// Of the longer query strings up to this size, only the latest is cached.
const LATEST_BYTES_MAX: usize = 64 * 1024;
/// The length of the prefix by which a query string is looked up.
const HEAD_BYTES: usize = 32;
/// Lengths that differ by less than this usually hash alike.
const LENGTH_STEP: u64 = 16;

/// Caches the traits of query strings by their prefixes, using at most about 256 KiB.
#[derive(Debug)]
pub struct TraitsCache {
    known: Vec<(Vec<u8>, Flags)>,
    /// The latest long query string and its flags, cached because a proxy examines one message several times.
    latest_long: (Vec<u8>, Flags),
}

impl Default for TraitsCache {
    fn default() -> Self {
        // An empty query string has no flags.
        Self {
            known: vec![(Vec::new(), Flags::default()); TEXTS_MAX],
            latest_long: Default::default(),
        }
    }
}

impl TraitsCache {
    /// Like [`Traits::of`], but faster for a query string that differs from an earlier one only in its numbers.
    pub fn traits(&mut self, text: &[u8]) -> Flags {
        if (REMEMBERED_BYTES_MAX + 1..=LATEST_BYTES_MAX).contains(&text.len()) {
            let (latest, flags) = &mut self.latest_long;
            if latest != text {
                text.clone_into(latest);
                *flags = Traits::of(text).flags;
            }
            return *flags;
        }
        let (same, flags) = &mut self.known[place(text)];
        if !alike(same, text) {
            *flags = Traits::of(text).flags;
            same.clear();
            // Nothing is kept of a long query string, so it cannot match another.
            if text.len() > REMEMBERED_BYTES_MAX {
                return std::mem::take(flags);
            }
            same.extend_from_slice(text);
        }
        *flags
    }
}

/// The cache slot of a query string. It also depends on the length, because generated queries have common prefixes.
/// Different numbers rarely change the rounded length.
fn place(text: &[u8]) -> usize {
    let length = text.len() as u64 / LENGTH_STEP;
    let head = &text[..text.len().min(HEAD_BYTES)];
    let mix = |hash: u64, bytes: &[u8; 8]| {
        (hash ^ u64::from_le_bytes(*bytes)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    };
    let (chunks, _) = head.as_chunks::<8>();
    chunks.iter().fold(length, mix) as usize % TEXTS_MAX
}

/// Whether two query strings differ only in the digits of plain numbers, including within strings. They then have the
/// same words in the same order.
fn alike(mut one: &[u8], mut other: &[u8]) -> bool {
    loop {
        let same = common(one, other);
        if same == one.len() && same == other.len() {
            return true;
        }
        let is_digit = |byte: &&u8| byte.is_ascii_digit();
        let begin = same - one[..same].iter().rev().take_while(is_digit).count();
        let [in_one, in_other] =
            [one, other].map(|text| text[begin..].iter().take_while(is_digit).count());
        // Digits at the start never count as plain: the start either follows a number or has no preceding byte to
        // check.
        let is_plain = begin > 0 && may_precede(one[begin - 1]);
        if !is_plain || in_one == 0 || in_other == 0 {
            return false;
        }
        (one, other) = (&one[begin + in_one..], &other[begin + in_other..]);
    }
}

/// Whether digits after this byte are not part of a name, a parameter or a dollar-quote tag.
fn may_precede(byte: u8) -> bool {
    matches!(
        byte,
        b' ' | b'\n' | b'\t' | b'(' | b',' | b'=' | b'<' | b'>' | b'+' | b'-' | b'*' | b'/' | b'\''
    )
}

/// The length of the common prefix of two strings.
fn common(one: &[u8], other: &[u8]) -> usize {
    let (of_one, _) = one.as_chunks::<8>();
    let (of_other, _) = other.as_chunks::<8>();
    let mut at = 0;
    for (a, b) in of_one.iter().zip(of_other) {
        let differ = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        if differ != 0 {
            return at + differ.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    at + one[at..].iter().zip(&other[at..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn queries_that_differ_only_in_numbers_are_equivalent() {
        for (one, other) in [
            ("select a from t where id = 7", "select a from t where id = 81234"),
            ("update t set a = a + -12 where b=3", "update t set a = a + -4 where b=35"),
            ("select '12', 1.5, 1e5", "select '7', 2.5, 3e5"),
            ("", ""),
        ] {
            assert!(alike(one.as_bytes(), other.as_bytes()), "{one} | {other}");
        }
        for (one, other) in [
            ("select t1", "select t2"),
            ("select $1", "select $2"),
            ("select 1", "select a"),
            ("select 1", "select 1a"),
            ("select 1", "select "),
            ("select 1", "select 1 "),
            ("select 1 ", "select 1;"),
            ("select a + -1", "select a + 1"),
        ] {
            assert!(!alike(one.as_bytes(), other.as_bytes()), "{one} | {other}");
        }
    }

    #[test]
    fn queries_with_a_common_prefix_use_different_cache_slots() {
        let columns = |number| r#", "app_order"."total""#.repeat(number);
        let text =
            |number| format!(r#"SELECT "app_order"."id"{} FROM "app_order""#, columns(number));
        let places: BTreeSet<_> = (0..8).map(|number| place(text(number).as_bytes())).collect();
        assert!(places.len() >= 6, "{places:?}");
    }

    #[test]
    fn cache_size_is_bounded() {
        let mut texts = TraitsCache::default();
        let long = format!("listen {}", "x".repeat(REMEMBERED_BYTES_MAX));
        for _ in 0..2 {
            assert!(texts.traits(long.as_bytes()).has(Flags::MAY_HOLD));
        }
        for number in 0..1000 {
            texts.traits(format!("select {number} from a_table_with_a_name_{number}").as_bytes());
        }
        let bytes: usize = texts.known.iter().map(|(text, _)| text.capacity()).sum();
        assert!(bytes <= TEXTS_MAX * REMEMBERED_BYTES_MAX && texts.known.len() == TEXTS_MAX);
    }

    /// Any fragment that can affect how an adjacent number is scanned.
    fn piece() -> impl Strategy<Value = String> {
        let pieces = r#" ~'~"~$~$$~$a$~-~--~/*~*/~;~.~(~)~,~=~_~e~E'~U&'~U&"~b'~x~\~set ~set local ~select ~set_config~
~listen ~pg_temp~t~true~into temp ~commit and chain~synapsedb."#;
        prop_oneof![
            3 => proptest::sample::select(pieces.split('~').collect::<Vec<_>>()).prop_map(str::to_owned),
            2 => "[0-9]{1,9}",
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        #[test]
        fn equivalent_queries_have_the_same_traits(
            pieces in proptest::collection::vec((piece(), "[0-9]{1,9}"), 1..14),
        ) {
            let is_number = |piece: &str| piece.bytes().all(|byte| byte.is_ascii_digit());
            let one: String = pieces.iter().map(|(piece, _)| piece.as_str()).collect();
            let other = pieces.iter().map(|(piece, digits)| if is_number(piece) { digits } else { piece });
            let other: String = other.map(String::as_str).collect();
            let [of_one, of_other] = [&one, &other].map(|text| Traits::of(text.as_bytes()));
            if alike(one.as_bytes(), other.as_bytes()) {
                prop_assert_eq!(of_one, of_other, "{} | {}", one, other);
            }
            let mut texts = TraitsCache::default();
            prop_assert_eq!(texts.traits(one.as_bytes()), of_one.flags);
            prop_assert_eq!(texts.traits(other.as_bytes()), of_other.flags);
        }
    }
}
