//! How an index compares the values of one of its columns.

use serde::Deserialize;

/// A result of `synapsedb.key_equality()`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Equality {
    /// The schema-qualified operator.
    operator: String,
    /// The cast of both operands; may be empty.
    cast: String,
    /// The COLLATE clause; may be empty.
    collation: String,
    /// The OID of the operator's operand type.
    pub(super) operand_type: u32,
    /// Whether the operator ignores the case of ASCII letters.
    pub(super) ignores_case: bool,
}

/// The condition that a column equals a value, which may be an untyped parameter. Without an index, as while it is
/// being built, the type's default equality applies.
pub fn equal(by: Option<&Equality>, column: &str, value: &str, type_name: &str) -> String {
    match by {
        Some(Equality { operator, cast, collation, .. }) => {
            format!("{column}{cast} {operator} {value}::{type_name}{cast}{collation}")
        }
        // Arrays are compared with the default operator class of their elements, in whichever schema that is.
        None if type_name.contains('.') => format!("array[{column}] = array[{value}::{type_name}]"),
        None => format!("{column} = {value}"),
    }
}
