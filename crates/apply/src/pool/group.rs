//! The statements of consecutive transactions that one parallel apply worker commits together.

use std::sync::Arc;

use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;

use crate::session::Parameter;

/// A statement that each worker prepares on first use.
pub(crate) struct NamedSql {
    /// Never reused, because the same text can have other parameter types after DDL.
    pub(crate) name: String,
    pub(crate) sql: String,
}

/// A [`Parameter`] that outlives its frame.
pub(crate) enum OwnedParameter {
    Null,
    Text(Vec<u8>),
    Binary(Vec<u8>),
}

impl OwnedParameter {
    pub(crate) fn new(parameter: Parameter<'_>) -> Self {
        match parameter {
            Parameter::Null => Self::Null,
            Parameter::Text(bytes) => Self::Text(bytes.to_vec()),
            Parameter::Binary(bytes) => Self::Binary(bytes.to_vec()),
        }
    }

    pub(super) fn as_parameter(&self) -> Parameter<'_> {
        match self {
            Self::Null => Parameter::Null,
            Self::Text(bytes) => Parameter::Text(bytes),
            Self::Binary(bytes) => Parameter::Binary(bytes),
        }
    }
}

/// A statement with its parameters. It fails unless it affects exactly the expected rows.
pub(crate) struct BoundStatement {
    pub(crate) sql: Arc<NamedSql>,
    pub(crate) parameters: Vec<OwnedParameter>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct GroupStatements {
    pub(crate) immediate: Vec<BoundStatement>,
    /// These run after the group at `awaited` has committed.
    pub(crate) deferred: Vec<BoundStatement>,
    pub(crate) awaited: Option<Lsn>,
    /// The transaction that precedes the group.
    pub(crate) previous: Lsn,
    pub(crate) last: Lsn,
    pub(crate) last_time: Timestamp,
    pub(crate) transactions: u64,
    pub(crate) rows: u64,
}
