//! The parameter and result types of a prepared statement, which PostgreSQL fixes when it is prepared. No I/O.

use std::cell::RefCell;

use serde::{Deserialize, Serialize};

use crate::wire::messages::split_text;

/// The highest OID of a built-in type. Higher OIDs can differ between nodes.
const BUILT_IN_OID_MAX: u32 = 9999;
/// The number of servers whose OIDs a signature retains.
const SERVERS_MAX: usize = 16;

/// A server's description of a statement.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Signature {
    /// Zero for a type that is not built in.
    parameters: Vec<[u8; 4]>,
    /// The name, type, size and type modifier of each column.
    pub(crate) columns: Vec<u8>,
    /// The OIDs of the column types that are not built in, by the identity of the server's data.
    user_types: RefCell<Vec<(String, Vec<[u8; 4]>)>>,
}

impl Signature {
    /// From the bodies of a ParameterDescription and of the RowDescription or NoData that follows it.
    pub(crate) fn new(parameters: &[u8], row: &[u8], server: Option<&str>) -> Self {
        let mut types = Vec::new();
        let mut columns = Vec::new();
        for (name, fields) in columns_of(row) {
            let oid = type_of(fields);
            let r#type = portable(oid);
            types.extend((r#type != oid).then_some(oid));
            columns.extend([name, b"\0", &r#type, &fields[10..16]].concat());
        }
        let server = server.filter(|_| !types.is_empty());
        Self {
            parameters: oids(parameters).iter().copied().map(portable).collect(),
            columns,
            user_types: RefCell::new(Vec::from_iter(server.map(|it| (it.to_owned(), types)))),
        }
    }

    /// Compares the result types. If they are equal, adopts the OIDs of further servers for later comparisons.
    pub(crate) fn has_result_type_of(&self, other: &Self) -> bool {
        let mut theirs = other.user_types.borrow().clone();
        let mut ours = self.user_types.borrow_mut();
        let differs =
            |(server, oids): &(String, _)| ours.iter().any(|it| it.0 == *server && it.1 != *oids);
        if self.columns != other.columns || theirs.iter().any(differs) {
            return false;
        }
        theirs.retain(|it| !ours.contains(it));
        ours.splice(..0, theirs);
        ours.truncate(SERVERS_MAX);
        true
    }

    /// Completes the parameter types in the part of a Parse body that follows the name.
    pub(super) fn with_parameter_types(&self, parse: &[u8]) -> Option<Vec<u8>> {
        let (text, declared) = split_text(parse)?;
        let count = u16::try_from(self.parameters.len()).ok()?;
        let mut body = [text, b"\0", &count.to_be_bytes()].concat();
        for (position, inferred) in self.parameters.iter().enumerate() {
            body.extend(
                oids(declared).get(position).filter(|oid| **oid != [0; 4]).unwrap_or(inferred),
            );
        }
        Some(body)
    }
}

/// The name and the fixed fields of each column in the body of a RowDescription.
pub(crate) fn columns_of(row: &[u8]) -> impl Iterator<Item = (&[u8], &[u8; 18])> {
    let mut rest = row.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (name, after) = split_text(rest)?;
        let (fields, after) = after.split_first_chunk()?;
        rest = after;
        Some((name, fields))
    })
}

/// The OID of the type in the fixed fields of a column.
pub(crate) fn type_of(fields: &[u8; 18]) -> [u8; 4] {
    [fields[6], fields[7], fields[8], fields[9]]
}

/// The OIDs that follow their count.
pub(crate) fn oids(list: &[u8]) -> &[[u8; 4]] {
    list.get(2..).unwrap_or_default().as_chunks().0
}

fn portable(oid: [u8; 4]) -> [u8; 4] {
    if u32::from_be_bytes(oid) <= BUILT_IN_OID_MAX { oid } else { [0; 4] }
}
