//! Tests of both encryption formats and of key files.
#![allow(clippy::unwrap_used)]

use super::*;

/// `rows` in the legacy format, encrypted with the key of 64 digits `a`.
const LEGACY: &str = "53594e5345414c311f8ca497fbb4515d070707070707070707070707070707070707\
                      0707070707070707070707070707fafbea6ea869ff3285669090f999ec62e7fa68f0";

fn keys(digit: &str) -> Keys {
    Keys::parse(&digit.repeat(64)).unwrap()
}

fn encrypted(keys: &Keys) -> Vec<u8> {
    let mut writer = EncryptingWriter::new(Vec::new(), keys).unwrap();
    writer.write_all(b"rows").unwrap();
    writer.finish().unwrap()
}

fn read(object: &[u8], keys: &Keys) -> Result<String> {
    Ok(io::read_to_string(decrypt(object, keys)?)?)
}

#[test]
fn both_formats_detect_truncation_modification_and_wrong_keys() {
    let (own, rotated) = (keys("a"), format!("{}\n{}\n", "b".repeat(64), "a".repeat(64)));
    for mut object in [encrypted(&own), hex::decode(LEGACY).unwrap()] {
        assert_eq!(read(&object, &own).unwrap(), "rows");
        assert_eq!(read(&object, &Keys::parse(&rotated).unwrap()).unwrap(), "rows");
        for other in [keys("b"), Keys::default()] {
            assert!(KeyError::caused(&read(&object, &other).unwrap_err().context("part")));
            assert!((8..16).all(|length| read(&object[..length], &other).is_err()));
        }
        for length in 0..object.len() {
            assert!(!KeyError::caused(&read(&object[..length], &own).unwrap_err()), "{length}");
        }
        *object.last_mut().unwrap() ^= 1;
        assert!(read(&object, &own).is_err());
    }
}

#[test]
fn plaintext_is_refused_if_a_key_is_set() {
    assert!(KeyError::caused(&read(b"plain rows", &keys("a")).unwrap_err()));
    for keys in [Keys::default(), Keys { allow_unencrypted: true, ..keys("a") }] {
        assert_eq!(read(b"plain rows", &keys).unwrap(), "plain rows");
    }
}

#[test]
fn key_files_can_contain_a_bom_whitespace_and_comments() {
    let (own, half) = (keys("a"), "A".repeat(32));
    let identity = own.identities[0].to_string().expose_secret().to_owned();
    for text in [
        format!("\u{feff}{half}{half}\r\n"),
        format!(" {half}\n{half}"),
        format!("# created\r\n{identity}\r\n"),
    ] {
        assert!(Keys::parse(&text).unwrap().can_read(&own), "{text:?}");
    }
    for text in [
        "",
        "secret",
        &half,
        &"g".repeat(64),
        &identity[..70],
        &own.identities[0].to_public().to_string(),
    ] {
        assert!(Keys::parse(text).is_none(), "{text:?}");
    }
}
