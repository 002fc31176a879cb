//! Locates the text in the binary format of built-in types.

use bytes::Buf as _;

/// Where a value contains text in the client encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// The entire value, apart from an ASCII version byte.
    Text,
    /// The elements of an array.
    TextArray,
    /// Nowhere, or the type is not built in.
    Opaque,
}

impl Content {
    /// The content of a type's binary format.
    pub(crate) fn of(type_oid: u32) -> Self {
        match type_oid {
            // name, text, json, pg_node_tree, unknown, bpchar, varchar, refcursor, cstring, jsonb, jsonpath
            19 | 25 | 114 | 194 | 705 | 1042 | 1043 | 1790 | 2275 | 3802 | 4072 => Self::Text,
            199 | 1003 | 1009 | 1014 | 1015 | 1263 | 2201 | 3807 | 4073 => Self::TextArray,
            _ => Self::Opaque,
        }
    }
}

/// The number of bytes before the first element of an array; `None` if the array is malformed.
pub(crate) fn array_header_bytes(mut array: &[u8]) -> Option<usize> {
    let dimensions = array.try_get_u32().ok()?;
    Some(12 + 8 * dimensions as usize)
}

/// Removes a value and its length from the start of `input`. Returns `None` if it is truncated.
pub(crate) fn take_value<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let Ok(length) = usize::try_from(input.try_get_i32().ok()?) else { return Some(None) };
    input.split_off(..length).map(Some)
}

/// Checks that the text of a value is UTF-8.
pub(crate) fn check(content: Content, value: &[u8]) -> Result<(), std::str::Utf8Error> {
    match content {
        Content::Text => str::from_utf8(value).map(drop),
        Content::TextArray => {
            let elements = array_header_bytes(value).and_then(|header| value.get(header..));
            let mut elements = elements.unwrap_or_default();
            std::iter::from_fn(|| take_value(&mut elements))
                .flatten()
                .try_for_each(|element| str::from_utf8(element).map(drop))
        }
        Content::Opaque => Ok(()),
    }
}
