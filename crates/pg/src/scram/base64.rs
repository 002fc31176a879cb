//! Standard base64 with padding (RFC 4648 §4), as used in SCRAM messages and verifiers.

use ::base64::Engine as _;
use ::base64::alphabet::STANDARD;
use ::base64::engine::general_purpose::{GeneralPurpose, PAD};

/// Requires padding, but ignores the bits after the last byte, as PostgreSQL does.
const ENGINE: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

pub(super) fn encode(bytes: &[u8]) -> String {
    ENGINE.encode(bytes)
}

/// Returns `None` unless the entire input is padded base64.
pub(super) fn decode(text: &[u8]) -> Option<Vec<u8>> {
    ENGINE.decode(text).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn matches_the_rfc_4648_test_vectors() {
        for (bytes, text) in
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg==")]
        {
            assert_eq!(encode(bytes.as_bytes()), text);
            assert_eq!(decode(text.as_bytes()).unwrap(), bytes.as_bytes());
        }
    }

    #[test]
    fn invalid_base64_is_rejected() {
        for text in
            ["A", "Zg", "Zg=", "Z===", "====", "Zg==Zm9v", "Zm9v\n", " Zm9", "Zm9-", "Z=9v", "Zm=v"]
        {
            assert_eq!(decode(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn trailing_bits_are_ignored() {
        assert_eq!(decode(b"Zh==").unwrap(), b"f");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_round_trip(bytes: Vec<u8>) {
            prop_assert_eq!(decode(encode(&bytes).as_bytes()), Some(bytes));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes: Vec<u8>, text in "[A-Za-z0-9+/=]{0,12}") {
            let _ = decode(&bytes);
            if let Some(decoded) = decode(text.as_bytes()) {
                prop_assert_eq!(decoded.len().div_ceil(3), text.len() / 4);
            }
        }
    }
}
