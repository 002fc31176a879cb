//! A reversible mapping from the bytes of one server encoding to UTF-8.
//!
//! A character that the server converts reversibly has the server's code point. Each byte of any other character is
//! represented by a *substitute*: a private-use code point from U+10FF80 to U+10FFFF, which ends in the byte's value.

use std::collections::HashMap;

use bytes::{BufMut as _, BytesMut};

/// The code point to which a byte is added to form its substitute.
const SUBSTITUTE_BASE: u32 = 0x10_FF00;

/// The characters of a server encoding. All server encodings agree with ASCII, and use no ASCII byte otherwise.
#[derive(Debug)]
pub(crate) enum Charset {
    /// SQL_ASCII, which has no characters. The server treats its text as UTF-8 for a client of that encoding.
    Utf8,
    /// Any other encoding.
    Table {
        characters: HashMap<Vec<u8>, char>,
        stored: HashMap<char, Vec<u8>>,
        /// The length of a character in bytes, by its first byte.
        widths: Vec<usize>,
    },
}

impl Charset {
    /// An encoding with these non-ASCII characters.
    pub(crate) fn of(characters: Vec<(Vec<u8>, char)>) -> Self {
        let shortest = characters.iter().map(|(bytes, _)| bytes.len()).min();
        let mut widths = vec![shortest.unwrap_or(1).max(1); 256];
        for (bytes, _) in &characters {
            bytes.first().into_iter().for_each(|first| widths[usize::from(*first)] = bytes.len());
        }
        let stored = characters.iter().map(|(bytes, it)| (*it, bytes.clone())).collect();
        Self::Table { characters: characters.into_iter().collect(), stored, widths }
    }

    /// Appends stored text as UTF-8. [`Charset::encode`] restores any input, even if it is invalid in the encoding.
    pub(crate) fn decode(&self, mut bytes: &[u8], out: &mut BytesMut) {
        let Self::Table { characters, widths, .. } = self else { return decode_utf8(bytes, out) };
        while let Some(at) = bytes.iter().position(|byte| !byte.is_ascii()) {
            out.put_slice(&bytes[..at]);
            let rest = bytes[at..].iter().take(widths[usize::from(bytes[at])]);
            let end = at + rest.take_while(|byte| !byte.is_ascii()).count();
            match characters.get(&bytes[at..end]) {
                Some(character) => put(*character, out),
                None => substitute(&bytes[at..end], out),
            }
            bytes = &bytes[end..];
        }
        out.put_slice(bytes);
    }

    /// Appends UTF-8 text as it is stored.
    ///
    /// # Errors
    /// The first character that the encoding lacks, or U+FFFD if the text is not UTF-8. Part of the text was appended.
    pub(crate) fn encode(&self, text: &[u8], out: &mut BytesMut) -> Result<(), char> {
        let mut text = str::from_utf8(text).map_err(|_| char::REPLACEMENT_CHARACTER)?;
        while let Some((at, character)) = text.char_indices().find(|(_, it)| !it.is_ascii()) {
            out.put_slice(&text.as_bytes()[..at]);
            match (substituted_byte(character), self) {
                (Some(byte), _) => out.put_u8(byte),
                (None, Self::Utf8) => put(character, out),
                (None, Self::Table { stored, .. }) => {
                    out.put_slice(stored.get(&character).ok_or(character)?);
                }
            }
            text = &text[at + character.len_utf8()..];
        }
        out.put_slice(text.as_bytes());
        Ok(())
    }
}

/// The byte that a character represents, if it is a substitute.
pub(crate) fn substituted_byte(character: char) -> Option<u8> {
    let byte = u8::try_from(u32::from(character).checked_sub(SUBSTITUTE_BASE)?).ok()?;
    (!byte.is_ascii()).then_some(byte)
}

fn decode_utf8(bytes: &[u8], out: &mut BytesMut) {
    for chunk in bytes.utf8_chunks() {
        let mut text = chunk.valid();
        // A stored character that looks like a substitute must not be encoded as a single byte.
        while let Some((at, it)) =
            text.char_indices().find(|(_, it)| substituted_byte(*it).is_some())
        {
            let end = at + it.len_utf8();
            out.put_slice(&text.as_bytes()[..at]);
            substitute(&text.as_bytes()[at..end], out);
            text = &text[end..];
        }
        out.put_slice(text.as_bytes());
        substitute(chunk.invalid(), out);
    }
}

fn substitute(bytes: &[u8], out: &mut BytesMut) {
    for byte in bytes {
        let character = char::from_u32(SUBSTITUTE_BASE + u32::from(*byte));
        put(character.expect("the last code point is U+10FFFF"), out);
    }
}

fn put(character: char, out: &mut BytesMut) {
    out.put_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn euc() -> Charset {
        Charset::of(vec![(vec![0xa2, 0xe2], '≒'), (vec![0x8f, 0xab, 0xb1], 'é')])
    }

    #[test]
    fn known_characters_keep_their_code_points_and_others_are_substituted() {
        let mut text = BytesMut::new();
        euc().decode(b"a\xa2\xe2\xad\xf0\x8f\xab\xb1", &mut text);
        assert_eq!(text, "a≒\u{10ffad}\u{10fff0}é".as_bytes());
        assert_eq!(euc().encode("a☃".as_bytes(), &mut text), Err('☃'));
    }

    proptest! {
        #[test]
        fn any_bytes_are_restored(parts in prop::collection::vec(prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            Just(b"\xa2\xe2".to_vec()),
            Just(b"\x8f\xab\xb1".to_vec()),
            Just("é\u{10ff9d}".as_bytes().to_vec()),
        ], 0..20)) {
            let bytes = parts.concat();
            for charset in [Charset::Utf8, euc(), Charset::of(vec![(vec![0xa2], '€')])] {
                let (mut text, mut restored) = (BytesMut::new(), BytesMut::new());
                charset.decode(&bytes, &mut text);
                charset.encode(&text, &mut restored).unwrap();
                assert_eq!(restored, bytes);
            }
        }
    }
}
