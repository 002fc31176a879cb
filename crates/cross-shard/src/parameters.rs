//! The values of shard keys: literals, and the parameters of one execution.

use synapsedb_core::shard::key::KeyType;

/// A parameter as the client has sent it.
#[derive(Clone, Copy, Debug)]
pub struct Parameter<'a> {
    /// The OID of its declared type, or 0.
    pub r#type: u32,
    /// Whether the value is in binary format.
    pub is_binary: bool,
    /// `None` for null.
    pub value: Option<&'a [u8]>,
}

/// The parameters in order, as far as they have arrived.
pub type Parameters<'a> = [Parameter<'a>];

/// The value of a key in a statement.
#[derive(Clone, Debug)]
pub(crate) enum Key {
    Literal(String),
    Parameter {
        /// The parameter's number, counted from 1.
        number: usize,
        /// The parameter's position in the text.
        location: usize,
        r#type: KeyType,
    },
}

impl Key {
    /// The value in text format. `is_only_key` indicates whether a parameter has no other use, from which the
    /// server could infer another type.
    pub(crate) fn value(
        &self,
        parameters: &Parameters<'_>,
        is_only_key: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let (number, key) = match *self {
            Self::Literal(ref value) => return Some(value.clone()),
            Self::Parameter { number, r#type, .. } => (number, r#type),
        };
        let Parameter { r#type, is_binary, value } = *parameters.get(number.checked_sub(1)?)?;
        let fits = match (r#type, key) {
            (0, _) => !is_binary || is_only_key(number),
            (20 | 21 | 23, KeyType::Integer)
            | (25 | 1043, KeyType::Text)
            | (2950, KeyType::Uuid) => true,
            _ => false,
        };
        let value = value.filter(|_| fits)?;
        match (key, value) {
            _ if !is_binary => String::from_utf8(value.to_vec()).ok(),
            (KeyType::Text, _) => String::from_utf8(value.to_vec()).ok(),
            (KeyType::Uuid, _) => {
                Some(format!("{:032x}", u128::from_be_bytes(value.try_into().ok()?)))
            }
            (KeyType::Integer, &[a, b]) => Some(i16::from_be_bytes([a, b]).to_string()),
            (KeyType::Integer, &[a, b, c, d]) => Some(i32::from_be_bytes([a, b, c, d]).to_string()),
            (KeyType::Integer, _) => Some(i64::from_be_bytes(value.try_into().ok()?).to_string()),
        }
        .filter(|text| !text.contains('\0'))
    }
}
