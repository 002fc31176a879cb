//! Caches the traits of recent query strings, because clients repeat the same statements with different numbers.

use super::traits::{Flags, Traits};

/// How many texts are remembered.
const TEXTS_MAX: usize = 64;
/// Longer texts are not found by their prefixes.
const REMEMBERED_BYTES_MAX: usize = 1024;
/// Of the longer texts up to this size, only the latest is remembered.
const LATEST_BYTES_MAX: usize = 64 * 1024;
/// By so many bytes of its beginning a text is found again.
const HEAD_BYTES: usize = 32;
/// Lengths that differ by less than this are most often the same.
const LENGTH_STEP: u64 = 16;

/// Caches the traits of query strings by their prefixes, using at most about 256 KiB.
#[derive(Debug)]
pub struct TraitsCache {
    known: Vec<(Vec<u8>, Flags)>,
    /// A proxy examines one message several times.
    latest_long: (Vec<u8>, Flags),
}

impl Default for TraitsCache {
    fn default() -> Self {
        // What an empty text does, which is nothing.
        Self {
            known: vec![(Vec::new(), Flags::default()); TEXTS_MAX],
            latest_long: Default::default(),
        }
    }
}

impl TraitsCache {
    /// The same as [`Traits::of`], sooner for a text that is like an earlier one but for its numbers.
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
            // Of a long one nothing is left that could be like another.
            if text.len() > REMEMBERED_BYTES_MAX {
                return std::mem::take(flags);
            }
            same.extend_from_slice(text);
        }
        *flags
    }
}

/// Where a text is remembered. By its length, too: the texts of a program that writes them itself begin alike. Other
/// numbers in it seldom make another length of it.
fn place(text: &[u8]) -> usize {
    let length = text.len() as u64 / LENGTH_STEP;
    let head = &text[..text.len().min(HEAD_BYTES)];
    let mix = |hash: u64, bytes: &[u8; 8]| {
        (hash ^ u64::from_le_bytes(*bytes)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    };
    let (chunks, _) = head.as_chunks::<8>();
    chunks.iter().fold(length, mix) as usize % TEXTS_MAX
}

/// Whether two texts differ in nothing but the digits of plain numbers, also within strings: then they have the same
/// words, in the same places.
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
        // Not at the start either: a number was left behind there, or nothing shows what is before it.
        let is_plain = begin > 0 && may_precede(one[begin - 1]);
        if !is_plain || in_one == 0 || in_other == 0 {
            return false;
        }
        (one, other) = (&one[begin + in_one..], &other[begin + in_other..]);
    }
}

/// Whether digits behind this byte are no part of a name, of a parameter or of the mark of a string.
fn may_precede(byte: u8) -> bool {
    matches!(
        byte,
        b' ' | b'\n' | b'\t' | b'(' | b',' | b'=' | b'<' | b'>' | b'+' | b'-' | b'*' | b'/' | b'\''
    )
}

/// How many bytes two texts have in common at their beginnings.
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
    fn other_numbers_are_the_same_text() {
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
    fn texts_that_only_begin_alike_do_not_push_each_other_out() {
        let columns = |number| r#", "app_order"."total""#.repeat(number);
        let text =
            |number| format!(r#"SELECT "app_order"."id"{} FROM "app_order""#, columns(number));
        let places: BTreeSet<_> = (0..8).map(|number| place(text(number).as_bytes())).collect();
        assert!(places.len() >= 6, "{places:?}");
    }

    #[test]
    fn what_is_remembered_is_bounded() {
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

    /// A piece of a text, of everything that may matter to a number beside it.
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
        fn what_is_alike_has_the_same_traits(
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
