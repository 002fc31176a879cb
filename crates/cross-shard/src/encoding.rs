//! Converts between a client's bytes and the text that the parser needs.

use std::borrow::Cow;

use crate::refusal::Refusal;

/// A class of client encodings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// UTF-8, which is the encoding of the database.
    #[default]
    Utf8,
    /// No character contains an ASCII byte. Each byte is treated as a character, whose meaning only the server knows.
    Transparent,
    /// Only ASCII text can be analyzed.
    Ambiguous,
}

impl Encoding {
    /// The class of a value of `client_encoding`.
    pub fn of(name: &str) -> Self {
        match name {
            "UTF8" | "UNICODE" | "SQL_ASCII" => Self::Utf8,
            "BIG5" | "GB18030" | "GBK" | "JOHAB" | "SHIFT_JIS_2004" | "SJIS" | "UHC" => {
                Self::Ambiguous
            }
            _ => Self::Transparent,
        }
    }

    /// The bytes for the server.
    ///
    /// # Errors
    /// The text has a character that did not come from the client.
    pub fn encode(self, text: String) -> Result<Vec<u8>, Refusal> {
        if self == Self::Utf8 {
            return Ok(text.into_bytes());
        }
        text.chars().map(|it| u8::try_from(it).map_err(|_| Refusal::unreadable())).collect()
    }

    pub(crate) fn decode(self, bytes: &[u8]) -> Result<Cow<'_, str>, Refusal> {
        match self {
            Self::Transparent => Ok(bytes.iter().copied().map(char::from).collect()),
            Self::Ambiguous if !bytes.is_ascii() => Err(Refusal::unreadable()),
            Self::Utf8 | Self::Ambiguous => {
                std::str::from_utf8(bytes).map(Cow::from).map_err(|_| Refusal::unreadable())
            }
        }
    }
}
